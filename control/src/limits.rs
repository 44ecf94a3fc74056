//! Limits that several files share. A limit that only one file uses is at the top of that file.

use std::time::Duration;

// === the cluster ===

pub use ppsw_interface::limits::*;

/// Voters of the control group. Five survive the loss of two nodes, and more would slow commits.
pub const CONTROL_VOTERS_MAX: usize = 5;

/// Default number of voters of a partition, which survives the loss of one node.
pub const PARTITION_VOTERS: usize = 3;

/// Other nodes take the votes of one that is silent for this long. This is longer than a reboot,
/// which is not worth copying replicas, and too short for a second failure to be likely.
pub const REPLACE_AFTER: Duration = Duration::from_secs(10 * 60);

/// Number of the first node.
pub(crate) const FIRST_NODE: ppsw_base::NodeId = 1;

/// Highest number of a node: it has two base-62 digits in a message id.
pub const NODE_ID_MAX: u64 = 62 * 62 - 1;

/// How often a node compares the wanted state with the real one, if no change wakes it up before.
pub const RECONCILE_INTERVAL: Duration = Duration::from_secs(1);

/// Time between two tries to hand a partition over. Delivery pauses during each try.
pub const HANDOVER_RETRY: Duration = Duration::from_secs(3);

// === calls between nodes ===

/// Time to connect to a node, including TLS.
pub const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// A connection ends when the peer's kernel has acknowledged nothing for this long. On a long link,
/// that allows for a packet which is lost twice.
pub const UNACKNOWLEDGED_MAX: Duration = Duration::from_secs(3);

/// How long a connection is idle before it sends an HTTP/2 ping, and how long the answer may take.
#[derive(Clone, Copy, Debug)]
pub struct KeepAlive {
    pub interval: Duration,
    pub timeout: Duration,
}

/// For connections with short messages: a process that hangs is noticed within three seconds.
pub const KEEP_ALIVE_CALLS: KeepAlive =
    KeepAlive { interval: Duration::from_secs(1), timeout: Duration::from_secs(2) };

/// For connections with files and search results. A ping may wait behind a part of a file.
pub const KEEP_ALIVE_FILES: KeepAlive =
    KeepAlive { interval: Duration::from_secs(1), timeout: Duration::from_secs(15) };

/// For connections with entries, and for the server. A ping may wait behind a frame of
/// [`FRAME_BYTES`], which takes half a minute on a long link that loses packets. Appends have their
/// own time limit, and [`UNACKNOWLEDGED_MAX`] finds a dead peer.
pub const KEEP_ALIVE_ENTRIES: KeepAlive =
    KeepAlive { interval: Duration::from_secs(3), timeout: Duration::from_secs(60) };

/// The HTTP/2 flow-control window. It must hold the largest appends, which have 4 × 256 KiB for
/// each of several messages.
pub const WINDOW_BYTES: u32 = 8 << 20;

/// Largest HTTP/2 frame. Large frames need fewer wake-ups for each append.
pub const FRAME_BYTES: u32 = 1 << 20;

/// Largest gRPC message. A queue item with thousands of recipients fits.
pub const MESSAGE_BYTES_MAX: usize = 64 << 20;

/// Time to commit a command of the control group: enough for several elections of 2 s.
pub const COMMAND_TIMEOUT: Duration = Duration::from_secs(10);

/// How long a node waits to learn of a state that others have already applied. It asks for the
/// state every [`RECONCILE_INTERVAL`], and gets several such rounds in case it is overloaded.
pub const STATE_TIMEOUT: Duration = Duration::from_secs(5);

/// Time for a node to report its status. It is short, so that `ppswctl status` does not seem to
/// hang when a node is down.
pub const REPORT_TIMEOUT: Duration = Duration::from_millis(1500);

/// Time for a node to lend a share of its allowance under cluster-wide rate limits. Sessions do not
/// wait this long, but the timeout is generous because shares that arrive after it are lost.
pub const BORROW_TIMEOUT: Duration = Duration::from_secs(15);

/// Time for a voter to show that it stores entries and reaches the others. One that needs longer
/// would make clients wait.
pub const PROBE_TIMEOUT: Duration = Duration::from_millis(1500);

/// The different addresses of each kind that the check of a new version keeps.
pub const IMPACT_ADDRESSES_MAX: usize = 20;

/// Time for a node to send the next page of its queue.
pub const QUEUE_TIMEOUT: Duration = Duration::from_secs(10);

/// Time to join the cluster, including the election of a leader.
pub const JOIN_TIMEOUT: Duration = Duration::from_secs(30);

/// Largest certificate request. Anybody who can connect may send one.
pub const CSR_BYTES_MAX: usize = 16 << 10;

/// Longest time for which events can be watched.
pub const EVENTS_TIME_MAX: Duration = Duration::from_secs(31 * 24 * 3600);

// === the control group's state, which is sent between nodes as a whole ===

/// Longest name or address.
pub const NAME_BYTES_MAX: usize = 255;

/// Size of a command's id, which is random.
pub const COMMAND_ID_BYTES: usize = 16;

/// How long users stay signed in at the web pages, in milliseconds: a working day.
pub const LOGIN_MS: u64 = 12 * 3_600 * 1_000;

/// Longest password for a web server.
pub const PASSWORD_BYTES_MAX: usize = 1024;

/// Largest file of CA certificates for one domain. Three or four certificates fit.
pub const CA_PEM_BYTES_MAX: usize = 16 << 10;

/// Longest text about the problems of a fetched file. A notification shows no more than this.
pub const PROBLEM_BYTES_MAX: usize = 8 << 10;

// === versions of policy and tables ===

/// Largest file. A million entries of 64 bytes have 64 MB, so a file above this is a mistake.
pub const BLOB_BYTES_MAX: u64 = 512 << 20;

/// Size of all files of a version. A node must be able to keep two versions in memory.
pub const VERSION_BYTES_MAX: u64 = 2 << 30;

/// Files of a version: four for each of 25,000 domains and lists. Their manifest has 10 MB.
pub const VERSION_FILES_MAX: usize = 100_000;

/// Longest path of a file: `domains/DOMAIN/managers` with the longest domain.
pub const PATH_BYTES_MAX: usize = 300;

/// User tables in one change: all tables of a domain and of some lists.
pub const CHANGE_PATHS_MAX: usize = 100;

/// Largest edit in the journal, which is some hundred lines with their history. A larger one
/// replaces whole files.
pub const EDIT_BYTES_MAX: usize = 128 << 10;

/// Size of the journal of edits. Its edits are folded into the tables' files at a quarter of this
/// size, so it only fills up if folding fails.
pub const JOURNAL_BYTES_MAX: usize = 1 << 20;

/// Format of a backup: the one that is written, and the newest that is read.
pub const BACKUP_VERSION: u32 = 1;

/// Largest chunk in which a blob (the content of a file) is sent. The size is a compromise between
/// wake-ups and memory.
pub const BLOB_CHUNK_BYTES: usize = 256 << 10;

/// Time until the next chunk of a blob arrives.
pub const CHUNK_TIMEOUT: Duration = Duration::from_secs(30);

/// Operators who upload files to one node at the same time.
pub const UPLOADS_MAX: usize = 4;

/// Time for a majority to prepare a version. It allows for a gigabyte that is sent over a slow
/// network and compiled on a busy machine.
pub const PREPARE_TIMEOUT: Duration = Duration::from_secs(300);

/// How long a node keeps a prepared version that is not activated. By then, the push has given up.
pub const PREPARED_LIFETIME: Duration = Duration::from_secs(600);

/// How long a node keeps a blob that nothing refers to, so that an interrupted push can go on.
pub const BLOB_IDLE_MAX: Duration = Duration::from_secs(3600);

/// How long a push waits for the nodes to run the new version after it was committed.
pub const ACTIVATION_TIMEOUT: Duration = Duration::from_secs(10);

/// How often a push asks the nodes whether they run the new version.
pub const ACTIVATION_POLL: Duration = Duration::from_millis(50);

/// Errors that the answer to a push lists.
pub const REFUSAL_LINES_MAX: usize = 200;

const _: () = assert!(PARTITION_VOTERS <= CONTROL_VOTERS_MAX);
const _: () = assert!(RECONCILE_INTERVAL.as_millis() < STATE_TIMEOUT.as_millis());
const _: () = assert!(BLOB_CHUNK_BYTES < MESSAGE_BYTES_MAX);
const _: () = assert!(VERSION_FILES_MAX * (PATH_BYTES_MAX + 50) < MESSAGE_BYTES_MAX);
const _: () = assert!(PREPARE_TIMEOUT.as_secs() < PREPARED_LIFETIME.as_secs());
const _: () = assert!(PREPARED_LIFETIME.as_secs() < BLOB_IDLE_MAX.as_secs());

/// Addresses, and messages, that one node reports of its quarantine.
pub const QUARANTINE_LISTED_MAX: usize = 2_000;

/// The most deliveries still awaiting their final reply that a drain's progress report names.
pub(crate) const UNANSWERED_NAMED_MAX: usize = 20;
