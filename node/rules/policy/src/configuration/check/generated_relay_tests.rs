//! Compares the open-relay check with a search over a stranger's sessions, for random policies. A session
//! is judged by what would reach a transport.

use std::{
    collections::BTreeMap,
    net::{IpAddr, SocketAddr},
    ops::Range,
    sync::Arc,
};

use ppsw_base::SenderKind;
use ppsw_mail::AddrSpec;
use proptest::{
    prelude::Rng as _,
    test_runner::{RngAlgorithm, TestRng},
};

use super::{Configuration, Connection, Session, permissive_context};
use crate::{
    Service,
    acl::condition,
    configuration::simulated::Permissive,
    dns::FixedDns,
    files::POLICY,
    language::template,
    offline::Content,
    route::{self, MessageContext, RouteResult, Target},
};

/// Values for each keyword. `TEXT` becomes a random template, and `NOT` a `!` or nothing.
const CONDITIONS: &str = r#"
    hosts "NOT+inside" | "*.corp.example" | "NOTmail.*" | "!*.evil.com *.com" | "^mx[0-9]"
    senders "NOT*@corp.example" | "" | "!boss@* partner.example" | "TEXT" | "^[A-Z]" | "+people"
    sender-domains "NOT+local" | "NOTpartner.example" | "*.example" | "TEXT"
    domains "NOT+local" | "+local" | "NOT*.com" | "TEXT" | "*" | "^corp[.]"
    local-parts "NOTboss" | "post*" | "TEXT"
    authors "NOT*@corp.example"
    certificate "NOT*.corp.example"
    helo-domains "NOT+local" | "NOT*.example" | "TEXT"
    authenticated "NOT*" | "NOTboss"
    matches "TEXT" "^partner" | "TEXT" "example$" | "TEXT" "^$" | "TEXT" "^yes$" | "TEXT" "[0-9]"
    helo-matches "^partner[.]example$" | "^[^.]+$" | "[A-Z]"
    lookup "NOTTEXT" | "NOT{table:keys:TEXT}"
    has-lines "NOTlists/TEXT/members"
    helo-equals "NOTTEXT" | "NOTpartner.example"
    var "NOTa" | "NOTacl_m_b" | "NOTa" "TEXT" | "NOTacl_m_b" "yes"
    bare-recipient #true | #false
    author-is-user #true | #false
    sender-is-user #true | #false
    encrypted #true | #false
    deferral-pending #true | #false
    helo-is-address #true | #false
    client-param "NOTmua"
    server-param "NOTdomain"
    service "NOTsmtp" | "NOTsubmission"
    verify "NOTsender" | "NOTrecipient" | "NOThelo" | "NOTreverse-host" | "NOTcertificate"
    dnslists "list.example" | "list.example/{sender_domain}" | "list.example/{helo}"
    queue-over 5
    recipients-over 0
    load-over 5
    size-over "1K"
    rate-over "1/1h"
    reputation "NOTgood" | "NOTunknown"
    greylist "5m"
    spf "NOTpass"
    dkim "NOTpass"
    dmarc "NOTnone"
    header "NOTSubject"
    single-header "NOTSubject"
    attachments "NOT*.exe"
    broken-mime #true | #false
    passes "NOTvirus"
    malware #true | #false
    score-over 5
    acl "NOTsub"
    any { MORE; MORE }
    all { MORE; MORE }
    not { MORE } | { MORE; MORE }
"#;

const CHECKS: [&str; 9] = [
    r#"sender-access="access""#,
    r#"helo-access="access""#,
    r#"client-access="access""#,
    r#"recipient-access="access""#,
    r#"sender-access="patterns/access""#,
    r#"recipient-access="patterns/access""#,
    r#"sender-logins="keys""#,
    r#"action="DEFER_IF_PERMIT""#,
    r#"action="reject_non_fqdn_sender, permit_sasl_authenticated""#,
];

const TABLES: [(&str, &str); 4] = [
    (
        "tables/keys",
        "partner.example yes\nboss@corp.example yes\nboss yes\ncorp.example no\n10.0.0.0/8 yes\n",
    ),
    (
        "tables/access",
        "corp.example REJECT\nboss@corp.example DUNNO\npartner.example OK\npostmaster@ sub\n\
         mail.evil.com DEFER_IF_PERMIT\n<> DEFER_IF_REJECT\n",
    ),
    (
        "patterns/access",
        "/^boss@/ DUNNO\n/@corp\\.example$/ OK\n/\\.com$/ REJECT\n/^post/ DISCARD\n",
    ),
    ("lists/boss/members", "a@corp.example\n"),
];

const CLIENT_NAMES: [Option<&str>; 4] =
    [None, Some("mail.evil.com"), Some("mx1.evil.org"), Some("pc.evil.example")];
const HELO_NAMES: [&str; 8] = [
    "partner.example",
    "corp.example",
    "mx.corp.example",
    "boss",
    "yes",
    "[10.1.1.1]",
    "9.9.9.9",
    "PC.evil.example",
];
const SENDERS: [&str; 8] = [
    "",
    "boss@corp.example",
    "Boss@partner.example",
    "a1@corp.example",
    "a@partner.example",
    "postmaster@evil.com",
    "yes@evil.org",
    "boss@evil.example",
];
const OWN_RECIPIENTS: [&str; 3] = ["boss@corp.example", "postmaster", "a@partner.example"];
const FOREIGN_RECIPIENTS: [&str; 5] = [
    "a@evil.com",
    "boss@evil.org",
    "postmaster@evil.example",
    "yes@corp.evil.org",
    "partner1@evil.com",
];

/// The number of sessions that are tried with each policy that the check calls closed.
const SESSIONS: usize = 40;

struct Generator {
    rng: TestRng,
    /// The keywords with their values.
    conditions: Vec<(&'static str, Vec<&'static str>)>,
    placeholders: Vec<String>,
}

impl Generator {
    fn new(seed: u64) -> Self {
        let rng = TestRng::from_seed(RngAlgorithm::ChaCha, &[seed.to_le_bytes(); 4].concat());
        let lines = CONDITIONS.trim().lines().filter_map(|line| line.trim().split_once(' '));
        let conditions =
            lines.map(|(keyword, values)| (keyword, values.split(" | ").collect())).collect();
        let of_rules = template::placeholders().filter(|name| !["prefix", "suffix"].contains(name));
        let with_names = ["var:a", "var:acl_m_b", "param:domain", "setting:junk"];
        let placeholders = of_rules.chain(with_names).map(|name| format!("{{{name}}}")).collect();
        Self { rng, conditions, placeholders }
    }

    fn below(&mut self, count: usize) -> usize {
        self.rng.next_u32() as usize % count
    }

    fn pick<T: Clone>(&mut self, all: &[T]) -> T {
        all[self.below(all.len())].clone()
    }

    fn text(&mut self) -> String {
        let placeholder = self.pick(&self.placeholders.clone());
        match self.below(8) {
            0 => format!("{{table:keys:{placeholder}}}"),
            1 => format!("{{search:access:keys:{placeholder}}}"),
            2 => format!("{placeholder}@{}", self.text()),
            _ => placeholder,
        }
    }

    /// Those that decide about relaying are chosen more often, so that they meet in one policy.
    fn condition(&mut self, depth: usize, may_call: bool) -> String {
        let count = if self.below(3) == 0 { self.conditions.len() } else { 15 };
        let index = if self.below(8) == 0 {
            self.conditions.len() - 1 - self.below(4)
        } else {
            self.below(count)
        };
        let (keyword, values) = self.conditions[index].clone();
        let mut value = self.pick(&values).to_owned();
        if keyword == "acl" && !may_call || value.contains("MORE") && depth > 1 {
            return self.condition(depth, may_call);
        }
        value = value.replace("NOT", self.pick(&["", "", "!"]));
        value = value.replace("TEXT", &self.text());
        while value.contains("MORE") {
            value = value.replacen("MORE", &self.condition(depth + 1, may_call), 1);
        }
        format!("{keyword} {value}")
    }

    fn rule(&mut self, may_call: bool) -> String {
        let verbs = [
            "accept", "accept", "deny", "deny", "require", "warn", "defer", "discard", "drop",
            "check",
        ];
        let verb = self.pick(&verbs);
        let mut steps = Vec::new();
        for _ in 0..=self.below(2) {
            steps.push(self.condition(0, may_call));
        }
        if verb == "accept" && self.below(6) == 0 {
            steps.insert(1, "endpass #true".to_owned());
        }
        if verb == "warn" || self.below(6) == 0 {
            let values = ["yes".to_owned(), String::new(), self.text()];
            let step = format!("set {:?} {:?}", self.pick(&["a", "acl_m_b"]), self.pick(&values));
            let at = steps.len() - self.below(2);
            steps.insert(at, step);
        }
        let source = if verb == "check" { self.pick(&CHECKS) } else { "" };
        format!("{verb} {source} {{ {} }}\n", steps.join("; "))
    }

    /// Returns rules that compile in a stage. In a subroutine, all do.
    fn rules(&mut self, stage: Option<&str>, count: usize, end: &str) -> String {
        let mut rules = String::new();
        while rules.lines().count() < count {
            let rule = self.rule(stage.is_some());
            let stages =
                stage.filter(|stage| *stage != "rcpt").map(|it| format!("{it} {{ {rule} }}"));
            let rcpt = if stage == Some("rcpt") { &rule } else { "accept" };
            let sub = if stage.is_none() { &rule } else { "accept" };
            if load(&stages.unwrap_or_default(), rcpt, sub).is_some() {
                rules += &rule;
            }
        }
        rules + end
    }

    fn policy(&mut self) -> (String, String, String) {
        let mut stages = String::new();
        for stage in ["connect", "helo", "starttls", "mail", "predata", "data"] {
            if self.below(4) == 0 {
                stages += &format!("{stage} {{\n{}}}\n", self.rules(Some(stage), 1, "accept\n"));
            }
        }
        let count = 1 + self.below(4);
        let end = self.pick(&["accept\n", "accept domains=\"+local\"\n", ""]);
        let rcpt = self.rules(Some("rcpt"), count, end);
        let end = self.pick(&["accept\n", ""]);
        (stages, rcpt, self.rules(None, 2, end))
    }

    /// Tries one session, and returns its commands if its mail would reach the stranger's choice.
    async fn session(&mut self, configuration: &Configuration) -> Option<Vec<String>> {
        let client: IpAddr = self.pick(&["81.2.69.7", "2a02:db8::7"]).parse().unwrap();
        let mut context = permissive_context(self.pick(&[client, [10, 1, 1, 1].into()]));
        let dns = FixedDns::default()
            .with_address("partner.example.list.example", [127, 0, 0, 2].into())
            .with_address("pc.evil.example", client);
        if self.below(2) == 0 {
            context.dns =
                Arc::new(dns.with_host("evil.com", [81, 2, 69, 8].into()).broken("evil.org"));
        }
        let service = self.pick(&[Service::Smtp, Service::Smtp, Service::Submission]);
        let server = SocketAddr::from(([192, 0, 2, 1], 25));
        let mut connection = Connection::new(SocketAddr::new(client, 40_000), server, service);
        connection.client_name = self.pick(&CLIENT_NAMES).map(str::to_owned);
        connection.is_name_unavailable = connection.client_name.is_none() && self.below(3) == 0;
        connection.skips_guard = true;
        let mut log = vec![format!("{connection:?}")];
        let mut session = Session::new(configuration, &context, connection);
        if session.connect().await.closes() {
            return None;
        }
        let mut sender = String::new();
        for line in self.commands() {
            let (reply, last) = session.command(&line).await;
            log.push(format!("{line} => {reply:?}"));
            let address = line.split(['<', '>']).nth(1).unwrap_or_default();
            if line.starts_with("MAIL") && reply.code() == 250 {
                address.clone_into(&mut sender);
            } else if line.starts_with("RCPT")
                && session.has_recipient(address)
                && let Some(target) = chosen_target(configuration, &sender, address).await
            {
                log.push(format!("{target:?}"));
                return Some(log);
            }
            if reply.closes() || last.is_some() {
                break;
            }
            if reply.code() == 354 {
                let bytes = b"From: boss@corp.example\r\nSubject: s\r\n\r\n".to_vec();
                session.content(&Content { bytes, ..Content::default() }).await;
            }
        }
        None
    }

    fn commands(&mut self) -> Vec<String> {
        let mut commands = Vec::new();
        for round in 0..2 {
            if round == 0 || self.below(2) == 0 {
                commands.push(format!("EHLO {}", self.pick(&HELO_NAMES)));
            }
            if self.below(4) == 0 {
                commands
                    .extend(["STARTTLS".to_owned(), format!("EHLO {}", self.pick(&HELO_NAMES))]);
            }
            commands.push(format!(
                "MAIL FROM:<{}>{}",
                self.pick(&SENDERS),
                self.pick(&["", " SIZE=5000"])
            ));
            for _ in 0..3 {
                let recipients =
                    self.pick(&[&OWN_RECIPIENTS[..], &FOREIGN_RECIPIENTS, &FOREIGN_RECIPIENTS]);
                commands.push(format!("RCPT TO:<{}>", self.pick(recipients)));
            }
            commands.extend(["DATA".to_owned(), "RSET".to_owned()]);
        }
        commands
    }
}

/// Returns a target of an accepted recipient in a stranger's domain.
async fn chosen_target(configuration: &Configuration, sender: &str, to: &str) -> Option<Target> {
    let kind = Some(SenderKind::Stranger);
    let context = MessageContext { sender, personality: "mx", kind, ..MessageContext::default() };
    let (targets, _) =
        route::explain(configuration.routes(), &Permissive, &context, to, false).await;
    targets.into_iter().find(|target| {
        matches!(target.result, RouteResult::Deliver(_))
            && is_strangers(AddrSpec::new(&target.address).domain())
    })
}

/// Whether a name is in a domain that the stranger has registered.
fn is_strangers(name: &str) -> bool {
    name.rsplit('.').nth(1).is_some_and(|label| label.contains("evil"))
}

fn load(stages: &str, rcpt: &str, sub: &str) -> Option<Arc<Configuration>> {
    let policy = format!(
        r#"qualify_domain "corp.example"
        domains "local" "corp.example" "*.corp.example"
        addresses "people" {{ table "keys" }}
        hosts "inside" "10.0.0.0/8"
        filters {{ clamd "virus" server="127.0.0.1:1"; spamd "spam" server="127.0.0.1:2" }}
        personality "mx" name="mx.corp.example"
        acl "mx" {{ {stages}
            rcpt {{ {rcpt} }} }}
        acl "sub" {{ {sub} }}
        routers {{ dnslookup "r" transport="smtp" }}
        transports {{ smtp "smtp" }}"#
    );
    let mut files = BTreeMap::from(TABLES.map(|(path, text)| (path.to_owned(), text.into())));
    files.insert(POLICY.to_owned(), policy.into_bytes());
    Configuration::from_files(&files).ok()
}

/// Returns the number of closed policies, and of open ones in which the search has found a way too.
async fn compare(seeds: Range<u64>) -> (usize, usize) {
    let mut closed = 0;
    let mut confirmed = 0;
    for seed in seeds {
        let mut generator = Generator::new(seed);
        let (stages, rcpt, sub) = generator.policy();
        let configuration = load(&stages, &rcpt, &sub).expect("each part compiles");
        let is_closed = configuration.open_relays().await.is_empty();
        closed += usize::from(is_closed);
        for _ in 0..SESSIONS {
            let Some(log) = generator.session(&configuration).await else { continue };
            let policy = format!("{stages}rcpt {{\n{rcpt}}}\nsub {{\n{sub}}}");
            assert!(!is_closed, "seed {seed}:\n{policy}\n{}", log.join("\n"));
            confirmed += 1;
            break;
        }
    }
    (closed, confirmed)
}

#[test]
#[ignore = "slow"]
fn generator_knows_every_condition() {
    let generator = Generator::new(0);
    for keyword in condition::keywords() {
        let (_, values) =
            generator.conditions.iter().find(|(it, _)| *it == keyword).expect(keyword);
        for value in values {
            let value =
                value.replace("NOT", "!").replace("TEXT", "{helo}").replace("MORE", "encrypted");
            let rule = format!("accept {{ {keyword} {value} }}");
            let (rcpt, sub) =
                if keyword == "acl" { (&*rule, "accept") } else { ("accept", &*rule) };
            assert!(load("", rcpt, sub).is_some(), "{rule}");
        }
    }
}

/// Tries the policies that `PPSW_SEED` selects. Of every 300, 70 must be closed, and as many open.
#[tokio::test]
#[ignore = "slow"]
async fn no_stranger_relays_through_a_policy_that_passes() {
    let policies: u64 = std::env::var("PPSW_POLICIES").map_or(300, |count| count.parse().unwrap());
    let seed: u64 = std::env::var("PPSW_SEED").map_or(0, |seed| seed.parse().unwrap());
    let first = seed.min(u64::MAX - policies);
    let (closed, confirmed) = compare(first..first + policies).await;
    // Other policies can have a smaller share by chance.
    let share = if seed == 0 { 70 } else { 35 };
    let least = usize::try_from(policies * share / 300).unwrap();
    assert!(closed >= least && confirmed >= least, "{closed} closed, {confirmed} confirmed open");
}

#[tokio::test]
#[ignore = "takes several minutes"]
async fn no_stranger_relays_through_many_policies_by_hand() {
    let (closed, confirmed) = compare(300..4_000).await;
    println!("{closed} closed, {confirmed} confirmed open");
    assert!(closed >= 900 && confirmed >= 900, "{closed} closed, {confirmed} confirmed open");
}
