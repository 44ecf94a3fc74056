//! Reasons for which a node must not simply be started again, and their exit codes for supervisors.

use std::{
    io,
    path::{Path, PathBuf},
};

use ppsw_config::NodeConfig;
use ppsw_control::{Plane, PlaneError};
use ppsw_spool::log::LogError;

use super::Failure;

/// Reason why a node must not simply be started again. Each has its own exit code.
#[derive(Debug, thiserror::Error)]
pub enum Stop {
    /// The node was removed from the cluster.
    #[error("{0}. This machine is no longer a member of the cluster: do not start it again")]
    Removed(String),
    /// The log is damaged or missing.
    #[error(
        "{why}\nThis node cannot use its log. Run `ppswd rejoin --config …`: it moves the log aside, and rejoins the cluster \
         under a new node number with data from the other nodes. Exit code {EXIT_DAMAGED}"
    )]
    Damaged {
        /// Where the damage is, and what is wrong.
        why: String,
    },
    /// The log cannot be used, and the cluster has not given the node a new number.
    #[error(
        "{why}\nThis node cannot use its log, and could not rejoin: {refusal}. Exit code {EXIT_DAMAGED}"
    )]
    NotReadmitted {
        /// The problem with the log.
        why: String,
        /// The answer of the cluster, which says what to do.
        refusal: String,
    },
    /// The log is an old copy, which has forgotten what it promised to the other nodes.
    #[error(
        "{why}. If most nodes were rolled back, run `ppswd recover` on the one that has not stopped with this message. \
         Otherwise start this node again, so that it rejoins, or run `ppswd rejoin --config …`. Exit code {EXIT_DAMAGED}"
    )]
    OldCopy {
        /// Which node knows more.
        why: String,
    },
    /// The data is a copy of that of a node which is running.
    #[error("{0}. Exit code {EXIT_DAMAGED}")]
    Copy(String),
    /// The disk failed. If the node were started again immediately, it would fail again.
    #[error(
        "{what}. This node has stopped; the other nodes continue. Check the disk and the kernel log. Start ppswd again \
         when the disk works, or delete everything in {} and join the cluster as a new node",
        data.display()
    )]
    Disk {
        /// The file, and the system's error.
        what: String,
        /// The node's data directory.
        data: PathBuf,
    },
    /// The data directory is read-only, which does not mean that anything in it is damaged.
    #[error(
        "{0}. Keep the data. Check the disk, its mount options and the kernel log. If they are in order, run `ppswd check \
         --config …` as root: it says whether the systemd unit forbids this directory, and which drop-in helps"
    )]
    ReadOnly(String),
}

/// `EX_DATAERR` of sysexits.h.
const EXIT_DAMAGED: u8 = 65;

/// `EX_IOERR` of sysexits.h.
const EXIT_DISK: u8 = 74;

/// `EX_NOPERM` of sysexits.h.
const EXIT_REMOVED: u8 = 77;

impl Stop {
    /// Returns the exit code for scripts and service managers. An immediate restart cures none of
    /// these errors.
    #[must_use]
    pub const fn exit_code(&self) -> u8 {
        match self {
            Self::Removed(_) => EXIT_REMOVED,
            Self::Damaged { .. }
            | Self::NotReadmitted { .. }
            | Self::OldCopy { .. }
            | Self::Copy(_) => EXIT_DAMAGED,
            Self::Disk { .. } | Self::ReadOnly(_) => EXIT_DISK,
        }
    }

    /// Explains why the data directory cannot be locked. That is a disk failure, unless another
    /// process uses the directory, or the node may not write to it.
    pub(super) fn of_lock(data: &Path, error: &io::Error) -> Failure {
        use io::ErrorKind::{NotFound, PermissionDenied, ReadOnlyFilesystem, WouldBlock};
        let what = format!("cannot lock {}: {error}", data.join("lock").display());
        match error.kind() {
            WouldBlock => what.into(),
            PermissionDenied | NotFound => format!(
                "{what}. Check that its disk is mounted, and run `ppswd check --config …` as root"
            )
            .into(),
            ReadOnlyFilesystem => Self::ReadOnly(what).into(),
            _ => Self::Disk { what, data: data.to_owned() }.into(),
        }
    }

    /// Explains why the control plane did not start.
    pub(super) fn of_start(config: &NodeConfig, error: PlaneError) -> Failure {
        match error {
            PlaneError::Log(error @ LogError::Disk(_)) => {
                Self::Disk { what: error.to_string(), data: config.data.clone() }.into()
            }
            PlaneError::Log(error @ LogError::OldCopy { .. }) => {
                Self::OldCopy { why: error.to_string() }.into()
            }
            PlaneError::Copy(why) => Self::Copy(why).into(),
            PlaneError::Removed(why) => Self::Removed(why).into(),
            error => error.into(),
        }
    }

    /// Explains why a running control plane cannot continue.
    pub(super) fn of_plane(config: &NodeConfig, plane: &Plane, why: &str) -> Failure {
        let why = format!("this node must stop: {why}");
        if plane.is_damaged() {
            return Self::Damaged { why }.into();
        }
        match plane.log_failure() {
            Some(error @ LogError::Disk(_)) => {
                Self::Disk { what: error.to_string(), data: config.data.clone() }.into()
            }
            Some(error @ LogError::OldCopy { .. }) => {
                Self::OldCopy { why: error.to_string() }.into()
            }
            _ => why.into(),
        }
    }
}
