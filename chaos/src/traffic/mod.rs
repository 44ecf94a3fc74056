//! The mail that both harnesses send, and what must become of it. Does no I/O.

pub(crate) mod cases;
pub(crate) mod lists;
pub(crate) mod sizes;

/// Number of domains. With real processes, each has its own sink.
pub(crate) const DOMAINS: u16 = 5;

/// The domain of a sink. Numbers start at 1.
pub(crate) fn domain(number: u16) -> String {
    format!("d{number}.example")
}

/// The recipient number of an item, from its address `rNUMBER.…` or `rNUMBER@…`.
pub(crate) fn recipient(address: &str) -> Option<u16> {
    address.strip_prefix('r')?.split(['.', '@']).next()?.parse().ok()
}
