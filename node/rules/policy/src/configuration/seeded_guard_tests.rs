//! Sends hostile envelopes and headers through random policies that no check has seen.
//!
//! Every text that the stranger chooses contains `evil`, and no policy does. So the test needs no
//! model of the guard: it looks for that word in whatever a transport would get.

use std::{collections::BTreeMap, sync::Arc};

use ppsw_mail::{AddrSpec, smtp::address::is_domain};
use proptest::{
    prelude::Rng as _,
    test_runner::{RngAlgorithm, TestRng},
};

use super::guard_tests::{STRANGER, send};
use crate::{
    Configuration,
    files::POLICY,
    route::{Protocol, RouteResult, Target, has_route},
};

const POLICIES: u64 = 10_000;
const MESSAGES_PER_POLICY: usize = 6;
const REPORTS_MAX: usize = 5;

/// `LOCAL` and `NAME` become a local part and a domain or host, and `IF` a condition.
const REWRITING: [&str; 5] = [
    r#"address "*=*@corp.example" to="LOCAL@NAME""#,
    r#"address "*@*.corp.example" to="LOCAL@NAME""#,
    r#"address "*=*@inner.invalid" to="LOCAL@NAME""#,
    r#"address "^(.+)_at_(.+)@corp[.]example$" to="LOCAL@NAME""#,
    r#"map "patterns/aliases""#,
];
const ROUTERS: [&str; 16] = [
    r#"redirect "ID" IF to="LOCAL@NAME""#,
    r#"redirect "ID" IF one-time=#true to="LOCAL@NAME""#,
    r#"redirect "ID" IF local-part-prefix="*=" to="LOCAL@NAME, boss@corp.example""#,
    r#"redirect "ID" IF to="LOCAL@inner.invalid""#,
    r#"redirect "ID" IF to="boss%NAME@inner.invalid""#,
    r#"redirect "ID" IF to="boss@corp.example""#,
    r#"redirect "ID" IF to="{table:patterns/aliases:{address}}""#,
    r#"aliases "ID" IF tables="patterns/aliases""#,
    r#"bcc "ID" IF to="LOCAL@NAME""#,
    r#"manualroute "ID" IF route="NAME" transport="smtp""#,
    r#"manualroute "ID" IF route="gw.corp.example" transport="smtp" errors-to="boss@NAME""#,
    r#"manualroute "ID" IF route="gw.corp.example" transport="smtp""#,
    r#"dnslookup "ID" IF transport="smtp""#,
    r#"nexthop "ID" IF tables="patterns/hops" tables-only=#true transport="smtp""#,
    r#"nexthop "ID" IF sender-relayhosts="patterns/senders" transport="smtp""#,
    r#"accept "ID" IF transport="program""#,
];
const CONDITIONS: [&str; 10] = [
    "",
    r#"domains="+local""#,
    r#"domains="+local""#,
    r#"domains="inner.invalid""#,
    r#"domains="!+local""#,
    r#"local-parts="boss post*""#,
    r#"senders="*@corp.example""#,
    r#"domains="+local" lookup="{table:keys:{local_part}}""#,
    r#"label="junk""#,
    r#"label="!junk""#,
];
const PATTERNS: [&str; 6] = [
    r"/^(.+)=(.+)@corp\.example$/",
    r"/^(.+)=(.+)@inner\.invalid$/",
    r"/^([^@]+)@(.+)\.corp\.example$/",
    r"/^(.+)_at_(.+)@/",
    r"/^(.+)@(corp\.example.*)/",
    r"/^(.+)@(.+)$/",
];
/// Names in which `V` becomes a placeholder or a capture.
const NAMES: [&str; 7] =
    ["V", "V", "V.com", "mail.V", "V.eu.org", "V.corp.example", "partner.example"];

/// The rules for recipients. All but the first two leave the decision to the routers or to chance.
const RCPT_RULES: [&str; 6] = [
    r#"accept domains="+local""#,
    r#"require domains="+local"; require verify="recipient"; accept"#,
    r#"require verify="recipient"; accept"#,
    r#"accept senders="*@corp.example"; accept domains="+local""#,
    r#"accept local-parts="postmaster"; accept domains="+local""#,
    r#"deny domains="spam.example"; accept"#,
];
const EARLY_RULES: [&str; 4] = [
    r#"warn { set "acl_m_a" "LOCAL"; set "acl_m_b" "NAME" }"#,
    r#"check recipient-access="patterns/actions""#,
    r#"check sender-access="patterns/actions""#,
    "",
];
const DATA_RULES: [&str; 5] = [
    r#"warn redirect="LOCAL@NAME""#,
    r#"warn redirect="{author}""#,
    r#"check header-checks="patterns/fields""#,
    "",
    "",
];

const SENDERS: [&str; 5] =
    ["", "boss@corp.example", "evil@corp.example", "evil.com@evil.org", "a%evil.com@evil.example"];
const RECIPIENTS: [&str; 16] = [
    "boss@corp.example",
    "evil@corp.example",
    "evil.com@corp.example",
    "post.evil.com@corp.example",
    "a=evil.com@corp.example",
    "evil.org=evil@corp.example",
    "a_at_evil.com@corp.example",
    "a@evil.com.corp.example",
    "evil.org@evil.corp.example",
    "a%evil.com@corp.example",
    "evil.com!a@corp.example",
    "\"a=b,c@evil.com,d\"@corp.example",
    "\"evil.com:25 a=evil.com b\"@corp.example",
    "postmaster@evil.example",
    "boss@evil.org",
    "a@corp.example.evil.com",
];

struct Generator(TestRng);

impl Generator {
    fn new(seed: u64) -> Self {
        Self(TestRng::from_seed(RngAlgorithm::ChaCha, &[seed.to_le_bytes(); 4].concat()))
    }

    fn pick<T: Copy>(&mut self, all: &[T]) -> T {
        all[self.0.next_u32() as usize % all.len()]
    }

    /// Picks one of the `forms`, and fills its places with these placeholders or captures.
    fn statement(&mut self, forms: &[&str], values: &[&str]) -> String {
        let name = self.pick(&NAMES).replace('V', self.pick(values));
        let text = self.pick(forms).replace("LOCAL", self.pick(values)).replace("NAME", &name);
        text.replace("IF", self.pick(&CONDITIONS))
    }

    fn entry(&mut self, patterns: &[&str], values: &[&str]) -> String {
        format!("{} {}\n", self.pick(patterns), self.statement(values, &["${1}", "${2}"]))
    }

    fn files(&mut self) -> BTreeMap<String, String> {
        let of_envelope = ["{local_part}", "{domain}", "{sender_local_part}", "{sender_domain}"];
        let of_session =
            ["{var:acl_m_a}", "{var:acl_m_b}", "{author_domain}", "{helo}", "{sender_local_part}"];
        let rule = self.statement(&REWRITING, &["{1}", "{2}", "{local_part}", "{domain}"]);
        let rewriting = if self.pick(&[true, false, false]) {
            format!("rewrite {{ {rule} }}")
        } else {
            String::new()
        };
        let mut routers = String::new();
        for number in 0..self.pick(&[1, 2, 3, 4]) {
            routers += &self.statement(&ROUTERS, &of_envelope).replace("ID", &format!("r{number}"));
            routers.push('\n');
        }
        let early = self.statement(&EARLY_RULES, &of_envelope);
        let rcpt = self.pick(&RCPT_RULES);
        let data = self.statement(&DATA_RULES, &of_session);
        let internet = self.pick(&[r#"dnslookup "internet" transport="smtp""#, ""]);
        let policy = format!(
            r#"qualify_domain "corp.example"
            domains "local" "corp.example" "*.corp.example"
            personality "mx" name="mx.corp.example"
            acl "mx" {{
                rcpt {{ {early}
                    {rcpt} }}
                data {{ warn header="X-Spam" label="junk"
                    {data}
                    accept }}
            }}
            {rewriting}
            routers {{ {routers}
                manualroute "store" domains="+local inner.invalid" route="store.corp.example" transport="smtp"
                {internet}
            }}
            transports {{ smtp "smtp"; pipe "program" command="/usr/bin/{{local_part}}" }}"#
        );
        let actions = ["REDIRECT LOCAL@NAME", "BCC LOCAL@NAME"];
        let files = [
            (POLICY, policy),
            ("tables/keys", "boss yes\n".to_owned()),
            (
                "patterns/aliases",
                self.entry(&PATTERNS, &["LOCAL@NAME", "@NAME", "${1}@${2}, boss@NAME"]),
            ),
            (
                "patterns/hops",
                self.entry(&PATTERNS, &["smtp:[NAME]", "smtp:NAME", "smtp:", "program:"]),
            ),
            ("patterns/senders", self.entry(&PATTERNS[5..], &["[NAME]"])),
            ("patterns/actions", self.entry(&PATTERNS, &actions)),
            ("patterns/fields", self.entry(&["/^X-Forward: (.+)@(.+)/"], &actions)),
        ];
        files.map(|(path, text)| (path.to_owned(), text)).into()
    }
}

/// Whether a stranger could own a name, or reach any machine in the site's network with it.
fn is_strangers(name: &str) -> bool {
    // In `evil.corp.example.com`, the policy has written the name that somebody can register. So it
    // has in `evil.eu.org.com`, where two statements have each added a suffix.
    let is_written = |end: &str| end.contains(".corp.example") || end.contains(".eu.org.");
    let name = name.trim_end_matches(".mx.invalid");
    name.rsplit_once("evil").is_some_and(|(_, end)| !is_written(end))
}

/// Whether a target goes where the stranger wants. Reports may always go to the sender's domain.
fn is_chosen(target: &Target, sender: &str) -> bool {
    let RouteResult::Deliver(to) = &target.result else { return false };
    let address = AddrSpec::new(&target.address);
    let mut routes =
        address.local().split(['%', '!', '@', '"']).filter(|_| has_route(&target.address));
    let errors_to = target.errors_to.as_deref().map(|it| AddrSpec::new(it).domain());
    is_strangers(address.domain())
        || to.protocol == Protocol::Smtp
            && routes.any(|it| it.contains("evil.") && is_domain(it) && is_strangers(it))
        || to.hosts.iter().any(|host| is_strangers(&host.name))
        || to.program.iter().any(|program| program.words[0].contains("evil"))
        || errors_to.is_some_and(|it| is_strangers(it) && it != AddrSpec::new(sender).domain())
}

/// Returns the number of messages that were delivered, and a report for each that was relayed.
async fn try_policy(seed: u64, is_guarded: bool) -> (usize, Vec<String>) {
    let mut generator = Generator::new(seed);
    let files = generator.files();
    let bytes =
        files.iter().map(|(path, text)| (path.clone(), text.clone().into_bytes())).collect();
    let policy: Arc<Configuration> =
        Configuration::from_files(&bytes).unwrap_or_else(|it| panic!("seed {seed}: {it:?}"));
    policy.allow_open_relay(!is_guarded);

    let mut delivered = 0;
    let mut relayed = Vec::new();
    for _ in 0..MESSAGES_PER_POLICY {
        let sender = generator.pick(&SENDERS);
        let recipients = [generator.pick(&RECIPIENTS), generator.pick(&RECIPIENTS)];
        let recipients = &recipients[..generator.pick(&[1, 1, 2])];
        let fields = generator.pick(&["", "X-Spam: Yes\r\n"]);
        let result = send(&policy, STRANGER, sender, recipients, fields).await;
        if result.recipients.iter().any(|recipient| recipient.held.is_some()) {
            continue;
        }
        delivered +=
            usize::from(result.targets().any(|it| matches!(it.result, RouteResult::Deliver(_))));
        if let Some(target) = result.targets().find(|target| is_chosen(target, sender)) {
            let files =
                String::from_iter(files.iter().map(|(path, text)| format!("{path}: {text}")));
            let Target { address, errors_to, result, .. } = target;
            relayed.push(format!(
                "seed {seed}: <{sender}> to {recipients:?} with {fields:?} reaches {address}, \
                 where a router {result}, and errors-to is {errors_to:?}\n{files}"
            ));
        }
    }
    (delivered, relayed)
}

#[tokio::test]
#[ignore = "slow"]
async fn no_strangers_text_chooses_a_destination() {
    let seed: u64 = std::env::var("PPSW_SEED").map_or(0, |seed| seed.parse().unwrap());
    let first = seed.wrapping_mul(POLICIES).min(u64::MAX - POLICIES);
    let mut delivered = 0;
    let mut relayed = Vec::new();
    for seed in first..first + POLICIES {
        let (count, reports) = try_policy(seed, true).await;
        delivered += count;
        if relayed.len() == REPORTS_MAX {
            break;
        }
        relayed.extend(reports.into_iter().take(1));
    }
    println!("{POLICIES} policies have delivered {delivered} messages");
    assert!(relayed.is_empty(), "{}", relayed.join("\n\n"));
    // A guard that stopped everything would pass the first assertion too.
    assert!(delivered as u64 > POLICIES, "only {delivered} messages were delivered");
}

#[tokio::test]
async fn most_of_these_policies_relay_without_the_guard() {
    let mut open = 0;
    for seed in 0..100 {
        open += usize::from(!try_policy(seed, false).await.1.is_empty());
    }
    assert!(open > 50, "only {open} of 100 policies have relayed");
}
