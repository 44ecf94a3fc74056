//! The client for the spam filter rspamd. It streams a message to `POST /checkv2`, with the facts
//! of the session in HTTP headers.

mod answer;

use bytes::Bytes;
use futures::TryStreamExt;
use http_body_util::{BodyExt, Limited, StreamBody, combinators::UnsyncBoxBody};
use hyper::{
    Request, StatusCode,
    body::Frame,
    client::conn::http1::{self, SendRequest},
    header,
};
use hyper_util::rt::TokioIo;
use ppsw_policy::{Filter, FilterResult};
use tokio::{
    sync::mpsc,
    time::{Instant, timeout, timeout_at},
};
use tokio_stream::wrappers::ReceiverStream;

pub(crate) use answer::parse_answer;

use crate::{Facts, chunks::Chunks, connection::connect, failure::FilterError, server::Server};

/// The size limit of an answer. An answer that lists 500 rules takes 50 KiB.
const ANSWER_BYTES_MAX: usize = 1024 * 1024;

type Body = UnsyncBoxBody<Bytes, std::io::Error>;

/// An HTTP connection.
pub(crate) type Link = SendRequest<Body>;

/// Checks a message, on an idle connection if there is one.
pub(crate) async fn check(
    server: &Server<Link>,
    filter: &Filter,
    facts: &Facts,
    chunks: &mut Chunks,
) -> Result<FilterResult, FilterError> {
    let _permit = server.permit(filter.timeout).await?;
    if let Some(mut link) = server.idle(|_| true)
        && link.ready().await.is_ok()
    {
        match ask(link, server, filter, facts, chunks).await {
            // The server may have closed it just now.
            Err(FilterError::Broken(_)) if chunks.rewind() => {}
            result => return result,
        }
    }

    let socket = connect(&*server.dialer, &server.address, filter.timeout).await?;
    let (link, driver) = http1::handshake(TokioIo::new(socket)).await.map_err(broken)?;
    // Ends when the link is dropped. Errors reach us through the link.
    tokio::spawn(driver);
    ask(link, server, filter, facts, chunks).await
}

/// Makes one request. After a valid answer, the connection is kept for the next message.
async fn ask(
    mut link: Link,
    server: &Server<Link>,
    filter: &Filter,
    facts: &Facts,
    chunks: &mut Chunks,
) -> Result<FilterResult, FilterError> {
    // The length is known only if the message is short enough to be buffered completely.
    let length = chunks.whole().await?;
    let (sender, receiver) = mpsc::channel::<Result<Frame<Bytes>, std::io::Error>>(1);
    let body = StreamBody::new(ReceiverStream::new(receiver).into_stream());
    let request = build_request(&server.address, facts, length, body.boxed_unsync())?;

    let mut deadline = Instant::now() + filter.timeout;
    let mut response = std::pin::pin!(link.send_request(request));
    let mut next = Some(chunks.header().clone());
    // Feed the message into the body of the request. `early_response` is the response if the server
    // answers before it has read everything.
    let early_response = loop {
        let Some(chunk) = next else { break None };
        let send = timeout(filter.timeout, sender.send(Ok(Frame::data(chunk))));
        tokio::select! {
            response = &mut response => break Some(response),
            sent = send => match sent? {
                Ok(()) => {}
                // The connection takes no more of the body. The response will tell why.
                Err(_) => break None,
            }
        }
        next = chunks.next().await?;
        deadline = Instant::now() + filter.timeout;
    };
    // Closing the channel ends the body of the request.
    drop(sender);

    let response = match early_response {
        Some(response) => response,
        None => timeout_at(deadline, response).await?,
    };
    let response = response.map_err(broken)?;
    let status = response.status();
    let body = Limited::new(response.into_body(), ANSWER_BYTES_MAX).collect();
    let body = timeout_at(deadline, body).await?;
    let body = body.map_err(|error| FilterError::Answer(error.to_string()))?.to_bytes();
    if status != StatusCode::OK {
        return Err(FilterError::Answer(format!("{status}")));
    }

    let filter_result = parse_answer(&body, &filter.name, chunks.header())?;
    server.keep(link);
    Ok(filter_result)
}

/// Builds the request. Without a `length`, the body is sent in chunked encoding.
fn build_request(
    address: &str,
    facts: &Facts,
    length: Option<u64>,
    body: Body,
) -> Result<Request<Body>, FilterError> {
    // A socket's path is no host name.
    let host = if address.starts_with('/') { "localhost" } else { address };
    let mut request = Request::post("/checkv2").header(header::HOST, host);
    if let Some(length) = length {
        request = request.header(header::CONTENT_LENGTH, length);
    }

    // Without a sender, rspamd would believe the header of a bounce.
    let sender = if facts.sender.address.is_empty() { "<>" } else { &facts.sender.address };
    let mut headers = vec![
        ("IP", facts.client.ip().to_canonical().to_string()),
        ("Helo", facts.helo.clone()),
        ("Hostname", facts.client_name.clone().unwrap_or_default()),
        ("From", sender.to_owned()),
        ("User", facts.user.as_ref().map(|(name, _)| name.clone()).unwrap_or_default()),
        ("Queue-Id", facts.id.clone()),
        ("MTA-Name", facts.host_name.clone()),
        ("TLS-Version", facts.tls.clone().unwrap_or_default()),
    ];
    headers.extend(facts.recipients.iter().map(|to| ("Rcpt", to.address.clone())));
    for (name, value) in headers {
        // Control characters cannot be sent, and no name or address has any.
        if !value.is_empty()
            && let Ok(value) = header::HeaderValue::from_bytes(value.as_bytes())
        {
            request = request.header(name, value);
        }
    }
    request.body(body).map_err(|error| FilterError::Answer(error.to_string()))
}

fn broken(error: hyper::Error) -> FilterError {
    FilterError::Broken(std::io::Error::other(error))
}
