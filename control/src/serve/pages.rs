//! Reads another node's streamed answer page by page, and turns a failure into a final page.

use std::{future::Future, time::Duration};

use futures::{Stream, StreamExt, stream, stream::BoxStream};
use tokio::time::timeout;
use tonic::{Response, Status, Streaming};

use crate::limits;

/// How long a node works on an answer before it shows that it is still there.
const QUIET_MAX: Duration = Duration::from_secs(2);
const _: () = assert!(2 * QUIET_MAX.as_secs() < limits::QUEUE_TIMEOUT.as_secs());

/// Inserts empty pages while the next one takes long, so that [`of_node`] does not give up on a node
/// that is searching a long queue or changing a message with many recipients.
pub(super) fn with_heartbeats<Page: Default + Send + 'static>(
    pages: BoxStream<'static, Page>,
) -> BoxStream<'static, Page> {
    let pages = stream::unfold(pages, |mut pages| async move {
        let next = timeout(QUIET_MAX, pages.next()).await;
        Some((next.unwrap_or_else(|_| Some(Page::default()))?, pages))
    });
    pages.boxed()
}

/// Streams the pages with which a node answers `call`, which is `None` if its address is
/// unknown. If the node does not answer, or stops, the stream ends with `failure_page`.
pub(super) fn of_node<Page, Call>(
    call: Option<Call>,
    failure_page: Page,
) -> BoxStream<'static, Page>
where
    Page: Clone + Send + 'static,
    Call: Future<Output = Result<Response<Streaming<Page>>, Status>> + Send + 'static,
{
    let opened = async move {
        let answer = timeout(limits::QUEUE_TIMEOUT, call?).await;
        Some(answer.ok()?.ok()?.into_inner())
    };
    let pages = stream::once(opened).flat_map(move |pages| match pages {
        Some(pages) => forward_until_failure(pages, failure_page.clone()).left_stream(),
        None => stream::iter([failure_page.clone()]).right_stream(),
    });
    pages.boxed()
}

/// Passes pages on. After an error or a timeout, it ends with `failure_page`.
fn forward_until_failure<Page: Send + 'static>(
    pages: Streaming<Page>,
    failure_page: Page,
) -> impl Stream<Item = Page> + Send {
    stream::unfold(Some((pages, failure_page)), |open| async move {
        let (mut pages, failure_page) = open?;
        match timeout(limits::QUEUE_TIMEOUT, pages.message()).await {
            Ok(Ok(Some(page))) => Some((page, Some((pages, failure_page)))),
            Ok(Ok(None)) => None,
            Ok(Err(_)) | Err(_) => Some((failure_page, None)),
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn slow_page_follows_empty_ones() {
        let slow = stream::once(async {
            tokio::time::sleep(QUIET_MAX * 5 / 2).await;
            7_u8
        });
        assert_eq!(with_heartbeats(slow.boxed()).collect::<Vec<_>>().await, [0, 0, 7]);
    }
}
