//! Decides who may join a list, and who is banned from it.

use ppsw_mail::{AddrSpec, local_part::unquoted};
use ppsw_policy::tables::Tables;

use crate::{List, Settings, Subscription, ban, membership::BANS};

/// The answer to an address that wants to join.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Admission {
    /// It joins as soon as its owner confirms.
    Open,
    /// A moderator has to agree as well.
    NeedsApproval,
    Closed,
    Banned,
}

/// Decides by the current settings and bans whether an address may join.
#[must_use]
pub fn admission(tables: &Tables, list: &List<'_>, address: &str) -> Admission {
    if is_banned(tables, list, address) {
        return Admission::Banned;
    }
    match Settings::of(tables, list).subscription {
        Subscription::Open => Admission::Open,
        Subscription::Approved => Admission::NeedsApproval,
        Subscription::Closed => Admission::Closed,
    }
}

/// Checks if a line of the table `bans` covers an address. An address covers itself with any
/// `+tag`, and a domain covers its subdomains.
#[must_use]
pub fn is_banned(tables: &Tables, list: &List<'_>, address: &str) -> bool {
    let address = AddrSpec::new(address).key();
    let (local, domain) = AddrSpec::new(&address).parts_or("");
    let local = unquoted(local);
    let lines = tables.lines(&list.table(BANS)).unwrap_or_default();
    lines.iter().filter_map(|line| ban(line)).any(|ban| covers(&ban, &local, domain))
}

/// Whether one ban covers the address with this unquoted local part and this domain.
fn covers(ban: &str, local: &str, domain: &str) -> bool {
    match AddrSpec::new(ban).parts() {
        Some((banned_local, banned_domain)) => {
            let tag = local.strip_prefix(&*unquoted(banned_local));
            banned_domain == domain && tag.is_some_and(|tag| tag.is_empty() || tag.starts_with('+'))
        }
        None => domain.strip_suffix(ban).is_some_and(|rest| rest.is_empty() || rest.ends_with('.')),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIST: List<'static> = List { name: "p", domain: "l.example" };

    fn tables(subscription: &str) -> Tables {
        let files = [
            ("lists/p/settings", format!("subscription: {subscription}\n")),
            ("lists/p/bans", "Eve <Eve@X.example>\n@spam.example\nbücher.example\n".to_owned()),
        ];
        Tables::from_files(&files.map(|(path, text)| (path.to_owned(), text.into())).into())
            .unwrap()
    }

    #[test]
    fn settings_decide_about_those_who_are_not_banned() {
        for (subscription, expected) in [
            ("open", Admission::Open),
            ("approved", Admission::NeedsApproval),
            ("closed", Admission::Closed),
            ("opn", Admission::Closed),
        ] {
            let tables = tables(subscription);
            for free in ["evelyn@x.example", "eve@a.x.example", "a@nospam.example", ""] {
                assert_eq!(admission(&tables, &LIST, free), expected, "{free}");
            }
            for banned in
                ["EVE@x.example", "eve+2@x.example", "a@b.Spam.example", "a@xn--bcher-kva.example"]
            {
                assert_eq!(admission(&tables, &LIST, banned), Admission::Banned, "{banned}");
            }
        }
    }
}
