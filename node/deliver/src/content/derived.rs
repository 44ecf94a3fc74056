//! Messages that are made from a queued one, such as the copies of a list.

use std::sync::Arc;

use ppsw_base::{Envelope, MessageId};
use ppsw_client::traits::BodySource;
use ppsw_spool::queue::{AcceptError, Created, Replica};
use ppsw_sys::limits::COMMIT_DEADLINE;

/// Stores the content of a new message in the partition of `replica`. The message enters the queue
/// only when the caller records the returned value in an `AttemptOutcome`.
pub async fn derive(
    replica: &Arc<Replica>,
    id: MessageId,
    envelope: Envelope,
    content: &mut dyn BodySource,
) -> Result<Created, String> {
    let mut draft = replica.derive(id);
    while let Some(chunk) = content.next().await.map_err(|error| error.to_string())? {
        draft.write(&chunk).await.map_err(cannot_store)?;
    }
    draft.finish(envelope, COMMIT_DEADLINE).await.map_err(cannot_store)
}

fn cannot_store(error: AcceptError) -> String {
    format!("cannot store a new message: {error}")
}
