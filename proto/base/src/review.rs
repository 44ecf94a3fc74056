//! The strictness with which the control plane asks the policy to check a version of its files.

use std::collections::BTreeSet;

/// How strictly files are checked that can be compiled, but may not work as intended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Review {
    /// An operator wants to activate these paths. Content that mail delivery cannot use is an
    /// error.
    New(BTreeSet<String>),
    /// The files were active before, maybe under an older version of the program. Problems are
    /// only logged.
    Stored,
    /// Another node has checked the files.
    Done,
}
