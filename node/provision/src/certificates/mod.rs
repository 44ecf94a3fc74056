//! The TLS certificates that the cluster owns.
//!
//! Every node follows them, and answers the challenges of CAs (`web`). The leader orders them when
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
const RETRY: Duration = Duration::from_secs(2);

/// Keeps this node's certificates in step with those of the cluster. Calls `started` after the
/// first attempt to load them, even if it has failed. Never returns.
pub async fn follow(plane: Plane, certificates: Certificates, started: impl FnOnce()) {
    let mut states = plane.watch_state();
    let store = plane.certificates();
    let mut loaded = Vec::new();
    let mut started = Some(started);
    loop {
        states.mark_unchanged();
        let wanted: Vec<u64> = store.all().values().map(|certificate| certificate.serial).collect();
        if wanted != loaded {
            match load(&plane, &certificates).await {
                Ok(serials) => loaded = serials,
                Err(error) => tracing::warn!("cannot decrypt TLS keys, trying again: {error}"),
            }
        }
        if let Some(started) = started.take() {
            started();
        }

        // The serials can differ even after a success, because the node that decrypted the keys may
        // have had an older or newer state.
        if wanted != loaded {
            sleep(RETRY).await;
        } else if states.changed().await.is_err() {
            // The node stops.
            std::future::pending::<()>().await;
        }
    }
}

/// Returns the serials of the certificates that were loaded.
async fn load(plane: &Plane, certificates: &Certificates) -> Result<Vec<u64>, PlaneError> {
    let opened = plane.certificates().open().await?;
    let mut shared = BTreeMap::new();
    for active in opened.iter().filter_map(|certificate| certificate.active.as_ref()) {
        match certified(&active.chain, &active.key) {
            Ok(key) => shared.extend(active.names.iter().map(|name| (name.clone(), key.clone()))),
            Err(error) => {
                tracing::error!(names = ?active.names, "cannot use a certificate: {error}")
            }
        }
    }
    certificates.share(shared);
    Ok(opened.iter().map(|certificate| certificate.serial).collect())
}
