//! Delays commit notifications, so that they travel with entries. openraft sends a separate request
//! for each commit, as soon as a majority has the entries of the last request. On a busy node, that
//! is every other request between the nodes. A follower needs the notification to apply its
//! entries, but no client waits for a follower of a queue partition.

use futures::{Stream, StreamExt, stream};
use openraft::raft::AppendEntriesRequest;
use tokio::time::{Instant, timeout_at};

use super::types::TypeConfig;
use crate::limits::NOTIFICATION_MAX_DELAY;

type Request = AppendEntriesRequest<TypeConfig>;

/// Passes on the requests of one stream after its first, in order. If `may_delay` is set, a request
/// without entries is held back for up to [`NOTIFICATION_MAX_DELAY`]. If another request arrives
/// meanwhile, it replaces the first, because it contains the same information or more.
///
/// openraft treats a reply as the reply to all requests up to the entry that it names, so it does
/// not wait for the dropped ones.
pub(super) fn delayed<S>(requests: S, may_delay: bool) -> impl Stream<Item = Request>
where
    S: Stream<Item = Request> + Unpin,
{
    stream::unfold(requests.fuse(), move |mut requests| async move {
        let mut request = requests.next().await?;
        let mut deadline = None;
        while may_delay && request.entries.is_empty() {
            let until = *deadline.get_or_insert_with(|| Instant::now() + NOTIFICATION_MAX_DELAY);
            match timeout_at(until, requests.next()).await {
                Ok(Some(newer)) => request = newer,
                // The stream has ended, or the time has passed.
                Ok(None) | Err(_) => break,
            }
        }
        Some((request, requests))
    })
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use futures::channel::mpsc;
    use openraft::entry::RaftEntry;

    use super::*;
    use crate::group::{
        Position,
        types::{Entry, LogId, Vote, log_id},
    };

    fn id(index: u64) -> LogId {
        log_id(Position { term: 1, index })
    }

    fn request(entries: std::ops::Range<u64>, commit: u64) -> Request {
        Request {
            vote: Vote::new_committed(1, 1),
            prev_log_id: Some(id(entries.start - 1)),
            entries: entries.map(|index| Entry::new_blank(id(index))).collect(),
            leader_commit: Some(id(commit)),
        }
    }

    fn entry_count_and_commit(request: Option<Request>) -> Option<(usize, u64)> {
        request.map(|request| (request.entries.len(), request.leader_commit.unwrap().index))
    }

    #[tokio::test(start_paused = true)]
    async fn notification_travels_with_entries_or_after_a_delay() {
        let (send, requests) = mpsc::unbounded();
        let mut delayed = Box::pin(delayed(requests, true));
        let begin = Instant::now();
        let enqueue = |request| send.unbounded_send(request).unwrap();
        enqueue(request(10..11, 8));
        enqueue(request(11..11, 9));
        enqueue(request(11..11, 10));
        enqueue(request(11..13, 10));
        assert_eq!(entry_count_and_commit(delayed.next().await), Some((1, 8)));
        assert_eq!(
            entry_count_and_commit(delayed.next().await),
            Some((2, 10)),
            "the notification before it says no more"
        );
        assert_eq!(begin.elapsed(), Duration::ZERO);
        enqueue(request(13..13, 11));
        let (later, notification) = tokio::join!(
            async {
                tokio::time::sleep(NOTIFICATION_MAX_DELAY / 2).await;
                enqueue(request(13..13, 12));
            },
            delayed.next()
        );
        let () = later;
        assert_eq!(entry_count_and_commit(notification), Some((0, 12)), "the newest");
        assert_eq!(begin.elapsed(), NOTIFICATION_MAX_DELAY, "counted from the first");
        enqueue(request(13..13, 13));
        drop(send);
        assert_eq!(entry_count_and_commit(delayed.next().await), Some((0, 13)));
        assert_eq!(entry_count_and_commit(delayed.next().await), None);
    }

    #[tokio::test(start_paused = true)]
    async fn notification_is_not_delayed_where_somebody_may_wait_for_it() {
        let requests = stream::iter([request(10..11, 8), request(11..11, 9)]);
        let mut delayed = Box::pin(delayed(requests, false));
        let begin = Instant::now();
        assert_eq!(entry_count_and_commit(delayed.next().await), Some((1, 8)));
        assert_eq!(entry_count_and_commit(delayed.next().await), Some((0, 9)));
        assert_eq!(
            (begin.elapsed(), entry_count_and_commit(delayed.next().await)),
            (Duration::ZERO, None)
        );
    }
}
