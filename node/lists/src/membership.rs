//! The rules by which members join, leave and are suspended. The caller reads and saves the tables.

use ppsw_mail::message::date::rfc3339;
use ppsw_spool::env::UnixMs;

use crate::member::Score;

/// The table with one line for each member.
pub const MEMBERS: &str = "members";

/// The table with the bounce scores of members.
pub const BOUNCES: &str = "bounces";

const DAY_MS: u64 = 24 * 3_600 * 1_000;

/// The tables of a list during a change. Keys are addresses in lower case.
pub trait Tables {
    /// Returns the line of an entry.
    fn line(&self, table: &str, key: &str) -> Option<&str>;
    /// Replaces, adds or removes the line of an entry.
    fn set_line(&mut self, table: &str, key: &str, line: Option<&str>);
}

/// Adds an address to the members, or removes it. The line of an existing member stays as it is.
pub fn set_member(tables: &mut impl Tables, address: &str, is_member: bool) {
    let key = address.to_lowercase();
    if tables.line(MEMBERS, &key).is_some() != is_member {
        tables.set_line(MEMBERS, &key, is_member.then_some(address));
    }
}

/// Counts bounces of members. Returns those who are suspended now: their lines become comments.
pub fn count_bounces(tables: &mut impl Tables, addresses: &[String], now_ms: u64) -> Vec<String> {
    let now = rfc3339(UnixMs(now_ms));
    let date = now.split('T').next().unwrap_or_default();
    let mut suspended = Vec::new();
    for address in addresses {
        let entry = tables.line(BOUNCES, address).and_then(|line| line.split_once(": "));
        let before = entry.map(|(_, value)| Score::read(value)).unwrap_or_default();
        let score = before.after_bounce(now_ms / DAY_MS);
        if score == before || tables.line(MEMBERS, address).is_none() {
            continue;
        }
        let line = (!score.is_too_high()).then(|| format!("{address}: {}", score.to_text()));
        tables.set_line(BOUNCES, address, line.as_deref());
        if score.is_too_high() {
            let comment = format!("# no mail since {date}, because it bounces: {address}");
            tables.set_line(MEMBERS, address, Some(&comment));
            suspended.push(address.clone());
        }
    }
    suspended
}

/// Whether a value of the table `bounces` is too old to count.
#[must_use]
pub fn is_forgotten(score: &str, now_ms: u64) -> bool {
    Score::read(score).is_forgotten(now_ms / DAY_MS)
}
