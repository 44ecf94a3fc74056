//! The feature levels. Older nodes do not know the commands, fields and requests of a level, so
//! these are used only once every member of the cluster supports it.
//!
//! Each constant after [`FEATURE_LEVEL`] is the level that introduced the features in its comment.

/// The highest level that this program supports.
pub const FEATURE_LEVEL: u32 = 10;

/// Imports of messages into partitions.
pub const IMPORT_LEVEL: u32 = 1;
/// The commands that record and revoke credentials.
pub const CREDENTIAL_LEVEL: u32 = 1;
/// The host names of members.
pub const NAMES_LEVEL: u32 = 1;
/// Rate limits that the nodes share.
pub const RATES_LEVEL: u32 = 1;
/// Locked users.
pub const LOCKS_LEVEL: u32 = 1;
/// The conditions of queue filters that nodes of level 0 would ignore.
pub const QUEUE_FILTER_LEVEL: u32 = 1;

/// Messages that the policy holds from their acceptance on.
pub const HOLD_LEVEL: u32 = 2;

/// The exchange of soft state, which nodes share outside the replicated logs.
pub const BROADCAST_LEVEL: u32 = 3;

/// Messages whose sender requires TLS.
pub const TLS_DEMAND_LEVEL: u32 = 4;
/// DKIM keys, and the secrets that mark return paths.
pub const SECRETS_LEVEL: u32 = 4;

/// The user tables that the pages for managers write.
pub const PAGES_LEVEL: u32 = 5;

/// The records of users, and the search of the mail log for the web pages.
pub const ACCOUNTS_LEVEL: u32 = 6;
/// The commands that record and restore backups.
pub const BACKUP_LEVEL: u32 = 6;
/// The table `lists/NAME/bans`.
pub const BANS_LEVEL: u32 = 6;
/// The command that changes certificates.
pub const CERTIFICATE_LEVEL: u32 = 6;
/// Queue entries that create a message of any size from another one, exactly once, and
/// `OperatePage::searched`.
pub const DERIVE_LEVEL: u32 = 6;
/// SRS addresses with an escaped local part.
pub const ESCAPING_LEVEL: u32 = 6;
/// The commands that claim and release grants.
pub const GRANT_LEVEL: u32 = 6;
/// The journal of edits, the listing of changed tables, and ended logins.
pub const JOURNAL_LEVEL: u32 = 6;
/// Pattern tables.
pub const PATTERNS_LEVEL: u32 = 6;
/// Soft bounce (which defers all rejections and bounces), dry runs with a directory that was not
/// pushed, and the search for rejected mail.
pub const REHEARSAL_LEVEL: u32 = 6;
/// The sites of members, and witnesses.
pub const SITE_LEVEL: u32 = 6;
/// Short reply addresses and summaries of mailing lists.
pub const SUMMARY_LEVEL: u32 = 6;

/// Stored ACME orders, renewal information, and `dns-01`.
pub const ACME_LEVEL: u32 = 7;
/// The expiry and the networks of application passwords and API tokens.
pub const EXPIRY_LEVEL: u32 = 7;
/// The grace period after a push of the configuration, in which failures may be deferred.
pub const GRACE_LEVEL: u32 = 7;
/// Nodes compare their checks, and resolve names and connect for each other.
pub const HEALING_LEVEL: u32 = 7;
/// The listing of held spam by its recipients.
pub const QUARANTINE_LEVEL: u32 = 7;
/// The history of who has held an address, and the records of its later owners.
pub const PEOPLE_LEVEL: u32 = 7;
/// The probes of voters, and the rebuilding of partitions.
pub const REBUILD_LEVEL: u32 = 7;
/// Messages that have come back from a content filter.
pub const REINJECTION_LEVEL: u32 = 7;
/// DKIM keys of RSA with fewer than 2,048 bits.
pub const SHORT_RSA_LEVEL: u32 = 7;
/// The leader of the control group confirms in its report which revision is the newest.
pub const CONFIRMATION_LEVEL: u32 = 7;

/// The grouping of the queue, and the conditions `cause` and `received_until_ms` of its filters.
pub const CONSOLE_LEVEL: u32 = 8;
/// Join tokens with the address of a node.
pub const TOKEN_ADDRESS_LEVEL: u32 = 8;

/// The labels of messages, and the policies and tables that name one.
pub const LABEL_LEVEL: u32 = 9;
/// Checkpoints as answers to a request for an entry. The request itself names the level of its
/// sender, because the cluster's level is stored in the control group, which may be the one that is
/// damaged.
pub const REPAIR_LEVEL: u32 = 9;
/// The condition `<>` for the user in a filter of the queue.
pub const NO_USER_LEVEL: u32 = 9;
/// Queue entries that give each final address its own due time, and that make addresses due.
pub const WAITS_LEVEL: u32 = 9;
/// Keeping the revocation of an unknown certificate when the list of credentials is full.
pub const KEPT_REVOCATION_LEVEL: u32 = 9;

/// The service address and the kind of its balancer.
pub const BALANCER_LEVEL: u32 = 10;
/// The originals of the files that a push has converted.
pub const ORIGINALS_LEVEL: u32 = 10;
/// Requests that state the level of their sender, the level and the name of a machine at its
/// admission, and the record that a removed node has erased the CA's key.
pub const ADMISSION_LEVEL: u32 = 10;
/// The option `grace_period`, and the replaced configurations that it keeps.
pub const REPLACED_LEVEL: u32 = 10;
/// Queue entries that name, hold, release and redirect single members of a recipient.
pub const MEMBERS_LEVEL: u32 = 10;
/// Credentials with the role `pusher`.
pub const PUSHER_LEVEL: u32 = 10;
/// Requests to the leader to run table sources.
pub const REFRESH_LEVEL: u32 = 10;
/// Applications, with their events, idempotency keys and the secrets of their webhooks.
pub const APPLICATIONS_LEVEL: u32 = 10;
