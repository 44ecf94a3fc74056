//! Reads a long queue without stopping the other work of the node.

use futures::{Stream, StreamExt, stream};
use tokio::task::yield_now;

/// Messages that are read before other tasks may run: about two milliseconds of work.
const MESSAGES_AT_ONCE: usize = 1_000;

/// Streams `messages`, and lets other tasks run in between. A million messages take seconds, and a
/// leader whose heartbeats wait that long loses its partition.
///
/// Apply filters to the stream and not to the iterator, so that skipped messages count too.
pub(crate) fn scan<T>(messages: impl Iterator<Item = T>) -> impl Stream<Item = T> {
    stream::iter((1_usize..).zip(messages)).then(|(number, message)| async move {
        if number.is_multiple_of(MESSAGES_AT_ONCE) {
            yield_now().await;
        }
        message
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn other_tasks_run_during_a_scan() {
        let heartbeat = tokio::spawn(async {});
        let messages = scan(0..3 * MESSAGES_AT_ONCE);
        let sent: Vec<bool> = messages.map(|_| heartbeat.is_finished()).collect().await;
        assert_eq!(sent.len(), 3 * MESSAGES_AT_ONCE);
        assert!(!sent[0] && sent[MESSAGES_AT_ONCE]);
    }
}
