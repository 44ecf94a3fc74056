//! Limits the size of request bodies, and the time that they may take to arrive.
//!
//! A handler reads a body larger than [`SMALL`] only after it has authenticated the sender.

use std::{
    io,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use axum::{
    Router,
    body::Body,
    extract::{DefaultBodyLimit, Request, State},
    http::{StatusCode, header::CONTENT_LENGTH},
    middleware::{Next, from_fn_with_state},
    response::{IntoResponse as _, Response},
};
use futures::{StreamExt as _, stream};
use tokio::time::{Instant, timeout_at};

use crate::site::Site;

/// Size limit and timeout for a request body.
#[derive(Clone, Copy)]
pub(crate) struct BodyLimits {
    bytes: usize,
    time: Duration,
}

/// The limits for anonymous visitors, who only send a password or confirm a link.
pub(crate) const SMALL: BodyLimits = BodyLimits { bytes: 16 << 10, time: Duration::from_secs(20) };

/// The limits for signed-in users, whose largest form holds their lists of senders.
pub(crate) const MEDIUM: BodyLimits =
    BodyLimits { bytes: 128 << 10, time: Duration::from_secs(30) };

/// The limits for managers and their programs. They allow for all addresses of a large domain, with
/// every special character encoded, sent over a slow line.
pub(crate) const LARGE: BodyLimits = BodyLimits { bytes: 32 << 20, time: Duration::from_secs(120) };

impl BodyLimits {
    /// Limits the bodies of all routes of a router.
    pub(crate) fn limit(self, router: Router<Site>) -> Router<Site> {
        router
            .route_layer(DefaultBodyLimit::max(self.bytes))
            .route_layer(from_fn_with_state(self, enforce_limits))
    }
}

/// Lets the reading of a body fail at its deadline. The handler itself may take longer, so it is
/// never cut off while it saves. A body that is announced as too large is refused at once.
async fn enforce_limits(
    State(limits): State<BodyLimits>,
    request: Request,
    next: Next,
) -> Response {
    let BodyLimits { bytes, time } = limits;
    let announced = request.headers().get(CONTENT_LENGTH).and_then(|length| length.to_str().ok());
    let announced = announced.and_then(|length| length.parse::<usize>().ok());
    if let Some(announced) = announced.filter(|announced| *announced > bytes) {
        let text =
            format!("The request has {announced} bytes, but at most {bytes} are accepted here.\n");
        return (StatusCode::PAYLOAD_TOO_LARGE, text).into_response();
    }

    let deadline = Instant::now() + time;
    // The handler sees a timeout only as a failed read. This flag lets us replace its response.
    let has_timed_out = Arc::new(AtomicBool::new(false));
    let request = request.map(|body| {
        let stream_state = (body.into_data_stream(), Arc::clone(&has_timed_out));
        Body::from_stream(stream::try_unfold(
            stream_state,
            move |(mut chunks, has_timed_out)| async move {
                let Ok(chunk) = timeout_at(deadline, chunks.next()).await else {
                    has_timed_out.store(true, Ordering::Relaxed);
                    return Err(axum::Error::new(io::Error::from(io::ErrorKind::TimedOut)));
                };
                Ok(chunk.transpose()?.map(|chunk| (chunk, (chunks, has_timed_out))))
            },
        ))
    });

    let response = next.run(request).await;
    if !has_timed_out.load(Ordering::Relaxed) {
        return response;
    }
    let text = format!("The request did not arrive within {} s. Try again.\n", time.as_secs());
    (StatusCode::REQUEST_TIMEOUT, text).into_response()
}
