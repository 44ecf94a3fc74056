//! Applications, which repeat their requests at random nodes, and check the ids of their events.
//!
//! The number of a request is its idempotency key. As in ppswd, the node that gets a request chooses
//! the id, and passes the message to the leader of the partition that knows the key.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    time::Duration,
};

use ppsw_base::{
    ApplicationMail, Clock as _, Envelope, EventKind, MessageId, NodeId, PartitionId, RequestKey,
    Submission,
};
use ppsw_spool::queue::Keyed;
use rand::{RngExt as _, seq::IndexedRandom as _};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    time::timeout,
};
use turmoil::net::TcpStream;

use super::{
    client,
    network::{host, listen},
    world::{Process, now, pause},
};
use crate::checker::{Answer, Item, body_hash};

const PORT: u16 = 2592;

/// Short, so that many requests end while their result is still open.
const COMMIT_DEADLINE: Duration = Duration::from_secs(2);
const FORWARD_TIMEOUT: Duration = Duration::from_secs(3);

/// The answers and events that the applications have received.
#[derive(Default)]
pub(super) struct Seen {
    /// The ids under which each request was confirmed or delivered.
    messages: BTreeMap<u64, BTreeSet<MessageId>>,
    /// The ids of the events for each recipient. Its end is under `true`, and its delay under `false`.
    events: BTreeMap<(Item, bool), BTreeSet<MessageId>>,
}

impl Seen {
    pub(super) fn message(&mut self, request: u64, id: MessageId) {
        self.messages.entry(request).or_default().insert(id);
    }

    pub(super) fn event(&mut self, item: Item, kind: EventKind, id: MessageId) {
        self.events.entry((item, kind != EventKind::Delayed)).or_default().insert(id);
    }

    /// Returns the broken promises, once all queues are empty.
    pub(super) fn violations(&self) -> Vec<String> {
        let mut found = Vec::new();
        for (request, ids) in &self.messages {
            if ids.len() > 1 {
                found.push(format!("idempotency: request {request} has the messages {ids:?}"));
            }
            let is_silent =
                |item: &Item| !ids.is_empty() && !self.events.contains_key(&(*item, true));
            found.extend(
                items(*request)
                    .filter(is_silent)
                    .map(|it| format!("events: none for the end of {it}")),
            );
        }
        let repeated = self.events.iter().filter(|(_, ids)| ids.len() > 1);
        found.extend(
            repeated.map(|((item, _), ids)| {
                format!("events: one result of {item} has the ids {ids:?}")
            }),
        );
        found
    }
}

fn items(message: u64) -> impl Iterator<Item = Item> {
    (0..=(message % 3) as u16).map(move |recipient| Item { message, recipient })
}

/// Some bodies are so large that they enter the log in chunks.
fn body(request: u64) -> Vec<u8> {
    client::body(request, if request.is_multiple_of(23) { 300_000 } else { 500 })
}

/// Sends new and repeated requests to this node until the faults are over.
pub(super) async fn run(process: Process) {
    while !process.world.is_calm() {
        let request = choose_request(&process);
        let process = process.clone();
        tokio::spawn(async move { send(&process, request).await });
        pause(1..700).await;
    }
}

fn choose_request(process: &Process) -> u64 {
    let ledger = &process.world.ledger;
    let earlier = ledger.applications(|seen| Vec::from_iter(seen.messages.keys().copied()));
    let mut rng = rand::rng();
    let repeated = match rng.random_range(0..10) {
        // This one may still be under way at another node.
        0..4 => earlier.last(),
        // This one may be known only from a checkpoint.
        4..6 => earlier.choose(&mut rng),
        _ => None,
    };
    repeated.copied().unwrap_or_else(|| {
        let request = ledger.next_message();
        ledger.applications(|seen| seen.messages.insert(request, BTreeSet::new()));
        for item in items(request) {
            ledger.offer(item, body_hash(&body(request)));
            ledger.answer(now(), item, Answer::Unknown);
        }
        request
    })
}

fn partition_of(process: &Process, request: u64) -> Option<(PartitionId, Vec<NodeId>)> {
    let placement = process.world.placement();
    let position = request as usize % placement.len();
    placement.into_iter().nth(position)
}

async fn send(process: &Process, request: u64) -> Option<()> {
    let (partition, voters) = partition_of(process, request)?;
    let known_leader = process.spool.get(partition).and_then(|replica| replica.group().leader());
    let leader = known_leader.or_else(|| voters.choose(&mut rand::rng()).copied())?;
    let id = process.spool.new_id()?;
    let confirmed = if leader == process.node {
        accept(process, request, id).await?
    } else {
        timeout(FORWARD_TIMEOUT, forward(leader, request, id)).await.ok()?.ok()?
    };

    let ledger = &process.world.ledger;
    ledger.trace(now(), &format!("request {request} is {confirmed}"));
    ledger.applications(|seen| seen.message(request, confirmed));
    if ledger.confirm_request(request, confirmed != id) {
        items(request).for_each(|item| ledger.answer(now(), item, Answer::Acknowledged));
    }
    Some(())
}

/// Returns the id of the request's message, if this node leads its partition and can tell.
async fn accept(process: &Process, request: u64, id: MessageId) -> Option<MessageId> {
    let (partition, _) = partition_of(process, request)?;
    let mut writer = process.spool.begin_in(partition, Some(id)).ok()?;
    for chunk in body(request).chunks(64 * 1024) {
        writer.write(chunk).await.ok()?;
        pause(0..3).await;
    }
    let sent = Submission { email_id: id, wants_events: true, ..Submission::default() };
    let addresses = items(request).map(|item| format!("r{}@sink.example", item.recipient));
    let envelope = Envelope {
        received: process.clock.now(),
        application: Some(Box::new(ApplicationMail::Sent(sent))),
        ..client::envelope(client::SENDER.to_owned(), addresses)
    };
    let key = RequestKey { hash: request.into(), digest: 0 };
    match writer.accept_once(envelope, key, COMMIT_DEADLINE).await.ok()? {
        Keyed::Accepted => Some(id),
        Keyed::Known(first) => Some(first.id),
    }
}

async fn forward(node: NodeId, request: u64, id: MessageId) -> io::Result<MessageId> {
    let mut stream = TcpStream::connect((host(node), PORT)).await?;
    stream.write_u64(request).await?;
    stream.write_u128(id.pack()).await?;
    stream.read_u128().await.map(MessageId::unpack)
}

/// Takes the requests that other nodes forward. A closed connection stands for any failure.
pub(super) async fn serve(process: Process) {
    let Ok(listener) = listen(PORT).await else { return };
    while let Ok((mut stream, _)) = listener.accept().await {
        let process = process.clone();
        tokio::spawn(async move {
            let request = stream.read_u64().await.ok()?;
            let id = MessageId::unpack(stream.read_u128().await.ok()?);
            stream.write_u128(accept(&process, request, id).await?.pack()).await.ok()
        });
    }
}
