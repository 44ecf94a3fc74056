//! Turns the users of this machine into addresses that a node accepts. Pure.

use std::collections::BTreeSet;

use ppsw_mail::AddrSpec;

use super::aliases::{Aliases, Target};

/// The domain that marks a user of this machine, like no domain at all.
pub(super) const LOCALHOST: &str = "localhost";

/// Longest chain of aliases. The name at its end counts as a user.
const ALIAS_DEPTH_MAX: usize = 100;

/// The users of this machine.
pub(super) struct Users<'a> {
    /// Added to their names.
    pub(super) domain: &'a str,
    /// Names of this machine. The aliases also apply to addresses in these domains.
    pub(super) machine: &'a [String],
    pub(super) aliases: Aliases,
}

/// The state of an expansion.
#[derive(Default)]
struct Expansion {
    found: Vec<String>,
    /// The aliases that led to the current address.
    path: Vec<String>,
    expanded: BTreeSet<String>,
}

impl Users<'_> {
    /// Gives an address the domain that it lacks.
    pub(super) fn complete(&self, address: &str) -> String {
        let (local, domain) = AddrSpec::new(address).parts_or(LOCALHOST);
        let domain = if domain.eq_ignore_ascii_case(LOCALHOST) { self.domain } else { domain };
        format!("{local}@{}", domain.strip_suffix('.').unwrap_or(domain))
    }

    /// Returns the complete addresses to which mail for these goes, each only once. A program or a file
    /// becomes a text in quotes, which is no valid address.
    pub(super) fn recipients(&self, addresses: &[String]) -> Vec<String> {
        let mut expansion = Expansion::default();
        addresses.iter().for_each(|address| self.expand(address, &mut expansion));
        let mut seen = BTreeSet::new();
        expansion.found.retain(|address| seen.insert(address.to_lowercase()));
        expansion.found
    }

    /// Like [`Self::recipients`], for addresses that may have been completed before.
    pub(super) fn completed_recipients(&self, addresses: &[String]) -> Vec<String> {
        let bare = |address: &String| match AddrSpec::new(address).parts() {
            Some((local, domain)) if domain == self.domain => format!("{local}@{LOCALHOST}"),
            _ => address.clone(),
        };
        let (valid, other): (Vec<_>, Vec<_>) =
            addresses.iter().map(bare).partition(|to| AddrSpec::new(to).parts().is_some());
        [self.recipients(&valid), other].concat()
    }

    fn expand(&self, address: &str, expansion: &mut Expansion) {
        let is_open = |(name, _): &(String, &[Target])| {
            expansion.path.len() < ALIAS_DEPTH_MAX && !expansion.path.contains(name)
        };
        let Some((name, targets)) = self.alias(address).filter(is_open) else {
            expansion.found.push(self.complete(address));
            return;
        };
        if !expansion.expanded.insert(name.clone()) {
            return;
        }
        expansion.path.push(name);
        for target in targets {
            match target {
                Target::Address(address) => self.expand(address, expansion),
                Target::Undeliverable(text) => {
                    expansion.found.push(format!("{:?}", text.replace('@', " at ")));
                }
            }
        }
        expansion.path.pop();
    }

    /// Finds the alias for an address, also if it has an extension as in `root+cron`.
    fn alias(&self, address: &str) -> Option<(String, &[Target])> {
        let (local, domain) = AddrSpec::new(address).parts_or(LOCALHOST);
        let mut own = self.machine.iter().map(String::as_str).chain([LOCALHOST]);
        if !own.any(|name| name.eq_ignore_ascii_case(domain)) {
            return None;
        }
        let local = local.trim_matches('"');
        let names = [local, local.split('+').next().unwrap_or(local)];
        names.into_iter().find_map(|name| Some((name.to_lowercase(), self.aliases.get(name)?)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn aliases_apply_to_users_of_this_machine_only() {
        let text =
            "postmaster: root\nroot: root, admin@x\na: b\nb: a\nnull: /dev/null\nrun: |a@x\n";
        let aliases = Aliases::parse(text, &|_| Ok(String::new()));
        let users = Users { domain: "d", machine: &["host".to_owned()], aliases };
        for (address, expected) in [
            ("Postmaster", &["root@d", "admin@x"][..]),
            ("root+cron@localhost", &["root@d", "admin@x"]),
            ("root@HOST", &["root@d", "admin@x"]),
            ("root@d", &["root@d"]),
            ("anna@host", &["anna@host"]),
            ("anna@x.", &["anna@x"]),
            ("a", &["a@d"]),
            ("null", &[]),
            ("run", &["\"|a at x\""]),
        ] {
            assert_eq!(users.recipients(&[address.to_owned(), address.to_owned()]), expected);
        }
        let completed = ["root@d", "\"|a\""].map(str::to_owned);
        assert_eq!(users.completed_recipients(&completed), ["root@d", "admin@x", "\"|a\""]);
    }
}
