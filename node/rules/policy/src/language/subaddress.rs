//! Lets the conditions of rules and routers recognise a recipient with a suffix, such as `anna+shop`,
//! if `recipient_delimiter` has the option `everywhere`.

use std::borrow::Cow;

use ppsw_mail::AddrSpec;

use super::{
    definitions::Definitions,
    filled::Filled,
    list::Subject,
    template::{Facts, Placeholder, Template},
};
use crate::{
    accounts::Account,
    tables::{Tables, local_part::without_suffix},
};

impl Definitions {
    /// Returns the local part of a recipient as the subject of a list.
    pub(crate) fn recipient_subject<'a>(&'a self, local: &'a str) -> Subject<'a> {
        match self.delimiters_in(local) {
            Some(delimiters) => Subject::Subaddress(local, delimiters),
            None => Subject::LocalPart(local),
        }
    }

    /// Returns the address for which this one is another spelling. That is the main address of its
    /// `owner`, who may be reached through a suffix, an alias or an alias domain. Any other address of
    /// ours only loses its suffix.
    pub(crate) fn usual_address(&self, address: &str, owner: Option<Account>) -> String {
        if let Some(owner) = owner {
            return AddrSpec::new(owner.address()).key();
        }
        let (local, domain) = AddrSpec::new(address).parts_or("");
        match self.delimiters_in(local).and_then(|it| without_suffix(local, it)) {
            Some(base) if self.knows_domain(domain) => format!("{base}@{domain}"),
            _ => address.to_owned(),
        }
    }

    /// Fills in the text of a condition `lookup`. As in a search, an entry for the whole recipient
    /// comes before one that lacks the suffix.
    pub(crate) fn look_up(&self, text: &Template, facts: &dyn Facts) -> Option<String> {
        let (whole, mut misses) = self.tables.watch(|| text.fill(facts));
        let found = whole.or_else(|| {
            let found = self.look_up_without_suffix(text, facts)?;
            misses.cover(|_| true);
            Some(found)
        });
        misses.pass_on();
        found
    }

    fn look_up_without_suffix(&self, text: &Template, facts: &dyn Facts) -> Option<String> {
        if !self.options.is_delimiter_everywhere || !reads_local_part(text) {
            return None;
        }
        let address = facts.placeholder(Placeholder::Address);
        let delimiters = self.delimiters_in(AddrSpec::new(&address).local())?;
        text.fill(&WithoutSuffix { facts, delimiters })
    }

    /// Returns the delimiters if they apply to conditions, and a local part contains one.
    fn delimiters_in(&self, local: &str) -> Option<&str> {
        let delimiters = self.options.recipient_delimiter.as_str();
        let applies =
            self.options.is_delimiter_everywhere && local.contains(|c| delimiters.contains(c));
        if applies { Some(delimiters) } else { None }
    }
}

/// Whether a text depends on the local part of the recipient.
pub(crate) fn reads_local_part(text: &Template) -> bool {
    text.uses(Placeholder::LocalPart) || text.uses(Placeholder::Address)
}

/// Wraps [`Facts`] so that `{local_part}` and `{address}` lack the recipient's suffix.
struct WithoutSuffix<'a> {
    facts: &'a dyn Facts,
    delimiters: &'a str,
}

impl Facts for WithoutSuffix<'_> {
    fn placeholder(&self, placeholder: Placeholder) -> Cow<'_, str> {
        let whole = self.facts.placeholder(placeholder);
        let stripped = match placeholder {
            Placeholder::LocalPart => without_suffix(&whole, self.delimiters),
            Placeholder::Address => AddrSpec::new(&whole).parts().and_then(|(local, domain)| {
                Some(format!("{}@{domain}", without_suffix(local, self.delimiters)?))
            }),
            _ => None,
        };
        stripped.map_or(whole, Cow::Owned)
    }

    fn variable(&self, name: &str) -> Option<&Filled> {
        self.facts.variable(name)
    }

    fn setting(&self, name: &str) -> Option<&Filled> {
        self.facts.setting(name)
    }

    fn parameter(&self, name: &str) -> Option<&str> {
        self.facts.parameter(name)
    }

    fn tables(&self) -> &Tables {
        self.facts.tables()
    }

    fn looked_up(&self, table: &str, key: &str, found: Option<&str>) {
        self.facts.looked_up(table, key, found);
    }
}
