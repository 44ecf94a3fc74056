//! The names, settings and bans of mailing lists. They are defined here because they are checked
//! whenever a configuration is pushed to the cluster.

mod escape;
pub(crate) mod names;
mod settings;

use ppsw_mail::{AddrSpec, canonical, smtp::address::is_ascii_label};

pub use names::{clash, is_routed_for};
pub use settings::{
    AutomaticPosts, InvalidSetting, Posting, SETTINGS, SettingError, Settings, Subscription,
};

/// Name of the transport that gives messages to the node's own list program.
pub const TRANSPORT: &str = "lists";

/// Begins the short name that a list with a long name has in its reply addresses. No list can have
/// such a name.
pub const SHORT_NAME_PREFIX: &str = "list=";

/// A list, by its address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct List<'a> {
    /// Name of its directory, and local part of its address.
    pub name: &'a str,
    pub domain: &'a str,
}

impl List<'_> {
    /// Returns the address of the list.
    #[must_use]
    pub fn address(&self) -> String {
        format!("{}@{}", self.name, self.domain)
    }

    /// Returns one of its other addresses, such as `LIST-request@DOMAIN`.
    #[must_use]
    pub fn other(&self, ending: &str) -> String {
        format!("{}-{ending}@{}", self.name, self.domain)
    }

    /// Returns the name of one of its tables.
    #[must_use]
    pub fn table(&self, name: &str) -> String {
        format!("lists/{}/{name}", self.name)
    }
}

/// Returns the normal form of a line of the table `bans`: an address or a domain, in lower case. A
/// domain may be written after `@`, `*@` or `*.`. Returns `None` if the line is neither.
#[must_use]
pub fn ban(line: &str) -> Option<String> {
    let line = line.trim();
    let name_and_address = line.strip_suffix('>').and_then(|rest| rest.rsplit_once('<'));
    let line = name_and_address.map_or(line, |(_, address)| address);
    let line = ["*@", "@", "*."].iter().find_map(|mark| line.strip_prefix(mark)).unwrap_or(line);

    let address = AddrSpec::new(line);
    match address.parts() {
        Some((local, domain)) => {
            let is_single_mailbox =
                !local.is_empty() && !local.contains([' ', '\t', ',', ';', '*']);
            if is_single_mailbox && is_domain(&canonical(domain)) {
                Some(address.key())
            } else {
                None
            }
        }
        None => Some(canonical(line).into_owned()).filter(|domain| is_domain(domain)),
    }
}

fn is_domain(text: &str) -> bool {
    text.split('.').all(is_ascii_label)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ban_is_one_address_or_domain() {
        assert_eq!(ban("*@X.example").as_deref(), Some("x.example"));
        for line in ["", "@", "a@", "two words", "a@x.example, b@x.example", "a*@x.example"] {
            assert_eq!(ban(line), None, "{line}");
        }
    }
}
