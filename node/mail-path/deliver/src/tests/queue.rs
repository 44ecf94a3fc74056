//! Whole attempts: from the queue to the outcome.

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use mail_parser::MessageParser;
use ppsw_base::{Envelope, Recipient, UnixMs};
use ppsw_interface::parts::Deliveries as _;
use ppsw_policy::route::{Protocol, RouteResult, Target};
use ppsw_smtp_kit::scripted::{CloseAt, Script, Server};
use ppsw_spool::{
    group::ProposeError,
    queue::{AddressOutcome, AddressStatus, AttemptOutcome, RecipientState},
};
use tokio::sync::Notify;

use super::{
    dialogue::destination,
    fake::{START, Setting, Table, deliver_to, target},
};

const MINUTE: Duration = Duration::from_secs(60);
const HOUR: Duration = Duration::from_secs(3_600);

async fn good() -> Server {
    Server::start(Script::default()).await
}

fn table(routes: &[(&str, Vec<Target>)]) -> Table {
    let routes = routes.iter().map(|(a, targets)| ((*a).to_owned(), targets.clone())).collect();
    Table { routes, ..Table::default() }
}

#[tokio::test]
async fn spellings_of_an_address_get_one_copy() {
    let server = good().await;
    let there = destination(&[&server], Protocol::Smtp);
    let quoted = "\"a..b\"@one";
    let plain = "a..b@one";
    let setting = Setting::new(table(&[
        (quoted, vec![deliver_to(quoted, &there)]),
        ("alias@one", vec![deliver_to(plain, &there), deliver_to(quoted, &there)]),
    ]));
    setting.put(1, "s@x", &[quoted, "alias@one"]);
    setting.until("delivered", || setting.queue.is_empty()).await;
    assert_eq!(server.complete()[0].rcpts, [format!("RCPT TO:<{quoted}>")]);
}

#[tokio::test]
async fn message_is_delivered_to_all_its_destinations_in_one_outcome() {
    let one = good().await;
    let two = good().await;
    let to_one = destination(&[&one], Protocol::Smtp);
    let to_two = destination(&[&two], Protocol::Smtp);
    let setting = Setting::new(table(&[
        ("a@one", vec![deliver_to("a@one", &to_one)]),
        ("b@one", vec![deliver_to("b@one", &to_one)]),
        ("c@two", vec![deliver_to("c@two", &to_two)]),
    ]));
    let id = setting.put(1, "s@x", &["a@one", "b@one", "c@two"]);
    setting.until("delivered", || setting.queue.is_empty()).await;
    let outcomes = setting.outcomes();
    assert_eq!(outcomes.len(), 1);
    assert_eq!(outcomes[0].finished, [0, 1, 2]);
    assert_eq!(one.complete()[0].rcpts.len(), 2);
    assert_eq!(two.complete()[0].rcpts, ["RCPT TO:<c@two>"]);
    setting.finish().await;
    assert_eq!(setting.deliverer.attempts_in_flight(1), 0);
    setting.until("logged", || setting.mainlog().contains("Completed")).await;
    let log = setting.mainlog();
    assert_eq!(log.matches(&format!("{id} => ")).count(), 2, "{log}");
    assert_eq!(log.matches(&format!("{id} -> b@one")).count(), 1, "{log}");
}

#[tokio::test]
async fn deliveries_are_recorded_while_another_destination_stalls() {
    let greets = Arc::new(Notify::new());
    let script = Script { greets: Some(Arc::clone(&greets)), ..Script::default() };
    let one = good().await;
    let two = Server::start(script).await;
    let to_one = destination(&[&one], Protocol::Smtp);
    let to_two = destination(&[&two], Protocol::Smtp);
    let setting = Setting::new(table(&[
        ("a@one", vec![deliver_to("a@one", &to_one)]),
        ("b@two", vec![deliver_to("b@two", &to_two)]),
        ("c@both", vec![deliver_to("c@one", &to_one), deliver_to("c@two", &to_two)]),
    ]));
    let id = setting.put(1, "s@x", &["a@one", "b@two", "c@both"]);
    setting.until("recorded early", || setting.outcomes().len() == 1).await;
    let early = setting.outcomes().remove(0);
    assert!(early.partial && early.finished == [0], "{early:?}");
    assert_eq!(early.results.len(), 2);
    greets.notify_one();
    setting.until("delivered", || setting.queue.is_empty()).await;
    let last = setting.outcomes().remove(1);
    assert!(!last.partial && last.finished == [1, 2] && last.results.len() == 2, "{last:?}");
    assert_eq!((one.complete().len(), two.complete().len()), (1, 1));
    setting.finish().await;
    setting.until("logged", || setting.mainlog().contains("Completed")).await;
    let log = setting.mainlog();
    assert_eq!(log.matches(&format!("{id} => ")).count(), 2, "{log}");
    assert_eq!(log.matches(&format!("{id} -> ")).count(), 2, "{log}");
}

#[tokio::test]
async fn failure_is_bounced_and_the_bounce_delivered() {
    let server =
        Server::start(Script { rcpt: vec![("gone", "550 5.1.1 who?")], ..Script::default() }).await;
    let there = destination(&[&server], Protocol::Smtp);
    let setting = Setting::new(table(&[
        ("gone@y", vec![deliver_to("gone@y", &there)]),
        ("s@x", vec![deliver_to("s@x", &there)]),
    ]));
    setting.put(1, "s@x", &["gone@y", "nowhere@z"]);
    setting
        .until("bounce delivered", || setting.queue.is_empty() && !server.complete().is_empty())
        .await;
    let taken = server.complete();
    assert_eq!(taken.len(), 1, "one bounce for both recipients");
    assert!(taken[0].mail.starts_with("MAIL FROM:<> "), "{}", taken[0].mail);
    assert_eq!(taken[0].rcpts, ["RCPT TO:<s@x>"]);
    let message = MessageParser::default().parse(&taken[0].data[..]).unwrap();
    let status = String::from_utf8_lossy(&message.part(2).unwrap().decoded()).into_owned();
    assert!(status.contains("Final-Recipient: rfc822; gone@y\r\nAction: failed\r\nStatus: 5.1.1"));
    assert!(status.contains("Final-Recipient: rfc822; nowhere@z"));
    assert_eq!(message.attachments().nth(1).unwrap().nested().unwrap().subject(), Some("hello"));
    setting.until("logged", || setting.mainlog().matches("Completed").count() == 2).await;
    let log = setting.mainlog();
    assert!(log.contains(" ** gone@y F=<s@x> P=<s@x> R=router T=transport H=host1 "), "{log}");
    assert!(log.contains(" <= <> R="), "{log}");
}

#[tokio::test]
async fn notify_suppresses_unwanted_reports() {
    let setting = Setting::new(table(&[]));
    let recipient = |notify: &str| Recipient {
        address: "nowhere@z".into(),
        notify: notify.into(),
        ..Recipient::default()
    };
    for (number, notify) in [(1, "NEVER"), (2, "SUCCESS,DELAY")] {
        let envelope = Envelope {
            sender: "s@x".into(),
            recipients: vec![recipient(notify)],
            received: UnixMs(START),
            ..Envelope::default()
        };
        setting.put_envelope(number, envelope);
    }
    setting.until("failed", || setting.queue.is_empty()).await;
    assert!(setting.outcomes().iter().all(|outcome| outcome.creates.is_empty()));
}

#[tokio::test]
async fn failed_bounce_is_tried_for_a_day_and_then_dropped() {
    let setting = Setting::new(table(&[]));
    let id = setting.put(1, "", &["nowhere@z"]);
    for round in 1..=3 {
        setting.until("put off", || setting.outcomes().len() == round).await;
        let bounce = &setting.queue.get(id).unwrap().recipients[0];
        assert_eq!(bounce.state, RecipientState::Deferred);
        // Tried again after `auto_thaw`, and kept for a day at most.
        let wait = bounce.next_due.since(setting.clock_now());
        assert_eq!(wait, 8 * HOUR);
        setting.later(wait);
    }
    setting.until("dropped", || setting.queue.is_empty()).await;
    assert!(setting.outcomes().iter().all(|outcome| outcome.creates.is_empty()));
    setting.until("logged", || setting.mainlog().contains("error message ignored")).await;
}

#[tokio::test]
async fn late_message_causes_one_warning_and_is_given_up_in_time() {
    let server = good().await;
    let there = destination(&[&server], Protocol::Smtp);
    let setting = Setting::new(table(&[
        (
            "late@y",
            vec![target("late@y", RouteResult::Defer("host lookup did not complete".into()))],
        ),
        ("s@x", vec![deliver_to("s@x", &there)]),
    ]));
    let id = setting.put(1, "s@x", &["late@y"]);
    setting.until("first attempt", || setting.outcomes().len() == 1).await;
    let due = setting.queue.get(id).unwrap().recipients[0].next_due;
    assert_eq!(due, UnixMs(START).plus(15 * MINUTE));
    for (after, reports) in [(25 * HOUR, 1), (9 * HOUR, 1), (100 * HOUR, 2)] {
        let before = setting.outcomes().len();
        setting.later(after);
        setting.until("next attempt", || setting.outcomes().len() > before).await;
        setting.until("reported", || server.complete().len() == reports).await;
    }
    setting.until("given up", || setting.queue.is_empty()).await;
    let texts: Vec<String> = server
        .complete()
        .iter()
        .map(|taken| String::from_utf8_lossy(&taken.data).into_owned())
        .collect();
    assert!(texts[0].contains("Action: delayed"), "{}", texts[0]);
    assert!(texts[1].contains("retry timeout exceeded"), "{}", texts[1]);
}

#[tokio::test]
async fn unreadable_message_is_not_given_up() {
    let server = good().await;
    let there = destination(&[&server], Protocol::Smtp);
    let setting = Setting::new(table(&[("a@y", vec![deliver_to("a@y", &there)])]));
    setting.group.unreadable.store(true, Ordering::SeqCst);
    let id = setting.put(1, "", &["a@y"]);
    setting.until("tried", || setting.outcomes().len() == 1).await;
    setting.later(1000 * HOUR);
    setting.until("tried again", || setting.outcomes().len() == 2).await;
    let attempt = setting.queue.get(id).unwrap().recipients[0].clone();
    assert_eq!(attempt.state, RecipientState::Deferred);
    assert!(server.complete().is_empty());
    setting.group.unreadable.store(false, Ordering::SeqCst);
    setting.later(16 * MINUTE);
    setting.until("delivered", || server.complete().len() == 1).await;
}

#[tokio::test]
async fn alias_keeps_finished_children_while_another_waits() {
    let server =
        Server::start(Script { rcpt: vec![("slow", "450 later")], ..Script::default() }).await;
    let there = destination(&[&server], Protocol::Smtp);
    let child = |address: &str| Target {
        parents: vec!["all@ours".into()],
        errors_to: Some("owner@ours".into()),
        ..deliver_to(address, &there)
    };
    let failing = Target {
        parents: vec!["all@ours".into()],
        errors_to: Some("owner@ours".into()),
        ..target("bad@y", RouteResult::Fail("5.1.1 no such user".into()))
    };
    let setting = Setting::new(table(&[
        ("all@ours", vec![child("quick@y"), child("slow@y"), failing]),
        ("owner@ours", vec![deliver_to("owner@ours", &there)]),
    ]));
    let id = setting.put(1, "s@x", &["all@ours"]);
    setting.until("first attempt", || server.complete().len() == 2).await;
    let message = setting.queue.get(id).unwrap();
    let done: Vec<_> = message.recipients[0].done.iter().map(String::as_str).collect();
    assert_eq!(done, ["bad@y", "quick@y"]);
    let first = setting.outcomes().into_iter().find(|outcome| outcome.message == id).unwrap();
    assert!(first.finished.is_empty());
    assert_eq!(first.creates[0].envelope.recipients[0].address, "owner@ours");
    setting.later(16 * MINUTE);
    let twice = || setting.outcomes().iter().filter(|outcome| outcome.message == id).count() == 2;
    setting.until("second attempt", twice).await;
    let quick = server.commands().iter().filter(|c| c.contains("quick@y")).count();
    assert_eq!(quick, 1, "a child that is done is not tried again");
    assert!(server.commands().iter().any(|c| c.starts_with("MAIL FROM:<owner@ours>")));
}

#[tokio::test]
async fn lost_lease_leaves_the_message_alone() {
    let server = Server::start(Script {
        at_rcpt: Some(Arc::new(|| std::thread::sleep(Duration::from_millis(300)))),
        ..Script::default()
    })
    .await;
    let there = destination(&[&server], Protocol::Smtp);
    let setting = Setting::new(table(&[("a@y", vec![deliver_to("a@y", &there)])]));
    let id = setting.put(1, "s@x", &["a@y"]);
    setting.until("in flight", || setting.deliverer.attempts_in_flight(1) == 1).await;
    setting.group.lease.store(false, Ordering::SeqCst);
    setting.until("ended", || setting.deliverer.attempts_in_flight(1) == 0).await;
    assert!(setting.outcomes().is_empty() && server.complete().is_empty());
    assert_eq!(setting.queue.get(id).unwrap().recipients[0].attempts, 0);
    setting.group.lease.store(true, Ordering::SeqCst);
    setting.until("delivered", || setting.queue.is_empty()).await;
    assert_eq!(server.complete().len(), 1);
}

#[tokio::test]
async fn gap_in_the_lease_delays_the_final_dot_without_ending_the_attempt() {
    let greets = Arc::new(Notify::new());
    let server = Server::start(Script { greets: Some(greets.clone()), ..Script::default() }).await;
    let there = destination(&[&server], Protocol::Smtp);
    let setting = Setting::new(table(&[("a@y", vec![deliver_to("a@y", &there)])]));
    setting.put(1, "s@x", &["a@y"]);
    setting.until("in flight", || setting.deliverer.attempts_in_flight(1) == 1).await;
    setting.group.is_renewing.store(true, Ordering::SeqCst);
    setting.group.lease.store(false, Ordering::SeqCst);
    greets.notify_one();
    setting.until("data", || server.commands().iter().any(|c| c == "DATA")).await;
    tokio::time::sleep(Duration::from_millis(500)).await;
    assert!(server.complete().is_empty());
    assert_eq!(setting.deliverer.attempts_in_flight(1), 1);
    setting.group.lease.store(true, Ordering::SeqCst);
    setting.until("delivered", || setting.queue.is_empty()).await;
    assert_eq!(server.commands().iter().filter(|c| *c == "DATA").count(), 1);
}

#[tokio::test]
async fn final_dot_waits_for_the_attempt_mark() {
    let server = good().await;
    let there = destination(&[&server], Protocol::Smtp);
    let setting = Setting::new(table(&[("a@y", vec![deliver_to("a@y", &there)])]));
    setting.group.marks.forget_permits(usize::MAX);
    let one = setting.put(1, "s@x", &["a@y"]);
    // Meanwhile the dialogue runs up to this point.
    setting.until("data", || server.commands().iter().any(|c| c == "DATA")).await;
    tokio::time::sleep(Duration::from_millis(200)).await;
    assert!(server.complete().is_empty());
    setting.group.marks.add_permits(1);
    setting.until("delivered", || setting.queue.is_empty()).await;
    assert_eq!(setting.group.marked(), [one], "once");
    assert_eq!(server.complete().len(), 1);

    // If the mark is refused, nothing is sent and nothing recorded.
    setting.group.marks.close();
    setting.put(2, "s@x", &["a@y"]);
    tokio::time::sleep(Duration::from_millis(300)).await;
    setting.group.lease.store(false, Ordering::SeqCst);
    setting.until("ended", || setting.deliverer.attempts_in_flight(1) == 0).await;
    assert_eq!((server.complete().len(), setting.outcomes().len()), (1, 1));
}

#[tokio::test]
async fn deliveries_recorded_by_a_former_leader_are_not_repeated() {
    let server = good().await;
    let there = destination(&[&server], Protocol::Smtp);
    let setting = Setting::new(table(&[
        ("a@y", vec![deliver_to("a@y", &there)]),
        ("b@y", vec![deliver_to("b@y", &there)]),
    ]));
    setting.group.marks.forget_permits(usize::MAX);
    let id = setting.put(1, "s@x", &["a@y", "b@y"]);
    let in_data = |n| server.commands().iter().filter(|c| *c == "DATA").count() == n;
    setting.until("data", || in_data(1)).await;
    let delivered = AddressOutcome {
        obstacle: None,
        reason: ppsw_base::Reason::Other,
        recipient: 0,
        address: "a@y".into(),
        verdict: AddressStatus::Delivered,
        text: String::new(),
        host: String::new(),
        began: None,
        has_siblings: false,
    };
    setting.group.record(&AttemptOutcome {
        message: id,
        results: vec![delivered],
        finished: vec![0],
        creates: vec![],
        warned: false,
        partial: false,
        obsolete: Vec::new(),
    });
    setting.group.marks.add_permits(2);
    setting.until("delivered", || setting.queue.is_empty()).await;
    let complete = server.complete();
    assert!(in_data(2) && complete.len() == 1, "{complete:?}");
    assert_eq!(complete[0].rcpts, ["RCPT TO:<b@y>"]);
}

#[tokio::test]
async fn outcome_is_recorded_before_anything_else_happens() {
    let server = good().await;
    let there = destination(&[&server], Protocol::Smtp);
    let setting = Setting::new(table(&[("a@y", vec![deliver_to("a@y", &there)])]));
    setting
        .group
        .errors
        .lock()
        .unwrap()
        .extend([1, 2, 3].map(|s| ProposeError::Timeout(Duration::from_secs(s))));
    setting.put(1, "s@x", &["a@y"]);
    setting.until("delivered", || setting.queue.is_empty()).await;
    assert_eq!((server.complete().len(), setting.outcomes().len()), (1, 1));

    *setting.forwarded.refusals.lock().unwrap() = 1;
    let moved = || ProposeError::NotLeader { leader: Some(2) };
    setting.group.errors.lock().unwrap().extend([moved(), moved()]);
    setting.put(2, "s@x", &["a@y"]);
    let forwarded = || setting.forwarded.outcomes.lock().unwrap().len() == 1;
    setting.until("forwarded", forwarded).await;
}

#[tokio::test]
async fn missing_reply_to_the_final_dot_defers() {
    let server = Server::start(Script { close: Some(CloseAt::Dot), ..Script::default() }).await;
    let there = destination(&[&server], Protocol::Smtp);
    let setting = Setting::new(table(&[("a@y", vec![deliver_to("a@y", &there)])]));
    setting.put(1, "s@x", &["a@y"]);
    setting.until("tried", || setting.outcomes().len() == 1).await;
    let verdict = setting.outcomes()[0].results[0].verdict.clone();
    assert_eq!(verdict, AddressStatus::Deferred { next_due: UnixMs(START).plus(15 * MINUTE) });
}

#[tokio::test]
async fn stuck_destination_does_not_hold_up_others() {
    // Accepts connections and says nothing.
    let stuck = Server::start(Script { greeting: "220-wait", ..Script::default() }).await;
    let server = good().await;
    let to_stuck = destination(&[&stuck], Protocol::Smtp);
    let to_good = destination(&[&server], Protocol::Smtp);
    let setting = Setting::new(table(&[
        ("a@stuck", vec![deliver_to("a@stuck", &to_stuck)]),
        ("a@good", vec![deliver_to("a@good", &to_good)]),
    ]));
    for number in 0..300 {
        setting.put(number, "s@x", &["a@stuck"]);
    }
    for number in 300..400 {
        setting.put(number, "s@x", &["a@good"]);
    }
    setting.until("delivered", || server.complete().len() == 100).await;
    assert!(stuck.connections() <= 20);
    // Attempts that hang are given up.
    setting.finish().await;
    assert_eq!(setting.deliverer.attempts_in_flight(1), 0);
}

/// The destination has fewer permits than there are messages. Each is delivered once, and soon.
#[tokio::test]
#[ignore = "slow"]
async fn burst_to_one_destination_is_delivered_once_each() {
    let server = good().await;
    let there = destination(&[&server], Protocol::Smtp);
    let setting = Setting::new(table(&[("a@y", vec![deliver_to("a@y", &there)])]));
    for number in 0..600 {
        setting.put(number, "s@x", &["a@y"]);
    }
    setting.until("delivered", || setting.queue.is_empty()).await;
    assert_eq!(server.complete().len(), 600);
    assert!(server.connections() <= 25, "{} connections", server.connections());
}
