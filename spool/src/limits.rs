//! Every limit of this crate, with its reason.
//!
//! `Accept` and `Carry` are kinds of log entries: the first adds a message to the queue, and the
//! second rewrites a queued message so that old segments can be freed. A large message is written
//! in *chunks*, which are separate entries, before its `Accept`. docs/internals/spool.md describes
//! these mechanisms.
//!
//! The *scrub* reads the whole log in the background to find damage.

use std::time::Duration;

// ---- uploads ----

/// The longest part of a message in one log entry. Bounds how long small messages wait behind large
/// ones.
pub const CHUNK_BYTES_MAX: usize = 256 * 1024;

/// Chunks of one message that may be proposed and not yet committed. Measured: with more than 4,
/// small messages are delayed.
pub const CHUNKS_IN_FLIGHT_MAX: usize = 4;

/// KiB of chunks of all messages of a partition that may be proposed and not yet committed. With
/// one chunk instead of eight, messages of 1 MiB were 15 to 20 % slower; without a limit they were
/// 4 % faster.
pub const CHUNKS_PER_PARTITION_KIB_MAX: usize = 8 * CHUNK_BYTES_MAX / 1024;

/// Divides [`CHUNKS_PER_PARTITION_KIB_MAX`] while small messages arrive, because they wait behind
/// the chunks in every queue.
pub const CHUNKS_BESIDE_SHORT_DIVISOR: usize = 2;

/// An upload is long once it has this many bytes. Few real messages are longer.
pub const LONG_UPLOAD_BYTES: u64 = 1024 * 1024;

/// With this many long uploads at once, a partition throttles all uploads for the sake of small
/// messages. Ordinary mail has fewer, and throttling it would hold up most sessions.
pub const LONG_UPLOADS_THROTTLED: usize = 8;

/// Divides the limit of the partition while uploads are throttled. It leaves room for one first
/// chunk. Small messages took twice as long with room for two, and four times as long with eight.
pub const CHUNKS_THROTTLED_DIVISOR: usize = 8;

/// Length of the later chunks of a message while uploads are throttled. Such a chunk is in flight
/// alone, so a small message waits for this much and not for four times as much. The first chunk is
/// longer, so that a message slightly too long for its `Accept` needs only one.
pub const CHUNK_BESIDE_SHORT_BYTES: usize = 64 * 1024;

/// Number of chunks of a message that may be as short as [`CHUNK_BESIDE_SHORT_BYTES`] (256 MiB in
/// all). The rest must fit into `CHUNKS_PER_MESSAGE_MAX`.
pub const CHUNKS_BESIDE_SHORT_MAX: u32 = 4 * 1024;

/// The longest pause after a chunk while uploads are throttled.
pub const CHUNK_PAUSE_MAX: Duration = Duration::from_millis(20);

/// Small messages count as "arriving" for this long after the last one. This bridges gaps in the
/// load, and is much longer than a small message takes next to large ones.
pub const SHORT_MESSAGE_WINDOW: Duration = Duration::from_secs(10);

/// A message up to this size travels inside its `Accept` entry instead of as chunks, and so needs
/// one commit instead of two. Most real messages are that small.
pub const INLINE_BODY_BYTES_MAX: usize = 128 * 1024;

// ---- log ----

// The node's log. The longest record and the longest flush are part of the format
// (docs/internals/log-format.md).

/// Usual size of a log segment: large enough that rotation is rare (once in some 15,000 messages of
/// 4 KiB), small enough that space becomes free in small steps.
pub const LOG_SEGMENT_BYTES: u64 = 64 * 1024 * 1024;

/// The largest segment. Opening the log reads each segment into memory as a whole.
pub const LOG_SEGMENT_BYTES_MAX: u64 = 1024 * 1024 * 1024;

/// The longest payload of one log record. Entries stay near 1 MiB; the rest leaves room for
/// checkpoints.
pub const LOG_RECORD_BYTES_MAX: usize = 8 * 1024 * 1024;

/// The longest flush. Bounds how long a small record waits behind large ones, and how much must be
/// overwritten after a torn tail. Part of the format: it may shrink, but never grow in version 1.
pub const LOG_FLUSH_BYTES_MAX: usize = 16 * 1024 * 1024;

/// Bytes that may wait for the log's writer before `Log::room` makes callers wait: a few flushes.
pub const LOG_QUEUE_BYTES_SOFT: usize = 64 * 1024 * 1024;

/// Bytes that may wait for the log's writer before an append blocks its thread. Only callers that
/// do not ask `Log::room` reach this. Bounds memory when the disk stalls.
pub const LOG_QUEUE_BYTES_HARD: usize = 128 * 1024 * 1024;

/// Records that may wait before `Log::room` makes callers wait (an empty record costs memory too).
pub const LOG_QUEUE_RECORDS_SOFT: usize = 128 * 1024;

/// Records that may wait before an append blocks its thread.
pub const LOG_QUEUE_RECORDS_HARD: usize = 256 * 1024;

/// Memory that an entry needs besides its payload, for the limits of the queue and the cache.
pub const LOG_RECORD_OVERHEAD: usize = 96;

/// Free segments that are always kept for reuse, however long the log is. Further ones are kept
/// while the whole log, without this many of them, does not exceed its allowed length. Reuse is
/// cheaper: syncing blocks that were written before changes no metadata, whereas new blocks make
/// the file system write the inode or its journal too. Surplus segments are removed one by one.
pub const LOG_FREE_SEGMENTS_MIN: usize = 4;

/// A free segment is truncated in this many steps before it is deleted. If the file system passes
/// discards to the disk, 64 MiB at once delayed every sync by 10 to 37 ms, and 4 MiB by 3 ms.
pub const LOG_REMOVE_STEPS: u64 = 16;

/// Pause between two of these steps. It allows two segments per second, more than a log shrinks by
/// in the long run.
pub const LOG_REMOVE_PAUSE: Duration = Duration::from_millis(30);

/// The longest index file of a segment: half a million records, ten times as many as a segment of
/// ordinary messages has. A segment with more records has no index file, and opening the log reads
/// all of it. Bounds the writer's memory.
pub const LOG_SIDECAR_BYTES_MAX: usize = 16 * 1024 * 1024;

/// How long the log must be idle before the last flush is confirmed by an empty one
/// (docs/internals/log-format.md).
pub const LOG_CONFIRM_AFTER: Duration = Duration::from_secs(1);

/// Attempts to read bytes that must be there, each from the medium, before the log counts as
/// damaged. A bad page in memory or a disk that was briefly unreachable should not cost a replica.
pub const LOG_READ_TRIES: u32 = 3;

/// Pause between two attempts to read from a disk that has reported an error.
pub const LOG_READ_PAUSE: Duration = Duration::from_millis(200);

/// A record up to this size is searched for a single wrong bit if there is no other copy of it. At
/// this size, other damage passes for one wrong bit once in 8,000 times; below it, less often.
pub const LOG_CORRECT_BYTES_MAX: usize = 64 * 1024;

/// An entry of which other replicas have copies is searched for a single wrong bit only up to this
/// size. An entry without a proposal is shorter, so a group can start before it hears from other
/// nodes.
pub const LOG_CORRECT_SHORT_BYTES: usize = 256;

/// The limit for reading the file with the ends of other nodes' logs: enough for a thousand nodes.
pub const LOG_PEERS_BYTES_MAX: usize = 64 * 1024;

/// The limit for reading the marker file of a damaged log, which contains a path and a sentence.
pub const LOG_MARK_BYTES_MAX: usize = 8 * 1024;

/// How often the scrub reads the whole log, unless the configuration says otherwise. It is unlikely
/// that the same data rots on a second node within a week.
pub const SCRUB_PERIOD: Duration = Duration::from_secs(7 * 24 * 3600);

/// Bytes that the scrub reads per second: one twentieth of the speed of a slow disk, and 4 TiB in a
/// week.
pub const SCRUB_BYTES_PER_SECOND: u64 = 8 * 1024 * 1024;

/// Bytes that the scrub reads at once. On a spinning disk, other requests wait a few milliseconds
/// for it.
pub const SCRUB_READ_BYTES: usize = 256 * 1024;

/// A scrub that is overdue when the node starts begins within this time. Starting is work enough,
/// and nodes are often started together.
pub const SCRUB_START_SPREAD: Duration = Duration::from_secs(3600);

/// How often free space is measured, and how often making a spare segment is tried again. Other
/// nodes must learn within two seconds that a disk is low.
pub const SPACE_POLL: Duration = Duration::from_millis(500);

/// Age at which measured commit times no longer predict the next one.
pub const COMMIT_TIME_AGE_MAX: Duration = Duration::from_secs(10);

/// The largest batch in bytes. It fits into one request to a follower, and is well below a flush of
/// the log. When this much is waiting, it is sent without further delay.
pub const BATCH_BYTES_MAX: usize = 256 * 1024;

/// Proposals in one batch: as many as all sessions and deliveries of a busy node have at one time.
pub const BATCH_ENTRIES_MAX: usize = 1024;

/// How long other proposals wait for the batch under way. A spinning disk or a distant follower
/// takes longer, and then several batches are under way.
pub const BATCH_HOLD_MAX: Duration = Duration::from_millis(10);

/// How long a commit notification waits for entries to travel with. Nobody waits for a follower to
/// apply an entry.
pub const NOTIFICATION_MAX_DELAY: Duration = Duration::from_millis(5);

/// The first wait of the log when its disk is full. Most waits end when a purge has freed a file.
pub const LOG_FULL_RETRY_MIN: Duration = Duration::from_millis(10);

/// The longest wait of the log when its disk is full. By then an operator has to make room.
pub const LOG_FULL_RETRY_MAX: Duration = Duration::from_secs(1);

/// The reserve of the last segment, as a fraction (one part in this many). When a log without a
/// spare segment has less space left, it refuses entries from other leaders, and keeps the rest for
/// votes, purges and checkpoints.
pub const LOG_LAST_RESERVE: u64 = 4;

// ---- queue ----

/// The longest text that is kept of an attempt's result. Only the reply of a next hop is quoted in
/// bounces and logs.
pub const OUTCOME_TEXT_BYTES_MAX: usize = 1024;

/// The longest entry that is proposed. The envelope of thousands of recipients fits, or their
/// outcome, and replication still moves in pieces well below the 4 MiB at which gRPC refuses a
/// message.
pub const ENTRY_BYTES_MAX: usize = 3 * 1024 * 1024;

/// Chunks of one message: 3.25 to 4 GiB, far above any size limit for clients. Bounds what a bad
/// entry can claim.
pub const CHUNKS_PER_MESSAGE_MAX: u32 = 16 * 1024;

/// Number of recent entries that are remembered by their message, to refuse those that arrive too
/// late (a chunk after the abort, a `Carry` after an outcome). Checkpoints keep as many entries. It
/// must exceed the number of entries that can be proposed and not yet applied: 40,000 per second
/// for 10 ms, twice over.
pub const HISTORY_ENTRIES: u64 = 1024;

/// After an unplanned takeover, messages that may have been in flight wait this long. By then, most
/// next hops have answered the final dot of the former leader, or never will.
pub const TAKEOVER_GRACE: Duration = Duration::from_secs(30);

/// How long a chunk may wait for a majority: the same as `commit_deadline` for the message itself.
pub const CHUNK_COMMIT_MAX: Duration = Duration::from_secs(60);

/// How long an abort, or another entry that can be proposed again, may wait for a majority.
pub const ABORT_COMMIT_MAX: Duration = Duration::from_secs(10);

/// How long the mark of an attempt may wait for a majority. Meanwhile the next hop waits in its
/// SMTP dialogue.
pub const MARK_COMMIT_MAX: Duration = Duration::from_secs(10);

/// How long attempt marks are collected for one entry. This makes at most 500 entries per second,
/// and the SMTP dialogue that goes on meanwhile takes longer.
pub const MARKS_GATHER: Duration = Duration::from_millis(2);

/// How long an entry with attempt marks may wait for a batch. On a busy node it shares one with the
/// next message.
pub const MARKS_MAX_DELAY: Duration = Duration::from_millis(3);

/// How long an outcome may wait for a batch. A crash in this time means a duplicate, as it does
/// during the commit that follows.
pub const OUTCOMES_MAX_DELAY: Duration = Duration::from_millis(5);

/// Messages that one entry marks, some 15 bytes each.
pub const MARKS_PER_ENTRY_MAX: usize = 2_000;

/// Messages with a pending abort, one for each failed session. Further ones are left to the cleanup
/// of abandoned uploads, or are delivered although their client got `451`, which RFC 5321 §6.1
/// allows.
pub const PENDING_ABORTS_MAX: usize = 10_000;

/// How often a partition looks for entries to trim and for abandoned uploads. Half of it is jitter,
/// so that the partitions of a node do not do this at the same time.
pub const UPKEEP_PERIOD: Duration = Duration::from_secs(10);

/// A checkpoint is taken when it frees this many entries. Taking it costs one small write, while
/// the entries cost time at a restart.
pub const TRIM_ENTRIES_MIN: u64 = 20_000;

/// A checkpoint is also taken when it frees this many bytes: those of one segment.
pub const TRIM_BYTES_MIN: u64 = 64 * 1024 * 1024;

/// A node rewrites no old messages until its log has grown to this size. Most mail has left the
/// queue before.
pub const LOG_FLOOR_BYTES: u64 = 1024 * 1024 * 1024;

/// Memory for caching the log, unless the configuration says otherwise. Recent entries are read
/// again at once: by followers, the state machine and the first delivery attempt. A larger cache
/// only spreads new messages over memory that is no longer in the processor's caches.
pub const LOG_CACHE_BYTES: usize = 4 * 1024 * 1024;

/// How often a node checks whether its log is too long. In between, a busy log grows by a segment
/// or two.
pub const RETENTION_PERIOD: Duration = Duration::from_secs(2);

/// Replaces [`RETENTION_PERIOD`] while the log is too long. It is shorter because segments become
/// free as soon as their messages are rewritten.
pub const RETENTION_PERIOD_LONG_LOG: Duration = Duration::from_millis(500);

/// How often a leader that was asked to free the beginning of its log checks whether it can
/// continue.
pub const CARRY_RETRY: Duration = Duration::from_secs(5);

/// Bytes per second that a leader rewrites: a fifth of what the slowest disk in use here can write,
/// so that the latency of new mail stays low. A log of 1 GiB, half of it live, takes half a minute.
pub const CARRY_BYTES_PER_SECOND: u64 = 16 * 1024 * 1024;

/// Messages that are rewritten at a time, with one entry of each in flight.
pub const CARRY_IN_FLIGHT: usize = 4;

/// How long a `Carry` entry may wait for a majority.
pub const CARRY_COMMIT_MAX: Duration = Duration::from_secs(10);

/// Messages that are examined under one lock to find those that must be rewritten. This takes a few
/// milliseconds.
pub const CARRY_SCAN_MESSAGES: usize = 10_000;

/// Messages that are rewritten in one round. Bounds the memory for the list.
pub const CARRY_ROUND: usize = 100_000;

/// Age at which applied entries are no longer needed to judge later ones. Every proposal has a
/// deadline (`CHUNK_COMMIT_MAX`), so nothing from that time can still arrive. This is twice the
/// deadline.
pub const SETTLE_AGE: Duration = Duration::from_secs(120);

/// If an upload began this long ago and keeps the log too long, it is aborted: a client that sends
/// a byte now and then must not pin the log of all voters. No honest client needs this long.
pub const UPLOAD_PINS_MAX: Duration = Duration::from_secs(3600);

/// How often a replica notes the index that it has applied, from which it later derives the age of
/// entries.
pub const AGE_MARK_PERIOD: Duration = Duration::from_secs(10);

/// Approximate size of an entry in the log beyond what the index stores of its message: the header
/// of the log record, and field numbers.
pub const ENTRY_OVERHEAD_BYTES: usize = 128;

/// Entries between two *volume marks*, which are samples of the log's length. The number of bytes
/// that a trim frees is estimated from them.
pub const VOLUME_MARK_ENTRIES: u64 = 256;

/// Number of volume marks, enough for 16 million entries. Beyond that, the oldest are merged into
/// one.
pub const VOLUME_MARKS_MAX: usize = 64 * 1024;

/// Number of volume marks in a local checkpoint: enough to decide when to trim, and few enough to
/// write every few seconds.
pub const VOLUME_MARKS_KEPT: usize = 512;

/// Messages whose change is remembered until it is written to the local checkpoint: more than
/// change between two rounds. Beyond that, all messages are written again. Needs some 15 MiB.
pub const CHANGED_MAX: usize = 400_000;

/// Messages that are copied at a time for a local checkpoint. This holds a lock that delivery needs
/// too, for less than a millisecond.
pub const LOCAL_PIECE_MESSAGES: usize = 1000;

/// Bytes of messages that are copied at a time for a local checkpoint.
pub const LOCAL_PIECE_BYTES: usize = 1024 * 1024;

/// The longest frame of a local checkpoint: one message with all recipients that an expansion may
/// add, or the state of all uploads. A queue that needs a longer one has no local checkpoint.
pub const LOCAL_FRAME_BYTES_MAX: usize = 16 * 1024 * 1024;

/// How often changes are written to the local checkpoints. After a crash, the node replays the mail
/// of these few seconds.
pub const LOCAL_CHECKPOINT_PERIOD: Duration = Duration::from_secs(2);

/// Pieces of changes that one round writes before it takes the rest at once. Otherwise a round
/// might never end if changes arrive faster than they are written.
pub const LOCAL_PIECES_MAX: usize = 64;

/// A local checkpoint is rewritten when it has grown to twice the size of its messages, and by at
/// least this much, so that small ones are not rewritten all the time.
pub const LOCAL_GROWTH_MIN: u64 = 16 * 1024 * 1024;

/// Bytes of a local checkpoint between two syncs. A sync of the log may have to wait for this many.
pub const LOCAL_SYNC_BYTES: u64 = 4 * 1024 * 1024;

/// Bytes of results and new messages in one part of an outcome that is too long for one entry. With
/// the numbers of the finished recipients, this stays below [`ENTRY_BYTES_MAX`].
pub const OUTCOME_PART_BYTES: usize = 2 * 1024 * 1024;

/// Final addresses that one entry makes due or declares obsolete. Each may have a kilobyte.
pub const ADDRESSES_PER_ENTRY_MAX: usize = 2_000;

/// The longest message that travels inside the outcome that creates it, while some node is too old
/// for outcomes that refer to chunks.
pub const OLD_INLINE_BODY_BYTES_MAX: usize = 2 * 1024 * 1024;

/// Bytes of new recipients in one part of an expansion. With the other fields this stays below
/// [`ENTRY_BYTES_MAX`].
pub const EXPAND_PART_BYTES: usize = 2 * 1024 * 1024;

/// Bytes of recipients that expansions may add to a message, with the other fields of each
/// ([`RECIPIENT_OVERHEAD`]). 50,000 addresses of 30 bytes fit. One entry normally holds them all.
pub const EXPANDED_BYTES_MAX: usize = ENTRY_BYTES_MAX - 384 * 1024;

/// Bytes of a recipient in a record besides its address: tags, state, attempts, due time,
/// expansion.
pub const RECIPIENT_OVERHEAD: usize = 24;

/// Messages that are decoded at a time to list the whole queue. This holds a lock that delivery
/// needs too, for a few milliseconds.
pub const LIST_PAGE_MESSAGES: usize = 1000;

/// Days for which a partition remembers the messages that it has imported: by then, every message
/// of a lost cluster has been delivered or returned.
pub const IMPORT_DAYS: u64 = 30;

/// Imported messages that a partition remembers. Further ones go to another partition.
pub const IMPORTS_MAX: usize = 400_000;

/// The most bytes that an imported message takes in a checkpoint.
pub const IMPORT_BYTES: usize = 13;

/// The most bytes that an idempotency key takes in a checkpoint. Keys use the room of imports, so a
/// partition without imports remembers about 120,000.
pub const KEY_BYTES: usize = 43;

/// How long a partition remembers an idempotency key.
pub const KEY_LIFETIME: Duration = Duration::from_secs(24 * 60 * 60);

/// Longest name of a cluster that messages are imported from.
pub const CLUSTER_NAME_BYTES_MAX: usize = 64;

/// When a node has been unable to store messages for this long, it refuses new ones at once.
/// Elections and handovers are shorter.
pub const OUTAGE_MAX: Duration = Duration::from_secs(2);

/// How often a message that waits for a partition checks whether a lease has been renewed.
pub const LEASE_POLL: Duration = Duration::from_millis(50);

const _: () = assert!(ENTRY_BYTES_MAX < LOG_RECORD_BYTES_MAX);

// ---- group ----

/// A group counts as without a leader when no majority has answered its leader for this long, or
/// when a follower has heard nothing from it. An election after a crash takes about as long.
pub const LEADER_SILENT_MAX: Duration = Duration::from_secs(2);

/// Payload bytes of one append request. A slow peer gets pieces that it can answer soon.
pub const APPEND_BYTES_MAX: usize = 1024 * 1024;

/// Maximum message size between nodes: an append request with one entry of the largest size.
pub const RPC_BYTES_MAX: usize = 8 * 1024 * 1024;

/// An append stream with requests in flight is given up after this long without an answer, plus the
/// time to send what is under way: the peer hangs, or the connection has died silently. For the
/// same reason, a follower stops answering heartbeats when entries wait this long for its disk.
pub const APPEND_IDLE_MAX: Duration = Duration::from_secs(2);

/// The longest round trip that counts as a working link. A heartbeat is then sent every 150 ms, and
/// its answer must arrive before the lease of 600 ms from the previous one ends.
pub const ROUND_TRIP_MAX: Duration = Duration::from_millis(400);

/// Above this round trip, each heartbeat is sent a second time after half an interval. On shorter
/// links, that would only keep idle nodes awake.
pub const ROUND_TRIP_SHORT: Duration = Duration::from_millis(50);

/// The least that a working link carries in one round trip. TCP sends about twice as much if 1 % of
/// the packets are lost.
pub const BYTES_PER_ROUND_TRIP_MIN: usize = 8 * 1024;

/// A heartbeat, vote or checkpoint without an answer counts as lost after this long.
pub const RPC_ANSWER_MAX: Duration = Duration::from_secs(2);

/// Entries that a successor may lack when leadership is handed over. It receives them within
/// milliseconds.
pub const TRANSFER_LAG_MAX: u64 = 2_000;

/// The longest proposal. A longer one is refused before it is written: if it did not fit into a
/// record of the log or a message between nodes, it would stop the group on every replica.
pub const PROPOSAL_BYTES_MAX: usize = 4 * 1024 * 1024;

/// How long a proposal forwarded by another node may wait for a majority, whatever deadline that
/// node asks for.
pub const FORWARDED_PROPOSAL_MAX: Duration = Duration::from_secs(60);

/// The longest state in a checkpoint. Like an entry, it must fit into one record and one message.
pub const CHECKPOINT_BYTES_MAX: usize = 6 * 1024 * 1024;

/// Room for the other fields of a message: ids, and a membership of thousands.
const RPC_OVERHEAD_BYTES: usize = 1024 * 1024;

// A `Carry` must hold any envelope and body that another entry held, and the reason for a hold.
const _: () = assert!(ENTRY_BYTES_MAX + 512 * 1024 <= PROPOSAL_BYTES_MAX);
const _: () = assert!(PROPOSAL_BYTES_MAX < LOG_RECORD_BYTES_MAX);
const _: () = assert!(CHECKPOINT_BYTES_MAX + RPC_OVERHEAD_BYTES <= LOG_RECORD_BYTES_MAX);
const _: () = assert!(IMPORTS_MAX * IMPORT_BYTES < CHECKPOINT_BYTES_MAX);
const _: () = assert!(CHECKPOINT_BYTES_MAX + RPC_OVERHEAD_BYTES <= RPC_BYTES_MAX);
const _: () = assert!(APPEND_BYTES_MAX + PROPOSAL_BYTES_MAX + RPC_OVERHEAD_BYTES <= RPC_BYTES_MAX);

/// How long taking a checkpoint may last. It is one small write, so a disk that needs longer is
/// about to fail.
pub const CHECKPOINT_TAKE_MAX: Duration = Duration::from_secs(30);

/// How long to wait for a requested checkpoint before asking again. Taking one needs only
/// milliseconds.
pub const CHECKPOINT_ASK_AGAIN: Duration = Duration::from_millis(200);

/// Bytes per second that a node sends to all lagging replicas together while it accepts mail: half
/// of a gigabit link, and a fraction of what a current disk reads. A replica of 10 GB is complete
/// after three minutes.
pub const CATCH_UP_BYTES_PER_SECOND: u64 = 64 * 1024 * 1024;

/// A replica lags when it lacks this many entries that a majority has. One that keeps up lacks only
/// the entries of a few milliseconds, at 40,000 per second.
pub const CATCH_UP_LAG: u64 = 1_000;

/// After this long without a commit, replicas catch up at full speed, because they disturb nobody.
pub const CATCH_UP_QUIET: Duration = Duration::from_secs(1);

/// Entries that a learner may lack when it becomes a voter. From then on, commits may have to wait
/// for it.
pub const LEARNER_LAG_MAX: u64 = 2_000;

/// Terms that a replica remembers after their entries were purged, and that a leader sends to its
/// followers. A replica whose last commit is older than all of them cannot be compared.
pub const LINEAGE_TERMS_MAX: usize = 256;

/// Age at which a peer's last report of its free space is no longer valid. Heartbeats are answered
/// every 300 ms.
pub const SPACE_KNOWN_MAX: Duration = Duration::from_secs(2);

/// How often damaged entries that the scrub has found are repaired, and the ends of other nodes'
/// logs are stored.
pub const REPAIR_PERIOD: Duration = Duration::from_secs(5);

/// Pause before the other nodes are asked again for an entry that a group waits for.
pub const REPAIR_PAUSE: Duration = Duration::from_millis(500);

/// How long a new leader may take to apply its log, before it concludes that no checkpoint can
/// replace a damaged entry.
pub const REPAIR_APPLY_MAX: Duration = Duration::from_secs(10);

/// How long a leader waits for a checkpoint that replaces a damaged entry, before it asks other
/// nodes for the entry again.
pub const REPAIR_CHECKPOINT_MAX: Duration = Duration::from_secs(2);

/// How long a node may take to send an entry, or a checkpoint of some megabytes instead.
pub const REPAIR_ANSWER_MAX: Duration = Duration::from_secs(5);

/// The number of commits that may wait to be applied, at about 150 bytes each. A replica that waits
/// for a damaged entry goes on storing entries up to this limit, because the checkpoint that it
/// needs may depend on them.
pub const UNAPPLIED_COMMITS_MAX: u64 = 1 << 18;

/// The number of messages that a report of a damaged entry names.
pub const STAKE_NAMED_MAX: usize = 10;

/// How long a delivery waits for a damaged part of its message. Later it is tried again.
pub const REPAIR_BODY_MAX: Duration = Duration::from_secs(5);

/// Subtracted from a lease: for the time between check and action, and for clocks of different
/// speed.
pub const LEASE_MARGIN: Duration = Duration::from_millis(400);

/// How long work that needs the lease may wait for its renewal. On a long link, each lost packet
/// holds up the answers for about two round trips.
pub const LEASE_GAP_MAX: Duration = Duration::from_millis(800);
