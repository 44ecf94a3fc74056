//! The rules by which members join, leave and are suspended. The caller reads and saves the tables.

use std::collections::BTreeMap;

use ppsw_base::UnixMs;
use ppsw_mail::message::date::rfc3339;

use crate::member::Score;

/// The table with one line for each member.
pub const MEMBERS: &str = "members";

/// The table with the bounce scores of members.
pub const BOUNCES: &str = "bounces";

/// The table with the addresses and domains that may neither post nor subscribe.
pub const BANS: &str = "bans";

/// The line of a suspended member is a comment made from these two texts, as in
/// `# no mail since 2027-01-31, because it bounces: anna@example.org`.
const SUSPENDED_SINCE: &str = "# no mail since ";
const SUSPENDED_ADDRESS: &str = ", because it bounces: ";

const DAY_MS: u64 = 24 * 3_600 * 1_000;

/// The tables of a list during a change. Keys are addresses in lower case.
pub trait Tables {
    /// Returns the line of an entry.
    fn line(&self, table: &str, key: &str) -> Option<&str>;
    /// Replaces, adds or removes the line of an entry.
    fn set_line(&mut self, table: &str, key: &str, line: Option<&str>);
}

/// A member who gets no mail, because it has bounced.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Suspended {
    /// In lower case.
    pub address: String,
    /// A date such as `2027-01-31`.
    pub since: String,
}

impl Suspended {
    /// Reads a line of the table `members`. Returns `None` for an active member or another comment.
    #[must_use]
    pub fn read(line: &str) -> Option<Self> {
        let rest = line.trim().strip_prefix(SUSPENDED_SINCE)?;
        let (since, address) = rest.split_once(SUSPENDED_ADDRESS)?;
        Some(Self { address: address.to_lowercase(), since: since.to_owned() })
    }
}

/// Lists the suspended members, by address. `text` is the table `members` with its comments.
#[must_use]
pub fn suspended(tables: &impl Tables, text: &str) -> Vec<Suspended> {
    let recorded = text.lines().filter_map(Suspended::read);
    // Earlier versions kept the comment when the address was added again.
    let still_suspended = recorded.filter(|member| !receives_mail(tables, &member.address));
    let latest_by_address: BTreeMap<_, _> =
        still_suspended.map(|member| (member.address.clone(), member)).collect();
    latest_by_address.into_values().collect()
}

/// Lets a suspended member receive mail again, and forgets its bounces.
pub fn resume(tables: &mut impl Tables, address: &str) {
    set_member(tables, address, true);
    tables.set_line(BOUNCES, &address.to_lowercase(), None);
}

/// Whether the address `key` is a member who is not suspended.
fn receives_mail(tables: &impl Tables, key: &str) -> bool {
    tables.line(MEMBERS, key).is_some_and(|line| Suspended::read(line).is_none())
}

/// Adds an address to the members, or removes it. The line of an existing member stays as it is.
pub fn set_member(tables: &mut impl Tables, address: &str, is_member: bool) {
    let key = address.to_lowercase();
    if is_member {
        if !receives_mail(tables, &key) {
            tables.set_line(MEMBERS, &key, Some(address));
        }
    } else if tables.line(MEMBERS, &key).is_some() {
        tables.set_line(MEMBERS, &key, None);
    }
}

/// Counts a bounce for each of the addresses, which must be in lower case. Returns the members whom
/// this call has suspended by turning their lines into comments.
pub fn count_bounces(tables: &mut impl Tables, addresses: &[String], now_ms: u64) -> Vec<String> {
    let now = rfc3339(UnixMs(now_ms));
    let date = now.split('T').next().unwrap_or_default();
    let mut suspended = Vec::new();
    for address in addresses {
        let entry = tables.line(BOUNCES, address).and_then(|line| line.split_once(": "));
        let old_score = entry.map(|(_, value)| Score::read(value)).unwrap_or_default();
        let score = old_score.after_bounce(now_ms / DAY_MS);
        // The score is unchanged if a bounce has already been counted today.
        if score == old_score || !receives_mail(tables, address) {
            continue;
        }

        if score.is_too_high() {
            tables.set_line(BOUNCES, address, None);
            let comment = format!("{SUSPENDED_SINCE}{date}{SUSPENDED_ADDRESS}{address}");
            tables.set_line(MEMBERS, address, Some(&comment));
            suspended.push(address.clone());
        } else {
            let line = format!("{address}: {}", score.to_text());
            tables.set_line(BOUNCES, address, Some(&line));
        }
    }
    suspended
}

/// Whether a value of the table `bounces` is too old to count.
#[must_use]
pub fn is_forgotten(score: &str, now_ms: u64) -> bool {
    Score::read(score).is_forgotten(now_ms / DAY_MS)
}

#[cfg(test)]
mod tests {
    use super::*;

    impl Tables for BTreeMap<String, String> {
        fn line(&self, table: &str, key: &str) -> Option<&str> {
            self.get(&format!("{table} {key}")).map(String::as_str)
        }

        fn set_line(&mut self, table: &str, key: &str, line: Option<&str>) {
            match line {
                Some(line) => self.insert(format!("{table} {key}"), line.to_owned()),
                None => self.remove(&format!("{table} {key}")),
            };
        }
    }

    #[test]
    fn suspended_member_is_listed_until_it_is_resumed() {
        let (mut tables, anna) = (BTreeMap::<String, String>::new(), ["anna@x.example".to_owned()]);
        set_member(&mut tables, &anna[0], true);
        let times = (0..12).map(|day| count_bounces(&mut tables, &anna, day * DAY_MS).len());
        assert_eq!(times.sum::<usize>(), 1);
        let text = format!("# the committee\n{}\n", tables.line(MEMBERS, &anna[0]).unwrap());
        let expected = Suspended { address: anna[0].clone(), since: "1970-01-05".to_owned() };
        assert_eq!(suspended(&tables, &text), [expected]);
        resume(&mut tables, &anna[0]);
        assert!(suspended(&tables, &text).is_empty());
        assert_eq!(tables.into_values().collect::<Vec<_>>(), anna);
    }
}
