//! Measures the queue without a network: appending to the log, accepting a message in a group of
//! one voter, and reading the index. Run it with `cargo bench -p ppsw-spool`.

#![allow(clippy::unwrap_used, reason = "what fails ends the measurement")]
#![allow(clippy::disallowed_methods, reason = "a benchmark uses the machine as it is")]

#[path = "../../tests/src/measure.rs"]
mod measure;

use std::{path::Path, sync::Arc, time::Duration};

use async_trait::async_trait;
use measure::measure;
use ppsw_base::{Clock, Envelope, NodeId, Recipient, SystemClock};
use ppsw_spool::{
    env::SystemDisk,
    group::{Dial, Groups, PeerChannel, Timing},
    log::{Log, Options},
    queue::{Partition, Spool, SpoolOptions, Turn},
};
use tokio::runtime::Runtime;

const PATIENCE: Duration = Duration::from_secs(60);
const BODY: [u8; 4_096] = [b'm'; 4_096];
/// Messages at once: what shares a sync.
const TOGETHER: usize = 64;

struct Alone;

#[async_trait]
impl Dial for Alone {
    fn channel(&self, _node: NodeId, _which: PeerChannel) -> Option<tonic::transport::Channel> {
        None
    }
}

fn open(dir: &Path) -> Log {
    let options = Options { dir: dir.join("log"), segment_bytes: 64 << 20, cache_bytes: 8 << 20 };
    Log::open(Arc::new(SystemDisk), options).unwrap()
}

async fn lead(dir: &Path) -> (Spool, Partition) {
    let clock = Arc::new(SystemClock);
    let groups = Groups::new(1, open(dir), clock.clone(), Arc::new(Alone), Timing::default());
    let spool = Spool::with_options(1, groups, clock, SpoolOptions::default());
    let partition = spool.open(1).await.unwrap();
    partition.group().initialise(&[1]).await.unwrap();
    while !partition.may_deliver() {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    (spool, partition)
}

async fn accept(spool: &Spool) {
    let recipient = Recipient { address: "to@example.org".to_owned(), ..Recipient::default() };
    let envelope = Envelope {
        sender: "from@example.org".to_owned(),
        recipients: vec![recipient],
        received: SystemClock.now(),
        ..Envelope::default()
    };
    let mut writer = spool.begin(PATIENCE).await.unwrap();
    writer.write(&BODY).await.unwrap();
    writer.accept(envelope, PATIENCE).await.unwrap();
}

fn main() {
    let runtime = Runtime::new().unwrap();
    let dir = tempfile::tempdir().unwrap();
    let (spool, partition) = runtime.block_on(lead(dir.path()));
    measure("accept 4 KiB", BODY.len(), || runtime.block_on(accept(&spool)));
    measure("accept 4 KiB, 64 at a time", TOGETHER * BODY.len(), || {
        runtime.block_on(async {
            let all = (0..TOGETHER).map(|_| {
                let spool = spool.clone();
                tokio::spawn(async move { accept(&spool).await })
            });
            for one in all.collect::<Vec<_>>() {
                one.await.unwrap();
            }
        });
    });
    measure("borrow and give back 500 messages that are due", 0, || {
        for id in partition.lend(SystemClock.now(), Turn::First, 500) {
            partition.give_back(id);
        }
    });
}
