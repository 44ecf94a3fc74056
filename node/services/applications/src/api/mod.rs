//! The HTTP API below `/api`, which is a subset of Resend's. Every answer is JSON.
//!
//! The key is checked before the body is read, so a stranger can make the node store nothing.

mod error;
mod json;
mod letters;
mod suppressions;
mod values;

use std::{
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use axum::{
    Router,
    body::{Body, HttpBody as _},
    extract::Request,
    http::{
        HeaderMap, Method, StatusCode,
        header::{AUTHORIZATION, CACHE_CONTROL, CONTENT_TYPE},
        request::Parts,
    },
    response::{IntoResponse as _, Response},
    routing::any,
};
use error::ApiError;
use futures::StreamExt as _;
pub use letters::read_letters;
use ppsw_policy::{
    Connection, Role, Service,
    accounts::{APPLICATIONS, Application, ApplicationPassword},
};
use ppsw_smtp::direct::{self, Entry};
use ppsw_sys::blocking;
use serde_json::{Value, json};
use tokio::{
    sync::{Semaphore, SemaphorePermit},
    time::{sleep, timeout},
};
pub(crate) use values::check_address;

use crate::{Applications, accounts::name_in_key};

/// The largest request with messages. Python writes each byte of an attachment as up to 5 characters.
const MESSAGES_BYTES_MAX: usize = 128 << 20;

/// The largest other request.
const OTHER_BYTES_MAX: usize = 4 << 10;

/// The room for the bodies of all requests that this node has in memory.
static BODY_ROOM: Semaphore = Semaphore::const_new(2 * MESSAGES_BYTES_MAX);

const BODY_TIMEOUT: Duration = Duration::from_secs(120);

/// A longer request is read on a blocking thread.
const QUICK_BYTES_MAX: usize = 32 << 10;

/// The delay after a wrong key, which limits the lines that one connection can put into the log.
const FAILURE_DELAY: Duration = Duration::from_secs(1);

/// How requests reach this node, and for which listener the policy takes them.
pub struct Door {
    pub server: SocketAddr,
    pub service: Service,
    /// Describes the encryption for the log.
    pub tls: &'static str,
    /// Returns the address of the client, which a trusted reverse proxy may have stated.
    pub client_of: Box<dyn Fn(&Parts) -> IpAddr + Send + Sync>,
}

/// An application that has shown its key.
struct Caller {
    name: String,
    entry: Entry,
    password: ApplicationPassword,
}

impl Applications {
    /// Returns the routes of the API.
    pub fn router(&self, door: Door) -> Router {
        let shared = Arc::new((self.clone(), door));
        let serve = any(move |request| async move { shared.0.serve(&shared.1, request).await });
        Router::new()
            .route("/api", serve.clone())
            .route("/api/", serve.clone())
            .route("/api/{*rest}", serve)
    }

    async fn serve(&self, door: &Door, request: Request) -> Response {
        let (status, json) = match self.answer(door, request).await {
            Ok(json) => (StatusCode::OK, json),
            Err(error) => (error.status, error.to_json()),
        };
        let label = status.as_str().to_owned();
        metrics::counter!("ppsw_application_requests_total", "status" => label).increment(1);
        let fields = [(CONTENT_TYPE, "application/json"), (CACHE_CONTROL, "no-store")];
        (status, fields, json.to_string()).into_response()
    }

    async fn answer(&self, door: &Door, request: Request) -> Result<Value, ApiError> {
        let (head, body) = request.into_parts();
        let caller = self.identify(door, &head).await?;
        let name = &caller.name;
        let path = Vec::from_iter(head.uri.path().split('/').filter(|it| !it.is_empty()).skip(1));
        let is_for_messages = path.first() == Some(&"emails");
        let bytes_max = if is_for_messages { MESSAGES_BYTES_MAX } else { OTHER_BYTES_MAX };
        let (body, _room) =
            timeout(BODY_TIMEOUT, read_body(body, bytes_max)).await.map_err(|_| {
                let text =
                    format!("Expected the whole request within {} s.", BODY_TIMEOUT.as_secs());
                ApiError::new(StatusCode::REQUEST_TIMEOUT, "application_error", text)
            })??;

        match (&head.method, &path[..]) {
            (&Method::POST, ["emails"]) => self.send(caller, &head.headers, body, false).await,
            (&Method::POST, ["emails", "batch"]) => {
                self.send(caller, &head.headers, body, true).await
            }
            (&Method::POST, ["suppressions"]) => self.answer_add(name, &body).await,
            (&Method::GET, ["suppressions"]) => {
                self.answer_list(name, head.uri.query().unwrap_or_default()).await
            }
            (&Method::GET, ["suppressions", which]) => self.answer_get(name, which),
            (&Method::DELETE, ["suppressions", which]) => self.answer_delete(name, which).await,
            (method, _) => Err(ApiError::not_found(format!(
                "This server offers POST /emails, POST /emails/batch and /suppressions, but not \
                 {method} /{}.",
                path.join("/")
            ))),
        }
    }

    async fn identify(&self, door: &Door, head: &Parts) -> Result<Caller, ApiError> {
        // A node that has yet to load the cluster's tables must not call a right key wrong.
        if self.plane.has_version() && !self.plane.runs_version() {
            return Err(ApiError::temporary("This node is loading its tables. Try again soon."));
        }
        let configuration = self.configuration();
        if configuration.tables().len(APPLICATIONS) == 0 {
            return Err(ApiError::not_found("This site has no applications."));
        }
        let field = head.headers.get(AUTHORIZATION).and_then(|value| value.to_str().ok());
        let bearer = field.and_then(|value| value.split_once(' '));
        let Some((_, key)) = bearer.filter(|(scheme, _)| scheme.eq_ignore_ascii_case("Bearer"))
        else {
            let text = "Expected the header field `Authorization: Bearer KEY`.";
            return Err(ApiError::new(StatusCode::UNAUTHORIZED, "missing_api_key", text));
        };
        let key = key.trim();
        let name = name_in_key(key).unwrap_or_default().to_owned();
        let client = SocketAddr::new((door.client_of)(head).to_canonical(), 0);
        let server = self.server_for(client, door);
        let entry = Entry { client, server, service: door.service, tls: door.tls };
        // A stranger must not be able to put failed logins of any user into the log.
        let exists = Application::find(configuration.tables(), &name).is_some();
        if exists && let Some(password) = direct::log_in(&self.front, &entry, &name, key) {
            return Ok(Caller { name, entry, password });
        }
        sleep(FAILURE_DELAY).await;
        let text = "The key is wrong, locked, expired, or not valid for this network.";
        Err(ApiError::new(StatusCode::FORBIDDEN, "invalid_api_key", text))
    }

    /// Returns the address for which the policy takes a request. The listener's own may not be one that
    /// the policy knows for submission, because it is a wildcard or stands behind a balancer.
    fn server_for(&self, client: SocketAddr, door: &Door) -> SocketAddr {
        let policy = self.configuration();
        let is_for_submission =
            |it: &Connection| policy.personality_of(it.ends()).role == Role::Submission;
        if is_for_submission(&Connection::new(client, door.server, door.service)) {
            return door.server;
        }
        let named = policy.example_connection(client.ip(), door.service).filter(is_for_submission);
        named.map_or(door.server, |connection| connection.server)
    }

    async fn send(
        &self,
        Caller { name, entry, password }: Caller,
        fields: &HeaderMap,
        body: Vec<u8>,
        is_batch: bool,
    ) -> Result<Value, ApiError> {
        if fields.get("x-batch-validation").is_some_and(|mode| mode != "strict") {
            return Err(ApiError::invalid("This server offers only strict validation of batches."));
        }
        let key = fields.get("idempotency-key");
        let key = key.map(|key| String::from_utf8_lossy(key.as_bytes()).into_owned());
        let now = self.now();
        let is_long = body.len() > QUICK_BYTES_MAX;
        let read =
            blocking::run_if(is_long, move || read_letters(&body, is_batch, key, now)).await?;
        if let Some(foreign) = read.letters.iter().find(|letter| !password.allows(&letter.sender)) {
            let allowed = password.senders.join(", ");
            let text = format!("{name} may not send as {}, but only as {allowed}.", foreign.sender);
            return Err(ApiError::new(StatusCode::FORBIDDEN, "validation_error", text));
        }

        let recipients: usize = read.letters.iter().map(|letter| letter.recipients.len()).sum();
        let rate = password.recipients_per_hour;
        let password = Arc::new(password);
        let request = direct::Request { entry, password, letters: read.letters, key: read.key };
        let ids = direct::submit(&self.front, request).await;
        let ids = ids.map_err(|why| match why {
            // Waiting would not help.
            direct::Declined::Reply { is_over_rate: true, .. } if recipients > rate as usize => {
                ApiError::invalid(format!("{name} may write to {rate} recipients an hour, but this request has {recipients}."))
            }
            why => ApiError::declined(why, is_batch),
        })?;
        let mut answers = Vec::from_iter(ids.iter().map(|id| json!({"id": id.to_string()})));
        Ok(if is_batch { json!({"data": answers}) } else { answers.pop().unwrap_or_default() })
    }
}

/// Returns a body, and its share of [`BODY_ROOM`].
async fn read_body(
    body: Body,
    bytes_max: usize,
) -> Result<(Vec<u8>, SemaphorePermit<'static>), ApiError> {
    let too_large = || {
        let text = format!("Expected a request of at most {bytes_max} bytes.");
        ApiError::new(StatusCode::PAYLOAD_TOO_LARGE, "validation_error", text)
    };
    let reserve = |bytes: usize| {
        let reserved = BODY_ROOM.try_acquire_many(u32::try_from(bytes).unwrap_or(u32::MAX));
        reserved.map_err(|_| ApiError::temporary("This node is busy with other large requests."))
    };
    if body.size_hint().lower() > bytes_max as u64 {
        return Err(too_large());
    }

    let mut content = Vec::new();
    let mut room = reserve(0)?;
    let mut chunks = body.into_data_stream();
    while let Some(chunk) = chunks.next().await {
        let chunk = chunk.map_err(|_| ApiError::invalid("The request has been cut off."))?;
        if content.len() + chunk.len() > bytes_max {
            return Err(too_large());
        }
        room.merge(reserve(chunk.len())?);
        content.extend_from_slice(&chunk);
    }
    Ok((content, room))
}
