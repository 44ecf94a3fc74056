//! The same tour of the pages, in a real browser, on each policy that a new site begins with.

use std::{
    fs,
    net::Ipv4Addr,
    path::{Path, PathBuf},
    process::Command,
};

use ppsw_tests::{
    client::Client,
    cluster::Cluster,
    ledger::ARRIVAL,
    sink::{Filed, field},
    wait_for,
};

use crate::visitor::{Visitor, arrived};

/// `doveadm pw -s SSHA -p secret`.
const HASH: &str = "{SSHA}VsaKD7+4jp6oIsGglETLAoDQo7twb/lS";

/// A name for which the development cluster has a certificate.
const HOST: &str = "smtp.hermes.cam.ac.uk";

const STRANGER: Ipv4Addr = Ipv4Addr::new(127, 200, 0, 9);
const ANNA: &str = "anna@example.edu";
const SHOP: &str = "offers@example.org";
const HOME: &str = "anna.home@example.org";

const FORWARDING: &str = "forwarding \"forwarding\" spam=#false\n";
const OPTIONS: &str = r#"
organisation "University of Example"
time_zone "Asia/Tokyo"
user_pages "spam mail lists passwords"
hold_expiry "30d"
"#;

struct Site {
    name: &'static str,
    cluster: Cluster,
    config: PathBuf,
    visitor: Visitor,
}

impl Site {
    fn start(name: &'static str) -> Self {
        let cluster = Cluster::start_with(&["--nodes", "1"]);
        let config = cluster.dir().join("config");
        fs::remove_dir_all(&config).unwrap();
        Self { name, cluster, config, visitor: Visitor::start() }
    }

    fn from_example(name: &'static str) -> Self {
        let site = Self::start(name);
        let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("../deploy").join(name);
        let copied = Command::new("cp").arg("-r").arg(source).arg(&site.config).status();
        assert!(copied.unwrap().success());
        site
    }

    fn write(&self, path: &str, text: &str) {
        let path = self.config.join(path);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, text).unwrap();
    }

    fn policy(&self) -> String {
        fs::read_to_string(self.config.join("policy.kdl")).unwrap()
    }

    fn edit(&self, old: &str, new: &str) {
        let policy = self.policy();
        assert!(policy.contains(old), "the policy lacks {old:?}:\n{policy}");
        self.write("policy.kdl", &policy.replace(old, new));
    }

    /// Replaces the transports, which end the example, with ones that reach the sink.
    fn deliver_to_sink(&self, store: &str) {
        let port = self.cluster.file.sink.smtp.port();
        let policy = self.policy();
        let (rest, _) = policy.split_once("\ntransports {").unwrap();
        let transports = format!("smtp {store:?} port={port}; smtp \"smtp\" port={port}");
        self.write("policy.kdl", &format!("{rest}\ntransports {{ {transports} }}\n"));
    }

    /// Turns the pages on, as the guide says, for a user and a member of the help desk.
    fn offer_pages(&self, domains: &str, user: &str, desk: &str) {
        self.write("policy.kdl", &format!("{}{OPTIONS}user_domains {domains:?}\n", self.policy()));
        self.write("users/passwd", &format!("{user} {HASH}\n{desk} {HASH}\n"));
        self.write("users/helpdesk", &format!("{desk}\n"));
        self.cluster.apply_config();
        self.cluster.wait_ready(1);
    }

    /// Sends a message from the Internet. Only its header names the shop.
    fn receive(&self, to: &[&str], subject: &str) {
        let mut client = Client::connect_from(STRANGER.into(), self.cluster.node(1).mx).unwrap();
        client.ehlo().unwrap();
        let content =
            format!("From: {SHOP}\r\nSubject: {subject}\r\n\r\nAll <b>half</b> price\r\n");
        client.send("mailer@example.org", to, content.as_bytes()).unwrap().want(250).unwrap();
    }

    fn shows(&self, page: &str) {
        self.visitor.sees("University of Example");
        self.visitor.shows(&format!("{}-{page}", self.name));
        self.visitor.sees_on_phone("nav", 25);
    }

    /// Anna uses her pages, and then her colleague at the help desk does.
    fn tour(&self, anna: &str, desk: &str, colleague: &str) {
        let Self { cluster, visitor, .. } = self;
        visitor.opens(cluster, "/manage/me");
        visitor.sees("University of Example");
        visitor.signs_in(anna, "secret");
        visitor.sees("Mail is not forwarded");
        self.use_quarantine(colleague);
        self.forward(colleague);
        visitor.presses("Sign out");
        visitor.vanishes("Sign out");

        visitor.opens(cluster, "/manage/me");
        visitor.signs_in(desk, "secret");
        visitor.sees("Mail is not forwarded");
        self.search();
        visitor.opens(cluster, &format!("/manage/helpdesk/users?user=mailto:{ANNA}"));
        visitor.sees(&format!("is forwarded to {HOME}"));
        self.shows("user");
    }

    /// A message that Anna refuses and her colleague accepts waits in her quarantine.
    fn use_quarantine(&self, colleague: &str) {
        let Self { cluster, visitor, .. } = self;
        visitor.types("refuse", &format!("The Shop <{SHOP}>"));
        visitor.presses("Save spam settings");
        visitor.sees("Your spam settings apply");
        self.receive(&[ANNA, colleague], "Winter sale");
        assert_eq!(arrived(cluster, "Winter sale").recipients, [colleague]);
        visitor.opens(cluster, "/manage/me/quarantine");
        visitor.reloads_until("Winter sale");
        visitor.sees("JST");
        self.shows("quarantine");
        visitor.sees_on_phone("main form[method=post] button", 80);
        visitor.presses("Subject: Winter sale");
        visitor.sees("All <b>half</b> price");
        self.shows("preview");
        visitor.presses("Always accept");
        self.wait_for_copy("Winter sale", ANNA);
        visitor.vanishes("All <b>half</b> price");
    }

    fn forward(&self, colleague: &str) {
        let Self { cluster, visitor, .. } = self;
        visitor.opens(cluster, "/manage/me");
        visitor.types("address", HOME);
        visitor.presses("Save forwarding");
        visitor.sees("We have sent a link");
        visitor.confirms_forwarding(cluster, HOME);
        visitor.sees("Mail that is marked as spam is not forwarded");
        self.shows("settings");
        self.receive(&[ANNA, colleague], "Spring sale");
        self.wait_for_copy("Spring sale", HOME);
        self.wait_for_copy("Spring sale", colleague);
    }

    fn search(&self) {
        let Self { cluster, visitor, .. } = self;
        for (field, text) in [
            ("recipient", "anna"),
            ("recipient", "Anna Smith <anna@example.edu>"),
            ("sender", "mailto:mailer@example.org"),
            ("sender", "example.org"),
        ] {
            visitor.opens(cluster, "/manage/helpdesk");
            visitor.types(field, text);
            visitor.presses("Search");
            visitor.sees("Results");
            visitor.reloads_until("mailer@example.org");
        }
        visitor.sees("JST");
        self.shows("search");
        visitor.sees_on_phone("tbody tr", 80);
    }

    fn wait_for_copy(&self, subject: &str, recipient: &str) {
        wait_for(&format!("{subject:?} for {recipient}"), ARRIVAL, || {
            let is_it = |filed: &Filed| {
                field(&filed.content, "Subject").as_deref() == Some(subject)
                    && filed.recipients.iter().any(|address| address == recipient)
            };
            self.cluster.maildir().messages().any(is_it).then_some(())
        });
    }
}

#[test]
#[ignore = "needs Chromium"]
fn pages_work_on_the_starter() {
    let site = Site::from_example("starter");
    site.edit("mx.example.edu", HOST);
    site.edit("/- forwarding", "forwarding");
    site.edit("table \"domainlist\"", "table \"domainlist\"; helpdesk \"*.example.edu\"");
    site.deliver_to_sink("store");
    // In the development cluster, example.org is the Internet.
    site.write("tables/domainlist", "example.edu\n");
    site.write("tables/alias_domains", "");
    site.write("users/stores", &format!("anna {0}\nben {0}\n", site.cluster.file.sink.smtp.ip()));
    site.offer_pages("example.edu", "anna", "ben");
    site.tour("anna", "ben", "ben@example.edu");

    site.visitor.opens(&site.cluster, "/manage/helpdesk/create");
    site.visitor.types("domain", "physics.example.edu");
    site.visitor.types("domain_manager", "ben");
    site.visitor.presses("Create domain");
    site.visitor.sees("The domain has been created");
    site.receive(&["postmaster@physics.example.edu"], "For the postmaster");
    arrived(&site.cluster, "For the postmaster");
}

#[test]
#[ignore = "needs Chromium"]
fn pages_work_in_front_of_microsoft_365() {
    let site = Site::from_example("microsoft365");
    let sink = site.cluster.file.sink.smtp.ip();
    site.edit("mail.example.edu", HOST);
    site.edit("example-edu.mail.protection.outlook.com", &sink.to_string());
    site.edit("routers {\n", &format!("routers {{\n{FORWARDING}"));
    site.deliver_to_sink("tenant");
    site.offer_pages("example.edu", "anna", "ben");
    site.tour("anna", "ben", "ben@example.edu");
}

#[test]
#[ignore = "needs Chromium"]
fn pages_work_on_an_imported_postfix_with_two_domains() {
    const NAMESAKE: &str = "anna@college.example";
    let site = Site::start("postfix");
    let sink = site.cluster.file.sink.smtp;
    let hop = format!("[{}]:{}", sink.ip(), sink.port());
    let main = format!(
        "compatibility_level = 3.6\nmyhostname = {HOST}\nmyorigin = example.edu\nmydestination =\n\
         alias_maps =\nmynetworks = 192.168.0.0/16\nrelayhost = {hop}\n\
         virtual_mailbox_domains = example.edu college.example\nvirtual_transport = smtp:{hop}\n\
         virtual_mailbox_maps = hash:/etc/postfix/people\n"
    );
    let source = tempfile::tempdir().unwrap();
    for (name, text) in [
        ("main.cf", main.as_str()),
        (
            "master.cf",
            "smtp inet n - y - - smtpd\nsmtp unix - - y - - smtp\nrelay unix - - y - - smtp\n",
        ),
        ("people", &format!("{ANNA} edu/anna/\n{NAMESAKE} college/anna/\n")),
    ] {
        fs::write(source.path().join(name), text).unwrap();
    }
    let source = source.path().to_str().unwrap();
    let (code, report) =
        site.cluster.ctl(&["import", "postfix", source, "--out", site.config.to_str().unwrap()]);
    assert_eq!(code, 0, "{report}");
    site.edit("nexthop \"virtual\"", &format!("{FORWARDING}nexthop \"virtual\""));
    site.offer_pages("example.edu college.example", ANNA, NAMESAKE);
    site.tour(ANNA, NAMESAKE, NAMESAKE);
}
