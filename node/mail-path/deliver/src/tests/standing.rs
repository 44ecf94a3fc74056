//! Standing rules for messages that come to delivery.

use std::{sync::Arc, time::Duration};

use ppsw_base::{Envelope, Origin, Recipient};
use ppsw_interface::{ActiveRules, Locks, QueueAction, Verb, parts::Deliveries as _};
use ppsw_policy::route::Protocol;
use ppsw_proto::control::{OperateRequest, QueueFilter, QueueVerb, StandingRule, UserLock};
use ppsw_smtp_kit::scripted::{Script, Server};
use ppsw_spool::queue::{MessageState, RecipientState};
use tokio::sync::Notify;

use super::{
    dialogue::destination,
    fake::{Setting, Table, deliver_to},
};
use crate::attempt::result::SUSPENDED_RETRY;

/// Creates a deliverer that routes four addresses to one server.
fn setting(server: &Server) -> Setting {
    let there = destination(&[server], Protocol::Smtp);
    let mut table = Table::default();
    for address in ["a@y", "b@z", "c@new", "s@x"] {
        table.routes.insert(address.to_owned(), vec![deliver_to(address, &there)]);
    }
    Setting::new(table)
}

pub(super) fn stand(setting: &Setting, rules: &[StandingRule]) {
    *setting.active_rules.lock().unwrap() = Arc::new(ActiveRules::new(rules.iter().cloned()));
}

pub(super) fn rule(id: u64) -> StandingRule {
    let by = "anna".to_owned();
    let reason = "it floods".to_owned();
    StandingRule { id, by, reason, until_ms: u64::MAX, ..StandingRule::default() }
}

pub(super) fn suspend(id: u64, destination: &str) -> StandingRule {
    StandingRule { destination: destination.to_owned(), ..rule(id) }
}

pub(super) fn order(id: u64, verb: QueueVerb, domain: &str) -> StandingRule {
    let order = OperateRequest {
        filter: Some(QueueFilter { domain: Some(domain.to_owned()), ..QueueFilter::default() }),
        verb: verb.into(),
        reason: "it floods".to_owned(),
        to: "c@new".to_owned(),
        by: "anna".to_owned(),
        ..OperateRequest::default()
    };
    StandingRule { order: Some(order), ..rule(id) }
}

#[tokio::test]
async fn suspended_destination_waits_without_expiring() {
    let server = Server::start(Script::default()).await;
    let setting = setting(&server);
    stand(&setting, &[suspend(3, "y")]);
    let id = setting.put(1, "s@x", &["a@y", "b@z"]);
    setting.until("the other delivered", || server.complete().len() == 1).await;
    let tries = || setting.queue.get(id).unwrap().recipients[0].attempts;
    setting
        .until("recorded", || tries() == 1 && setting.deliverer.attempts_in_flight(1) == 0)
        .await;
    assert_eq!(server.complete()[0].rcpts, ["RCPT TO:<b@z>"]);
    let text = "suspended by rule 3 of anna: it floods";
    setting.until("logged", || setting.mainlog().contains("== a@y")).await;
    assert!(setting.mainlog().contains(text), "{}", setting.mainlog());
    // Longer than any retry rule.
    for round in 2..=4 {
        setting.later(Duration::from_secs(3 * 86_400));
        setting.until("looked at", || tries() == round).await;
    }
    let waiting = setting.queue.get(id).unwrap();
    let open = &waiting.recipients[0];
    assert_eq!(open.state, RecipientState::Deferred);
    assert_eq!(open.next_due.since(setting.clock_now()), SUSPENDED_RETRY);
    // After the suspension it goes out soon, not only when it would be due.
    stand(&setting, &[]);
    // Meanwhile its sender has got a delay warning.
    setting.until("delivered", || setting.queue.is_empty()).await;
    let to: Vec<String> = server.complete()[1..].iter().flat_map(|m| m.rcpts.clone()).collect();
    assert_eq!(to, ["RCPT TO:<s@x>", "RCPT TO:<a@y>"]);
    setting.finish().await;
}

#[tokio::test]
async fn suspended_host_gets_nothing_for_any_domain() {
    let server = Server::start(Script::default()).await;
    let setting = setting(&server);
    stand(&setting, &[suspend(1, "host*")]);
    let ids = [setting.put(1, "s@x", &["a@y"]), setting.put(2, "s@x", &["b@z"])];
    setting.until("looked at", || ids.iter().all(|id| setting.outcomes_of(*id) == 1)).await;
    assert_eq!(server.connections(), 0);
    stand(&setting, &[]);
    setting.until("delivered", || setting.queue.is_empty()).await;
    setting.finish().await;
}

#[tokio::test]
async fn mail_of_a_locked_user_waits() {
    let greets = Arc::new(Notify::new());
    let server = Server::start(Script { greets: Some(greets.clone()), ..Script::default() }).await;
    let setting = setting(&server);
    let put = |number, user: &str| {
        let recipient = Recipient { address: "a@y".to_owned(), ..Recipient::default() };
        let envelope = Envelope {
            sender: "s@x".to_owned(),
            recipients: vec![recipient],
            received: setting.clock_now(),
            origin: Origin { authenticated: user.to_owned(), ..Origin::default() },
            ..Envelope::default()
        };
        setting.put_envelope(number, envelope)
    };
    let first = put(1, "Anna");
    setting.until("in flight", || server.connections() == 1).await;
    let lock = UserLock {
        user: "anna".to_owned(),
        by: "bo".to_owned(),
        reason: "spam".to_owned(),
        ..UserLock::default()
    };
    let locks = Locks::new(vec![lock]);
    *setting.active_rules.lock().unwrap() = Arc::new(ActiveRules::default().with_locks(locks));
    let second = put(2, "anna");
    let held = put(3, "anna");
    let ids = [first, second, held];
    setting.until("deferred", || ids.iter().all(|id| setting.outcomes_of(*id) == 1)).await;
    let waiting = setting.queue.get(first).unwrap();
    assert_eq!(waiting.recipients[0].last_error, "user anna is locked by bo: spam");
    let operate = async |id, verb| {
        let wanted = QueueAction { verb, by: "bo".to_owned(), reason: String::new() };
        setting.deliverer.operate(&setting.queue, id, &[0], &wanted).await
    };
    assert!(operate(second, Verb::Retry).await.unwrap_err().contains("ppswctl user unlock"));
    assert_eq!(operate(held, Verb::Hold).await, Ok(()));
    greets.notify_one();
    // Others are not concerned.
    let other = put(4, "cy");
    let gone = |id| setting.queue.get(id).is_none();
    let greeted = |done: bool| {
        greets.notify_one();
        done
    };
    setting.until("delivered", || greeted(gone(other))).await;
    assert_eq!(server.complete().len(), 1);

    *setting.active_rules.lock().unwrap() = Arc::default();
    setting.until("delivered", || greeted(gone(first) && gone(second))).await;
    assert_eq!(setting.queue.get(held).unwrap().state, MessageState::Held);
    assert_eq!(server.complete().len(), 3);
    setting.finish().await;
}

#[tokio::test]
async fn standing_rules_hold_redirect_bounce_and_drop() {
    let server = Server::start(Script::default()).await;
    let setting = setting(&server);
    stand(&setting, &[order(1, QueueVerb::Hold, "y")]);
    let held = setting.put(1, "s@x", &["a@y"]);
    setting
        .until("held", || setting.queue.get(held).is_some_and(|m| m.state == MessageState::Held))
        .await;
    setting.until("logged", || setting.mainlog().contains("held by anna")).await;
    assert_eq!(server.connections(), 0);

    stand(&setting, &[order(2, QueueVerb::Redirect, "z")]);
    setting.put(2, "s@x", &["b@z"]);
    setting.until("led elsewhere", || server.complete().len() == 1).await;
    assert_eq!(server.complete()[0].rcpts, ["RCPT TO:<c@new>"]);

    stand(&setting, &[order(3, QueueVerb::Bounce, "y")]);
    setting.put(3, "s@x", &["a@y", "b@z"]);
    setting.until("returned, and the rest delivered", || server.complete().len() == 3).await;
    let to: Vec<String> = server.complete()[1..].iter().flat_map(|m| m.rcpts.clone()).collect();
    assert!(to.contains(&"RCPT TO:<s@x>".into()) && to.contains(&"RCPT TO:<b@z>".into()), "{to:?}");
    // A bounce is dropped, because it has no sender.
    let bounce = setting.put(4, "", &["a@y"]);
    setting.until("gone", || setting.queue.get(bounce).is_none()).await;

    stand(&setting, &[order(4, QueueVerb::Drop, "y")]);
    let dropped = setting.put(5, "s@x", &["a@y"]);
    setting.until("gone", || setting.queue.get(dropped).is_none()).await;
    assert_eq!(server.complete().len(), 3);
    assert_eq!(setting.queue.len(), 1, "the held one");
    setting.finish().await;
}

/// Creates a deliverer whose policy has the option `soft_bounce`, and this retry rule.
fn with_soft_bounce_option(server: &Server, retry: &str) -> Setting {
    let there = destination(&[server], Protocol::Smtp);
    let mut table = Table { retry: Some(retry.parse().unwrap()), ..Table::default() };
    for address in ["a@y", "s@x"] {
        table.routes.insert(address.to_owned(), vec![deliver_to(address, &there)]);
    }
    table.options.soft_bounce = true;
    Setting::new(table)
}

#[tokio::test]
async fn soft_bounce_in_the_policy_needs_no_standing_rule() {
    let rcpt = vec![("a@y", "550 5.1.1 no such user")];
    let server = Server::start(Script { rcpt, ..Script::default() }).await;
    let setting = with_soft_bounce_option(&server, "F,5d,1m");
    let id = setting.put(1, "s@x", &["a@y"]);
    setting.until("tried", || setting.outcomes_of(id) == 1).await;
    let waiting = setting.queue.get(id).unwrap();
    assert_eq!(waiting.recipients[0].state, RecipientState::Deferred);
    let in_a_quarter_of_an_hour = setting.clock_now().plus(Duration::from_secs(15 * 60));
    assert_eq!(waiting.recipients[0].schedule_of("a@y").due, in_a_quarter_of_an_hour);
}

#[tokio::test]
async fn soft_bounce_in_the_policy_lets_mail_and_bounces_expire_on_time() {
    const LIFETIME: Duration = Duration::from_secs(10 * 60);
    for refusal in ["550 5.1.1 no such user", "450 4.2.0 later"] {
        for (sender, reports) in [("s@x", 1), ("", 0)] {
            let server =
                Server::start(Script { rcpt: vec![("a@y", refusal)], ..Script::default() }).await;
            let setting = with_soft_bounce_option(&server, "F,10m,1m");
            let id = setting.put(1, sender, &["a@y"]);
            setting.until("tried", || setting.outcomes_of(id) == 1).await;
            assert!(setting.queue.get(id).is_some(), "{refusal}");

            // A bounce is also kept for `ignore_bounce_errors_after`.
            let kept = Table::default().options.ignore_bounce_errors_after;
            setting.later(if sender.is_empty() { kept } else { LIFETIME });
            setting.until("expired", || setting.queue.is_empty()).await;
            assert_eq!(server.complete().len(), reports, "{refusal}");
            for report in server.complete() {
                let text = String::from_utf8_lossy(&report.data);
                let status = format!("Status: 4{}", &refusal[5..9]);
                assert!(text.contains(&status) && text.contains("retry timeout"), "{text}");
            }
        }
    }
}

#[tokio::test]
async fn period_of_soft_bounce_suspends_expiry_even_if_the_policy_has_the_option() {
    let rcpt = vec![("a@y", "550 5.1.1 no such user")];
    let server = Server::start(Script { rcpt, ..Script::default() }).await;
    let setting = with_soft_bounce_option(&server, "F,10m,1m");
    stand(&setting, &[StandingRule { soft_bounce: true, ..rule(1) }]);
    let id = setting.put(1, "s@x", &["a@y"]);
    setting.until("tried", || setting.outcomes_of(id) == 1).await;
    setting.later(Duration::from_secs(30 * 86_400));
    setting.until("tried again", || setting.outcomes_of(id) == 2).await;
    assert_eq!(setting.queue.get(id).unwrap().recipients[0].state, RecipientState::Deferred);
}

#[tokio::test]
async fn soft_bounce_keeps_mail_from_bouncing_and_expiring() {
    for refusal in ["550 5.1.1 no such user", "450 4.2.0 later"] {
        let server =
            Server::start(Script { rcpt: vec![("a@y", refusal)], ..Script::default() }).await;
        let setting = setting(&server);
        stand(&setting, &[StandingRule { soft_bounce: true, ..rule(1) }]);
        let id = setting.put(1, "s@x", &["a@y"]);
        // Longer than any retry rule.
        for round in 1..=3 {
            setting.until("tried", || setting.outcomes_of(id) == round).await;
            let waiting = setting.queue.get(id).unwrap();
            assert_eq!(waiting.recipients[0].state, RecipientState::Deferred, "{refusal}");
            if round == 3 {
                stand(&setting, &[]);
            }
            setting.later(Duration::from_secs(30 * 86_400));
        }
        setting.until("bounced", || setting.mainlog().contains("** a@y")).await;
    }
}
