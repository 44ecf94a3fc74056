//! Finds out when the DNS has the records of new keys.

use std::{sync::Arc, time::Duration};

use ppsw_base::{Clock as _, SystemClock};
use ppsw_control::Plane;
use ppsw_interface::{Cluster as _, dkim::is_published};
use ppsw_policy::dns::Dns;
use ppsw_proto::control::{StartDkimKey, command::Change};
use ppsw_soft_state::leader::OnLeader;

/// Pause between two looks at the DNS for the records of new keys.
const POLL_INTERVAL: Duration = Duration::from_secs(5);

/// Activates each new DKIM key once its TXT record is published. Only the leader of the cluster's
/// control group polls the DNS. Never returns.
pub async fn watch_records(plane: Plane, dns: Arc<dyn Dns>) {
    let mut schedule = OnLeader::every(POLL_INTERVAL, || plane.leads_control());
    loop {
        schedule.turn().await;
        let state = plane.state();
        let inactive_keys = state.dkim_keys.values().filter(|key| key.signing_ms == 0);
        for key in inactive_keys {
            let record = format!("{}._domainkey.{}", key.selector, key.domain);
            let Ok(texts) = dns.texts(&record).await else { continue };
            if !is_published(&key.value, &texts) {
                continue;
            }
            let start = StartDkimKey {
                domain: key.domain.clone(),
                selector: key.selector.clone(),
                at_ms: SystemClock.now().0,
            };
            match plane.command(Change::StartDkimKey(start)).await {
                Ok(_) => tracing::info!(record, "DKIM record found in DNS; the key is now active"),
                Err(error) => tracing::warn!(record, "cannot activate a DKIM key: {error}"),
            }
        }
    }
}
