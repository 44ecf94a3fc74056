//! Permits for chunks of large messages that are not yet committed. In every queue, from the
//! batches to the disks of all replicas, small messages wait behind these chunks. So there are
//! fewer permits while small messages arrive, and very few if many long uploads compete with them.
//!
//! The semaphore has a fixed size. The limit is lowered by charging each chunk a multiple of its
//! length, which depends on the current [`Pace`].

use std::{
    sync::{Arc, Mutex},
    time::Instant,
};

use ppsw_base::{Clock, MutexExt as _};
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore},
    time::sleep,
};

use crate::limits::{
    CHUNK_BESIDE_SHORT_BYTES, CHUNK_BYTES_MAX, CHUNK_PAUSE_MAX, CHUNKS_BESIDE_SHORT_DIVISOR,
    CHUNKS_BESIDE_SHORT_MAX, CHUNKS_PER_PARTITION_KIB_MAX, CHUNKS_THROTTLED_DIVISOR,
    LONG_UPLOADS_THROTTLED, SHORT_MESSAGE_WINDOW,
};

/// The permits of one partition.
pub(super) struct ChunkPermits {
    clock: Arc<dyn Clock>,
    /// One permit for each KiB. The semaphore is never closed.
    permits: Arc<Semaphore>,
    /// When the last small message was proposed.
    last_small_message_at: Mutex<Option<Instant>>,
    /// Each long upload holds a clone.
    long_uploads: LongUpload,
}

/// Counts an upload as long until it is dropped.
#[derive(Clone, Default)]
pub(super) struct LongUpload(Arc<()>);

/// How much room uploads leave for small messages.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Pace {
    /// No small messages arrive.
    Free,
    /// Small messages arrive, and there are few long uploads.
    Shared,
    /// Small messages arrive, and there are many long uploads.
    Throttled,
}

/// The permit of one chunk.
pub(super) struct ChunkPermit {
    /// Released when it is dropped.
    permit: Option<OwnedSemaphorePermit>,
    taken_at: Instant,
}

impl ChunkPermits {
    pub(super) fn new(clock: Arc<dyn Clock>) -> Self {
        let permits = Arc::new(Semaphore::new(CHUNKS_PER_PARTITION_KIB_MAX));
        Self {
            clock,
            permits,
            last_small_message_at: Mutex::default(),
            long_uploads: LongUpload::default(),
        }
    }

    /// Notes that a small message is proposed. It needs no permit.
    pub(super) fn note_small_message(&self) {
        *self.last_small_message_at.locked() = Some(self.clock.instant());
    }

    /// Returns a guard that counts as one long upload. A writer takes it when its message reaches
    /// [`crate::limits::LONG_UPLOAD_BYTES`].
    pub(super) fn long_upload(&self) -> LongUpload {
        self.long_uploads.clone()
    }

    /// Returns the size of the chunk `number` (from 0) of a message. While uploads are throttled,
    /// chunks are shorter, with two exceptions: the first one, so that a medium message needs only
    /// one, and those late in a huge message, which could otherwise have too many.
    pub(super) fn chunk_bytes(&self, number: u32) -> usize {
        if (1..CHUNKS_BESIDE_SHORT_MAX).contains(&number) && self.pace() == Pace::Throttled {
            CHUNK_BESIDE_SHORT_BYTES
        } else {
            CHUNK_BYTES_MAX
        }
    }

    /// Waits for a permit for the chunk `number` of a message. Callers get permits in the order of
    /// their calls.
    pub(super) async fn take(&self, number: u32, bytes: usize) -> ChunkPermit {
        let kib = bytes.div_ceil(1024).max(1);
        let cost_kib = match self.pace() {
            Pace::Free => kib,
            Pace::Shared => kib * CHUNKS_BESIDE_SHORT_DIVISOR,
            Pace::Throttled if number == 0 => kib * CHUNKS_THROTTLED_DIVISOR,
            // A later chunk takes all permits, so that it is in flight alone.
            Pace::Throttled => CHUNKS_PER_PARTITION_KIB_MAX,
        };
        // A chunk that needs more than all permits gets all of them.
        let cost_kib = u32::try_from(cost_kib.min(CHUNKS_PER_PARTITION_KIB_MAX)).unwrap_or(1);
        let permit = Arc::clone(&self.permits).acquire_many_owned(cost_kib).await.ok();
        ChunkPermit { permit, taken_at: self.clock.instant() }
    }

    /// Releases the permit after the commit. While uploads are throttled, first sleeps as long as
    /// the commit took, so that small messages have processors and disks for themselves.
    pub(super) async fn give_back(&self, permit: ChunkPermit) {
        if self.pace() == Pace::Throttled {
            let commit_duration = self.clock.instant().saturating_duration_since(permit.taken_at);
            sleep(commit_duration.min(CHUNK_PAUSE_MAX)).await;
        }
        drop(permit.permit);
    }

    fn pace(&self) -> Pace {
        let last = *self.last_small_message_at.locked();
        let silence = last.map(|at| self.clock.instant().saturating_duration_since(at));
        if silence.is_none_or(|silence| silence >= SHORT_MESSAGE_WINDOW) {
            return Pace::Free;
        }

        // One of the references is our own.
        let long_uploads = Arc::strong_count(&self.long_uploads.0) - 1;
        if long_uploads < LONG_UPLOADS_THROTTLED { Pace::Shared } else { Pace::Throttled }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use ppsw_base::UnixMs;

    use super::*;

    /// The runtime's clock. It stands still while a task is working.
    struct PausedClock;

    impl Clock for PausedClock {
        fn now(&self) -> UnixMs {
            UnixMs(0)
        }

        fn instant(&self) -> Instant {
            tokio::time::Instant::now().into_std()
        }
    }

    const COMMIT_DURATION: Duration = Duration::from_millis(8);

    /// How long it takes to commit ten chunks with this number and size.
    async fn time_ten_chunks(permits: &ChunkPermits, number: u32, bytes: usize) -> Duration {
        let begun = PausedClock.instant();
        let chunks = (0..10).map(|_| async {
            let permit = permits.take(number, bytes).await;
            sleep(COMMIT_DURATION).await;
            permits.give_back(permit).await;
        });
        futures::future::join_all(chunks).await;
        PausedClock.instant() - begun
    }

    fn with_many_long_uploads() -> (ChunkPermits, Vec<LongUpload>) {
        let permits = ChunkPermits::new(Arc::new(PausedClock));
        let long = vec![permits.long_upload(); LONG_UPLOADS_THROTTLED];
        (permits, long)
    }

    #[tokio::test(start_paused = true)]
    async fn a_few_long_uploads_are_not_throttled() {
        let (permits, mut long) = with_many_long_uploads();
        long.pop();
        permits.note_small_message();
        assert_eq!(permits.chunk_bytes(9), CHUNK_BYTES_MAX);
        assert_eq!(
            time_ten_chunks(&permits, 9, CHUNK_BYTES_MAX).await,
            3 * COMMIT_DURATION,
            "four, four and two"
        );
    }

    #[tokio::test(start_paused = true)]
    async fn large_chunks_back_off_for_small_messages() {
        let (permits, _long) = with_many_long_uploads();
        assert_eq!(
            time_ten_chunks(&permits, 0, CHUNK_BYTES_MAX).await,
            2 * COMMIT_DURATION,
            "eight, and two"
        );
        permits.note_small_message();
        assert_eq!(time_ten_chunks(&permits, 0, CHUNK_BYTES_MAX).await, 10 * 2 * COMMIT_DURATION);
        sleep(SHORT_MESSAGE_WINDOW).await;
        assert_eq!(
            time_ten_chunks(&permits, 0, CHUNK_BYTES_MAX).await,
            2 * COMMIT_DURATION,
            "no short ones for a while"
        );
    }

    #[tokio::test(start_paused = true)]
    async fn later_chunks_are_short_while_small_messages_arrive() {
        let (permits, _long) = with_many_long_uploads();
        assert_eq!(permits.chunk_bytes(1), CHUNK_BYTES_MAX);
        assert_eq!(
            time_ten_chunks(&permits, 1, CHUNK_BESIDE_SHORT_BYTES).await,
            COMMIT_DURATION,
            "all at once"
        );
        permits.note_small_message();
        assert_eq!(permits.chunk_bytes(0), CHUNK_BYTES_MAX);
        assert_eq!(permits.chunk_bytes(1), CHUNK_BESIDE_SHORT_BYTES);
        assert_eq!(permits.chunk_bytes(CHUNKS_BESIDE_SHORT_MAX), CHUNK_BYTES_MAX);
        assert_eq!(
            time_ten_chunks(&permits, 1, CHUNK_BESIDE_SHORT_BYTES).await,
            10 * 2 * COMMIT_DURATION
        );
    }

    #[tokio::test(start_paused = true)]
    async fn small_chunks_share_the_permits_of_a_large_one() {
        let (permits, _long) = with_many_long_uploads();
        assert_eq!(
            time_ten_chunks(&permits, 0, CHUNK_BYTES_MAX / 4).await,
            COMMIT_DURATION,
            "all at once"
        );
        permits.note_small_message();
        assert_eq!(
            time_ten_chunks(&permits, 0, CHUNK_BYTES_MAX / 4).await,
            3 * 2 * COMMIT_DURATION,
            "four, four and two"
        );
        assert_eq!(
            time_ten_chunks(&permits, 0, CHUNK_BYTES_MAX * 100).await,
            10 * 2 * COMMIT_DURATION,
            "one at a time"
        );
    }
}
