//! Reports about the results of an attempt.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use async_trait::async_trait;
use ppsw_base::Reason;
use ppsw_base::{Envelope, MessageId, Recipient, UnixMs};
use ppsw_mail::message::bounce::ReturnPath;
use ppsw_mail::smtp::{ServerReply, scope::Step};
use ppsw_policy::retry::Cause;
use ppsw_policy::{
    Options,
    retry::{DeliveryError, RetryRule},
    route::{ClientOptions, Destination, RouteResult, Target, Tls},
};
use ppsw_spool::queue::{Body, MessageState, RecipientEntry, RecipientState};

use super::*;
use crate::{
    attempt::{outcome::outcome_of, plan::plan_due},
    reports::dsn::ReturnedMessage,
};

const DAY: Duration = Duration::from_secs(86_400);

/// Routes every recipient in the same way, and gives up after five days.
struct Always(RouteResult, Options);

#[async_trait]
impl Routing for Always {
    async fn route(&self, message: &QueuedMessage, numbers: &[u32]) -> Vec<Vec<Target>> {
        let target = |number: &u32| Target {
            address: message.recipients[*number as usize].recipient.address.clone(),
            copy: None,
            is_blind: false,
            parents: Vec::new(),
            errors_to: None,
            result: self.0.clone(),
            status: None,
            missing_hop: None,
        };
        numbers.iter().map(|number| vec![target(number)]).collect()
    }
    fn options(&self) -> &Options {
        &self.1
    }
    fn retry(&self, _: &str, _: &DeliveryError) -> RetryRule {
        "F,5d,1h".parse().unwrap()
    }
}

fn message(address: &str, notify: &str) -> QueuedMessage {
    let recipient =
        Recipient { address: address.into(), notify: notify.into(), ..Recipient::default() };
    let envelope = Envelope {
        sender: "s@x".into(),
        recipients: vec![recipient.clone()],
        ..Envelope::default()
    };
    let attempt = RecipientEntry {
        recipient,
        state: RecipientState::New,
        attempts: 0,
        last_error: String::new(),
        obstacle: None,
        reason: Reason::Other,
        next_due: UnixMs(0),
        paused_until: UnixMs(0),
        done: BTreeSet::new(),
        expansion: None,
        failed: <_>::default(),
        waits: <_>::default(),
        final_address: String::new(),
        is_held: false,
        announced: 0,
    };
    QueuedMessage {
        id: MessageId { second: 1, counter: 1, node: 1 },
        envelope,
        state: MessageState::Queued,
        recipients: vec![attempt],
        expansions: vec![],
        body: Body::Inline { index: 0 },
        size: 1,
        warned: false,
        not_before: UnixMs(0),
    }
}

fn destination(protocol: Protocol) -> Destination {
    Destination {
        router: "router".into(),
        transport: "transport".into(),
        protocol,
        hosts: vec![],
        has_fixed_route: false,
        strip_nul: false,
        tls: Tls::Never,
        client: ClientOptions::default(),
        program: None,
    }
}

/// Returns `Action` and `Status` of the report about a message of this age, and the whole text;
/// both are empty if there is none.
async fn reported(
    result: RouteResult,
    answer: Option<RecipientResult>,
    age: Duration,
) -> (String, String) {
    let unsendable = matches!(&result, RouteResult::Fail(text) if text.is_empty());
    let address = if unsendable { "<>@y" } else { "a@y" };
    let message = message(address, if answer.is_some() { "SUCCESS,FAILURE,DELAY" } else { "" });
    let routing = Always(result, Options::default());
    let now = UnixMs(0).plus(age);
    let plan = plan_due(&message, &routing, now).await;
    let attempted = AttemptContext {
        message: &message,
        routing: &routing,
        now,
        knows_age: true,
        outage_end: UnixMs(0),
        active_rules: &Arc::default,
        stands_in_for: &|_| false,
        own_hostname: "us.example",
    };
    let mut results = unsent_results(&attempted, &plan);
    if let (Some(answer), Some(delivery)) = (answer, plan.deliveries.first()) {
        let duration = Duration::ZERO;
        let encryption = <_>::default();
        let output = String::new();
        let sent = DeliveryAnswer {
            duration,
            encryption,
            program_output: output,
            ..DeliveryAnswer::new(answer)
        };
        results.extend(sent_results(&attempted, &plan, delivery, vec![sent], now, None));
    }
    assert_eq!(results.len(), 1);
    let mut outcome = outcome_of(message.id, &results);
    let wanted = attempted.reports(&results);
    let original =
        ReturnedMessage { first_bytes: Vec::new(), is_whole: true, path: ReturnPath::Plausible };
    attempted.attach_reports(&mut outcome, wanted, &original, &|| Some(message.id)).unwrap();
    let Some(report) = outcome.creates.pop() else { return Default::default() };
    let text = String::from_utf8(report.content().unwrap().to_vec()).unwrap();
    let field = |name: &str| {
        let line = text.lines().find_map(|line| line.strip_prefix(name));
        line.unwrap_or_else(|| panic!("no {name} in {text}")).trim().to_owned()
    };
    (format!("{} {}", field("Action:"), field("Status:")), text)
}

#[tokio::test]
async fn final_delivery_is_reported_as_delivered() {
    for (protocol, expected) in [
        (Protocol::Smtp, "relayed 2.0.0"),
        (Protocol::Lmtp, "delivered 2.1.5"),
        (Protocol::Pipe, "delivered 2.0.0"),
    ] {
        let result = RouteResult::Deliver(Box::new(destination(protocol)));
        let reply = if protocol == Protocol::Lmtp { "250 2.1.5 Ok" } else { "250 Ok" };
        let answer = RecipientResult::Delivered(quoted(Step::Data, reply));
        let (fields, text) = reported(result, Some(answer), Duration::ZERO).await;
        assert_eq!(fields, expected);
        assert_eq!(text.contains("does not report"), protocol == Protocol::Smtp, "{text}");
    }
}

#[tokio::test]
async fn routing_decisions_have_their_status() {
    let fail = |text: &str| RouteResult::Fail(text.to_owned());
    let defer = |text: &str| RouteResult::Defer(text.to_owned());
    for (result, age, expected) in [
        (fail("5.1.10 y does not accept mail (null MX)"), Duration::ZERO, "failed 5.1.10"),
        (fail("5.1.1 no such user"), Duration::ZERO, "failed 5.1.1"),
        (fail(""), Duration::ZERO, "failed 5.1.3"),
        (defer("4.4.3 host lookup: SERVFAIL"), DAY, "delayed 4.4.3"),
        (defer("4.4.3 host lookup: SERVFAIL"), 5 * DAY, "failed 4.4.7"),
        // A permanent reason says more than that the time is over.
        (defer("5.4.6 redirected more than 30 times"), DAY, "delayed 4.4.6"),
        (defer("5.4.6 redirected more than 30 times"), 5 * DAY, "failed 5.4.6"),
    ] {
        let (fields, text) = reported(result.clone(), None, age).await;
        assert_eq!(fields, expected, "{result:?}");
        // The status code is in its field, not in the text.
        let words = text.contains("no such user") || text.contains("SERVFAIL");
        assert!(!words || !text.contains("    5.1.1 ") && !text.contains("4.4.3 host"), "{text}");
    }
}

/// Returns a server's reply with a text that says nothing, because nothing may depend on the text.
fn quoted(step: Step, reply: &str) -> Diagnostic {
    let reply = ServerReply::new(step, reply[..3].parse().unwrap(), reply[4..].to_owned());
    Diagnostic::with_reply(reply, "some words".to_owned())
}

#[tokio::test]
async fn answers_of_hosts_have_their_status() {
    let failed = |step, reply| RecipientResult::Failed(quoted(step, reply));
    let deferred =
        |text: &str, cause| RecipientResult::Deferred { why: text.into(), elsewhere: true, cause };
    for (answer, age, expected) in [
        (deferred("192.0.2.1:25: refused", Cause::Refused), DAY, "delayed 4.4.1"),
        (deferred("192.0.2.1:25: refused", Cause::Refused), 5 * DAY, "failed 4.4.7"),
        (deferred("no answer after DATA", Cause::Timeout), DAY, "delayed 4.4.2"),
        (deferred("it is required here", Cause::Tls), DAY, "delayed 4.7.4"),
        // The last error says more than that the time is over (RFC 3463 §3.5, X.4.7).
        (RecipientResult::deferred(quoted(Step::Rcpt, "452 4.2.2 full")), 5 * DAY, "failed 4.2.2"),
        (failed(Step::Rcpt, "550 5.1.1 who?"), DAY, "failed 5.1.1"),
        (failed(Step::Rcpt, "550 sorry (#5.1.1)"), DAY, "failed 5.1.1"),
        (failed(Step::Mail, "552 too big, see 1.2.3 or 4.5.6"), DAY, "failed 5.3.4"),
        (failed(Step::Rcpt, "552 full"), DAY, "failed 5.2.2"),
        (failed(Step::Data, "554 no"), DAY, "failed 5.0.0"),
        (
            RecipientResult::Failed(Diagnostic::from_coded_text("5.6.7 It needs SMTPUTF8")),
            DAY,
            "failed 5.6.7",
        ),
    ] {
        let result = RouteResult::Deliver(Box::new(destination(Protocol::Smtp)));
        let (fields, _) = reported(result, Some(answer.clone()), age).await;
        assert_eq!(fields, expected, "{answer:?}");
    }
}

#[tokio::test]
async fn program_may_give_its_status() {
    for (said, expected) in [("5.7.2 members only", "failed 5.7.2"), ("no", "failed 5.3.0")] {
        let result = RouteResult::Deliver(Box::new(destination(Protocol::Pipe)));
        let answer = RecipientResult::Failed(Diagnostic::from_coded_text(said));
        assert_eq!(reported(result, Some(answer), Duration::ZERO).await.0, expected);
    }
}

#[test]
fn expiry_follows_the_rules_of_the_policy() {
    check_expiry(Options::default(), DAY);
}

#[test]
fn soft_bounce_in_the_policy_changes_only_the_expiry_of_refused_bounces() {
    check_expiry(Options { soft_bounce: true, ..Options::default() }, 5 * DAY);
}

#[track_caller]
fn check_expiry(options: Options, lifetime_of_refused_bounce: Duration) {
    let routing = Always(RouteResult::Fail(String::new()), options);
    let expiry = |sender: &str, reason: Reason| {
        let mut message = message("a@y", "");
        sender.clone_into(&mut message.envelope.sender);
        message.recipients[0].reason = reason;
        let now = UnixMs(0);
        AttemptContext {
            message: &message,
            routing: &routing,
            now,
            knows_age: true,
            outage_end: UnixMs(0),
            active_rules: &Arc::default,
            stands_in_for: &|_| false,
            own_hostname: "us.example",
        }
        .expiry()
    };
    let at = |age: Duration| Some(UnixMs(0).plus(age));
    let reply = |text: &str| quoted(Step::Data, text).reason();
    assert_eq!(expiry("s@x", Reason::Other), at(5 * DAY));
    assert_eq!(expiry("s@x", reply("550 no")), at(5 * DAY));
    assert_eq!(expiry("", reply("550 no")), at(lifetime_of_refused_bounce));
    assert_eq!(expiry("", reply("450 later")), at(5 * DAY));
    assert_eq!(expiry("", Reason::Other), None);
}

#[tokio::test]
async fn lists_that_share_too_many_members_are_all_deferred() {
    let mut post = message("staff@y", "");
    post.recipients.extend(message("everybody@y", "").recipients);
    let count = ppsw_policy::limits::ROUTE_CHILDREN_MAX + 1;
    let members = (0..count).map(|number| format!("{number}@y")).collect();
    let routing = Always(RouteResult::Expand(members), Options::default());

    let plan = plan_due(&post, &routing, UnixMs(0)).await;

    assert!(plan.expansions.is_empty(), "a list was recorded as expanded, without its members");
}
