//! The content of a message on its way to one filter.
//!
//! Chunks arrive through a channel and wait in a queue. While the message is short, reading only
//! advances an index into the queue, so the message can be replayed to another server. Once it
//! outgrows [`KEPT_BYTES_MAX`], each chunk is dropped as soon as it has been read.

use std::collections::VecDeque;

use bytes::Bytes;
use tokio::sync::mpsc;

use crate::failure::FilterError;

/// A message up to this size is kept until the filter has answered. So another server can check it
/// if the first one fails. Most messages are smaller.
const KEPT_BYTES_MAX: usize = 256 * 1024;

/// Chunks on their way to a filter that is slower than the spool.
const CHUNKS_WAITING_MAX: usize = 4;

/// Sends a message to a filter; `None` marks its end.
pub(crate) type Sender = mpsc::Sender<Option<Bytes>>;

/// A message that is being read. Reading can start again from the beginning while it is short.
#[derive(Debug)]
pub(crate) struct Chunks {
    /// The fields, without the empty line after them.
    header: Bytes,
    receiver: mpsc::Receiver<Option<Bytes>>,
    /// Chunks after the header that were not read yet, or that are kept.
    queue: VecDeque<Bytes>,
    queued_bytes: usize,
    /// The index in `queue` of the next chunk to read. It stays 0 once chunks are no longer kept.
    read_index: usize,
    /// The message is still short enough for chunks to be kept after they are read.
    keeps_chunks: bool,
    /// Chunks were read that are not kept.
    has_dropped_chunks: bool,
    has_ended: bool,
    /// Bytes that have arrived.
    size: u64,
    size_max: u64,
}

impl Chunks {
    pub(crate) fn new(header: Bytes, size_max: u64) -> (Sender, Self) {
        let (sender, receiver) = mpsc::channel(CHUNKS_WAITING_MAX);
        let size = header.len() as u64;
        let chunks = Self {
            header,
            receiver,
            queue: VecDeque::new(),
            queued_bytes: 0,
            read_index: 0,
            keeps_chunks: true,
            has_dropped_chunks: false,
            has_ended: false,
            size,
            size_max,
        };
        (sender, chunks)
    }

    /// Returns the fields, without the empty line after them.
    pub(crate) fn header(&self) -> &Bytes {
        &self.header
    }

    /// Waits for the end of the message, and returns its size. Returns `None` as soon as the
    /// message is too long to be kept.
    pub(crate) async fn whole(&mut self) -> Result<Option<u64>, FilterError> {
        while self.keeps_chunks && !self.has_ended {
            self.receive().await?;
        }
        Ok(if self.keeps_chunks { Some(self.size) } else { None })
    }

    /// Returns the next chunk after the header, or `None` at the end. The empty line comes first,
    /// and then the body.
    pub(crate) async fn next(&mut self) -> Result<Option<Bytes>, FilterError> {
        while self.read_index == self.queue.len() {
            if self.has_ended {
                return Ok(None);
            }
            self.receive().await?;
        }
        if self.keeps_chunks {
            self.read_index += 1;
            return Ok(self.queue.get(self.read_index - 1).cloned());
        }
        self.has_dropped_chunks = true;
        let chunk = self.queue.pop_front();
        self.queued_bytes -= chunk.as_ref().map_or(0, Bytes::len);
        Ok(chunk)
    }

    /// Restarts reading at the first chunk. Returns false if that chunk has already been dropped.
    pub(crate) fn rewind(&mut self) -> bool {
        self.read_index = 0;
        !self.has_dropped_chunks
    }

    /// Waits for one more chunk, or for the end of the message.
    async fn receive(&mut self) -> Result<(), FilterError> {
        let Some(chunk) = self.receiver.recv().await.ok_or(FilterError::Aborted)? else {
            self.has_ended = true;
            return Ok(());
        };
        self.size = self.size.saturating_add(chunk.len() as u64);
        if self.size > self.size_max {
            return Err(FilterError::larger_than(self.size_max));
        }

        self.queued_bytes += chunk.len();
        self.queue.push_back(chunk);
        if self.keeps_chunks && self.queued_bytes > KEPT_BYTES_MAX {
            // The message has become too long to replay, so drop the chunks that were read.
            self.keeps_chunks = false;
            self.has_dropped_chunks = self.read_index > 0;
            let read_chunks = self.queue.drain(..std::mem::take(&mut self.read_index));
            self.queued_bytes -= read_chunks.map(|chunk| chunk.len()).sum::<usize>();
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn rest(chunks: &mut Chunks) -> usize {
        let mut bytes = 0;
        while let Some(chunk) = chunks.next().await.unwrap() {
            bytes += chunk.len();
        }
        bytes
    }

    #[tokio::test]
    async fn short_message_can_be_read_twice() {
        let (sender, mut chunks) = Chunks::new(Bytes::from_static(b"A: b\r\n"), 1_000);
        for chunk in ["\r\n", "text\r\n"] {
            sender.send(Some(Bytes::from(chunk))).await.unwrap();
        }
        sender.send(None).await.unwrap();
        assert_eq!(chunks.whole().await.unwrap(), Some(14));
        assert_eq!(rest(&mut chunks).await, 8);
        assert!(chunks.rewind());
        assert_eq!(rest(&mut chunks).await, 8);
    }

    #[tokio::test]
    async fn long_message_is_passed_on_while_it_arrives() {
        let (sender, mut chunks) = Chunks::new(Bytes::new(), u64::MAX);
        let chunk = Bytes::from(vec![b'x'; 100_000]);
        let writer = tokio::spawn(async move {
            for _ in 0..50 {
                sender.send(Some(chunk.clone())).await.unwrap();
            }
            sender.send(None).await.unwrap();
        });
        assert_eq!(chunks.whole().await.unwrap(), None);
        assert!(chunks.rewind(), "nothing was read yet");
        assert!(!writer.is_finished(), "the writer waits for the reader");
        assert_eq!(rest(&mut chunks).await, 5_000_000);
        assert!(!chunks.rewind());
        assert_eq!(chunks.queued_bytes, 0);
    }

    #[tokio::test]
    async fn limit_and_abort_end_a_message() {
        let (sender, mut chunks) = Chunks::new(Bytes::from_static(b"A: b\r\n"), 10);
        sender.send(Some(Bytes::from_static(b"12345"))).await.unwrap();
        assert!(matches!(chunks.whole().await, Err(FilterError::TooLarge(_))));
        let (sender, mut chunks) = Chunks::new(Bytes::new(), 10);
        drop(sender);
        assert!(matches!(chunks.next().await, Err(FilterError::Aborted)));
    }
}
