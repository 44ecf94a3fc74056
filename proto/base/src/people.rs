//! The terms in which the control plane asks the policy about people who come and go.

/// A change of the tables, and its time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Moment {
    pub now_ms: u64,
    pub cause: Cause,
}

/// The way in which tables change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cause {
    Push,
    /// The version that was pushed at this time is about to become active again.
    Rollback {
        pushed_ms: u64,
    },
    /// A rollback has succeeded.
    RolledBack,
    /// Single tables change, which no rollback undoes.
    Change,
}

/// An entry of a table that is to be set, or without a value to be removed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    pub table: String,
    pub key: String,
    pub value: Option<String>,
}
