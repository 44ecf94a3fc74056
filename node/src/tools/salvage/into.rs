//! Adds messages to the queue of another cluster.

use std::{
    future::Future,
    path::Path,
    sync::{Arc, Mutex},
    time::Duration,
};

use bytes::Bytes;
use futures::{StreamExt as _, stream};
use ppsw_control::{
    client::{Credentials, Operator},
    sync::MutexExt as _,
};
use ppsw_proto::control::{self as pb, admin_client::AdminClient};
use ppsw_spool::{
    env::{Clock as _, SystemClock},
    group::Position,
    queue::{Damage, Salvage, Salvaged},
};
use tokio::time::sleep;
use tonic::{Code, Status, transport::Channel};

use super::{report, say};
use crate::run::Failure;

/// Messages that are sent at a time.
const CONCURRENT_MAX: usize = 16;

/// Messages that the cluster is asked about at once.
const ASKED_MAX: usize = 1_000;

/// How long to wait for a partition without a leader, or a cluster that has just started.
const TIMEOUT: Duration = Duration::from_secs(60);
const PAUSE: Duration = Duration::from_millis(500);

type Admin = AdminClient<Channel>;

/// The result of importing a message.
enum Fate {
    Added,
    /// It was imported before.
    Known,
    Damaged(Damage),
    Refused(Status),
}

/// Adds all messages that the cluster has not yet imported.
pub(super) async fn add(
    salvage: &Arc<Salvage>,
    cluster: &str,
    address: &str,
    credentials: &Path,
) -> Result<(), Failure> {
    let admin = Operator::connect(address, &Credentials::load(credentials)?).await?.admin();
    let mut messages = salvage.messages();
    let (mut added, mut known, mut refused) = (0, 0, 0);
    loop {
        let batch: Vec<Salvaged> = messages.by_ref().take(ASKED_MAX).collect();
        if batch.is_empty() {
            break;
        }
        let messages = batch.iter().map(|salvaged| {
            let Position { term, index } = salvage.origin(salvaged);
            let (id, partition) = (salvaged.message.id.to_string(), salvaged.partition);
            pb::FormerMessage { id, partition, term, index }
        });
        let request =
            pb::FindImportedRequest { cluster: cluster.to_owned(), messages: messages.collect() };
        let found = patiently(|| {
            let (mut admin, request) = (admin.clone(), request.clone());
            async move { admin.find_imported(request).await }
        });
        let pb::FindImportedReply { ids, into, .. } =
            found.await.map_err(|status| status.message().to_owned())?;
        let before = batch.len();
        let new =
            batch.into_iter().filter(|salvaged| !ids.contains(&salvaged.message.id.to_string()));
        let new: Vec<Salvaged> = new.collect();
        known += before - new.len();
        let sent = stream::iter(new).map(|salvaged| async {
            let id = salvaged.message.id;
            (id, send(&admin, salvage, cluster, into, salvaged).await)
        });
        let mut sent = sent.buffer_unordered(CONCURRENT_MAX);
        while let Some((id, fate)) = sent.next().await {
            match fate {
                Fate::Added => added += 1,
                Fate::Known => known += 1,
                Fate::Damaged(damage) => report(&damage),
                Fate::Refused(status) => {
                    refused += 1;
                    report(&format!("{id}: not added: {}", status.message()));
                }
            }
        }
    }
    say(&format!("{added} messages added, {known} were there already"));
    if refused > 0 {
        return Err(format!(
            "{refused} messages were not added, see above: run the same command again, which adds none twice"
        )
        .into());
    }
    Ok(())
}

async fn send(
    admin: &Admin,
    salvage: &Arc<Salvage>,
    cluster: &str,
    partition: u32,
    salvaged: Salvaged,
) -> Fate {
    let record = match salvage.record(&salvaged) {
        Ok(record) => record,
        Err(damage) => return Fate::Damaged(damage),
    };
    let id = salvaged.message.id.to_string();
    let head = pb::ImportHead { partition, cluster: cluster.to_owned(), id, record };
    let damaged: Arc<Mutex<Option<Damage>>> = Arc::default();
    let answer = patiently(|| {
        let (mut admin, damaged) = (admin.clone(), Arc::clone(&damaged));
        let first = pb::ImportPiece { head: Some(head.clone()), content: Bytes::new() };
        // After damage the stream ends too early, and the cluster refuses the message.
        let chunks = salvage.body(&salvaged).map_while(move |chunk| {
            let mut note = damaged.locked();
            chunk.map_err(|damage| *note = Some(damage)).ok()
        });
        let chunks = chunks.map(|content| pb::ImportPiece { head: None, content });
        let all = stream::iter(std::iter::once(first).chain(chunks));
        async move { admin.import(all).await }
    });
    let answer = answer.await;
    if let Some(damage) = damaged.locked().take() {
        return Fate::Damaged(damage);
    }
    match answer {
        Ok(reply) if reply.id.is_empty() => Fate::Known,
        Ok(_) => Fate::Added,
        Err(status) => Fate::Refused(status),
    }
}

/// Repeats a request while the cluster cannot answer it. An import that is repeated adds nothing
/// twice.
async fn patiently<T, F>(mut ask: impl FnMut() -> F) -> Result<T, Status>
where
    F: Future<Output = Result<tonic::Response<T>, Status>>,
{
    let begun = SystemClock.instant();
    loop {
        let status = match ask().await {
            Ok(reply) => return Ok(reply.into_inner()),
            Err(status) => status,
        };
        let waited = SystemClock.instant().saturating_duration_since(begun);
        if status.code() != Code::Unavailable || waited > TIMEOUT {
            return Err(status);
        }
        sleep(PAUSE).await;
    }
}
