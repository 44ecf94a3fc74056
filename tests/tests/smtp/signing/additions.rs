//! Each copy gets the additions of its own transport, and has a signature that dkimpy confirms.

use std::{
    fs,
    io::{BufRead as _, BufReader, Write as _},
    net::{IpAddr, Ipv4Addr, TcpListener},
};

use ppsw_tests::{
    client::{Client, send_message},
    cluster::{Cluster, PATIENCE},
    dkim,
    sink::field,
    wait_for,
};
use tempfile::TempDir;

use super::{DOMAIN, publish, verified, wait_until_signing};

const POLICY: &str = r#"
    qualify_domain "bank.example"
    lists_domain "lists.bank.example"
    smtp_load_reserve 10000
    queue_only_load 10000
    deliver_queue_load_max 10000
    text "legal" plain="Errors excepted."
    text "outside" plain="From outside."
    bounce_text "Leider unzustellbar:" subject="Unzustellbar"
    acl "mx" {
        rcpt { accept domains="bank.example lists.bank.example"; }
        data { warn control="authentication-results"; accept; }
    }
    acl "submit" { rcpt { deny; }; }
    acl "smart" {
        rcpt { accept hosts="127.0.0.0/8"; }
        data { warn authors="passed@*" control="external"; accept; }
    }
    routers {
        lists "lists" domains="lists.bank.example"
        fail "gone" local-parts="gone" message="No such user"
        redirect "sales" local-parts="sales" to="anna@bank.example, far@example.org"
        redirect "support" local-parts="support" to="anna@bank.example"
        manualroute "small" local-parts="small" route="SMALL" transport="store"
        manualroute "untagged" local-parts="untagged" route="SINK" transport="untagged"
        manualroute "inside" domains="bank.example" route="SINK" transport="store"
        manualroute "outside" route="SINK" transport="public"
    }
    transports {
        smtp "store" arc-seal="bank.example" external-tag="[EXT]" external-banner="outside" original-recipient="X-Original-To"
        smtp "untagged" external-banner="outside"
        smtp "public" disclaimer="disclaimers" forward-from="forwarded@bank.example"
    }
"#;

/// The only client that the SPF records of the authors allow.
const GENUINE: Ipv4Addr = Ipv4Addr::new(127, 200, 1, 1);
const FORGER: Ipv4Addr = Ipv4Addr::new(127, 200, 1, 2);
const ANNA: &str = "anna@bank.example";
const FAR: &str = "far@example.org";
const SALES: &str = "sales@bank.example";
const STRICT: &str = "a@reject.example";

struct Site {
    cluster: Cluster,
    /// Has the key of the authors.
    dir: TempDir,
    /// A store with a low limit for the size of messages.
    small: TcpListener,
}

impl Site {
    fn start() -> Self {
        let cluster = Cluster::start_with(&["--nodes", "1"]);
        let dir = tempfile::tempdir().unwrap();
        let key = dkim::new_key(dir.path());
        for policy in ["reject", "none"] {
            let zone = format!(
                "$TTL 5\n@ SOA ns postmaster 1 60 60 60 5\n@ NS ns\n\
                 @ TXT \"v=spf1 ip4:{GENUINE} -all\"\n_dmarc TXT \"v=DMARC1; p={policy}\"\n{key}"
            );
            fs::write(cluster.dir().join(format!("dns/{policy}.example.zone")), zone).unwrap();
        }
        cluster.ctl_json(&["dkim", "add", DOMAIN, "--selector", "one"]);
        publish(&cluster);
        let config = cluster.dir().join("config");
        fs::create_dir_all(config.join("lists/staff")).unwrap();
        let small = TcpListener::bind("127.200.1.3:0").unwrap();
        let policy = POLICY.replace("SINK", &cluster.file.sink.smtp.to_string());
        let policy = policy.replace("SMALL", &small.local_addr().unwrap().to_string());
        for (path, text) in [
            ("policy.kdl", &*policy),
            (
                "tables/disclaimers",
                "bank.example: legal\nbot@bank.example: none\nnone.example: legal\n",
            ),
            ("lists/staff/members", "anna@bank.example\nfar@example.org\n"),
            ("lists/staff/managers", "anna@bank.example\n"),
        ] {
            fs::write(config.join(path), text).unwrap();
        }
        cluster.apply_config();
        wait_until_signing(&cluster, "one");
        Self { cluster, dir, small }
    }

    fn receive(&self, client: Ipv4Addr, to: &[&str], message: &str) {
        let mut client = Client::connect_from(IpAddr::V4(client), self.cluster.node(1).mx).unwrap();
        client.ehlo().unwrap();
        let sender = field(message.as_bytes(), "From").unwrap();
        assert_eq!(client.send(&sender, to, message.as_bytes()).unwrap().code, 250);
    }

    fn submit(&self, to: &[&str], message: &str) {
        send_message(self.cluster.node(1).smart, ANNA, to, message.as_bytes()).unwrap();
    }

    fn copy(&self, to: &str, subject: &str) -> String {
        let mut maildir = self.cluster.maildir();
        wait_for(&format!("{subject} for {to}"), PATIENCE, || {
            let mut copies = maildir.messages().filter(|copy| copy.recipients == [to]);
            let copy =
                copies.find(|it| field(&it.content, "Subject").as_deref() == Some(subject))?;
            Some(String::from_utf8(copy.content.clone()).unwrap())
        })
    }

    /// Returns the selector of each copy whose newest signature is valid.
    fn valid_selectors(&self, subject: &str) -> Vec<String> {
        let results = verified(&self.cluster, self.dir.path(), subject).into_iter();
        results.filter(|(.., valid)| *valid).map(|(_, selector, _)| selector).collect()
    }

    fn wait_for_log(&self, text: &str) {
        let log = self.cluster.node_dir(1).join("log/mainlog");
        wait_for(text, PATIENCE, || fs::read_to_string(&log).unwrap().contains(text).then_some(()));
    }
}

fn letter(author: &str, subject: &str) -> String {
    format!("From: {author}\r\nX-Original-To: forged\r\nSubject: {subject}\r\n\r\nHi\r\n")
}

#[test]
#[ignore = "needs root and python3-dkim"]
fn each_copy_gets_its_own_changes() {
    let site = Site::start();
    only_outgoing_copies_get_the_disclaimer(&site);
    only_own_mailboxes_get_the_tag(&site);
    tag_stands_in_for_a_banner_that_the_body_cannot_take(&site);
    author_is_replaced_only_for_dmarc(&site);
    copy_that_the_store_forwards_gets_our_author(&site);
    copy_that_is_too_large_goes_without_its_banner(&site);

    site.submit(&["gone@bank.example"], &letter(ANNA, "bounced"));
    let bounce = site.copy(ANNA, "Unzustellbar");
    assert!(bounce.contains("\r\nLeider unzustellbar:\r\n\r\n  gone@bank.example\r\n"), "{bounce}");
}

fn only_outgoing_copies_get_the_disclaimer(site: &Site) {
    // The text spans several chunks of the spool.
    let long = letter(ANNA, "outgoing") + &"A line of a long text.\r\n".repeat(60_000);
    site.submit(&[ANNA, FAR], &long);
    assert!(site.copy(FAR, "outgoing").ends_with("text.\r\n\r\nErrors excepted.\r\n"));
    assert!(site.copy(ANNA, "outgoing").ends_with("text.\r\n"));
    assert_eq!(site.valid_selectors("outgoing"), ["one", "one"]);

    site.submit(&[FAR], &letter("bot@bank.example", "exempt"));
    assert!(site.copy(FAR, "exempt").ends_with("\r\n\r\nHi\r\n"));

    let signed = dkim::sign(site.dir.path(), "none.example", &letter("a@none.example", "no key"));
    site.submit(&[FAR], &signed);
    assert!(site.copy(FAR, "no key").ends_with("\r\n\r\nHi\r\n"));
    site.wait_for_log("transport public adds no disclaimer: it would break a DKIM signature");
}

fn only_own_mailboxes_get_the_tag(site: &Site) {
    let signed = dkim::sign(site.dir.path(), "reject.example", &letter(STRICT, "signed"));
    site.receive(GENUINE, &[SALES, "blind@bank.example"], &signed);
    let stored = site.copy(ANNA, "[EXT] signed");
    assert!(stored.ends_with("\r\n\r\nFrom outside.\r\n\r\nHi\r\n"), "{stored}");
    assert_eq!(field(stored.as_bytes(), "X-Original-To").unwrap(), SALES);
    assert!(!stored.contains("blind@") && !stored.contains("forged"), "{stored}");
    assert!(site.copy(FAR, "signed").ends_with(&signed));
    assert_eq!(site.valid_selectors("signed"), ["s1"]);

    site.receive(FORGER, &[SALES], &letter("boss@bank.example", "urgent"));
    assert!(site.copy(ANNA, "[EXT] urgent").contains("From outside."));
    assert!(site.copy(FAR, "urgent").ends_with("\r\n\r\nHi\r\n"));

    site.submit(&[ANNA], &letter("passed@bank.example", "by a gateway"));
    assert!(!site.copy(ANNA, "[EXT] by a gateway").contains("DKIM-Signature"));

    site.receive(GENUINE, &["staff@lists.bank.example"], &letter("a@none.example", "post"));
    assert!(site.copy(ANNA, "[EXT] post").contains("From outside."));
    assert_eq!(site.valid_selectors("[EXT] post"), ["one"]);
    assert!(site.copy(FAR, "post").ends_with("\r\n\r\nHi\r\n"));
    site.submit(&["staff@lists.bank.example"], &letter(ANNA, "own post"));
    assert!(!site.copy(ANNA, "own post").contains("From outside."));
    assert!(site.copy(FAR, "own post").ends_with("Errors excepted.\r\n"));
    assert_eq!(site.copy(FAR, "own post").matches("DKIM-Signature:").count(), 2);
    assert_eq!(site.valid_selectors("own post"), ["one", "one"]);

    site.receive(GENUINE, &["support@bank.example", SALES], &letter("a@none.example", "twice"));
    let stored = site.copy(ANNA, "[EXT] twice");
    assert_eq!(field(stored.as_bytes(), "X-Original-To").unwrap(), "support@bank.example");
}

fn copy_that_the_store_forwards_gets_our_author(site: &Site) {
    for (client, subject, is_rewritten) in [(GENUINE, "kept", true), (FORGER, "forged", false)] {
        site.receive(client, &[ANNA], &letter(STRICT, subject));
        let subject = format!("[EXT] {subject}");
        site.submit(&[FAR], &site.copy(ANNA, &subject));
        let author = field(site.copy(FAR, &subject).as_bytes(), "From").unwrap();
        assert_eq!(author.contains("forwarded@"), is_rewritten, "{author}");
    }
    let altered = site.copy(ANNA, "[EXT] kept").replace("[EXT] kept", "altered");
    site.submit(&[FAR], &altered);
    assert_eq!(field(site.copy(FAR, "altered").as_bytes(), "From").unwrap(), STRICT);
}

fn copy_that_is_too_large_goes_without_its_banner(site: &Site) {
    let message = letter("a@none.example", "large");
    site.receive(GENUINE, &["small@bank.example"], &message);
    let copy = take_copy_without_banner(&site.small, "250 small");
    assert!(copy.contains("[EXT] large"), "{copy}");
    site.wait_for_log("adds no banner: the next hop does not accept a copy");

    // The banner is longer than this margin.
    site.receive(GENUINE, &["small@bank.example"], &message);
    take_copy_without_banner(&site.small, &format!("250-small\r\n250 SIZE {}", copy.len() + 10));
}

/// Acts as a store that refuses every copy with a banner for its size.
fn take_copy_without_banner(store: &TcpListener, ehlo_reply: &str) -> String {
    store.set_nonblocking(true).unwrap();
    loop {
        let (mut stream, _) = wait_for("a smaller copy", PATIENCE, || store.accept().ok());
        stream.set_read_timeout(Some(PATIENCE)).unwrap();
        stream.write_all(b"220 small\r\n").unwrap();
        let mut content: Option<String> = None;
        for line in BufReader::new(stream.try_clone().unwrap()).lines().map(Result::unwrap) {
            let reply = match (&mut content, line.as_str()) {
                (Some(text), ".") if text.contains("From outside.") => "552 Too large",
                (Some(text), ".") => {
                    stream.write_all(b"250 Taken\r\n").unwrap();
                    return text.clone();
                }
                (Some(text), _) => {
                    text.push_str(&format!("{line}\r\n"));
                    continue;
                }
                (None, "DATA") => "354 Go on",
                (None, _) if line.starts_with("EHLO") => ehlo_reply,
                (None, _) => "250 OK",
            };
            content = (line == "DATA").then(String::new);
            stream.write_all(format!("{reply}\r\n").as_bytes()).unwrap();
        }
    }
}

fn tag_stands_in_for_a_banner_that_the_body_cannot_take(site: &Site) {
    const UNTAGGED: &str = "untagged@bank.example";
    site.receive(GENUINE, &[UNTAGGED], &letter("a@none.example", "ordinary"));
    assert!(site.copy(UNTAGGED, "ordinary").contains("From outside."));

    let named = "Content-Disposition: inline; filename=letter.txt\r\n".to_owned();
    site.receive(GENUINE, &[UNTAGGED, ANNA], &(named + &letter("a@none.example", "named")));
    assert!(site.copy(UNTAGGED, "[EXTERNAL] named").ends_with("\r\n\r\nHi\r\n"));
    assert!(site.copy(ANNA, "[EXT] named").ends_with("\r\n\r\nHi\r\n"));

    let alternatives = "From: a@none.example\r\nSubject: page\r\n\
        Content-Type: multipart/alternative; boundary=b\r\n\r\n--b\r\n\r\nHi\r\n--b\r\n\
        Content-Type: text/html\r\nContent-Transfer-Encoding: 8-bit\r\n\r\nHi\r\n--b--\r\n";
    site.receive(GENUINE, &[UNTAGGED], alternatives);
    assert!(site.copy(UNTAGGED, "[EXTERNAL] page").contains("From outside."));
}

fn author_is_replaced_only_for_dmarc(site: &Site) {
    site.receive(GENUINE, &[SALES], &letter(STRICT, "unsigned"));
    let copy = site.copy(FAR, "unsigned").into_bytes();
    let expected = "\"a@reject.example via bank.example\" <forwarded@bank.example>";
    assert_eq!(field(&copy, "From").unwrap(), expected);
    assert_eq!(field(&copy, "Reply-To").unwrap(), STRICT);
    assert_eq!(site.valid_selectors("unsigned"), ["one"]);

    for (client, author, subject) in [(GENUINE, "a@none.example", "lax"), (FORGER, STRICT, "fake")]
    {
        site.receive(client, &[SALES], &letter(author, subject));
        assert_eq!(field(site.copy(FAR, subject).as_bytes(), "From").unwrap(), author);
        assert!(site.valid_selectors(subject).is_empty());
    }
    site.wait_for_log("does not rewrite From: the message is not known to have passed DMARC");
}
