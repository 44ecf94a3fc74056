//! Keeps this node's DKIM keys, and its secrets for return paths and page tokens, in step with the
//! cluster.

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

/// Decrypts and installs the secrets whenever the control group changes them. Never returns.
pub async fn follow(
    plane: Plane,
    keys: watch::Sender<Option<Arc<KeyRing>>>,
    return_paths: ReturnPaths,
    pages: TokenKeys,
) {
    let mut states = plane.watch_state();
    let mut installed = None;
    loop {
        let state = Arc::clone(&states.borrow_and_update());
        return_paths.allow_escaping(plane.supports(ESCAPING_LEVEL));

        let encrypted = (Arc::clone(&state.dkim_keys), Arc::clone(&state.path_secrets));
        if state.known() && installed.as_ref() != Some(&encrypted) {
            match plane.secrets().await {
                Ok(Secrets { signing_keys, path_secrets }) => {
                    installed = Some(encrypted);
                    pages.set(path_secrets.iter().map(|(_, secret)| secret.as_slice()));
                    let secrets = path_secrets
                        .iter()
                        .map(|(number, secret)| PathSecret::new(*number, secret));
                    return_paths.set(secrets.collect());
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
            // The node is shutting down, and will drop this task.
            std::future::pending::<()>().await;
        }
    }
}
