//! The limits that the control plane and the mail path share.

use std::time::Duration;

/// Time for a node's check of its disk, resolver or scanner. It allows for a second name server.
pub const SELF_CHECK_TIMEOUT: Duration = Duration::from_secs(5);

/// Time for a second attempt to connect to a mail server. It is short, as every dead host costs it.
pub const SECOND_CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// How long nodes keep the message history. Most questions about a message come up sooner.
pub const HISTORY_AGE_MAX: Duration = Duration::from_secs(7 * 24 * 3600);

/// Longest reason that an operator gives.
pub const REASON_BYTES_MAX: usize = 500;

/// Longest URL. Web servers accept 8,000 bytes at most.
pub const URL_BYTES_MAX: usize = 2048;
