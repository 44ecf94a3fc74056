//! Expands aliases, and turns the names of this machine's users into addresses that a node accepts.
//!
//! Aliases apply only to addresses without a domain, or with a name of this machine. They are
//! followed depth first. A name that leads back to itself counts as a user, so `root: root, anna`
//! reaches both. Finally, each user is *qualified* with the configured domain.

use std::collections::BTreeSet;

use ppsw_mail::AddrSpec;

use super::aliases::{AliasError, Aliases, Target};

/// The domain that marks a user of this machine, like no domain at all.
pub(super) const LOCALHOST: &str = "localhost";

/// Longest chain of aliases. The name at its end counts as a user.
const ALIAS_DEPTH_MAX: usize = 100;

/// The users of this machine.
pub(super) struct Users<'a> {
    /// The domain that is added to the names of users.
    pub(super) domain: &'a str,
    /// Names of this machine. The aliases also apply to addresses in these domains.
    pub(super) machine_names: &'a [String],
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
    alias_chain: Vec<String>,
    /// The aliases that have been followed, so that none is followed twice.
    expanded: BTreeSet<String>,
    /// The names that were looked up, with or without success.
    looked_up: BTreeSet<String>,
    /// Set if a needed file could not be read, which makes the result incomplete.
    unreadable: Option<String>,
}

impl Expansion {
    /// Whether following an alias would neither form a loop nor go too deep.
    fn may_follow(&self, alias: &str) -> bool {
        self.alias_chain.len() < ALIAS_DEPTH_MAX
            && !self.alias_chain.iter().any(|name| name == alias)
    }
}

impl Users<'_> {
    /// Gives the address of a user of this machine the domain under which nodes know it.
    pub(super) fn qualify(&self, address: &str) -> String {
        let (local, domain) = AddrSpec::new(address).parts_or(LOCALHOST);
        // A name with a dot may be a mail domain, whose addresses must stay as they are.
        let is_short_local_name =
            self.is_this_machine(domain) && !domain.trim_end_matches('.').contains('.');
        let domain = if is_short_local_name { self.domain } else { domain };
        format!("{local}@{}", domain.strip_suffix('.').unwrap_or(domain))
    }

    /// Expands the aliases, and returns each resulting address once. A program or a file becomes a
    /// quoted text, which is later refused as an invalid address.
    pub(super) fn expand_recipients(
        &self,
        addresses: &[String],
    ) -> Result<Vec<String>, Unreadable> {
        let Expansion { mut found, unreadable, .. } = self.expand_all(addresses);
        let mut seen = BTreeSet::new();
        found.retain(|address| seen.insert(address.to_lowercase()));
        unreadable.map_or(Ok(found), |why| Err(Unreadable(why)))
    }

    /// Like [`Self::expand_recipients`], for addresses that may have been qualified before.
    /// Entries without a domain, such as the quoted text for a program, are left unchanged.
    pub(super) fn expand_qualified_recipients(
        &self,
        addresses: &[String],
    ) -> Result<Vec<String>, Unreadable> {
        let (with_domain, without_domain): (Vec<_>, Vec<_>) = addresses
            .iter()
            .map(|address| self.as_local_user(address))
            .partition(|to| AddrSpec::new(to).parts().is_some());
        Ok([self.expand_recipients(&with_domain)?, without_domain].concat())
    }

    /// Undoes [`Self::qualify`], so that the aliases apply to the address again.
    fn as_local_user(&self, address: &str) -> String {
        match AddrSpec::new(address).parts() {
            Some((local, domain)) if domain == self.domain => format!("{local}@{LOCALHOST}"),
            _ => address.to_owned(),
        }
    }

    /// Returns the faults of those aliases that mail for these addresses uses.
    pub(super) fn faults(&self, addresses: &[String]) -> Vec<&AliasError> {
        let looked_up = self.expand_all(addresses).looked_up;
        self.aliases.faults.iter().filter(|fault| looked_up.contains(&fault.name)).collect()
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
            expansion.found.push(self.qualify(address));
            return;
        };
        if !expansion.expanded.insert(name.clone()) {
            return;
        }

        expansion.alias_chain.push(name);
        for target in targets {
            match target {
                Target::Address(address) => self.expand(address, expansion),
                Target::Undeliverable(text) => {
                    // Without an `@`, the text cannot be mistaken for a valid address.
                    expansion.found.push(format!("{:?}", text.replace('@', " at ")));
                }
                Target::Unreadable(why) => expansion.unreadable = Some(why.clone()),
            }
        }
        expansion.alias_chain.pop();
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
        for name in names {
            expansion.looked_up.insert(name.to_lowercase());
            if let Some(targets) = self.aliases.get(name) {
                return Some((name.to_lowercase(), targets));
            }
        }
        None
    }

    fn is_this_machine(&self, domain: &str) -> bool {
        let domain = domain.strip_suffix('.').unwrap_or(domain);
        let mut own = self.machine_names.iter().map(String::as_str).chain([LOCALHOST]);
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
        let users =
            Users { domain: "d", machine_names: &["host".to_owned()], aliases, unreadable: None };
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
                users.expand_recipients(&[address.to_owned(), address.to_owned()]).unwrap(),
                expected
            );
        }
        let qualified = ["root@d", "\"|a\""].map(str::to_owned);
        let found = users.expand_qualified_recipients(&qualified).unwrap();
        assert_eq!(found, ["root@d", "admin@x", "\"|a\""]);
        assert_eq!(users.qualify("root@host"), "root@d");
        let users = Users { machine_names: &["x.example".to_owned()], ..users };
        assert_eq!(users.qualify("anna@x.example"), "anna@x.example");
    }

    #[test]
    fn faults_concern_only_the_mail_that_uses_the_alias() {
        let text = "root: staff\nstaff: :include:/secret\nanna a@x\nben: b@x\n";
        let aliases = Aliases::parse(text, &|_| Err(std::io::ErrorKind::PermissionDenied.into()));
        let mut users = Users { domain: "d", machine_names: &[], aliases, unreadable: None };
        for (address, lines, is_known) in
            [("root", &[2][..], false), ("anna", &[3], true), ("ben", &[], true)]
        {
            let to = [address.to_owned()];
            let found: Vec<usize> = users.faults(&to).iter().map(|fault| fault.line).collect();
            assert_eq!(
                (&*found, users.expand_recipients(&to).is_ok()),
                (lines, is_known),
                "{address}"
            );
        }
        users.unreadable = Some("denied".to_owned());
        assert_eq!(
            users.expand_recipients(&["ben".to_owned()]),
            Err(Unreadable("denied".to_owned()))
        );
        assert_eq!(users.expand_recipients(&["c@x".to_owned()]).unwrap(), ["c@x"]);
    }
}
