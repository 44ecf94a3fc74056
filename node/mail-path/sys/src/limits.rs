//! Limits that several modules share, with their reasons and relations. A limit that only one
//! module uses is defined in that module.

use std::time::Duration;

// SMTP server and client

/// Time for a majority to commit a message. After it the client gets `451 4.3.0`.
pub const COMMIT_DEADLINE: Duration = Duration::from_secs(60);

/// How long a new message may wait for a partition with a leader (a failover takes 2 s).
pub const BEGIN_TIMEOUT: Duration = Duration::from_secs(10);

/// A header that is longer than this is worked on off the async threads. Hardly any real one is.
pub const LONG_HEADER_BYTES: usize = 32 * 1024;

/// Pause after `accept` fails for lack of file descriptors or memory, so that the loop does not
/// spin.
pub const ACCEPT_BACK_OFF: Duration = Duration::from_millis(200);

/// Time to connect: a live host answers in a few seconds, and there may be others to try.
pub const CONNECT_TIMEOUT: Duration = Duration::from_secs(30);

/// Time for the greeting and for replies to EHLO, MAIL and RCPT (RFC 5321 §4.5.3.2.1-3).
pub const REMOTE_REPLY_TIMEOUT: Duration = Duration::from_secs(300);

/// Time for QUIT, and for reading what a server said before it closed: nothing depends on either.
pub const QUIT_TIMEOUT: Duration = Duration::from_secs(2);

/// How long an idle connection is kept: long enough for a burst to reuse it, but not to occupy the
/// other server for nothing.
pub const IDLE_CONNECTION_TIME: Duration = Duration::from_secs(5);

/// Hosts remembered because they are down or in use. Beyond this number, those not in use are
/// forgotten, which costs a connection attempt.
pub const HOSTS_KNOWN_MAX: usize = 10_000;

/// Transactions at once with one address of a host, for all destinations that lead there.
pub const TRANSACTIONS_PER_HOST_MAX: usize = 20;

// Delivery

/// Messages taken from the queue at once on a node: those in a transaction and those that wait in
/// their destination's queue. Bounds memory (a few KiB each) and the number of messages in flight
/// during a crash.
pub const MESSAGES_TAKEN_MAX: usize = 2_000;

/// How often a waiting delivery attempt checks that this node may still deliver for its partition
/// of the queue.
pub const FENCE_POLL: Duration = Duration::from_millis(200);

/// How long an operator's command waits for a running attempt, and then for a majority. Both
/// together take less than the control plane waits for an answer.
pub const OPERATE_TIMEOUT: Duration = Duration::from_secs(4);

/// Time for a majority to record an outcome, after which it is proposed again.
pub const RECORD_DEADLINE: Duration = Duration::from_secs(10);

// DNS

/// DNS queries in progress at once: for sessions, for other nodes, and for everything else.
pub const DNS_QUESTIONS_MAX: usize = 512;

/// Longest time that an answer is cached, whatever its TTL: operators expect changes within the
/// hour.
pub const DNS_TTL_MAX: Duration = Duration::from_secs(3_600);

// Managed domains

/// How often managers are reminded of what they could improve.
pub const REPORT_PERIOD: Duration = Duration::from_secs(30 * 24 * 3_600);

// `ppswd dev`

/// Memory for one message in the sink. Longer messages go to their file in pieces of this size.
pub const SINK_BUFFER_BYTES: usize = 64 * 1024;

/// Time for a `dev` cluster to become ready. It usually takes a few seconds.
pub const DEV_START_MAX: Duration = Duration::from_secs(120);

// An idle session is closed before its server times out.
const _: () = assert!(IDLE_CONNECTION_TIME.as_secs() < REMOTE_REPLY_TIMEOUT.as_secs());
// Ending a session that nobody needs does not delay others.
const _: () = assert!(QUIT_TIMEOUT.as_secs() < CONNECT_TIMEOUT.as_secs());
// The choice of a partition ends before the client hears that the message was not committed.
const _: () = assert!(BEGIN_TIMEOUT.as_secs() < COMMIT_DEADLINE.as_secs());
// An operator's command sees the end of an attempt that has lost its lease.
const _: () = assert!(FENCE_POLL.as_millis() < OPERATE_TIMEOUT.as_millis());
