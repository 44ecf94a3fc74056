//! Reads another node's streamed answer page by page, and turns a failure into a final page.

use std::future::Future;

use futures::{Stream, StreamExt, stream, stream::BoxStream};
use tokio::time::timeout;
use tonic::{Response, Status, Streaming};

use crate::limits;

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
