//! Limits that several files share. A limit that only one file uses is at the top of that file.

/// Maximum size of a table file. A million entries of 64 bytes need 64 MB; a file beyond this limit
/// is probably not a table.
pub const TABLE_BYTES_MAX: u64 = 512 * 1024 * 1024;

/// Maximum length of a line in a table. It has room for an alias with some thousand recipients.
pub const TABLE_LINE_BYTES_MAX: usize = 128 * 1024;

/// Maximum number of entries in a table. Tables with a million entries are expected. An index must
/// be below 2^32.
pub const TABLE_ENTRIES_MAX: usize = 8_000_000;

/// Maximum length of a key in a table. An address has at most 64 + 1 + 255 bytes (RFC 5321
/// §4.5.3.1), plus escapes.
pub const TABLE_KEY_BYTES_MAX: usize = 512;

/// Maximum number of errors that are reported at once for one kind of file. Nobody reads more.
pub const CONFIGURATION_ERRORS_MAX: usize = 200;

/// Maximum nesting of `any`, `all`, `not` and auxiliary ACLs. It limits the stack of an evaluation.
pub const POLICY_DEPTH_MAX: usize = 16;

/// Maximum number of redirections from a recipient to a final address. A longer chain is probably a
/// loop.
pub const ROUTE_DEPTH_MAX: usize = 30;

/// Maximum length of an address that routers make, about three times what SMTP allows. A redirection
/// that repeats its address doubles the length at each step.
pub const ROUTE_ADDRESS_BYTES_MAX: usize = 1_024;

/// Maximum number of addresses to which one recipient may lead. The largest lists have some ten
/// thousand members.
pub const ROUTE_CHILDREN_MAX: usize = 50_000;

/// Maximum number of MX hosts that are used for a domain. Large providers have five.
pub const MX_HOSTS_MAX: usize = 25;

/// Maximum number of addresses that are used for a host.
pub const HOST_ADDRESSES_MAX: usize = 16;

/// Maximum number of messages over one connection. Some servers have such a limit, and a load
/// balancer in front of them can then distribute the connections again.
pub const MESSAGES_PER_CONNECTION_MAX: u32 = 100;

/// Maximum number of recipients of one transaction with another server.
pub const RECIPIENTS_PER_TRANSACTION_MAX: u16 = 100;

/// Maximum number of characters that an error message quotes from untrusted text of any kind.
pub const DOMAIN_TEXT_SHOWN: usize = 80;

// Indexes of entries have 32 bits.
const _: () = assert!(TABLE_ENTRIES_MAX < u32::MAX as usize);
const _: () = assert!(TABLE_KEY_BYTES_MAX < TABLE_LINE_BYTES_MAX);
const _: () = assert!((TABLE_LINE_BYTES_MAX as u64) < TABLE_BYTES_MAX);
