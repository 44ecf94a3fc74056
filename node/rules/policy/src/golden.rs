//! Golden tests of the Cambridge policy. `golden/decisions.txt` and `golden/cambridge.txt` contain
//! cases with the expected replies and routes.
//!
//! A case is one line, which [`Case::parse`] reads. The indented lines below it give the last
//! reply, the rule that decided, and the route if the recipient was accepted:
//!
//! ```text
//! 127.200.0.1 127.10.1.1 client.host.example - <> <SPQR1@CAM.ac.uk>
//!     250
//!     rcpt: accept
//!     spqr1@hermes.cam.ac.uk hermes_lmtp 127.10.0.1:2424
//! ```
//!
//! The first file tests the policy as [`crate::example`] adapts it for dev clusters, and the second
//! tests `deploy/cambridge` unchanged. Run the tests with `PPSW_GOLDEN_WRITE=1` to rewrite both.

use std::{fmt::Write as _, net::SocketAddr, path::Path, sync::Arc, time::Duration};

use async_trait::async_trait;
use hickory_proto::rr::Name;
use ppsw_mail::message::Parts;

use crate::{
    acl::{
        check::{CHECKS, Check, Checks, FilterResult, Finding},
        connection::{Connection, Service, Transaction},
        decision::{Decision, Edit, Stage, Submission, Verdict},
        explanation::Explanation,
    },
    configuration::{Configuration, EvaluationContext},
    dns::FixedDns,
    example::{dns, eval_context, tests::loaded},
    language::filter::Filter,
    route::{self, MessageContext, RouteResult, Target},
};
use coverage::Coverage;

mod coverage;

const DECISIONS: &str = include_str!("golden/decisions.txt");
const CAMBRIDGE: &str = include_str!("golden/cambridge.txt");
const WORLD: &str = include_str!("golden/world.zone");

fn without_final_dot(name: &str) -> &str {
    name.strip_suffix('.').expect("an absolute name")
}

fn without_brackets(address: &str) -> &str {
    address.trim_matches(['<', '>'])
}

/// Loads the DNS records of `world.zone`, which the cases in `cambridge.txt` need.
fn world() -> FixedDns {
    let mut dns = FixedDns::default();
    for line in WORLD.lines().filter(|line| !line.is_empty()) {
        let (name, rest) = line.split_once(' ').unwrap();
        let (kind, data) = rest.trim_start().split_once(' ').unwrap_or_default();
        let name = name.trim_end_matches('.');
        let data = data.trim_start();
        dns = match kind {
            // A zone file has no record for a failing name server, so the comment `; SERVFAIL NAME`
            // stands for one. Other comments are skipped.
            _ if name == ";" && kind == "SERVFAIL" => dns.broken(without_final_dot(data)),
            _ if name == ";" => dns,
            "MX" => {
                let (preference, host) = data.split_once(' ').unwrap();
                dns.with_mx(name, preference.parse().unwrap(), without_final_dot(host))
            }
            "A" | "AAAA" => dns.with_address(name, data.parse().unwrap()),
            "PTR" => {
                let name = Name::from_ascii(format!("{name}.")).unwrap();
                dns.with_pointer(name.parse_arpa_name().unwrap().addr(), without_final_dot(data))
            }
            "TXT" => dns.with_text(name, data.trim_matches('"')),
            _ => panic!("world.zone: {line}"),
        };
    }
    dns
}

/// Builds a connection from the words of a case. A `server` that ends with `/587` selects the
/// submission service, and the `user` `-` means that the client has not logged in.
fn connection(client: &str, server: &str, helo: &str, user: &str) -> Connection {
    let (host, service) = match server.split_once('/') {
        Some((host, "587")) => (host, Service::Submission),
        _ => (server, Service::Smtp),
    };
    let client = SocketAddr::new(client.parse().unwrap(), 40_000);
    let server = SocketAddr::new(host.parse().unwrap(), 25);
    Connection {
        helo: Some(helo.to_owned()),
        authenticated: if user == "-" { None } else { Some(user.to_owned()) },
        ..Connection::new(client, server, service)
    }
}

/// The result that a case gives for a check, such as `dmarc:reject`, or for a filter, such as
/// `virus:deny` or the score `spam:12`.
///
/// Every other check yields `none`, and every other filter accepts the message.
#[derive(Clone, Debug)]
enum Checked {
    Check(Check, &'static [&'static str]),
    Filter { name: String, verdict: Verdict, score: Option<i32> },
}

impl Checked {
    fn parse(text: &str) -> Arc<dyn Checks> {
        let (check, word) = text.split_once(':').unwrap();
        let Some((_, check)) = CHECKS.into_iter().find(|(name, _)| *name == check) else {
            // Any other name is that of a filter. Scores are kept in hundredths of a point.
            let score = word.parse().ok().map(|points: i32| points * 100);
            let verdict = match word {
                "deny" => Verdict::Deny(format!("Refused by {check}")),
                "defer" => Verdict::Defer(format!("No answer from {check}")),
                _ if score.is_some() => Verdict::Accept,
                _ => panic!("{text}: expected deny, defer or a score"),
            };
            return Arc::new(Self::Filter { name: check.to_owned(), verdict, score });
        };
        let at = check.words().iter().position(|known| *known == word).unwrap();
        Arc::new(Self::Check(check, &check.words()[at..=at]))
    }
}

#[async_trait]
impl Checks for Checked {
    async fn finding(&self, check: Check) -> Finding {
        let words = match self {
            Self::Check(given, words) if *given == check => words,
            _ => &["none"][..],
        };
        Finding { result_keywords: words, why: format!("{check:?}: {}", words.concat()) }
    }

    fn fields(&self, _: &str) -> Vec<String> {
        Vec::new()
    }

    fn parts(&self) -> &Parts {
        static NONE: Parts =
            Parts { list: Vec::new(), containers: Vec::new(), fault: None, excerpts: None };
        &NONE
    }

    async fn filter_result(&self, filter: &Arc<Filter>, _: &[Edit]) -> FilterResult {
        match self {
            Self::Filter { name, verdict, score } if *name == filter.name => {
                FilterResult { verdict: verdict.clone(), score: *score, ..FilterResult::default() }
            }
            _ => FilterResult::default(),
        }
    }
}

/// The outcome of a simulated session.
struct Outcome {
    /// The last reply, as the golden files show it.
    reply: String,
    /// The decision of the last stage that ran.
    decision: Decision,
    explanations: Vec<Explanation>,
}

/// Runs the stages of one message. Returns the first refusal.
async fn reply(
    configuration: &Configuration,
    connection: &mut Connection,
    sender: &str,
    recipient: &str,
    eval_context: &EvaluationContext,
) -> (String, Decision) {
    let Outcome { reply, decision, .. } =
        explained_reply(configuration, connection, sender, &[recipient], None, eval_context).await;
    (reply, decision)
}

/// Like [`reply`], but for several recipients, of which the last one counts. Also explains each
/// stage.
async fn explained_reply(
    configuration: &Configuration,
    connection: &mut Connection,
    sender: &str,
    recipients: &[&str],
    checks: Option<Arc<dyn Checks>>,
    eval_context: &EvaluationContext,
) -> Outcome {
    let mut decision = Decision::default();
    let mut explanations = Vec::new();
    let mut delay = Duration::ZERO;
    let before = [Stage::Connect, Stage::Helo, Stage::Mail].map(|stage| (stage, None));
    let recipients = recipients.iter().map(|recipient| (Stage::Rcpt, Some(*recipient)));
    let data = checks.iter().map(|_| (Stage::Data, None));
    for (stage, recipient) in before.into_iter().chain(recipients).chain(data) {
        // After a refused recipient, the next one is tried. Other refusals end the session.
        let refused = decision.verdict != Verdict::Accept;
        if refused && explanations.last().is_some_and(|last: &Explanation| last.stage < Stage::Rcpt)
        {
            break;
        }
        let transaction = Transaction {
            sender: sender.to_owned(),
            recipient: recipient.map(str::to_owned),
            content_checks: if stage == Stage::Data { checks.clone() } else { None },
            settings: decision.recipient_settings.clone(),
            ..Transaction::default()
        };
        let explanation;
        (decision, explanation) =
            configuration.explain(stage, connection, &transaction, eval_context).await;
        explanations.push(explanation);
        delay += decision.delay;
    }
    Outcome { reply: shown_reply(&decision.verdict, delay), decision, explanations }
}

/// Formats a reply and the total delay of its session as one line, such as `250 [10s]`.
fn shown_reply(verdict: &Verdict, delay: Duration) -> String {
    let mut text = match verdict {
        Verdict::Accept => "250".to_owned(),
        Verdict::Discard => "250 discarded".to_owned(),
        Verdict::Deny(text) => format!("550 {text}"),
        Verdict::Drop(text) => format!("550 dropped {text}"),
        Verdict::Defer(text) => format!("451 {text}"),
    };
    if delay > Duration::ZERO {
        let _ = write!(text, " [{}s]", delay.as_secs());
    }
    text.replace('\n', " | ")
}

/// Names the rule that decided, and the rule of an auxiliary ACL that caused it.
///
/// The stage and the rules are joined by colons, as in
/// `rcpt: deny acl="!check-spam": deny dnslists="bl.example"`.
fn spoken(explanation: &Explanation) -> String {
    let mut text = explanation.stage.name().to_owned();
    let mut rules = &explanation.rules;
    while let Some(rule) = rules.last() {
        let _ = write!(text, ": {}", rule.place.text);
        let Some(last) = rule.conditions.last() else { break };
        rules = &last.rules;
    }
    text
}

/// Formats one final address as `ADDRESS ROUTER HOST:PORT`. As in Exim's log, `**` marks a failure,
/// `==` a deferral, and `F=` the envelope sender, which is shown only if a router has replaced it.
fn shown_target(target: &Target) -> String {
    let result = match &target.result {
        RouteResult::Deliver(to) => {
            let hosts = to.hosts.iter().map(|host| format!("{}:{}", host.name, host.port));
            let program = to.program.iter().map(|program| program.words.join(" "));
            let to_what = hosts.chain(program).collect::<Vec<_>>().join(" ");
            format!("{} {to_what}", to.router).trim_end().to_owned()
        }
        RouteResult::Fail(why) => format!("** {why}"),
        RouteResult::Defer(why) => format!("== {why}"),
        RouteResult::Expand(into) => format!("expands to {}", into.join(" ")),
    };
    let from = target.errors_to.as_ref().map_or(String::new(), |from| format!(" F={from}"));
    format!("{} {result}{from}", target.address)
}

pub(crate) fn shown(targets: &[Target]) -> String {
    targets.iter().map(shown_target).collect::<Vec<_>>().join("; ")
}

#[tokio::test]
async fn example_decides_as_recorded() {
    let (actual, _) = follow(&loaded(), &dns(), DECISIONS).await;
    compare("decisions.txt", DECISIONS, &actual);
}

#[tokio::test]
async fn cambridge_policy_decides_as_recorded() {
    let (actual, _) = follow(&cambridge(), &world(), CAMBRIDGE).await;
    compare("cambridge.txt", CAMBRIDGE, &actual);
}

fn cambridge() -> Arc<Configuration> {
    crate::example::load(&Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../deploy/cambridge"))
        .unwrap()
}

/// The input of one case in a golden file.
struct Case<'a> {
    connection: Connection,
    sender: &'a str,
    recipients: Vec<&'a str>,
    /// The number of messages that the node pretends to have in its queue.
    queue: u64,
    checks: Option<Arc<dyn Checks>>,
}

impl<'a> Case<'a> {
    /// Parses `CLIENT SERVER HELO USER SENDER RECIPIENTS [q=QUEUE] [c=CHECK:RESULT]`.
    fn parse(line: &'a str) -> Self {
        let mut words: Vec<&str> = line.split_whitespace().collect();
        let checks =
            words.pop_if(|word| word.starts_with("c=")).map(|word| Checked::parse(&word[2..]));
        let queue = words.pop_if(|word| word.starts_with("q="));
        let queue = queue.map_or(0, |word| word[2..].parse().unwrap());
        let [client, server, helo, user, sender, recipients] = *words.as_slice() else {
            panic!("expected six words: {line}");
        };
        Self {
            connection: connection(client, server, helo, user),
            sender: without_brackets(sender),
            recipients: recipients.split(',').map(without_brackets).collect(),
            queue,
            checks,
        }
    }
}

/// Runs all cases of a file. Returns the file with actual results, and how often each rule and
/// condition was used.
async fn follow(configuration: &Configuration, dns: &FixedDns, cases: &str) -> (String, Coverage) {
    let mut actual = String::new();
    let mut coverage = Coverage::default();
    for line in cases.lines() {
        if line.is_empty() || line.starts_with('#') {
            let _ = writeln!(actual, "{line}");
            continue;
        }
        if line.starts_with(' ') {
            // Skip the expected result of the case before.
            continue;
        }
        let Case { mut connection, sender, recipients, queue, checks } = Case::parse(line);
        let eval_context = EvaluationContext { dns: Arc::new(dns.clone()), ..eval_context(queue) };
        let Outcome { reply, decision, explanations } = explained_reply(
            configuration,
            &mut connection,
            sender,
            &recipients,
            checks,
            &eval_context,
        )
        .await;
        let rule = explanations.last().map_or_else(String::new, spoken);
        let _ = writeln!(actual, "{line}\n    {reply}\n    {rule}");
        if decision.verdict == Verdict::Accept {
            let recipient = recipients.last().unwrap();
            let personality = configuration.personality_of(connection.ends()).acl;
            let context = MessageContext { sender, personality: &personality, ..<_>::default() };
            // Queued recipients are rewritten already, and `explain` does the same here.
            let (targets, _) =
                route::explain(configuration.routes(), dns, &context, recipient, false).await;
            let _ = writeln!(actual, "    {}", shown(&targets));
        }
        explanations.iter().for_each(|explanation| coverage.add(&explanation.rules));
    }
    (actual, coverage)
}

/// Compares the expected results with the actual ones. Writes them to the file instead if
/// `PPSW_GOLDEN_WRITE` is set.
fn compare(file: &str, expected: &str, actual: &str) {
    if std::env::var_os("PPSW_GOLDEN_WRITE").is_some() {
        let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("src/golden");
        ppsw_sys::files::write(&dir.join(file), actual.as_bytes()).unwrap();
        return;
    }
    for (number, (expected, actual)) in expected.lines().zip(actual.lines()).enumerate() {
        assert_eq!(expected, actual, "{file}:{}", number + 1);
    }
    assert_eq!(expected.lines().count(), actual.lines().count());
}

#[tokio::test]
async fn submission_settings_depend_on_the_personality() {
    let configuration = loaded();
    let sender = "spqr1@hermes.cam.ac.uk";
    let recipient = "x@example.org";
    for (server, user, submission) in [
        ("127.10.1.2", "-", Some(Submission { sender_retain: true, domain: None })),
        (
            "127.10.1.3/587",
            "spqr1",
            Some(Submission { sender_retain: false, domain: Some("hermes.cam.ac.uk".to_owned()) }),
        ),
        ("127.10.1.1", "-", None),
    ] {
        let mut connection = connection("127.0.0.1", server, "relay.host.example", user);
        let recipient = if submission.is_some() { recipient } else { sender };
        let (_, decision) =
            reply(&configuration, &mut connection, sender, recipient, &eval_context(0)).await;
        assert_eq!(decision.verdict, Verdict::Accept, "{server}");
        assert_eq!(decision.submission, submission, "{server}");
    }
    let mut connection = connection("127.0.0.1", "127.10.1.3/587", "x", "spqr1");
    let transaction = Transaction::default();
    let decision =
        configuration.check(Stage::Connect, &mut connection, &transaction, &eval_context(0)).await;
    assert!(decision.enforce_sync_off);
}

#[tokio::test]
async fn busy_node_defers_the_whole_session() {
    let configuration = loaded();
    let mut connection = connection("127.200.0.1", "127.10.1.1", "client.host.example", "-");
    let sender = "x@example.org";
    let recipient = "spqr1@hermes.cam.ac.uk";
    let (text, _) =
        reply(&configuration, &mut connection, sender, recipient, &eval_context(301)).await;
    assert_eq!(text, "451 Sorry, too busy. Try again later.");
    assert_eq!(connection.variables.get("busy"), Some("yes"));
    let (text, _) =
        reply(&configuration, &mut connection, sender, recipient, &eval_context(0)).await;
    assert_eq!(text, "451 Sorry, too busy. Try again later.");
}

#[tokio::test]
async fn bad_helo_is_remembered_for_the_next_recipient() {
    let configuration = loaded();
    let mut connection = connection("127.200.0.1", "127.10.1.1", "spqr1", "-");
    let sender = "x@example.org";
    for recipient in ["spqr1@hermes.cam.ac.uk", "spqr2@hermes.cam.ac.uk"] {
        let (text, _) =
            reply(&configuration, &mut connection, sender, recipient, &eval_context(0)).await;
        assert_eq!(text, "550 Please use your name when saying HELO (not spqr1) [5s]");
    }
}
