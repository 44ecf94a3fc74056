//! The TLS certificates that the cluster owns.
//!
//! As a service, it must not know set-up or the demo.
//!
//! Every node loads them, and answers the challenges of CAs (`web`). The leader orders them when
//! they are due (`renewal`, with `acme`), and puts new ones into use when the TLSA records accept
//! them (`rollover`). It also asks the CAs whether they want an early renewal (`suggestions`).

mod acme;
mod renewal;
mod rollover;
mod suggestions;
mod web;

use std::{collections::BTreeMap, time::Duration};

use ppsw_control::{Plane, PlaneError, secrets::certificates::certified};
use ppsw_smtp::Certificates;
pub use renewal::{FETCH, renew};
pub use rollover::activate;
pub use suggestions::follow_suggestions;
use tokio::time::sleep;
pub use web::{challenges, mta_sts};

/// Pause after the keys could not be read.
const RETRY_PAUSE: Duration = Duration::from_secs(2);

/// Keeps this node's certificates in step with those of the cluster. Calls `on_started` after the
/// first attempt to load them, even if it has failed. Never returns.
pub async fn follow(plane: Plane, certificates: Certificates, on_started: impl FnOnce()) {
    let mut states = plane.watch_state();
    let store = plane.certificates();
    let mut loaded_serials = Vec::new();
    let mut on_started = Some(on_started);
    loop {
        states.mark_unchanged();
        let stored_serials: Vec<u64> =
            store.all().values().map(|certificate| certificate.serial).collect();
        if stored_serials != loaded_serials {
            match load(&plane, &certificates).await {
                Ok(serials) => loaded_serials = serials,
                Err(error) => tracing::warn!("cannot decrypt TLS keys, trying again: {error}"),
            }
        }
        if let Some(on_started) = on_started.take() {
            on_started();
        }

        // The serials can differ even after a success, because the node that decrypted the keys may
        // have had an older or newer state.
        if stored_serials != loaded_serials {
            sleep(RETRY_PAUSE).await;
        } else if states.changed().await.is_err() {
            // The node stops.
            std::future::pending::<()>().await;
        }
    }
}

/// Decrypts the cluster's certificates, and installs the active ones in `certificates`. Returns the
/// serials of all stored entries, by which the caller notices changes.
async fn load(plane: &Plane, certificates: &Certificates) -> Result<Vec<u64>, PlaneError> {
    let decrypted = plane.certificates().open().await?;
    let mut keys_by_name = BTreeMap::new();
    for active in decrypted.iter().filter_map(|certificate| certificate.active.as_ref()) {
        match certified(&active.chain, &active.key) {
            Ok(key) => {
                keys_by_name.extend(active.names.iter().map(|name| (name.clone(), key.clone())));
            }
            Err(error) => {
                tracing::error!(names = ?active.names, "cannot use a certificate: {error}")
            }
        }
    }
    certificates.share(keys_by_name);
    Ok(decrypted.iter().map(|certificate| certificate.serial).collect())
}
