//! Describes changes of the tables that may give an address to a person or take it away.
//!
//! The control plane passes the [`Moment`] of a change to the policy, which answers with an
//! [`Entry`] for each record that must be updated.

/// A change of the tables, and its time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Moment {
    pub now_ms: u64,
    pub cause: Cause,
}

/// The way in which tables change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cause {
    /// An operator pushes a new version of the files.
    Push,
    /// The version that was pushed at this time is about to become active again.
    Rollback { pushed_ms: u64 },
    /// A rollback has succeeded.
    RolledBack,
    /// Single tables change, which no rollback undoes.
    Change,
    /// Like [`Self::Change`], but the table has been in a grace period since this time. The change
    /// may thus repair a mistake that has removed people.
    ChangeInGrace { since_ms: u64 },
}

/// An entry of a table that is to be set, or without a value to be removed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    pub table: String,
    pub key: String,
    pub value: Option<String>,
}
