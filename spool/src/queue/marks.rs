//! Attempt marks in the log (docs/internals/spool.md, "Why a crash may deliver twice").
//!
//! A mark is a `Begin` entry. It tells a future leader that a message may have been delivered.
//!
//! A mark must be committed before the final dot, not before the connection, so it does not delay a
//! delivery. Marks that are requested at about the same time share one entry, which saves work.

use std::{
    mem,
    sync::{Arc, Mutex, MutexGuard},
};

use ppsw_base::{MessageId, MutexExt as _};
use tokio::sync::oneshot;
use tracing::debug;

use super::{entry, replica::Replica};
use crate::{
    group::Proposal,
    limits::{MARK_COMMIT_MAX, MARKS_GATHER, MARKS_MAX_DELAY, MARKS_PER_ENTRY_MAX},
};

/// Marks that wait to be written.
#[derive(Debug, Default)]
pub(super) struct Marks(Mutex<Waiting>);

#[derive(Debug, Default)]
struct Waiting {
    /// The messages to mark. Dropping a sender wakes the attempt that waits for the mark, which
    /// happens once the entry was applied or has failed.
    ids: Vec<(MessageId, oneshot::Sender<()>)>,
    /// Whether a task is writing marks. It ends when none is left.
    writing: bool,
}

impl Marks {
    fn lock(&self) -> MutexGuard<'_, Waiting> {
        self.0.locked()
    }

    /// Takes the marks for the next entry. If there are none, this clears `writing`, so the calling
    /// task must end.
    fn take_batch(&self) -> Vec<(MessageId, oneshot::Sender<()>)> {
        let mut waiting = self.lock();
        let count = waiting.ids.len().min(MARKS_PER_ENTRY_MAX);
        waiting.writing = count > 0;
        waiting.ids.drain(..count).collect()
    }
}

impl Replica {
    /// Writes the attempt mark of a message. Await this before the final dot, possibly while the
    /// SMTP dialogue runs. Afterwards a new leader knows that the message may have been delivered,
    /// and an abort is refused. If it returns false, nothing may be sent: the message has left the
    /// queue or was aborted, or no majority answers.
    pub async fn begin(self: &Arc<Self>, id: MessageId) -> bool {
        if self.has_pending_abort(id) {
            return false;
        }
        if self.is_begun(id) {
            // An earlier attempt, perhaps of another leader, ended without an outcome.
            return true;
        }

        let (sender, receiver) = oneshot::channel();
        let needs_writer_task = {
            let mut waiting = self.marks.lock();
            waiting.ids.push((id, sender));
            let was_writing = waiting.writing;
            waiting.writing = true;
            !was_writing
        };
        if needs_writer_task {
            // Runs as a task, so that marks are written even if the attempt that came first gives
            // up.
            tokio::spawn(write_marks(Arc::clone(self)));
        }
        // The task sends nothing; it drops the sender.
        let _ = receiver.await;
        self.is_begun(id)
    }

    /// Returns the messages that were due at an unplanned change of leader, once. The former leader
    /// may have been working on them even if they have no mark: routing comes before the mark.
    pub fn take_inherited(&self) -> Vec<MessageId> {
        mem::take(&mut self.machine.lock().inherited)
    }

    /// Whether some attempt has a mark and no outcome.
    pub fn has_marks(&self) -> bool {
        self.machine.lock().index.has_marks()
    }

    /// Whether the message has a committed mark that no outcome has ended yet.
    fn is_begun(&self, id: MessageId) -> bool {
        self.machine.lock().index.is_begun(id)
    }
}

/// Writes marks until none are left.
async fn write_marks(replica: Arc<Replica>) {
    loop {
        tokio::time::sleep(MARKS_GATHER).await;
        let marks = replica.marks.take_batch();
        if marks.is_empty() {
            return;
        }
        let ids: Vec<MessageId> = marks.iter().map(|(id, _)| *id).collect();
        let entry = entry::begin(&ids);
        let proposed = replica
            .raft
            .propose_within(Proposal::new(&entry), MARKS_MAX_DELAY, MARK_COMMIT_MAX)
            .await;
        if let Err(error) = proposed {
            debug!(
                partition = replica.machine.partition(),
                "cannot commit attempt markers yet: {error}"
            );
        }
    }
}
