//! Distributes policy and tables to all nodes (docs/internals/consensus.md).
//!
//! There are three ways to update them:
//!
//! * A push stores all files of a new version as blobs, has a majority of the members compile them,
//!   and activates the version with one command of the control group. Then each node switches to
//!   it.
//! * A *change* does the same for single tables, without a new version.
//! * An *edit* changes some lines of a table. It needs no blobs, only a command.

mod activate;
pub(crate) mod active;
mod assessed;
pub(crate) mod backup;
mod blobs;
pub(crate) mod change;
mod checks;
pub(crate) mod edit;
pub(crate) mod files;
pub(crate) mod fold;
pub(crate) mod follow;
pub(crate) mod grace;
pub(crate) mod impact;
mod lines;
mod listing;
pub(crate) mod manifest;
mod members;
pub(crate) mod people;
pub(crate) mod prepare;
pub(crate) mod push;
pub(crate) mod refresh;
pub(crate) mod reissued;
pub(crate) mod store;
pub(crate) mod transfer;

use std::{collections::BTreeSet, io, sync::Arc};

use bytes::Bytes;
use ppsw_base::Review;
use ppsw_proto::control as pb;

use self::blobs::Blobs;
use crate::state::State;

pub use active::active_files;
pub use checks::removes_much;
pub use lines::apply_edits;
pub use manifest::ORIGINAL_PREFIX;
pub use pb::{LineEdit, TableEdit};

pub use crate::state::{BlobHash, FileSet, is_table_path};

/// The files of a version, whose blobs are on this node.
#[derive(Clone)]
pub struct Files {
    /// Paths and hashes.
    pub paths: Vec<(String, BlobHash)>,
    /// The tables that were set without a push, or `None` if these files will not become active.
    pub separate: Option<BTreeSet<String>>,
    /// How strictly the files are checked.
    pub review: Review,
    pub(crate) blobs: Blobs,
}

impl Files {
    /// Reads a file and checks its hash.
    ///
    /// # Errors
    /// If it is missing or damaged.
    pub fn read(&self, hash: &BlobHash) -> io::Result<Vec<u8>> {
        self.blobs.read(hash)
    }
}

/// An active file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct File {
    pub path: String,
    pub hash: BlobHash,
    pub content: Bytes,
    /// Whether it was changed without a new version.
    pub changed: bool,
}

/// New contents for user tables (`domains/…`, `lists/…`), without a new version.
#[derive(Clone, Debug)]
pub struct NewContents {
    pub files: Vec<NewContent>,
    /// Name in the operator's certificate, or the part of the program that makes the change.
    pub by: String,
    /// The person who makes the change. May be empty.
    pub author: String,
    pub reason: String,
    pub source: pb::Source,
    /// Skips the check of [`removes_much`].
    pub force: bool,
}

/// New content for one file.
#[derive(Clone, Debug)]
pub struct NewContent {
    pub path: String,
    /// `None` resets the file to that of the version.
    pub content: Option<Bytes>,
    pub expected: Expected,
}

/// Changed lines of the tables of a domain or list.
#[derive(Clone, Debug)]
pub struct NewLines {
    /// The caller leaves the `base` of each table empty. It is set when the edit is submitted.
    pub tables: Vec<TableEdit>,
    /// The state before the caller read the tables. The edit is refused if the entries that it
    /// concerns have changed since.
    pub seen: Stamp,
    pub by: String,
    pub reason: String,
}

/// A point in the history of the cluster's state.
#[derive(Clone, Debug, Default)]
pub struct Stamp(pub(crate) Arc<State>);

impl Stamp {
    /// Returns the revision of the state, which grows with each change.
    #[must_use]
    pub fn revision(&self) -> u64 {
        self.0.revision
    }
}

/// The content that a file must have. Otherwise, the change is refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Expected {
    /// Any content that is there when the change starts.
    Anything,
    /// The file must not exist.
    Nothing,
    /// The content with this hash.
    Content(BlobHash),
}

/// Result of a push, rollback or change.
#[derive(Clone, Debug, PartialEq)]
#[allow(clippy::large_enum_variant, reason = "there is one for each activation")]
pub enum ActivationOutcome {
    Activated(pb::ActivatedEverywhere),
    /// The files were already active.
    Unchanged(pb::Activated),
    /// A rollback would make withdrawn passwords, rights or relay networks valid again, and the
    /// operator wants to be asked first.
    Unconfirmed(pb::RevivedAccess),
}

/// Why nothing was activated.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum VersionError {
    /// The update is not allowed, for the reasons in these lines.
    #[error("{}", lines.join("\n"))]
    Refused {
        lines: Vec<String>,
        /// Whether `--force` overrules the reasons.
        forcible: bool,
    },
    /// The policy is an open relay, as these lines say, and nothing else is wrong with it.
    #[error("{}", .0.join("\n"))]
    OpenRelay(Vec<String>),
    /// Somebody else has changed the same table or entry.
    #[error("{0}")]
    Changed(String),
    /// The update is not possible now, or its result is unknown.
    #[error("{0}")]
    Unable(String),
}

impl VersionError {
    /// Creates an error with one line that cannot be overruled.
    pub(crate) fn refused(line: impl Into<String>) -> Self {
        Self::Refused { lines: vec![line.into()], forcible: false }
    }
}

/// Why a manifest or a listing cannot be decoded. `list` names it for the operator.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ListError {
    #[error("{list} is damaged: {error}")]
    Damaged { list: &'static str, error: prost::DecodeError },
    #[error("{list} has format {found}, this program reads {known}: use a newer ppswd")]
    Format { list: &'static str, found: u32, known: u32 },
    #[error("{}", .0.join("\n"))]
    InvalidFiles(Vec<String>),
}

/// Returns a random id, by which the control group recognises a command that is repeated.
fn command_id() -> Bytes {
    let id: [u8; crate::limits::COMMAND_ID_BYTES] = rand::random();
    Bytes::copy_from_slice(&id)
}
