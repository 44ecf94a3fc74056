//! Streams of pages from other nodes.

use std::future::Future;

use futures::{Stream, StreamExt, stream, stream::BoxStream};
use tokio::time::timeout;
use tonic::{Response, Status, Streaming};

use crate::limits;

/// Streams the pages with which a node answers the call `asked`, which is `None` if its address is
/// unknown. If the node does not answer, or stops, the stream ends with the page `silent`.
pub(super) fn of_node<Page, Asked>(asked: Option<Asked>, silent: Page) -> BoxStream<'static, Page>
where
    Page: Clone + Send + 'static,
    Asked: Future<Output = Result<Response<Streaming<Page>>, Status>> + Send + 'static,
{
    let opened = async move {
        let answer = timeout(limits::QUEUE_TIMEOUT, asked?).await;
        Some(answer.ok()?.ok()?.into_inner())
    };
    let pages = stream::once(opened).flat_map(move |pages| match pages {
        Some(pages) => until_silent(pages, silent.clone()).left_stream(),
        None => stream::iter([silent.clone()]).right_stream(),
    });
    pages.boxed()
}

/// Passes pages on. After an error or a timeout, it ends with `silent`.
fn until_silent<Page: Send + 'static>(
    pages: Streaming<Page>,
    silent: Page,
) -> impl Stream<Item = Page> + Send {
    stream::unfold(Some((pages, silent)), |open| async move {
        let (mut pages, silent) = open?;
        match timeout(limits::QUEUE_TIMEOUT, pages.message()).await {
            Ok(Ok(Some(page))) => Some((page, Some((pages, silent)))),
            Ok(Ok(None)) => None,
            Ok(Err(_)) | Err(_) => Some((silent, None)),
        }
    })
}
