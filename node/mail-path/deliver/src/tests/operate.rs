//! Commands of operators for messages in the queue.

use std::sync::Arc;

use mail_parser::MessageParser;
use ppsw_interface::{QueueAction, Verb, parts::Deliveries as _};
use ppsw_policy::route::{Protocol, RouteResult};
use ppsw_smtp_kit::scripted::{Script, Server};
use ppsw_spool::queue::{AddressStatus, MessageState, RecipientState};
use tokio::sync::Notify;

use super::{
    dialogue::destination,
    fake::{Setting, Table, deliver_to, target},
};

fn wanted(verb: Verb) -> QueueAction {
    QueueAction { verb, by: "anna".to_owned(), reason: "why\nnot".to_owned() }
}

/// Routes that defer these addresses.
fn waiting(addresses: &[&str]) -> Table {
    let later = |address: &&str| {
        let result = RouteResult::Defer("not now".to_owned());
        ((*address).to_owned(), vec![target(address, result)])
    };
    Table { routes: addresses.iter().map(later).collect(), ..Table::default() }
}

#[tokio::test]
async fn recipients_are_given_up_and_the_sender_is_told_if_wanted() {
    let setting = Setting::new(waiting(&["a@y", "b@y", "s@x"]));
    let id = setting.put(1, "s@x", &["a@y", "b@y"]);
    setting.until("tried", || setting.outcomes().len() == 1).await;
    let operate = async |verb, recipients: &'static [u32]| {
        setting.deliverer.operate(&setting.queue, id, recipients, &wanted(verb)).await
    };
    assert_eq!(operate(Verb::Bounce, &[0]).await, Ok(()));
    let outcome = setting.outcomes().remove(1);
    assert_eq!((outcome.finished.as_slice(), outcome.creates.len()), (&[0][..], 1));
    assert_eq!(outcome.results.len(), 1);
    assert_eq!(outcome.results[0].verdict, AddressStatus::Failed);
    let report = &outcome.creates[0];
    let bounce = report.id;
    let envelope = &report.envelope;
    let bytes = report.content().unwrap();
    assert_eq!((envelope.sender.as_str(), envelope.recipients[0].address.as_str()), ("", "s@x"));
    let message = MessageParser::default().parse(&bytes[..]).unwrap();
    let status = String::from_utf8_lossy(&message.part(2).unwrap().decoded()).into_owned();
    assert!(status.contains("Final-Recipient: rfc822; a@y\r\nAction: failed"), "{status}");
    assert!(!String::from_utf8_lossy(bytes).contains("why"), "the reason is for the records");

    // The other recipient is dropped without a report. So is a bounce, because it has no sender.
    assert_eq!(operate(Verb::Drop, &[0, 1]).await, Ok(()));
    assert!(setting.queue.get(id).is_none());
    assert_eq!(operate(Verb::Drop, &[1]).await, Err("it is no longer in the queue".to_owned()));
    setting.until("the bounce is tried", || setting.outcomes().len() == 4).await;
    let of_bounce =
        async |verb| setting.deliverer.operate(&setting.queue, bounce, &[0], &wanted(verb)).await;
    assert!(of_bounce(Verb::Bounce).await.unwrap_err().contains("use `drop`"));
    assert_eq!(of_bounce(Verb::Drop).await, Ok(()));
    assert_eq!(setting.queue.len(), 0);

    setting.until("logged", || setting.mainlog().matches("Completed").count() == 2).await;
    let log = setting.mainlog();
    for expected in [
        format!("{id} ** a@y F=<s@x> P=<s@x>: delivery cancelled by an administrator"),
        format!("{id} bounced by anna for a@y: why\\nnot"),
        format!("{id} dropped by anna for b@y: why\\nnot"),
        format!("{bounce} <= <> R={id}"),
        format!("{bounce} dropped by anna for s@x: why\\nnot"),
    ] {
        assert!(log.contains(&expected), "{expected}: {log}");
    }
}

#[tokio::test]
async fn message_is_held_released_and_redirected() {
    let server = Server::start(Script::default()).await;
    let there = destination(&[&server], Protocol::Smtp);
    let mut table = waiting(&["a@y"]);
    table.routes.insert("b@z".to_owned(), vec![deliver_to("b@z", &there)]);
    let setting = Setting::new(table);
    let id = setting.put(1, "s@x", &["a@y"]);
    setting.until("tried", || setting.outcomes().len() == 1).await;
    let operate =
        async |verb| setting.deliverer.operate(&setting.queue, id, &[0], &wanted(verb)).await;
    let message = || setting.queue.get(id).unwrap();
    let due = message().recipients[0].next_due;
    assert_eq!(operate(Verb::Hold).await, Ok(()));
    assert_eq!(message().state, MessageState::Held);
    assert!(operate(Verb::Hold).await.unwrap_err().contains("already"));
    assert!(operate(Verb::Retry).await.unwrap_err().contains("use `release`"));
    let redirect = |to: &str| Verb::Redirect { to: to.to_owned() };
    assert!(operate(redirect("b\r\nDATA@z")).await.unwrap_err().contains("SMTP"));
    assert_eq!(operate(redirect("b@z")).await, Ok(()));
    let recipient = message().recipients[0].clone();
    assert_eq!((recipient.recipient.address.as_str(), recipient.next_due), ("b@z", due));
    assert_eq!(recipient.state, RecipientState::New);
    assert!(server.complete().is_empty());
    assert_eq!(operate(Verb::Release).await, Ok(()));
    setting.until("delivered", || setting.queue.is_empty()).await;
    assert_eq!(server.complete()[0].rcpts, ["RCPT TO:<b@z>"]);
    let released = format!("{id} released by anna: why\\nnot");
    setting.until("logged", || setting.mainlog().contains(&released)).await;
    let log = setting.mainlog();
    assert!(log.contains(&format!("{id} redirected by anna for a@y to b@z: why\\nnot")), "{log}");
}

#[tokio::test]
async fn giving_up_stops_an_attempt_that_has_not_sent_the_message() {
    let greets = Arc::new(Notify::new());
    let script = Script { greets: Some(Arc::clone(&greets)), ..Script::default() };
    let server = Server::start(script).await;
    let there = destination(&[&server], Protocol::Smtp);
    let mut table = Table::default();
    table.routes.insert("a@y".to_owned(), vec![deliver_to("a@y", &there)]);
    let setting = Setting::new(table);
    let id = setting.put(1, "s@x", &["a@y"]);
    setting.until("in flight", || setting.deliverer.attempts_in_flight(1) == 1).await;
    let operate =
        async |verb| setting.deliverer.operate(&setting.queue, id, &[0], &wanted(verb)).await;
    assert_eq!(operate(Verb::Retry).await, Ok(()), "who changes a date does not wait");
    assert_eq!(setting.deliverer.attempts_in_flight(1), 1);
    assert_eq!(operate(Verb::Drop).await, Ok(()));
    greets.notify_one();
    assert_eq!(setting.deliverer.attempts_in_flight(1), 0);
    assert!(setting.queue.is_empty() && server.complete().is_empty());
}

#[tokio::test]
async fn message_whose_outcome_is_refused_is_held_instead_of_tried_again_and_again() {
    // No log entry has room for the result of this address.
    let address = format!("{}@y", "a".repeat(ppsw_spool::limits::ENTRY_BYTES_MAX));
    let setting = Setting::new(waiting(&[&address]));
    let id = setting.put(1, "s@x", &[&address]);
    setting.until("held", || setting.queue.get(id).unwrap().state == MessageState::Held).await;
    assert!(setting.outcomes().is_empty());
}
