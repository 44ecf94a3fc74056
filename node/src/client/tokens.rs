//! Access tokens for servers that accept no passwords (OAuth 2.0). A token is valid for about an
//! hour; a file on each node says how to get the next one.

use std::{
    collections::HashMap,
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, Instant},
};

use ppsw_control::sync::MutexExt as _;
use ppsw_spool::env::Clock;
use serde::{Deserialize, Deserializer};
use tokio::sync::Mutex;
use url::form_urlencoded::Serializer;
use zeroize::Zeroizing;

use super::traits::SendForm;
use crate::sys::files;

/// Largest file that describes a grant.
const GRANT_BYTES_MAX: u64 = 64 << 10;

/// Largest file of CAs.
const CA_BYTES_MAX: u64 = 4 << 20;

/// A token is replaced this long before it expires, so that it does not expire on its way.
const RESERVE: Duration = Duration::from_secs(60);

/// Lifetime of a token if the server does not say (RFC 6749 §5.1).
const USUAL_LIFETIME: u64 = 3_600;

/// How to get an access token (RFC 6749 §6).
#[derive(Deserialize)]
struct Grant {
    token_url: String,
    client_id: String,
    #[serde(default, deserialize_with = "secret")]
    client_secret: Zeroizing<String>,
    #[serde(deserialize_with = "secret")]
    refresh_token: Zeroizing<String>,
    /// CAs to trust instead of the public ones.
    ca_file: Option<PathBuf>,
}

#[derive(Deserialize)]
struct Granted {
    #[serde(deserialize_with = "secret")]
    access_token: Zeroizing<String>,
    expires_in: Option<u64>,
}

fn secret<'de, D: Deserializer<'de>>(text: D) -> Result<Zeroizing<String>, D::Error> {
    String::deserialize(text).map(Zeroizing::new)
}

impl Grant {
    /// Returns the request for a token as a form.
    fn form(&self) -> Zeroizing<String> {
        let mut form = Serializer::new(String::new());
        form.append_pair("grant_type", "refresh_token")
            .append_pair("client_id", &self.client_id)
            .append_pair("refresh_token", &self.refresh_token);
        if !self.client_secret.is_empty() {
            form.append_pair("client_secret", &self.client_secret);
        }
        Zeroizing::new(form.finish())
    }
}

type Token = Arc<Zeroizing<String>>;

/// The tokens in use, by the file that describes them.
pub(crate) struct Tokens {
    web: Arc<dyn SendForm>,
    clock: Arc<dyn Clock>,
    /// Locked during a request, so that many connections need only one token.
    known: Mutex<HashMap<PathBuf, (Token, Instant)>>,
    /// Files whose last token was refused.
    refused: std::sync::Mutex<Vec<PathBuf>>,
}

impl Tokens {
    pub(crate) fn new(web: Arc<dyn SendForm>, clock: Arc<dyn Clock>) -> Self {
        Self { web, clock, known: Mutex::default(), refused: std::sync::Mutex::default() }
    }

    /// Returns a valid token. An error says why there is none.
    pub(crate) async fn get(&self, file: &Path) -> Result<Token, String> {
        let mut known = self.known.lock().await;
        for refused in std::mem::take(&mut *self.refused.locked()) {
            known.remove(&refused);
        }
        if let Some((token, until)) = known.get(file)
            && self.clock.instant() < *until
        {
            return Ok(Arc::clone(token));
        }
        let granted = self.ask(file).await.map_err(|why| format!("{}: {why}", file.display()))?;
        let lifetime = Duration::from_secs(granted.expires_in.unwrap_or(USUAL_LIFETIME));
        let until = self.clock.instant() + lifetime.saturating_sub(RESERVE);
        let token = Arc::new(granted.access_token);
        known.insert(file.to_owned(), (Arc::clone(&token), until));
        Ok(token)
    }

    /// Does not use the token again: the server has refused it.
    pub(crate) fn refuse(&self, file: &Path) {
        self.refused.locked().push(file.to_owned());
    }

    async fn ask(&self, file: &Path) -> Result<Granted, String> {
        let text = files::read(file, GRANT_BYTES_MAX).map_err(|error| error.to_string())?;
        let grant: Grant = serde_json::from_slice(&Zeroizing::new(text)).map_err(|error| {
            format!("expected JSON with token_url, client_id and refresh_token: {error}")
        })?;
        let authorities = match &grant.ca_file {
            Some(file) => {
                let pem = files::read(file, CA_BYTES_MAX).map_err(|error| error.to_string())?;
                String::from_utf8(pem).map_err(|error| error.to_string())?
            }
            None => String::new(),
        };
        let answer = self.web.send_form(&grant.token_url, &grant.form(), &authorities).await?;
        serde_json::from_slice(&Zeroizing::new(answer))
            .map_err(|error| format!("{} sent no access token: {error}", grant.token_url))
    }
}

#[cfg(test)]
#[allow(clippy::disallowed_methods, reason = "writes a file for the test")]
mod tests {
    use std::sync::atomic::{AtomicU64, Ordering};

    use async_trait::async_trait;
    use ppsw_spool::env::{SystemClock, UnixMs};

    use super::*;

    /// Numbers its tokens, which are valid for ten minutes.
    #[derive(Default)]
    struct Issuer(AtomicU64);

    #[async_trait]
    impl SendForm for Issuer {
        async fn send_form(&self, url: &str, form: &str, _: &str) -> Result<Vec<u8>, String> {
            assert_eq!(url, "https://token.example");
            assert_eq!(
                form,
                "grant_type=refresh_token&client_id=a%26b&refresh_token=r&client_secret=s"
            );
            let number = self.0.fetch_add(1, Ordering::Relaxed);
            Ok(format!(r#"{{"access_token": "t{number}", "expires_in": 600}}"#).into_bytes())
        }
    }

    struct Time(Instant, AtomicU64);

    impl Clock for Time {
        fn now(&self) -> UnixMs {
            UnixMs(0)
        }
        fn instant(&self) -> Instant {
            self.0 + Duration::from_secs(self.1.load(Ordering::Relaxed))
        }
    }

    #[tokio::test]
    async fn token_is_used_until_it_expires_or_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("grant");
        let time = Arc::new(Time(SystemClock.instant(), AtomicU64::new(0)));
        let tokens = Tokens::new(Arc::new(Issuer::default()), Arc::clone(&time) as _);
        let get = async || tokens.get(&file).await.map(|token| token.to_string());
        assert!(get().await.unwrap_err().contains("No such file"));
        std::fs::write(&file, "{}").unwrap();
        assert!(get().await.unwrap_err().contains("expected JSON with token_url"));
        let grant = r#"{"token_url": "https://token.example", "client_id": "a&b",
                        "client_secret": "s", "refresh_token": "r"}"#;
        std::fs::write(&file, grant).unwrap();
        assert_eq!(get().await.unwrap(), "t0");
        time.1.store(539, Ordering::Relaxed);
        assert_eq!(get().await.unwrap(), "t0");
        time.1.store(540, Ordering::Relaxed);
        assert_eq!(get().await.unwrap(), "t1");
        tokens.refuse(&file);
        assert_eq!(get().await.unwrap(), "t2");
    }
}
