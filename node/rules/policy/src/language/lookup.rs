//! The ways in which a policy looks into tables, and the forms of keys that each can find.

use std::net::IpAddr;

use ppsw_base::Glob;
use ppsw_mail::AddrSpec;

use super::{list::Kind, template::Placeholder};
use crate::tables::{NULL_SENDER, Order, Parents, line::net};

/// The form of a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Form {
    /// A domain, a host name or a local part.
    Word,
    Address,
    /// `*@domain` or `user@*`
    StarredAddress,
    /// `@domain`
    CatchAll,
    /// `user@`
    User,
    /// `.domain`
    Dotted,
    /// `*.domain`
    Wildcard,
    Star,
    NullSender,
    Ip,
    Net,
    Expression,
}

impl Form {
    pub(super) fn of(key: &str) -> Self {
        match AddrSpec::new(key).parts() {
            _ if key.starts_with('^')
                || key.strip_prefix('/').is_some_and(|rest| rest.contains('/')) =>
            {
                Self::Expression
            }
            Some((local, domain)) if local == "*" || domain.contains('*') => Self::StarredAddress,
            Some(("", _)) => Self::CatchAll,
            Some((_, "")) => Self::User,
            Some(_) => Self::Address,
            None if key == "*" => Self::Star,
            None if key == NULL_SENDER => Self::NullSender,
            None if key.starts_with("*.") => Self::Wildcard,
            None if key.starts_with('.') => Self::Dotted,
            None if key.parse::<IpAddr>().is_ok() => Self::Ip,
            None if net(key).is_some() => Self::Net,
            None => Self::Word,
        }
    }

    /// Whether a search for a domain and its parents tries keys of this form.
    fn is_domain_key(self, parents: Parents) -> bool {
        self == Self::Word || (self == Self::Dotted && parents == Parents::Dotted)
    }

    /// Returns advice for a key of this form that no lookup can find.
    pub(super) const fn remedy(self) -> &'static str {
        match self {
            Self::Word => {
                "the policy looks up only addresses here; to find domains, use the search order `access`"
            }
            Self::Address => "the policy looks up no addresses here; remove the entry",
            Self::StarredAddress => {
                "* is no wildcard in an address; write DOMAIN or USER@ in an access table, or use a table in patterns/"
            }
            Self::CatchAll => "only the search order `address` tries @DOMAIN",
            Self::User => "only the search order `access` tries USER@",
            Self::Dotted => {
                "only `transport` and the search orders that end in `-dotted` try .DOMAIN"
            }
            Self::Wildcard => "only a list with partial=#true tries *.DOMAIN",
            Self::Star => "only the search order `transport` and a list with partial=#true try *",
            Self::NullSender => "only a search finds the null sender under this key",
            Self::Ip | Self::Net => "the policy looks up no IP addresses here; remove the entry",
            Self::Expression => "regular expressions belong in a table in patterns/",
        }
    }
}

/// A way in which the policy uses a table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Use {
    /// The key is this placeholder.
    Key(Placeholder),
    /// The table is an item of a list. With `partial`, the keys `*.DOMAIN` and `*` are wildcards.
    List {
        kind: Kind,
        partial: bool,
    },
    Search(Order),
    /// Any key may be looked up.
    Unknown,
}

impl Use {
    /// Whether a router that uses a table in this way may find recipients in it.
    pub(super) fn finds_recipients(self) -> bool {
        match self {
            Self::Key(Placeholder::Sender) => false,
            Self::Key(Placeholder::LocalPart) | Self::List { kind: Kind::LocalParts, .. } => true,
            _ => self.finds(Form::Address),
        }
    }

    /// Whether a lookup of this kind can ever find a key of this form.
    pub(super) fn finds(self, form: Form) -> bool {
        use Form::{Address, CatchAll, Ip, Net, NullSender, Star, User, Wildcard, Word};
        use Placeholder as P;

        match self {
            Self::Key(P::Address | P::Sender | P::Author) => form == Address,
            Self::Key(P::Client | P::Server) => matches!(form, Ip | Net),
            Self::Key(P::Helo) => matches!(form, Word | Ip | Net),
            Self::Key(P::Domain | P::SenderDomain | P::AuthorDomain | P::ClientName)
            | Self::Key(P::LocalPart | P::SenderLocalPart)
            | Self::List { kind: Kind::LocalParts, .. } => matches!(form, Word | Ip),
            Self::List { kind: Kind::Hosts, .. } => matches!(form, Ip | Net),
            Self::List { kind, partial } => {
                matches!(form, Word | Ip)
                    || kind == Kind::Addresses && form == Address
                    || partial && matches!(form, Wildcard | Star)
            }
            Self::Search(Order::Address) => matches!(form, Word | Address | CatchAll | NullSender),
            Self::Search(Order::Access(parents)) => {
                form.is_domain_key(parents) || matches!(form, Address | User | NullSender)
            }
            Self::Search(Order::Transport(parents)) => {
                form.is_domain_key(parents) || matches!(form, Address | Star)
            }
            Self::Search(Order::Domain(parents) | Order::Host(parents)) => {
                form.is_domain_key(parents) || matches!(form, Ip | Net)
            }
            Self::Search(Order::Exact) => form != Form::Expression,
            Self::Key(_) | Self::Unknown => true,
        }
    }
}

/// One place in which the policy looks into tables.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Lookup {
    /// The name of the table, with a star for each placeholder.
    pub(super) table: Glob,
    pub(super) usage: Use,
    /// The kind of text that is looked up, if that is known.
    pub(super) subject: Option<Kind>,
    /// For a key that is put together: its pattern, and whether a literal star is part of it.
    pub(super) shape: Option<(Glob, bool)>,
    /// Whether the lookup only asks if there is an entry, and ignores its value.
    pub(super) is_list: bool,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stars_in_addresses_are_no_wildcards() {
        let access = Use::Search(Order::Access(Parents::Dotted));
        for (key, is_found) in [
            ("*@a.example", false),
            ("anna@*", false),
            ("anna@*.example", false),
            ("anna@a.example", true),
            ("a*b@a.example", true),
        ] {
            assert_eq!(access.finds(Form::of(key)), is_found, "{key}");
        }
    }
}
