//! Sends generated dialogues through a real session and an offline one, and compares the replies.

use std::{collections::BTreeSet, net::IpAddr, path::Path, sync::Arc};

use async_trait::async_trait;
use ppsw_mail::smtp::reply::Reply;
use ppsw_policy::{
    Configuration, Connection, EvaluationContext, POLICY, Service,
    dns::{Dns, DnsError, Mx},
    example,
    offline::{ASSUMED_ADDRESS, Content, Session},
};
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng, seq::IndexedRandom as _};

use super::super::testing::{Bench, Client};

/// Uses personal settings, submission, rewriting, variables and every stage.
const SETTINGS_POLICY: &str = r#"qualify_domain "example.edu"
message_size_limit "8K"
smtp_reserve_hosts "10.0.0.0/8"
smtp_hide_extensions "STARTTLS DSN SIZE" hosts="10.20.0.0/16"
personality "all" name="submit.example"
acl "all" {
    connect { deny hosts="40.92.0.0/16" service="submission"; accept }
    helo { deny helo-equals="bad.example"; accept }
    starttls { defer hosts="40.92.0.0/16"; accept }
    mail { discard senders="office@example.edu"; deny senders="nobody@example.edu"; accept }
    rcpt {
        deny local-parts="nobody" message="Unknown"
        drop senders="ben@example.edu" local-parts="postmaster" message="Go away"
        discard local-parts="office"
        warn local-parts="postmaster" { set "acl_m_role" "yes" }
        warn settings="{table:users/settings:{local_part}}"
        accept authenticated="*" control="submission"
        accept hosts="10.0.0.0/8" control="submission" sender-retain=#true
        accept
    }
    predata { defer var="acl_m_role" senders="anna@example.edu" message="Not now"; accept }
    data {
        check header-checks="patterns/header"
        require header="Date" message="Undated"
        deny lookup="{setting:picky}" header="Precedence" message="No bulk mail"
        defer lookup="{setting:away}" header="Subject" message="Away"
        deny message="Rewritten" { header "Cc" "@example.edu"; }
        deny header="Sender" var="acl_m_role" message="On behalf"
        accept
    }
}
rewrite { address "*@old.example.edu" to="{1}@example.edu" }
"#;

/// The clients and addresses that matter to a policy. Alternatives are separated by `|`.
struct Site {
    clients: &'static str,
    servers: &'static str,
    user: &'static str,
    /// The first one belongs to the user.
    addresses: &'static str,
}

const EXAMPLE_EDU: Site = Site {
    clients: "9.9.9.9|9.9.9.9|10.1.2.3|10.20.30.4|40.92.0.1",
    servers: "192.0.2.1",
    user: "anna",
    addresses: "anna@example.edu|ben@example.edu|office@example.edu|nobody@example.edu|\
                postmaster@example.edu|ben@old.example.edu|carol@example.net",
};

const CAMBRIDGE: Site = Site {
    clients: "9.9.9.9|131.111.10.10|131.111.8.51",
    servers: "131.111.8.129|131.111.8.140|131.111.8.150",
    user: "spqr1",
    addresses: "spqr1@hermes.cam.ac.uk|fanf2@hermes.cam.ac.uk|spqr10@hermes.cam.ac.uk|spqr2@cam|\
                nobody@cam.ac.uk|postmaster@cam.ac.uk|carol@example.net",
};

const ODD_ADDRESSES: &str = "|anna|postmaster|zoë@example.net|a%example.net@example.edu|a b";
const ODD_AUTHORS: &str = "root|Cron Daemon|<>|Carol <carol@example.net|Undisclosed:;";
const PARAMETERS: &str = " PRDR| PRDR| SIZE=100| SIZE=999999999999| SMTPUTF8| \
    BODY=8BITMIME| RET=HDRS| REQUIRETLS| AUTH=<>";
const STRAY_COMMANDS: &str = "RSET|NOOP|HELP|VRFY anna|DATA|STARTTLS|STARTTLS|EXPN all|NONSENSE|\
    HELO old.example.net|HELO *.odd|EHLO bad.example|MAIL FROM:<>|RCPT TO:<postmaster>|QUIT";
const FIELDS: &str = "Date: Mon, 1 Jan 2024 00:00:00 +0000|Subject: Lunch|Precedence: bulk|\
    Cc: dora@old.example.edu|Sender: eve@example.net|X-OriginatorOrg: example.edu";

/// A DNS in which all domains exist and publish no policy, and clients have no names.
struct OpenDns;

#[async_trait]
impl Dns for OpenDns {
    async fn mx(&self, _: &str) -> Result<Vec<Mx>, DnsError> {
        Ok(vec![Mx { preference: 10, host: "mx.example.net".into() }])
    }
    async fn addresses(&self, _: &str) -> Result<Vec<IpAddr>, DnsError> {
        Ok(vec![ASSUMED_ADDRESS])
    }
    async fn names(&self, _: IpAddr) -> Result<Vec<String>, DnsError> {
        Err(DnsError::NoName)
    }
    async fn texts(&self, _: &str) -> Result<Vec<String>, DnsError> {
        Err(DnsError::NoRecord)
    }
}

struct Generator<'a> {
    site: &'a Site,
    random: StdRng,
}

impl Generator<'_> {
    fn pick(&mut self, alternatives: &'static str) -> &'static str {
        alternatives.split('|').collect::<Vec<_>>().choose(&mut self.random).unwrap()
    }

    fn sometimes(&mut self, chance: f64, alternatives: &'static str) -> Option<&'static str> {
        self.random.random_bool(chance).then(|| self.pick(alternatives))
    }

    fn author(&mut self) -> &'static str {
        let own = self.site.addresses.split('|').next().unwrap();
        self.sometimes(0.6, self.site.addresses).unwrap_or(own)
    }

    fn connection(&mut self) -> Connection {
        let client: IpAddr = self.pick(self.site.clients).parse().unwrap();
        let server: IpAddr = self.pick(self.site.servers).parse().unwrap();
        let mut connection =
            Connection::new((client, 40_000).into(), (server, 25).into(), Service::Smtp);
        if self.random.random_bool(0.3) {
            connection.server.set_port(587);
            connection.service = Service::Submission;
            connection.tls = Some("assumed".to_owned());
            connection.authenticated = self.sometimes(0.8, self.site.user).map(str::to_owned);
        }
        connection
    }

    /// Returns three transactions, in which some commands are missing, stray or repeated.
    fn commands(&mut self) -> Vec<String> {
        let mut lines = Vec::new();
        for number in 0..3 {
            if number == 0 || self.random.random_bool(0.3) {
                lines.push("EHLO client.example.net".to_owned());
            }
            let sender = self.sometimes(0.1, ODD_ADDRESSES).unwrap_or_else(|| self.author());
            let parameter = self.sometimes(0.4, PARAMETERS).unwrap_or_default();
            lines.push(format!("MAIL FROM:<{sender}>{parameter}"));
            for _ in 0..self.random.random_range(1..=4) {
                let odd = self.sometimes(0.1, ODD_ADDRESSES);
                let address = odd.unwrap_or_else(|| self.pick(self.site.addresses));
                let parameter = self.sometimes(0.1, " NOTIFY=NEVER").unwrap_or_default();
                lines.push(format!("RCPT TO:<{address}>{parameter}"));
            }
            lines.push("DATA".to_owned());
        }
        let mut commands = Vec::new();
        for line in lines {
            commands.extend(self.sometimes(0.08, STRAY_COMMANDS).map(str::to_owned));
            let times = match self.random.random_range(0..1_000) {
                0..20 => 0,
                20..23 => 210,
                _ => 1,
            };
            commands.extend(std::iter::repeat_n(line, times));
        }
        commands
    }

    fn message(&mut self) -> String {
        let author = self.sometimes(0.2, ODD_AUTHORS).unwrap_or_else(|| self.author());
        let mut text = format!("From: {author}\r\n");
        for field in FIELDS.split('|').filter(|_| self.random.random_bool(0.5)) {
            text.push_str(&format!("{field}\r\n"));
        }
        match self.random.random_range(0..20) {
            0 => text + &"Received: by a.example\r\n".repeat(101),
            1 => text + &"\r\nThis message is long.\r\n".repeat(400),
            2 => text + "not a field\r\nDate: too late\r\n",
            _ => text + "\r\nHello\r\n",
        }
    }
}

/// Reads a reply of the real session, and compares it with the offline one. Only the texts that
/// describe the node, and the ids of messages, may differ.
async fn compare(client: &mut Client, offline: &Reply, transcript: &mut String) {
    let mut bytes = Vec::new();
    offline.write(&mut bytes);
    let expected = String::from_utf8(bytes).unwrap();
    let real = client.reply().await;
    let describes_node = matches!(offline.code(), 220 | 221) || offline.text() == "Hello";
    let comparable = |text: &str| match describes_node {
        true => text[..3].to_owned(),
        false => text.split(" id=").next().unwrap().to_owned(),
    };
    assert_eq!(comparable(&real), comparable(&expected), "node (left) and offline:\n{transcript}");
    transcript.push_str(&real);
}

/// Compares `count` dialogues, whose replies must include all of `wanted`.
async fn agree(policy: &Arc<Configuration>, site: &Site, count: u64, wanted: &str) {
    let context = || EvaluationContext { dns: Arc::new(OpenDns), ..example::eval_context(0) };
    let mut missing: BTreeSet<&str> = wanted.split('|').collect();
    for seed in 0..count {
        let mut generator = Generator { site, random: StdRng::seed_from_u64(seed) };
        let connection = generator.connection();
        let mut transcript = format!("seed {seed}: {connection:?}\n");
        let bench = Bench::from_parts(Arc::clone(policy), None, context());
        let name = policy.personality_of(connection.ends()).name;
        let mut commands = generator.commands();
        commands.retain(|line| line != "STARTTLS" || bench.front.certificates.has(&name));
        let mut client = bench.connect_as(connection.clone());
        let context = context();
        let mut offline = Session::new(policy, &context, connection);
        let mut last = offline.connect().await;
        compare(&mut client, &last, &mut transcript).await;
        let mut commands = commands.into_iter();
        while !last.closes() {
            let (input, replies): (String, Vec<Reply>) = if last.code() == 354 {
                let message = generator.message();
                let content = Content { bytes: message.clone().into(), ..Content::default() };
                let replies = offline.content(&content).await;
                (message + ".\r\n", replies.each.into_iter().chain([replies.last]).collect())
            } else {
                let line = commands.next().unwrap_or_else(|| "QUIT".to_owned());
                let (reply, closing) = offline.command(&line).await;
                (line + "\r\n", [reply].into_iter().chain(closing).collect())
            };
            client.raw(&input).await;
            transcript.push_str(&input);
            for reply in replies {
                compare(&mut client, &reply, &mut transcript).await;
                last = reply;
            }
            if last.code() == 220 {
                client = client.start_tls().await;
            }
        }
        assert_eq!(client.reply().await, "<closed>", "{transcript}");
        missing.retain(|text| !transcript.contains(text));
    }
    assert!(missing.is_empty(), "no dialogue has led to these replies: {missing:?}");
}

/// Loads an example without the rules that would ask its content filters.
fn deployed(name: &str) -> Arc<Configuration> {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../deploy").join(name);
    let mut files = ppsw_policy_dir::read_tree(&dir).unwrap();
    let lines = str::from_utf8(&files[POLICY]).unwrap().split_inclusive('\n');
    let asks_filter =
        |line: &str| ["passes=", "score-over", "malware="].iter().any(|word| line.contains(word));
    let rules: String = lines.filter(|line| !asks_filter(line)).collect();
    files.insert(POLICY.to_owned(), rules.into());
    let policy = Configuration::from_files(&files).unwrap();
    assert!(policy.used_filters().is_empty());
    policy
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn starter_agrees() {
    let wanted = "OK id=|Relaying is not|Log in first|not contain a valid address";
    agree(&deployed("starter"), &EXAMPLE_EDU, 100, wanted).await;
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn microsoft_365_agrees() {
    agree(&deployed("microsoft365"), &EXAMPLE_EDU, 100, "OK id=|needs the certificate").await;
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn cambridge_agrees() {
    agree(&deployed("cambridge"), &CAMBRIDGE, 100, "OK id=|different filter settings").await;
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn settings_and_submission_agree() {
    let files = [
        (POLICY, SETTINGS_POLICY),
        ("users/settings", "anna picky=yes\nben away=yes\n"),
        ("patterns/header", r"/^Received: .*for <carol@/ REJECT Traced"),
    ];
    let files = files.map(|(path, text)| (path.to_owned(), text.as_bytes().to_vec()));
    let policy = Configuration::from_files(&files.into()).unwrap();
    let wanted = "OK id=|different filter settings|for each recipient|Undated|No bulk mail|Away|\
                  Rewritten|On behalf|Traced|Not now|Go away|Too many hops|exceeds the size|\
                  Too many errors|Ready to start TLS|not ASCII|parameter is not supported";
    agree(&policy, &EXAMPLE_EDU, 500, wanted).await;
}
