//! Tells the tables about the options that determine the keys of an address.

use std::sync::Arc;

use ppsw_mail::canonical;

use super::{
    definitions::Definitions,
    list::{List, NoFacts, Subject, World, domain_literal},
    options::{OptionLists, Options},
    personality::Personalities,
};
use crate::tables::{Conventions, Tables};

/// The parts of a policy that decide which suffixes and domains a search may omit from a key.
#[derive(Debug)]
struct PolicyConventions {
    options: Arc<Options>,
    option_lists: Arc<OptionLists>,
    lists: Arc<[List]>,
    personalities: Arc<Personalities>,
    /// Placeholders in `local_domains` get no tables, because a search there would never end.
    no_tables: Tables,
}

impl Conventions for PolicyConventions {
    fn delimiters(&self) -> &str {
        &self.options.recipient_delimiter
    }

    fn is_local(&self, domain: &str, tables: &Tables) -> bool {
        let lists = &*self.lists;
        let personalities = &*self.personalities;
        let facts = &NoFacts(&self.no_tables);
        let world = World { lists, tables, personalities, facts, domain_answers: None };
        canonical(domain) == self.options.qualify_domain
            || domain_literal(domain).is_some_and(|address| personalities.is_own(address))
            || self.option_lists.local_domains.holds(Subject::Domain(domain), &world)
    }
}

impl Definitions {
    /// Makes searches follow `recipient_delimiter` and `local_domains`.
    pub(crate) fn with_conventions(self) -> Self {
        let conventions = PolicyConventions {
            options: Arc::clone(&self.options),
            option_lists: Arc::clone(&self.option_lists),
            lists: Arc::clone(&self.lists),
            personalities: Arc::clone(&self.personalities),
            no_tables: Tables::default(),
        };
        Self { tables: self.tables.with_conventions(Arc::new(conventions)), ..self }
    }
}
