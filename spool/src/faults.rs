//! Deliberate bugs, which show that the chaos harness finds bugs. They exist only in builds with
//! debug assertions: in a release build, `active` is a constant `false`.

/// A bug that can be chosen.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Fault {
    /// `ack-before-commit`: a message counts as accepted when its entry is proposed.
    AckBeforeCommit,
    /// `skip-sync`: the log writes without `fdatasync`.
    SkipSync,
    /// `one-voter-majority`: the leader counts an entry as replicated when it begins to send it.
    OneVoterMajority,
    /// `deliver-without-lease`: a replica that was told that it leads delivers, even without a
    /// lease.
    DeliverWithoutLease,
    /// `drop-outcome`: some outcomes are reported as recorded, but are not.
    DropOutcome,
    /// `truncate-early`: a checkpoint ends one entry too late, so that the log loses an entry that
    /// is still needed.
    TruncateEarly,
    /// `ignore-refusal`: a created message stays inside its outcome however long it is, and an
    /// outcome that is refused counts as recorded.
    IgnoreRefusal,
    /// `skip-purged`: a damaged entry counts as lost if the other nodes have replaced it by their
    /// checkpoints.
    SkipPurged,
}

/// Whether the environment variable `PPSW_FAULT` names this bug.
#[cfg(debug_assertions)]
pub(crate) fn active(fault: Fault) -> bool {
    use std::sync::OnceLock;
    static CHOSEN: OnceLock<Option<Fault>> = OnceLock::new();
    *CHOSEN.get_or_init(from_environment) == Some(fault)
}

#[cfg(debug_assertions)]
fn from_environment() -> Option<Fault> {
    let name = std::env::var("PPSW_FAULT").ok()?;
    let fault = match name.as_str() {
        "ack-before-commit" => Fault::AckBeforeCommit,
        "skip-sync" => Fault::SkipSync,
        "one-voter-majority" => Fault::OneVoterMajority,
        "deliver-without-lease" => Fault::DeliverWithoutLease,
        "drop-outcome" => Fault::DropOutcome,
        "truncate-early" => Fault::TruncateEarly,
        "ignore-refusal" => Fault::IgnoreRefusal,
        "skip-purged" => Fault::SkipPurged,
        _ => {
            tracing::error!(name, "no such fault: PPSW_FAULT is ignored");
            return None;
        }
    };
    tracing::error!(?fault, "fault injection is enabled");
    Some(fault)
}

/// A release build has no deliberate bugs.
#[cfg(not(debug_assertions))]
pub(crate) const fn active(_: Fault) -> bool {
    false
}
