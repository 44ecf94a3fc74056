//! Signs events and posts them, as the Standard Webhooks specification describes it.

use std::{collections::HashMap, sync::Mutex, time::Duration};

use aws_lc_rs::hmac;
use axum::http::{HeaderName, Method, header::CONTENT_TYPE};
use base64::{Engine as _, prelude::BASE64_STANDARD};
use bytes::Bytes;
use ppsw_base::{MutexExt as _, Status};
use ppsw_client::{
    diagnostic::Diagnostic,
    envelope::RecipientResult,
    https::{FetchLimits, HttpsFetcher},
};
use ppsw_control::PlaneError;
use ppsw_deliver::traits::retry_soon;
use ppsw_interface::https::Url;
use ppsw_proto::control as pb;
use ppsw_spool::queue::QueuedMessage;
use tokio::time::sleep;

use crate::Applications;

const LIMITS: FetchLimits = FetchLimits {
    connect_timeout: Duration::from_secs(10),
    total_timeout: Duration::from_secs(20),
    // The body of an answer is not read.
    bytes_max: 0,
};

/// An event without a webhook waits for so long, because this node may not know of a new one yet.
const UNKNOWN_WEBHOOK_WAIT: Duration = Duration::from_secs(600);

/// A failed call keeps its slot for at least so long. The other events for a dead webhook then wait
/// for a slot, which costs nothing, instead of failing as fast as the node can write their results.
const FAILURE_PAUSE: Duration = Duration::from_secs(1);

pub(crate) struct Caller {
    web: HttpsFetcher,
    /// The encrypted and the usable form of each application's key. A node without the CA's key
    /// would otherwise have to ask another one for every event.
    keys: Mutex<HashMap<String, (Bytes, hmac::Key)>>,
}

impl Caller {
    pub(crate) fn new(web: &HttpsFetcher) -> Self {
        Self { web: web.with_limits(LIMITS).for_services(), keys: Mutex::default() }
    }

    /// Returns an error text unless a webhook can be called with these settings.
    pub(crate) fn check(&self, url: &str, ca_pem: &str) -> Result<(), String> {
        let has_user = |url: url::Url| !url.username().is_empty() || url.password().is_some();
        if url::Url::parse(url).is_ok_and(has_user) {
            return Err("the webhook's URL contains a user or password, which would not be kept \
                        secret: let the application verify the signature instead"
                .to_owned());
        }
        Url::parse(url).map_err(|_| {
            format!("expected a webhook such as https://app.example.org/events, found {url:.200}")
        })?;
        self.web.check_ca(ca_pem).map_err(|error| error.to_string())
    }
}

/// Returns a signing secret in the form that libraries expect.
pub(crate) fn secret_text(key: &[u8]) -> String {
    format!("whsec_{}", BASE64_STANDARD.encode(key))
}

fn signature(key: &hmac::Key, id: &str, timestamp: &str, body: &[u8]) -> String {
    let signed = [id.as_bytes(), timestamp.as_bytes(), body].join(&b'.');
    format!("v1,{}", BASE64_STANDARD.encode(hmac::sign(key, &signed)))
}

impl Applications {
    pub(crate) async fn post_event(
        &self,
        name: &str,
        event: &QueuedMessage,
        json: Bytes,
    ) -> RecipientResult {
        let state = self.plane.state();
        let Some(webhook) = state.webhooks.get(name) else {
            let text = format!("the application {name} has no webhook");
            if self.now().since(event.envelope.received) < UNKNOWN_WEBHOOK_WAIT {
                return retry_soon(event, self.now(), text);
            }
            return RecipientResult::Failed(Diagnostic::local(Status::UNKNOWN_USER, &text));
        };
        let key = match self.signing_key(webhook).await {
            Ok(key) => key,
            Err(error) => return retry_soon(event, self.now(), error.to_string()),
        };
        let url = match Url::parse(&webhook.url) {
            Ok(url) => url,
            Err(why) => return RecipientResult::deferred(why),
        };

        let id = event.id.to_string();
        // Libraries refuse an old timestamp, so each attempt has its own.
        let timestamp = (self.now().0 / 1000).to_string();
        let signature = signature(&key, &id, &timestamp, &json);
        let field = HeaderName::from_static;
        let fields = [
            (CONTENT_TYPE, "application/json"),
            (field("webhook-id"), &id),
            (field("webhook-timestamp"), &timestamp),
            (field("webhook-signature"), &signature),
            (field("svix-id"), &id),
            (field("svix-timestamp"), &timestamp),
            (field("svix-signature"), &signature),
        ];
        let pause = sleep(FAILURE_PAUSE);
        let call = self.webhooks.web.status_of(Method::POST, &url, &fields, json, &webhook.ca_pem);
        let failure = match call.await {
            Ok(status) if status.is_success() => {
                return RecipientResult::Delivered(format!("the webhook answered {status}").into());
            }
            Ok(status) => format!("the webhook answered {status}"),
            Err(error) => format!("the webhook failed: {error}"),
        };
        pause.await;
        // This counts like a host that does not answer, so the number of simultaneous calls shrinks.
        RecipientResult::Deferred { why: failure.into(), elsewhere: true, cause: <_>::default() }
    }

    async fn signing_key(&self, webhook: &pb::Webhook) -> Result<hmac::Key, PlaneError> {
        let known = self.webhooks.keys.locked().get(&webhook.application).cloned();
        if let Some((_, key)) = known.filter(|(sealed, _)| *sealed == webhook.sealed) {
            return Ok(key);
        }
        let key = hmac::Key::new(hmac::HMAC_SHA256, &self.plane.open_webhook_key(webhook).await?);
        let entry = (webhook.sealed.clone(), key.clone());
        self.webhooks.keys.locked().insert(webhook.application.clone(), entry);
        Ok(key)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The expected value comes from `printf 'id.17.{}' | openssl dgst -sha256 -hmac key -binary`.
    #[test]
    fn signature_covers_the_id_the_time_and_the_body() {
        let key = hmac::Key::new(hmac::HMAC_SHA256, b"key");
        assert_eq!(
            signature(&key, "id", "17", b"{}"),
            "v1,3OIszd9MscoDmG9apPmiLnPNtIIDXuIcGWV7U/1QJM8="
        );
    }
}
