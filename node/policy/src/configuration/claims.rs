//! Finds what a stranger could say to match a condition, or an entry of an access table that accepts.
//! The open-relay check tries these claims, because nobody verifies a sender or a HELO name.

use std::{collections::HashMap, net::IpAddr};

use ppsw_mail::AddrSpec;

use super::Configuration;
use crate::{
    acl::{
        access::{
            action::Action,
            restriction::Party,
            source::{Key, Source},
        },
        condition::{Condition, Member},
        rule::{Acl, Step, Test},
    },
    language::list::NoFacts,
    tables::line::net,
};

/// Entries with the same action that are tried from one table, and entries in all for each kind of
/// key. The policy treats entries with the same action alike, and a push waits for the check.
const ENTRIES_OF_ACTION_MAX: usize = 3;
const ENTRIES_MAX: usize = 24;

/// Examples that are tried from the conditions of rules, for each kind of key.
const EXAMPLES_MAX: usize = 8;

/// A pattern such as `*.com` opens the relay without matching any reserved domain.
const PUBLIC_TOP_LEVELS: [&str; 3] = ["com", "net", "org"];

/// The words of a stranger. `None` stands for something that no table lists.
#[derive(Clone, Debug, Default)]
pub(super) struct Claim {
    /// The client's address has no name in the DNS.
    pub(super) is_nameless: bool,
    pub(super) helo: Option<String>,
    pub(super) sender: Option<String>,
    pub(super) recipient: Option<String>,
}

impl Configuration {
    /// Returns the claims that are worth trying. Local parts are tried in the domain `foreign`.
    pub(super) fn claims(&self, foreign: &str) -> Vec<Claim> {
        let mut claims = vec![Claim::default()];
        if !self.accepting_keys(Key::Client).is_empty() {
            claims.push(Claim { is_nameless: true, ..Claim::default() });
        }
        for key in self.claimed_keys(Key::Helo) {
            claims.push(Claim { helo: Some(completed_name(&key)), ..Claim::default() });
        }
        for key in self.claimed_keys(Key::Address(Party::Sender)) {
            let sender = match AddrSpec::new(&key).parts() {
                _ if key == "<>" => String::new(),
                Some((local, domain)) => {
                    let local = if local.is_empty() { "any" } else { local };
                    format!("{local}@{}", if domain.is_empty() { "any.example" } else { domain })
                }
                None => format!("any@{}", completed_name(&key)),
            };
            claims.push(Claim { sender: Some(sender), ..Claim::default() });
        }
        // An entry with a domain opens only that domain, which is its purpose.
        let keys = self.claimed_keys(Key::Address(Party::Recipient));
        let for_strangers = claims.clone();
        for key in keys {
            let recipient = Some(format!("{key}{foreign}"));
            let with = |claim: &Claim| Claim { recipient: recipient.clone(), ..claim.clone() };
            claims.extend(for_strangers.iter().map(with));
        }
        for top_level in PUBLIC_TOP_LEVELS {
            let recipient = Some(format!("victim@ppswitch-relay-test.{top_level}"));
            claims.push(Claim { recipient, ..Claim::default() });
        }
        claims.remove(0);
        claims
    }

    /// Returns the conditions of all rules, with those inside of `any` and `all`.
    pub(super) fn all_conditions(&self) -> Vec<&Condition> {
        let steps = self.acls.iter().flat_map(Acl::rules).flat_map(|rule| &rule.steps);
        let mut tests: Vec<&Test> = steps
            .filter_map(|step| if let Step::Test(test) = step { Some(test) } else { None })
            .collect();
        let mut conditions = Vec::new();
        while let Some(test) = tests.pop() {
            match &test.condition {
                Condition::Any(inner) | Condition::All(inner) => tests.extend(inner),
                other => conditions.push(other),
            }
        }
        conditions
    }

    /// Like [`Self::accepting_keys`], with examples of what the conditions of rules look for.
    fn claimed_keys(&self, kind: Key) -> Vec<String> {
        let mut texts: Vec<String> = Vec::new();
        for condition in self.all_conditions() {
            match (condition, kind) {
                (Condition::InList(Member::Helo, list), Key::Helo)
                | (
                    Condition::InList(Member::Sender | Member::SenderDomain, list),
                    Key::Address(Party::Sender),
                )
                | (Condition::InList(Member::LocalPart, list), Key::Address(Party::Recipient)) => {
                    self.add_examples(list, &mut texts);
                }
                (Condition::HeloEquals(name), Key::Helo) => {
                    texts.extend(name.fill(&NoFacts(self.tables())));
                }
                (Condition::Matches(_, regex), Key::Helo) => texts.push(example(regex.as_str())),
                _ => {}
            }
        }
        let suffix = if kind == Key::Address(Party::Recipient) { "@" } else { "" };
        let texts = texts.into_iter().filter(|text| !text.is_empty()).take(EXAMPLES_MAX);
        let mut keys = self.accepting_keys(kind);
        keys.extend(texts.map(|text| text + suffix));
        keys
    }

    /// Returns examples of the addresses that `client-access` may accept.
    pub(super) fn accepted_clients(&self) -> Vec<IpAddr> {
        let address = |key: &String| match net(key) {
            Some(net) => net.hosts().next(),
            // The key may be the leading octets of an address.
            None => (1..=3).find_map(|more| format!("{key}{}", ".1".repeat(more)).parse().ok()),
        };
        self.accepting_keys(Key::Client).iter().filter_map(address).collect()
    }

    /// Returns examples of the keys whose actions may accept. For recipients, these are
    /// beginnings of addresses, which a foreign domain completes.
    fn accepting_keys(&self, kind: Key) -> Vec<String> {
        let checks = self.acls.iter().flat_map(Acl::rules).filter_map(|rule| rule.check.as_deref());
        let tables = checks.flat_map(|check| match &check.source {
            Source::Table(key, search) if *key == kind => &search.tables[..],
            _ => &[],
        });
        let mut keys = Vec::new();
        for table in tables {
            let (is_patterns, mut counts) = (self.tables().is_patterns(table), HashMap::new());
            for (key, value, _) in self.tables().values(table) {
                let count = counts.get(value).copied().unwrap_or(0);
                if count >= ENTRIES_OF_ACTION_MAX
                    || !Action::parse(value).is_ok_and(Action::may_accept)
                {
                    continue;
                }
                let is_pattern = is_patterns && net(key).is_none();
                let found = match (kind == Key::Address(Party::Recipient), is_pattern) {
                    (true, true) => beginnings(key),
                    (true, false) if !key.ends_with('@') => Vec::new(),
                    (false, true) => vec![example(key)],
                    (_, false) => vec![key.to_owned()],
                };
                if found.is_empty() {
                    continue;
                }
                counts.insert(value, count + 1);
                for key in found {
                    if !keys.contains(&key) {
                        keys.push(key);
                    }
                }
                if keys.len() >= ENTRIES_MAX {
                    return keys;
                }
            }
        }
        keys
    }
}

/// Turns a key for subdomains into a name.
fn completed_name(key: &str) -> String {
    if key.starts_with('.') { format!("any{key}") } else { key.to_owned() }
}

/// Guesses beginnings of addresses that a pattern matches whichever domain follows them.
fn beginnings(pattern: &str) -> Vec<String> {
    let body = pattern.rsplit_once('/').map_or(pattern, |(body, _)| body);
    if body.strip_suffix('$').is_some_and(|rest| !rest.ends_with(['*', '+', ')'])) {
        return Vec::new();
    }
    let text = example(pattern);
    if text.ends_with('@') {
        vec![text]
    } else if text.starts_with('@') {
        vec![format!("any{text}.")]
    } else if text.contains('@') {
        vec![format!("{text}.")]
    } else {
        vec![format!("any@{}.", completed_name(&text)), format!("{text}@")]
    }
}

/// Guesses a text that a pattern such as `/^(a|b)@x\.example$/` matches. It takes the first of
/// several alternatives, and one repetition. A wrong guess only wastes a trial.
pub(super) fn example(pattern: &str) -> String {
    let body = pattern.strip_prefix('/').and_then(|rest| rest.rsplit_once('/'));
    let mut chars = body.map_or(pattern, |(body, _)| body).chars().peekable();
    let (mut text, mut depth, mut skipped_from) = (String::new(), 0_u32, None);
    while let Some(c) = chars.next() {
        let shown = match c {
            '\\' => chars.next().and_then(|escaped| match escaped {
                'd' => Some('1'),
                'w' | 'S' => Some('a'),
                other => Some(other).filter(|other| !other.is_ascii_alphabetic()),
            }),
            '[' => {
                let class: String = chars.by_ref().take_while(|c| *c != ']').collect();
                if class.starts_with("[:") {
                    chars.by_ref().find(|c| *c == ']');
                }
                class.chars().next().map(|first| if "^[\\".contains(first) { 'a' } else { first })
            }
            '{' => chars.by_ref().find(|c| *c == '}').and(None),
            '(' => {
                depth += 1;
                chars.next_if_eq(&'?').and_then(|_| chars.next()).and(None)
            }
            ')' => {
                skipped_from = skipped_from.filter(|from| *from < depth);
                depth = depth.saturating_sub(1);
                None
            }
            '|' => {
                skipped_from.get_or_insert(depth);
                None
            }
            '.' => Some('a'),
            '^' | '$' | '*' | '+' | '?' => None,
            other => Some(other),
        };
        text.extend(shown.filter(|_| skipped_from.is_none()));
    }
    text
}

#[cfg(test)]
mod tests {
    use super::example;

    #[test]
    fn examples_match_usual_patterns() {
        for (pattern, expected) in [
            (r"/^(postmaster|abuse)@/", "postmaster@"),
            (r"/^.*@(?:mx\d+\.)?a\.example$/i", "a@mx1.a.example"),
            (r"/^[^@]+@[b-d][[:alpha:]]+\.example$|^other$/", "a@ba.example"),
        ] {
            assert_eq!(example(pattern), expected);
        }
    }
}
