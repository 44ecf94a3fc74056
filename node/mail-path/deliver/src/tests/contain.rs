//! Messages that trigger bugs, or may have.

use std::{sync::Arc, time::Duration};

use ppsw_base::MessageId;
use ppsw_interface::{QueueAction, Verb, parts::Deliveries as _};
use ppsw_policy::route::Protocol;
use ppsw_smtp_kit::scripted::{Script, Server};
use ppsw_spool::{limits::TAKEOVER_GRACE, queue::MessageState};
use tokio::sync::Notify;

use super::{
    dialogue::destination,
    fake::{PANICS, Setting, Table, deliver_to},
};

async fn operate(setting: &Setting, id: MessageId, verb: Verb) -> Result<(), String> {
    let wanted = QueueAction { verb, by: "anna".to_owned(), reason: "poison".to_owned() };
    setting.deliverer.operate(&setting.queue, id, &[0], &wanted).await
}

#[tokio::test]
async fn panics_defer_a_message_longer_and_longer_and_then_hold_it() {
    let setting = Setting::new(Table::default());
    let id = setting.put(1, "s@x", &[PANICS]);
    let message = || setting.queue.get(id).unwrap();
    for (count, minutes) in [(1, 1), (2, 2), (3, 4), (4, 8)] {
        setting.until("deferred", || setting.outcomes().len() == count).await;
        let delay = Duration::from_secs(60 * minutes);
        assert_eq!(message().recipients[0].next_due, setting.clock_now().plus(delay));
        setting.later(delay);
    }
    setting.until("held", || message().state == MessageState::Held).await;
    assert!(message().envelope.quarantine.as_ref().unwrap().reason.contains("crash"));
    assert_eq!(operate(&setting, id, Verb::Release).await, Ok(()));
    setting.until("deferred again", || setting.outcomes().len() == 5).await;
}

#[tokio::test]
async fn suspects_are_dropped_and_held_at_once() {
    let server =
        Server::start(Script { greets: Some(Arc::new(Notify::new())), ..Script::default() }).await;
    let mut table = Table::default();
    table.routes.insert(
        "a@y".to_owned(),
        vec![deliver_to("a@y", &destination(&[&server], Protocol::Smtp))],
    );
    let setting = Setting::new(table);
    // A former leader has begun to deliver them.
    setting.group.lease.store(false, std::sync::atomic::Ordering::SeqCst);
    let ids = [1, 2, 3, 4].map(|number| setting.put(number, "s@x", &["a@y"]));
    for id in ids {
        assert!(setting.queue.begin(id).await);
    }
    setting.group.elect();
    setting.group.lease.store(true, std::sync::atomic::Ordering::SeqCst);
    assert!(operate(&setting, ids[0], Verb::Bounce).await.unwrap_err().contains("previous leader"));
    assert_eq!(operate(&setting, ids[0], Verb::Drop).await, Ok(()));
    assert_eq!(operate(&setting, ids[1], Verb::Hold).await, Ok(()));

    setting.later(TAKEOVER_GRACE);
    setting.until("the others are tried", || setting.deliverer.attempts_in_flight(1) == 2).await;
    assert_eq!(operate(&setting, ids[2], Verb::Drop).await, Ok(()));
    assert_eq!(operate(&setting, ids[3], Verb::Hold).await, Ok(()));
    assert_eq!((setting.queue.len(), setting.queue.summary().held), (2, 2));
}
