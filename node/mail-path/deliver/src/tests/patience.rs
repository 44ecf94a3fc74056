//! Hosts that limit the messages over one connection, the recipients of one transaction, or the size
//! of a message.

use std::sync::{
    Arc, OnceLock,
    atomic::{AtomicUsize, Ordering},
};

use ppsw_client::envelope::{Mail, RecipientResult};
use ppsw_policy::route::Protocol;
use ppsw_smtp_kit::scripted::{Script, Server};
use ppsw_spool::queue::memory::MemoryGroup;

use super::{
    dialogue::{BODY, Switch, destination, transmit, transmitter},
    fake::{Setting, Table, deliver_to},
};

fn is_delivered(answer: &RecipientResult) -> bool {
    matches!(answer, RecipientResult::Delivered(_))
}

fn count(server: &Server, verb: &str) -> usize {
    server.commands().iter().filter(|command| command.starts_with(verb)).count()
}

#[tokio::test]
async fn connection_that_takes_no_more_messages_is_replaced_at_once() {
    for ehlo in [Script::default().ehlo, "250 here"] {
        for refusal in ["451 4.7.0 enough for one connection", "421 4.7.0 too many messages"] {
            let mails_max = Some((3, refusal));
            let server = Server::start(Script { ehlo, mails_max, ..Script::default() }).await;
            let there = destination(&[&server], Protocol::Smtp);
            let us = transmitter();
            let fence = Switch::default();
            let mail = Mail::default();
            for number in 1..=10 {
                let sent = transmit(&us, &there, &mail, &["a@y"], BODY, &fence).await;
                assert!(is_delivered(&sent[0].answer), "{number}: {:?}", sent[0].answer);
            }
            assert_eq!((server.complete().len(), server.connections()), (10, 4));
            // The host refused only once: the client ended later connections before they reached
            // the limit.
            assert_eq!(count(&server, "MAIL"), 11, "{:?}", server.commands());
        }
    }
}

#[tokio::test]
async fn host_that_takes_no_mail_gets_one_connection_for_each_message() {
    let busy = Script { mails_max: Some((0, "452 4.3.1 disk full")), ..Script::default() };
    let server = Server::start(busy).await;
    let there = destination(&[&server], Protocol::Smtp);
    let us = transmitter();
    let fence = Switch::default();
    let mail = Mail::default();
    for connections in 1..=3 {
        let sent = transmit(&us, &there, &mail, &["a@y"], BODY, &fence).await;
        assert!(
            matches!(&sent[0].answer, RecipientResult::Deferred { why, .. } if why.text.contains("disk full"))
        );
        assert_eq!(server.connections(), connections, "one for each message");
    }
}

fn recipients(count: usize) -> Vec<String> {
    (0..count).map(|number| format!("r{number}@y")).collect()
}

#[tokio::test]
async fn surplus_recipients_get_the_message_in_further_transactions() {
    let to = recipients(25);
    let to: Vec<&str> = to.iter().map(String::as_str).collect();
    let base = Script::default;
    for (script, transactions) in [
        (Script { rcpts_max: Some((10, "452 4.5.3 too many recipients")), ..base() }, 3),
        (Script { rcpts_max: Some((10, "452 too many recipients")), ..base() }, 3),
        // RFC 821 used 552 for this (RFC 5321 §4.5.3.1.10).
        (Script { rcpts_max: Some((10, "552 too many recipients")), ..base() }, 3),
        // Exim with `recipients_max_reject`.
        (
            Script {
                rcpts_max: Some((10, "552 too many recipients")),
                data_after_surplus: "554 too many recipients",
                ..base()
            },
            3,
        ),
        (Script { rcpts_max: Some((10, "452 4.5.3 no")), ehlo: "250 here", ..base() }, 3),
        (Script { rcpts_max: Some((24, "452 4.5.3 no")), lmtp: true, ..base() }, 2),
        // Announced limits (RFC 9422): nobody is refused.
        (
            Script {
                rcpts_max: Some((10, "550 5.5.3 read my limits")),
                ehlo: "250-here\r\n250-LIMITS RCPTMAX=10 MAILMAX=5 X=Y\r\n250 PIPELINING",
                ..base()
            },
            3,
        ),
    ] {
        let protocol = if script.lmtp { Protocol::Lmtp } else { Protocol::Smtp };
        let server = Server::start(script).await;
        let there = destination(&[&server], protocol);
        let fence = Switch::default();
        let mail = Mail::default();
        let sent = transmit(&transmitter(), &there, &mail, &to, BODY, &fence).await;
        let answers: Vec<&RecipientResult> = sent.iter().map(|sent| &sent.answer).collect();
        assert!(answers.iter().all(|answer| is_delivered(answer)), "{answers:?}");
        let taken = server.complete();
        assert_eq!((taken.len(), server.connections()), (transactions, 1));
        let mut got: Vec<String> = taken.into_iter().flat_map(|taken| taken.rcpts).collect();
        let mut expected: Vec<String> = to.iter().map(|to| format!("RCPT TO:<{to}>")).collect();
        got.sort();
        expected.sort();
        assert_eq!(got, expected, "each once");
    }
}

#[tokio::test]
async fn full_mailbox_is_not_surplus_and_a_further_transaction_needs_progress() {
    for (script, transactions, kind) in [
        (Script { rcpt: vec![("r1", "452 4.2.2 over quota")], ..Script::default() }, 1, "deferred"),
        (Script { rcpt: vec![("r1", "552 5.2.2 over quota")], ..Script::default() }, 1, "failed"),
        // These replies are ambiguous. When the recipient is asked alone, the host repeats them.
        (Script { rcpt: vec![("r1", "452 full")], ..Script::default() }, 2, "deferred"),
        (Script { rcpt: vec![("r1", "552 full")], ..Script::default() }, 2, "failed"),
        // The host has accepted no recipient.
        (Script { rcpt: vec![("r", "452 4.5.3 no")], ..Script::default() }, 1, "deferred"),
        // The host has accepted a recipient, but not the message.
        (
            Script {
                rcpts_max: Some((1, "452 4.5.3 no")),
                dot: vec![("", "451 later")],
                ..Script::default()
            },
            1,
            "deferred",
        ),
    ] {
        let server = Server::start(script).await;
        let there = destination(&[&server], Protocol::Smtp);
        let fence = Switch::default();
        let mail = Mail::default();
        let sent = transmit(&transmitter(), &there, &mail, &["r0@y", "r1@y"], BODY, &fence).await;
        let found = match &sent[1].answer {
            RecipientResult::Deferred { .. } => "deferred",
            RecipientResult::Failed(_) => "failed",
            _ => "other",
        };
        assert_eq!(found, kind, "{:?}", sent[1].answer);
        assert_eq!(count(&server, "MAIL"), transactions, "{:?}", server.commands());
    }
}

#[tokio::test]
async fn deliveries_are_recorded_before_the_next_transaction() {
    let begun = Arc::new(AtomicUsize::new(0));
    let recorded = Arc::new(AtomicUsize::new(0));
    let group: Arc<OnceLock<Arc<MemoryGroup>>> = Arc::default();
    let hook: Arc<dyn Fn() + Send + Sync> = {
        let begun = Arc::clone(&begun);
        let recorded = Arc::clone(&recorded);
        let group = Arc::clone(&group);
        Arc::new(move || {
            if begun.fetch_add(1, Ordering::SeqCst) == 1 {
                let outcomes = group.get().unwrap().outcomes();
                let results = outcomes.iter().flat_map(|outcome| &outcome.results);
                recorded.store(results.count(), Ordering::SeqCst);
            }
        })
    };
    let script = Script {
        rcpts_max: Some((2, "452 4.5.3 too many recipients")),
        in_data: Some(hook),
        ..Script::default()
    };
    let server = Server::start(script).await;
    let there = destination(&[&server], Protocol::Smtp);
    let to = ["a@y", "b@y", "c@y", "d@y"];
    let mut table = Table::default();
    for address in to {
        table.routes.insert(address.to_owned(), vec![deliver_to(address, &there)]);
    }
    let setting = Setting::new(table);
    assert!(group.set(Arc::clone(&setting.group)).is_ok());
    setting.put(1, "s@x", &to);
    setting.until("delivered", || setting.queue.is_empty()).await;
    setting.finish().await;
    assert_eq!(begun.load(Ordering::SeqCst), 2);
    assert_eq!(recorded.load(Ordering::SeqCst), 2, "of the first transaction");
    setting.until("logged", || setting.mainlog().contains("Completed")).await;
    let log = setting.mainlog();
    for address in to {
        let lines = log.lines().filter(|line| {
            [format!(" => {address} "), format!(" -> {address} ")]
                .iter()
                .any(|it| line.contains(it))
        });
        assert_eq!(lines.count(), 1, "{log}");
    }
}

#[tokio::test]
async fn message_goes_only_to_a_host_whose_size_limit_allows_it() {
    let start = |ehlo| Server::start(Script { ehlo, ..Script::default() });
    let small = start("250-here\r\n250 SIZE 999").await;
    let fence = Switch::default();
    let mail = Mail { size: 1_000, ..Mail::default() };
    let there = destination(&[&small], Protocol::Smtp);
    let sent = transmit(&transmitter(), &there, &mail, &["a@y"], BODY, &fence).await;
    let RecipientResult::Failed(why) = &sent[0].answer else { panic!("{:?}", sent[0].answer) };
    assert_eq!(why.status, Some(ppsw_base::Status::TOO_LARGE));
    for ehlo in ["250-here\r\n250 SIZE 1000", "250-here\r\n250 SIZE 0", "250-here\r\n250 SIZE 9M"] {
        let large = start(ehlo).await;
        let there = destination(&[&small, &large], Protocol::Smtp);
        let sent = transmit(&transmitter(), &there, &mail, &["a@y"], BODY, &fence).await;
        assert!(is_delivered(&sent[0].answer), "{ehlo}: {:?}", sent[0].answer);
    }
    assert_eq!(count(&small, "MAIL"), 0);
}
