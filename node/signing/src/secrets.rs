//! Gives this node the secrets of mail that the cluster uses now.

use std::{sync::Arc, time::Duration};

use ppsw_base::levels::ESCAPING_LEVEL;
use ppsw_control::{Plane, secrets::Secrets};
use ppsw_policy::{
    return_path::{PathSecret, ReturnPaths},
    tokens::TokenKeys,
};
use tokio::{sync::watch, time::sleep};

use crate::sign::KeyRing;

/// Pause after the secrets could not be read.
const RETRY: Duration = Duration::from_secs(5);

/// Follows the control group. Never returns.
pub async fn follow(
    plane: Plane,
    keys: watch::Sender<Option<Arc<KeyRing>>>,
    return_paths: ReturnPaths,
    pages: TokenKeys,
) {
    let mut states = plane.watch_state();
    let mut last = None;
    loop {
        let state = Arc::clone(&states.borrow_and_update());
        return_paths.allow_escaping(plane.supports(ESCAPING_LEVEL));
        let now = (Arc::clone(&state.dkim_keys), Arc::clone(&state.path_secrets));
        if state.known() && last.as_ref() != Some(&now) {
            match plane.secrets().await {
                Ok(Secrets { signing_keys, path_secrets }) => {
                    last = Some(now);
                    pages.set(path_secrets.iter().map(|(_, secret)| secret.as_slice()));
                    let secrets = path_secrets.iter();
                    return_paths.set(secrets.map(|(n, text)| PathSecret::new(*n, text)).collect());
                    keys.send_replace(Some(Arc::new(KeyRing::new(signing_keys))));
                }
                Err(error) => {
                    tracing::warn!(
                        "cannot decrypt DKIM keys and SRS secrets, trying again: {error}"
                    );
                    sleep(RETRY).await;
                    continue;
                }
            }
        }
        if states.changed().await.is_err() {
            // The node stops.
            std::future::pending::<()>().await;
        }
    }
}
