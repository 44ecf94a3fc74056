//! Checks the DNS regularly, and publishes the number of errors as a metric for alerts.

use std::time::Duration;

use metrics::{describe_gauge, gauge};
use ppsw_control::Plane;
use ppsw_proto::control::dns_finding::State;
use ppsw_shared::leader::OnLeader;

/// A node that has become the leader checks after this time at the latest.
const TURN: Duration = Duration::from_secs(10 * 60);

/// The turns between two checks make a day. While there are errors, they make an hour, so that the
/// alert ends soon after a repair.
const TURNS_IF_CLEAN: u32 = 24 * 6;
const TURNS_IF_WRONG: u32 = 6;

/// Runs the checks while this node leads the control group. Never returns.
pub async fn check_daily(plane: Plane) {
    describe_gauge!(
        "ppsw_dns_errors",
        "Errors that the last DNS check found, on the node that runs the checks."
    );
    let errors = gauge!("ppsw_dns_errors");
    errors.set(0.0);

    let mut job = OnLeader::every(TURN, || plane.leads_control());
    let mut turns_left = 0;
    loop {
        job.turn_or(|| {
            errors.set(0.0);
            turns_left = 0;
        })
        .await;
        if turns_left > 1 {
            turns_left -= 1;
            continue;
        }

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
        errors.set(findings.len() as f64);
        turns_left = if findings.is_empty() { TURNS_IF_CLEAN } else { TURNS_IF_WRONG };
    }
}
