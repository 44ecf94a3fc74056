//! Access tokens for servers that accept no passwords (OAuth 2.0). A token is valid for about an
//! hour. A *grant file* on each node says how to get the next one. If the provider replaces the
//! refresh token of that file, the cluster stores the new one for all nodes.
//!
//! Each node caches its own access tokens. To renew one with a refresh token, it claims the grant
//! in the cluster, asks the provider, and releases the grant with the next refresh token. Refresh
//! tokens have serial numbers, which tell whether this node or the cluster has the newer one.

mod grant;
#[cfg(test)]
mod tests;

use std::{
    collections::HashMap,
    path::{Path, PathBuf},
    sync::{Arc, Mutex},
    time::{Duration, Instant},
};

use ppsw_base::{Clock, MutexExt as _};
use ppsw_interface::{RefreshToken, SharedGrants};
use tokio::time::sleep;
use tracing::warn;
use zeroize::Zeroizing;

use super::traits::SendForm;
pub(crate) use grant::TokenError;
use grant::{Grant, TokenResponse};

/// A token is replaced this long before it expires, so that it does not expire on its way.
const EXPIRY_MARGIN: Duration = Duration::from_secs(60);

/// Pause before a refresh token that the cluster did not store is offered to it again.
const STORE_PAUSE: Duration = Duration::from_secs(5);

/// Maximum number of retries to store a refresh token. After them, the next renewal stores its own
/// token.
const STORE_TRIES: u32 = 720;

type Token = Arc<Zeroizing<String>>;

/// The access tokens of this node. Clones share them.
#[derive(Clone)]
pub struct Tokens {
    form_sender: Arc<dyn SendForm>,
    shared: Arc<dyn SharedGrants>,
    clock: Arc<dyn Clock>,
    /// The cache. An entry is locked during its renewal, so that connections share one request.
    by_grant_file: Arc<Mutex<HashMap<PathBuf, Arc<tokio::sync::Mutex<CachedToken>>>>>,
    /// The last refresh token that this node has received for each grant. It is needed while the
    /// cluster cannot store it. The lock also keeps two files with one grant from using it at once.
    latest_refresh_tokens: Arc<Mutex<HashMap<String, Arc<tokio::sync::Mutex<RefreshToken>>>>>,
}

/// The result of the last request for one file.
#[derive(Default)]
enum CachedToken {
    #[default]
    Nothing,
    Token {
        token: Token,
        usable_until: Instant,
    },
    Failure {
        error: TokenError,
        failed_at: Instant,
    },
}

impl Tokens {
    pub fn new(
        form_sender: Arc<dyn SendForm>,
        shared: Arc<dyn SharedGrants>,
        clock: Arc<dyn Clock>,
    ) -> Self {
        Self {
            form_sender,
            shared,
            clock,
            by_grant_file: Arc::default(),
            latest_refresh_tokens: Arc::default(),
        }
    }

    /// Returns a valid access token for a grant file, from the cache or else from the provider.
    pub async fn get(&self, file: &Path) -> Result<Token, TokenError> {
        let asked_at = self.clock.instant();
        let mut cached = self.cache_entry(file).lock_owned().await;
        match &*cached {
            CachedToken::Token { token, usable_until } if self.clock.instant() < *usable_until => {
                return Ok(Arc::clone(token));
            }
            // Callers that have waited for a request share its failure, instead of repeating it.
            CachedToken::Failure { error, failed_at } if *failed_at > asked_at => {
                return Err(error.clone());
            }
            _ => {}
        }

        let grant = Grant::read(file)?;
        let tokens = self.clone();
        // This is a task, because a new refresh token must be stored even if the caller gives up.
        let renewal = tokio::spawn(async move {
            let granted = tokens.renew(&grant).await;
            let now = tokens.clock.instant();
            match granted {
                Ok(TokenResponse { access_token, lifetime, .. }) => {
                    let token = Arc::new(access_token);
                    let usable_until = now + lifetime.saturating_sub(EXPIRY_MARGIN);
                    *cached = CachedToken::Token { token: Arc::clone(&token), usable_until };
                    Ok(token)
                }
                Err(error) => {
                    *cached = CachedToken::Failure { error: error.clone(), failed_at: now };
                    Err(error)
                }
            }
        });
        renewal.await.map_err(|error| TokenError::Unreachable(error.to_string()))?
    }

    /// Removes a token that a server has refused from the cache, unless it is already replaced.
    pub async fn discard(&self, file: &Path, refused: &Token) {
        let mut cached = self.cache_entry(file).lock_owned().await;
        if matches!(&*cached, CachedToken::Token { token, .. } if Arc::ptr_eq(token, refused)) {
            *cached = CachedToken::Nothing;
        }
    }

    fn cache_entry(&self, file: &Path) -> Arc<tokio::sync::Mutex<CachedToken>> {
        Arc::clone(self.by_grant_file.locked().entry(file.to_owned()).or_default())
    }

    /// Gets an access token from the provider, and shares any new refresh token with the cluster.
    async fn renew(&self, grant: &Grant) -> Result<TokenResponse, TokenError> {
        // A grant without a refresh token needs no coordination.
        let Some(id) = grant.id() else { return self.request_token(grant, "").await };

        // Claim the grant, and use the newest refresh token. This node is ahead of the cluster if
        // it has received a token that could not be stored yet.
        let local_token =
            Arc::clone(self.latest_refresh_tokens.locked().entry(id.clone()).or_default());
        let mut local_token = local_token.lock().await;
        let cluster_token = self.shared.claim(&id).await;
        let cluster_token =
            cluster_token.map_err(|error| TokenError::Cluster(error.to_string()))?;
        let is_ahead = local_token.serial > cluster_token.serial;
        let newest_token = if is_ahead { &local_token.text } else { &cluster_token.text };
        let granted = self.request_token(grant, newest_token).await;

        // Choose the token to store: a new one from the provider, or else the one that the cluster
        // still lacks. An empty one leaves the stored token as it is.
        let next_token = match &granted {
            Ok(response)
                if !response.refresh_token.is_empty()
                    && response.refresh_token != *newest_token =>
            {
                response.refresh_token.clone()
            }
            _ if is_ahead => newest_token.clone(),
            _ => Zeroizing::default(),
        };
        // An earlier token may still be on its way to the cluster in the background. Counting from
        // the higher serial keeps that token from overwriting this one.
        let replaced_serial = cluster_token.serial.max(local_token.serial);
        if !next_token.is_empty() {
            *local_token = RefreshToken { text: next_token.clone(), serial: replaced_serial + 1 };
        }
        self.release(id, next_token, replaced_serial).await;
        granted
    }

    async fn request_token(
        &self,
        grant: &Grant,
        newest_token: &str,
    ) -> Result<TokenResponse, TokenError> {
        let form = grant.request_form(newest_token);
        let authorities = grant.authorities()?;
        let answer = self.form_sender.send_form(&grant.token_url, &form, &authorities).await;
        grant.parse_response(newest_token, &answer.map_err(TokenError::Unreachable)?)
    }

    /// Ends the claim. If the cluster cannot store the new token now, retries in the background.
    async fn release(&self, id: String, next_token: Zeroizing<String>, replaced_serial: u64) {
        let Err(error) = self.shared.release(&id, &next_token, replaced_serial).await else {
            return;
        };
        if next_token.is_empty() {
            // The claim ends by itself.
            return;
        }
        warn!(%error, "the new refresh token is only in this node's memory until the cluster can store it");
        let shared = Arc::clone(&self.shared);
        tokio::spawn(async move {
            for _ in 0..STORE_TRIES {
                sleep(STORE_PAUSE).await;
                if shared.release(&id, &next_token, replaced_serial).await.is_ok() {
                    return;
                }
            }
        });
    }
}
