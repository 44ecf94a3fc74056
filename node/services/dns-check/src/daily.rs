//! Checks the DNS regularly, and publishes the number of errors as a metric for alerts.

use std::time::Duration;

use metrics::{describe_gauge, gauge};
use ppsw_control::Plane;
use ppsw_interface::Cluster as _;
use ppsw_proto::control::dns_finding::State;
use ppsw_soft_state::leader::OnLeader;

/// The time between two turns of the loop. A new leader checks after this time at the latest.
const TURN_INTERVAL: Duration = Duration::from_secs(10 * 60);

/// After a check without errors, the next one comes a day later.
const TURNS_IF_CLEAN: u32 = 24 * 6;
/// After errors, the next check comes an hour later, so that the alert ends soon after a repair.
const TURNS_IF_ERRORS: u32 = 6;

/// Runs the checks while this node leads the control group. Never returns.
pub async fn check_daily(plane: Plane) {
    describe_gauge!(
        "ppsw_dns_errors",
        "Errors that the last DNS check found, on the node that runs the checks."
    );
    let error_gauge = gauge!("ppsw_dns_errors");
    error_gauge.set(0.0);

    let mut job = OnLeader::every(TURN_INTERVAL, || plane.leads_control());
    let mut turns_left = 0;
    loop {
        // The closure runs while another node leads, which then reports the errors instead.
        job.turn_or(|| {
            error_gauge.set(0.0);
            turns_left = 0;
        })
        .await;
        if turns_left > 1 {
            turns_left -= 1;
            continue;
        }

        // The empty name selects all domains.
        let mut findings = match plane.check_dns("").await {
            Ok(findings) => findings,
            Err(error) => {
                tracing::warn!(%error, "cannot check the DNS");
                continue;
            }
        };
        findings.retain(|finding| finding.state() == State::Error);
        if let Some(first) = findings.first() {
            let count = findings.len();
            let first = format!("{}: {}", first.domain, first.message);
            tracing::warn!(count, first, "the DNS has errors; run `ppswctl dns check`");
        }
        error_gauge.set(findings.len() as f64);
        turns_left = if findings.is_empty() { TURNS_IF_CLEAN } else { TURNS_IF_ERRORS };
    }
}
