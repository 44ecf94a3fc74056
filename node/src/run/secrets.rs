//! Keeps this node's DKIM keys, and its secrets for return paths and page tokens, in step with the
//! cluster.

use std::{sync::Arc, time::Duration};

use ppsw_base::levels::ESCAPING_LEVEL;
use ppsw_control::{Plane, secrets::Secrets, state::dkim::signs};
use ppsw_interface::Cluster as _;
use ppsw_policy::{
    return_path::{PathSecret, ReturnPaths},
    tokens::TokenKeys,
};
use tokio::{sync::watch, time::sleep};

use ppsw_sign_and_verify::sign::{KeyRing, MissingSecrets};

/// Pause after the secrets could not be read.
const RETRY_DELAY: Duration = Duration::from_secs(5);

/// Decrypts and installs the secrets whenever the control group changes them. Never returns.
pub(super) async fn follow(
    plane: Plane,
    key_ring: watch::Sender<Option<Arc<KeyRing>>>,
    return_paths: ReturnPaths,
    page_token_keys: TokenKeys,
) {
    let mut states = plane.watch_state();
    // The encrypted form of the installed secrets is kept, so that a change can be detected.
    let mut installed = None;
    loop {
        let state = Arc::clone(&states.borrow_and_update());
        // SRS addresses may have escaped local parts only once all nodes can decode them.
        return_paths.allow_escaping(plane.supports(ESCAPING_LEVEL));

        let encrypted = (Arc::clone(&state.dkim_keys), Arc::clone(&state.path_secrets));
        if state.known() && installed.as_ref() != Some(&encrypted) {
            if installed.is_none() {
                let may_have_signing_keys = state.dkim_keys.values().any(signs);
                let ring = KeyRing::lacking(MissingSecrets { may_have_signing_keys });
                key_ring.send_replace(Some(Arc::new(ring)));
            }
            match plane.secrets().await {
                Ok(Secrets { signing_keys, path_secrets }) => {
                    installed = Some(encrypted);
                    page_token_keys.set(path_secrets.iter().map(|(_, secret)| secret.as_slice()));
                    let secrets = path_secrets
                        .iter()
                        .map(|(number, secret)| PathSecret::new(*number, secret));
                    return_paths.set(secrets.collect());
                    let mut ring = KeyRing::new(signing_keys);
                    ring.has_path_secret = !path_secrets.is_empty();
                    key_ring.send_replace(Some(Arc::new(ring)));
                }
                Err(error) => {
                    tracing::warn!(
                        "cannot decrypt DKIM keys and SRS secrets, trying again: {error}"
                    );
                    sleep(RETRY_DELAY).await;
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
