//! The variables that rules have set.

use std::collections::BTreeMap;

use super::rate_key::RateKey;
use crate::language::filled::Filled;

/// The variables of a connection, by name.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Variables(BTreeMap<String, Variable>);

#[derive(Clone, Debug, PartialEq, Eq)]
struct Variable {
    text: Filled,
    /// The facts that the text was made of. A rate counts by these.
    key: RateKey,
}

impl Variables {
    /// Returns a variable as plain text, for display and comparisons.
    pub(crate) fn get(&self, name: &str) -> Option<&str> {
        self.0.get(name).map(|variable| variable.text.shown())
    }

    /// Returns a variable as a text that knows which of its parts were filled in.
    pub(super) fn value(&self, name: &str) -> Option<&Filled> {
        self.0.get(name).map(|variable| &variable.text)
    }

    /// Returns the key under which a rate limit counts if it refers to this variable.
    pub(super) fn key(&self, name: &str) -> Option<&RateKey> {
        self.0.get(name).map(|variable| &variable.key)
    }

    /// Sets a variable in a simulation, in which no rate counts.
    pub(crate) fn insert(&mut self, name: String, text: Filled) {
        let key = RateKey::of_text(text.shown());
        self.set(name, text, key);
    }

    pub(super) fn set(&mut self, name: String, text: Filled, key: RateKey) {
        self.0.insert(name, Variable { text, key });
    }

    pub(super) fn remove_with_prefix(&mut self, prefix: &str) {
        self.0.retain(|name, _| !name.starts_with(prefix));
    }
}
