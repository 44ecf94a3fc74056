use std::time::Duration;

use futures::FutureExt;
use tokio::task::unconstrained;

use ppsw_spool::env::SystemClock;

use super::{queue::WAITING_MAX, *};
use crate::sys::limits::TRANSACTIONS_PER_HOST_MAX;
use ppsw_policy::route::{ClientOptions, Host, Protocol, Tls};

const WINDOW_MAX: usize = CONNECTIONS_MAX as usize;

async fn enter(
    queues: &DestinationQueues,
    destination: &Destination,
    id: MessageId,
) -> Result<DestinationPermit, TurnedAway> {
    queues.enter(destination, &DestinationLimits::default(), id, 0).await
}

fn destination(host: &str) -> Destination {
    Destination {
        router: "r".into(),
        transport: "t".into(),
        protocol: Protocol::Smtp,
        hosts: vec![Host {
            name: host.into(),
            addresses: vec![],
            port: 25,
            preference: 0,
            mx: true,
            demands: Default::default(),
        }],
        strip_nul: false,
        tls: Tls::May,
        client: ClientOptions::default(),
        program: None,
    }
}

#[tokio::test]
async fn full_destination_does_not_block_others() {
    let queues = DestinationQueues::new(Arc::new(SystemClock));
    let (slow, fast) = (destination("slow"), destination("fast"));
    let message = |counter| MessageId { second: 1, counter, node: 1 };
    let id = message(0);
    let mut permits = Vec::new();
    for _ in 0..WINDOW_FIRST {
        permits.push(enter(&queues, &slow, id).await.unwrap());
    }
    let mut waiting = Vec::new();
    // The limit counts messages, not transactions: the first message goes to a list.
    let messages = (1..WAITING_MAX as u64).map(message);
    for id in [id; 2 * WAITING_MAX].into_iter().chain(messages) {
        let mut entry = Box::pin(enter(&queues, &slow, id));
        assert!((&mut entry).now_or_never().is_none());
        waiting.push(entry);
    }
    let late = message(1_000);
    assert_eq!(enter(&queues, &slow, late).await.err(), Some(TurnedAway::Full));
    assert!(queues.released().is_empty());
    assert!(enter(&queues, &fast, id).now_or_never().unwrap().is_ok());
    drop(permits);
    let served =
        futures::future::join_all(waiting.into_iter().map(|entry| entry.map(|it| it.is_ok())));
    let served = tokio::time::timeout(Duration::from_secs(20), served).await.unwrap();
    assert!(served.iter().all(|is_served| *is_served));
    assert_eq!(queues.released(), [late]);
    assert!(!queues.of_hosts("slow").is_busy());
}

#[tokio::test]
async fn waiting_for_a_host_holds_no_node_permit() {
    let queues = DestinationQueues::new(Arc::new(SystemClock));
    let address = |host: usize| format!("192.0.2.{host}:25").parse().unwrap();
    let permits = queues.permits(Turn::First);
    // The host that is everybody's backup has no permit left, and neither has the node.
    let mut backup = Vec::new();
    for _ in 0..TRANSACTIONS_PER_HOST_MAX {
        backup.push(permits.enter(address(0)).await.unwrap());
    }
    let mut others = Vec::new();
    for number in 0..TRANSACTIONS_MAX - TRANSACTIONS_PER_HOST_MAX {
        others.push(permits.enter(address(1 + number / TRANSACTIONS_PER_HOST_MAX)).await.unwrap());
    }
    // `unconstrained`, because tokio's budget for one task ends in the middle of so many.
    assert!(unconstrained(permits.node()).now_or_never().is_none());
    // All others turn to the backup: each releases its permits and waits.
    let waits = others.drain(..).map(|permit| {
        drop(permit);
        let mut entry = Box::pin(permits.enter(address(0)));
        assert!(unconstrained(&mut entry).now_or_never().is_none());
        entry
    });
    let waiting: Vec<_> = waits.collect();
    assert!(unconstrained(permits.node()).now_or_never().is_some());
    drop(backup);
    for entry in waiting {
        assert!(tokio::time::timeout(Duration::from_secs(5), entry).await.unwrap().is_some());
    }
}

#[tokio::test]
async fn concurrency_window_follows_the_answers() {
    let queues = DestinationQueues::new(Arc::new(SystemClock));
    let there = destination("there");
    let id = MessageId { second: 1, counter: 0, node: 1 };
    // Number of transactions that may start without waiting.
    let window = || {
        let mut permits = Vec::new();
        while let Some(permit) = enter(&queues, &there, id).now_or_never() {
            permits.push(permit.unwrap());
        }
        permits.len()
    };
    assert_eq!(window(), WINDOW_FIRST);
    let permit = enter(&queues, &there, id).await.unwrap();
    permit.answered();
    drop(permit);
    assert_eq!(window(), WINDOW_FIRST + 1);
    for _ in 0..2 * WINDOW_MAX {
        enter(&queues, &there, id).await.unwrap().answered();
    }
    assert_eq!(window(), WINDOW_MAX);
    let mut running = Vec::new();
    for _ in 0..WINDOW_MAX {
        running.push(enter(&queues, &there, id).await.unwrap());
    }
    running[0].unanswered();
    running[1].unanswered();
    drop(running.split_off(5));
    assert_eq!(window(), 0, "5 of 5 run");
    drop(running);
    assert_eq!(window(), 5);
    for _ in 0..10 {
        enter(&queues, &there, id).await.unwrap().unanswered();
    }
    assert_eq!(window(), 1, "somebody has to find out whether it is there again");
    enter(&queues, &there, id).await.unwrap().answered();
    assert_eq!(window(), 2);
}

#[tokio::test]
async fn slowdown_reaches_the_other_nodes_until_an_operator_lifts_it() {
    use crate::shared::broadcast::Topic as _;
    let [first, second] = [1, 2].map(|node| Pacing {
        queues: Arc::new(DestinationQueues::new(Arc::new(SystemClock))),
        node,
        is_alone: Box::new(|| false),
    });
    let tell = |from: &Pacing, to: &Pacing| {
        let stamp = Some(pb::NewsStamp { node: from.node, ..pb::NewsStamp::default() });
        to.learn(&mut pb::ClientNews { stamp, ..from.take_update() }, SystemClock.now());
    };
    let id = MessageId { second: 1, counter: 0, node: 1 };
    enter(&first.queues, &destination("there"), id).await.unwrap().throttled("421 later", false);
    tell(&first, &second);
    let slowed = second.queues.slowed();
    assert_eq!((&*slowed[0].name, &*slowed[0].reply), ("there", "421 later"));
    assert_eq!(slowed[0].allowed_per_hour, 7_200);
    second.queues.lift_slowdowns();
    tell(&second, &first);
    assert_eq!(first.queues.slowed(), []);
}
