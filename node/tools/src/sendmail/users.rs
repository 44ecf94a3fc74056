//! Expands aliases, and turns the names of this machine's users into addresses that a node accepts.
//!
//! Aliases apply only to addresses without a domain, or with a name of this machine. They are
//! followed depth first. A name that leads back to itself counts as a user, so `root: root, anna`
//! reaches both. Finally, each user is *completed* with the configured domain.

use std::collections::BTreeSet;

use ppsw_mail::AddrSpec;

use super::aliases::{AliasError, Aliases, Target};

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
    /// The reason why the aliases file cannot be read, although it exists.
    pub(super) unreadable: Option<String>,
}

/// The recipients are unknown, because a file with aliases cannot be read for this reason.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Unreadable(pub(super) String);

/// The state of an expansion.
#[derive(Default)]
struct Expansion {
    /// The final addresses so far.
    found: Vec<String>,
    /// The aliases that led to the current address.
    path: Vec<String>,
    /// The aliases that have been followed, so that none is followed twice.
    expanded: BTreeSet<String>,
    /// The names that were looked up, with or without success.
    asked: BTreeSet<String>,
    /// Set if a needed file could not be read, which makes the result incomplete.
    unreadable: Option<String>,
}

impl Expansion {
    /// Whether following an alias would neither form a loop nor go too deep.
    fn may_follow(&self, alias: &str) -> bool {
        self.path.len() < ALIAS_DEPTH_MAX && !self.path.iter().any(|name| name == alias)
    }
}

impl Users<'_> {
    /// Gives the address of a user of this machine the domain under which nodes know it.
    pub(super) fn complete(&self, address: &str) -> String {
        let (local, domain) = AddrSpec::new(address).parts_or(LOCALHOST);
        // A name with a dot may be a mail domain, whose addresses must stay as they are.
        let is_private =
            self.is_this_machine(domain) && !domain.trim_end_matches('.').contains('.');
        let domain = if is_private { self.domain } else { domain };
        format!("{local}@{}", domain.strip_suffix('.').unwrap_or(domain))
    }

    /// Expands the aliases, and returns each resulting address once. A program or a file becomes a
    /// quoted text, which is later refused as an invalid address.
    pub(super) fn recipients(&self, addresses: &[String]) -> Result<Vec<String>, Unreadable> {
        let Expansion { mut found, unreadable, .. } = self.expand_all(addresses);
        let mut seen = BTreeSet::new();
        found.retain(|address| seen.insert(address.to_lowercase()));
        unreadable.map_or(Ok(found), |why| Err(Unreadable(why)))
    }

    /// Like [`Self::recipients`], for addresses that may have been completed before.
    pub(super) fn completed_recipients(
        &self,
        addresses: &[String],
    ) -> Result<Vec<String>, Unreadable> {
        let (valid, other): (Vec<_>, Vec<_>) = addresses
            .iter()
            .map(|address| self.as_local_user(address))
            .partition(|to| AddrSpec::new(to).parts().is_some());
        Ok([self.recipients(&valid)?, other].concat())
    }

    /// Undoes [`Self::complete`], so that the aliases apply to the address again.
    fn as_local_user(&self, address: &str) -> String {
        match AddrSpec::new(address).parts() {
            Some((local, domain)) if domain == self.domain => format!("{local}@{LOCALHOST}"),
            _ => address.to_owned(),
        }
    }

    /// Returns the faults of those aliases that mail for these addresses uses.
    pub(super) fn faults(&self, addresses: &[String]) -> Vec<&AliasError> {
        let asked = self.expand_all(addresses).asked;
        self.aliases.faults.iter().filter(|fault| asked.contains(&fault.name)).collect()
    }

    fn expand_all(&self, addresses: &[String]) -> Expansion {
        let mut expansion = Expansion::default();
        for address in addresses {
            self.expand(address, &mut expansion);
        }
        expansion
    }

    /// Adds the final addresses to which `address` leads.
    fn expand(&self, address: &str, expansion: &mut Expansion) {
        let alias = self.find_alias(address, expansion);
        let Some((name, targets)) = alias.filter(|(name, _)| expansion.may_follow(name)) else {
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
                Target::Unreadable(why) => expansion.unreadable = Some(why.clone()),
            }
        }
        expansion.path.pop();
    }

    /// Finds the alias for an address, also if it has an extension as in `root+cron`.
    fn find_alias(&self, address: &str, expansion: &mut Expansion) -> Option<(String, &[Target])> {
        let (local, domain) = AddrSpec::new(address).parts_or(LOCALHOST);
        if !self.is_this_machine(domain) {
            return None;
        }
        if self.unreadable.is_some() {
            expansion.unreadable.clone_from(&self.unreadable);
        }
        let local = local.trim_matches('"');
        let names = [local, local.split('+').next().unwrap_or(local)];
        names.into_iter().find_map(|name| {
            expansion.asked.insert(name.to_lowercase());
            Some((name.to_lowercase(), self.aliases.get(name)?))
        })
    }

    fn is_this_machine(&self, domain: &str) -> bool {
        let domain = domain.strip_suffix('.').unwrap_or(domain);
        let mut own = self.machine.iter().map(String::as_str).chain([LOCALHOST]);
        own.any(|name| name.eq_ignore_ascii_case(domain))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn aliases_apply_to_users_of_this_machine_only() {
        let text =
            "postmaster: root\nroot: root@host, admin@x\na: b\nb: a\nnull: /dev/null\nrun: |a@x\n";
        let aliases = Aliases::parse(text, &|_| Ok(String::new()));
        let users = Users { domain: "d", machine: &["host".to_owned()], aliases, unreadable: None };
        for (address, expected) in [
            ("Postmaster", &["root@d", "admin@x"][..]),
            ("root+cron@localhost", &["root@d", "admin@x"]),
            ("root@HOST", &["root@d", "admin@x"]),
            ("root@d", &["root@d"]),
            ("anna@host", &["anna@d"]),
            ("anna@Host.", &["anna@d"]),
            ("anna@x.", &["anna@x"]),
            ("a", &["a@d"]),
            ("null", &[]),
            ("run", &["\"|a at x\""]),
        ] {
            assert_eq!(
                users.recipients(&[address.to_owned(), address.to_owned()]).unwrap(),
                expected
            );
        }
        let completed = ["root@d", "\"|a\""].map(str::to_owned);
        let found = users.completed_recipients(&completed).unwrap();
        assert_eq!(found, ["root@d", "admin@x", "\"|a\""]);
        assert_eq!(users.complete("root@host"), "root@d");
        let users = Users { machine: &["x.example".to_owned()], ..users };
        assert_eq!(users.complete("anna@x.example"), "anna@x.example");
    }

    #[test]
    fn faults_concern_only_the_mail_that_uses_the_alias() {
        let text = "root: staff\nstaff: :include:/secret\nanna a@x\nben: b@x\n";
        let aliases = Aliases::parse(text, &|_| Err(std::io::ErrorKind::PermissionDenied.into()));
        let mut users = Users { domain: "d", machine: &[], aliases, unreadable: None };
        for (address, lines, is_known) in
            [("root", &[2][..], false), ("anna", &[3], true), ("ben", &[], true)]
        {
            let to = [address.to_owned()];
            let found: Vec<usize> = users.faults(&to).iter().map(|fault| fault.line).collect();
            assert_eq!((&*found, users.recipients(&to).is_ok()), (lines, is_known), "{address}");
        }
        users.unreadable = Some("denied".to_owned());
        assert_eq!(users.recipients(&["ben".to_owned()]), Err(Unreadable("denied".to_owned())));
        assert_eq!(users.recipients(&["c@x".to_owned()]).unwrap(), ["c@x"]);
    }
}
