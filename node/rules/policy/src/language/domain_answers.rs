//! Remembers which named lists contain a domain.
//!
//! The rules, the verification, the search for the owner and the delivery attempt all ask the same
//! lists about a message's domains. They cannot share a whole route, because routers may treat a
//! verification differently, and may depend on the sender, the label and the DNS.
//!
//! A list is *fixed* if its answer depends only on the domain and the configuration, and nobody needs
//! to hear of its lookups. Other lists are searched each time.

use std::sync::OnceLock;

use super::list::{Item, Matcher, Subject, World};
use crate::{memo::Memo, tables::Tables};

const DOMAINS_MAX: usize = 1_024;

/// RFC 5321 §4.5.3.1.2. A longer text is not remembered.
const DOMAIN_BYTES_MAX: usize = 255;

/// One bit for each of the first named lists. Later ones are searched each time.
type ListSet = u128;

#[derive(Debug, Default)]
pub(crate) struct DomainAnswers {
    answers: Memo<Answers, DOMAINS_MAX>,
    /// The fixed lists before and after the tables have been told about their sources.
    fixed_lists: [OnceLock<ListSet>; 2],
}

#[derive(Default)]
struct Answers {
    domain: String,
    asked: ListSet,
    containing: ListSet,
}

impl DomainAnswers {
    /// Whether the named list with this index contains a domain.
    pub(super) fn contains(&self, index: usize, domain: &str, world: &World<'_>) -> bool {
        let search = || world.search_named(index, Subject::Domain(domain));
        let list = set_of(index) & self.fixed_lists(world);
        if list == 0 || domain.len() > DOMAIN_BYTES_MAX {
            return search();
        }
        if let Some(answers) = self.answers.slot(domain)
            && answers.asked & list != 0
            && answers.domain == domain
        {
            return answers.containing & list != 0;
        }

        // The slot is free meanwhile, because a list may ask other lists.
        let is_contained = search();
        if let Some(mut answers) = self.answers.slot(domain) {
            answers.add(domain, list, is_contained);
        }
        is_contained
    }

    fn fixed_lists(&self, world: &World<'_>) -> ListSet {
        let World { lists, tables, .. } = *world;
        *self.fixed_lists[usize::from(tables.has_sources())].get_or_init(|| {
            let mut fixed = 0;
            for (index, list) in lists.iter().enumerate().take(ListSet::BITS as usize) {
                if list.all_items(lists).into_iter().all(|item| is_fixed(item, tables)) {
                    fixed |= set_of(index);
                }
            }
            fixed
        })
    }
}

impl Answers {
    fn add(&mut self, domain: &str, list: ListSet, is_contained: bool) {
        if self.domain != domain {
            domain.clone_into(&mut self.domain);
            self.asked = 0;
            self.containing = 0;
        }
        self.asked |= list;
        if is_contained {
            self.containing |= list;
        }
    }
}

fn set_of(index: usize) -> ListSet {
    if index < ListSet::BITS as usize { 1 << index } else { 0 }
}

fn is_fixed(item: &Item, tables: &Tables) -> bool {
    match &item.matcher {
        // A search reports its lookups to whoever asks.
        Matcher::Placeholder(_) | Matcher::Search(_) => false,
        // Each decision must hear of the keys that it misses in a table with a source.
        Matcher::Table { name, .. } => !tables.has_source(name),
        Matcher::Created(_) => !tables.has_sources(),
        Matcher::Glob(_)
        | Matcher::Address(..)
        | Matcher::Net(_)
        | Matcher::Named(_)
        | Matcher::Expression(_)
        | Matcher::Own => true,
    }
}

#[cfg(test)]
mod tests;
