//! A replica with its Raft group in memory, and a clock that stands still.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Instant,
};

use ppsw_base::Clock;

use super::*;
pub(super) use crate::queue::memory::{Mode, NODE};
use crate::queue::{ids::IdGenerator, memory::MemoryGroup};

#[derive(Debug)]
pub(super) struct StillClock(pub(super) AtomicU64);

impl Clock for StillClock {
    fn now(&self) -> UnixMs {
        UnixMs(self.0.load(Ordering::SeqCst))
    }

    fn instant(&self) -> Instant {
        ppsw_base::SystemClock.instant()
    }
}

pub(super) struct World {
    pub(super) replica: Arc<Replica>,
    pub(super) fake: Arc<MemoryGroup>,
    pub(super) clock: Arc<StillClock>,
    pub(super) ids: Arc<IdGenerator>,
}

/// A replica that follows. The clock is at second 2000.
pub(super) fn world() -> World {
    let clock = Arc::new(StillClock(AtomicU64::new(2_000_000)));
    let (fake, replica) = MemoryGroup::with_replica(clock.clone());
    let ids = Arc::clone(&fake.ids);
    World { replica, fake, clock, ids }
}

impl World {
    pub(super) fn writer(&self) -> MessageWriter {
        let id = self.ids.next(self.clock.now()).unwrap();
        let term = self.replica.machine.leading().unwrap();
        MessageWriter::new(Arc::clone(&self.replica), id, term)
    }

    pub(super) fn get(&self, id: MessageId) -> Option<Arc<QueuedMessage>> {
        self.replica.machine.lock().index.get(id)
    }

    pub(super) fn summary(&self) -> Summary {
        self.replica.machine.lock().index.summary()
    }

    pub(super) fn due(&self) -> Vec<MessageId> {
        let of = |turn| self.replica.due(self.clock.now(), turn, 100);
        let mut due: Vec<_> = [Turn::First, Turn::Again].into_iter().flat_map(of).collect();
        let when = |message: &QueuedMessage| {
            message.recipients.iter().filter(|r| r.is_open()).map(|r| r.next_due).min()
        };
        due.sort_by_key(|message| (when(message), message.id));
        due.iter().map(|message| message.id).collect()
    }

    pub(super) async fn body(&self, id: MessageId) -> Vec<u8> {
        let message = self.get(id).unwrap();
        let mut reader = BodyReader::new(Arc::clone(&self.replica), &message);
        let mut all = Vec::new();
        while let Some(bytes) = reader.next().await.unwrap() {
            all.extend_from_slice(&bytes);
        }
        all
    }
}
