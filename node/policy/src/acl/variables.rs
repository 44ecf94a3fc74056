//! The variables that rules have set.

use std::collections::BTreeMap;

use super::rate_key::RateKey;

/// The variables of a connection, by name.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Variables(BTreeMap<String, Variable>);

#[derive(Clone, Debug, PartialEq, Eq)]
struct Variable {
    text: String,
    /// The facts that the text was made of. A rate counts by these.
    key: RateKey,
}

impl Variables {
    pub(crate) fn get(&self, name: &str) -> Option<&str> {
        self.0.get(name).map(|variable| variable.text.as_str())
    }

    pub(super) fn key(&self, name: &str) -> Option<&RateKey> {
        self.0.get(name).map(|variable| &variable.key)
    }

    /// Sets a variable to a literal text.
    pub(crate) fn insert(&mut self, name: String, text: String) {
        let key = RateKey::of_text(&text);
        self.set(name, text, key);
    }

    pub(super) fn set(&mut self, name: String, text: String, key: RateKey) {
        self.0.insert(name, Variable { text, key });
    }

    pub(super) fn remove_with_prefix(&mut self, prefix: &str) {
        self.0.retain(|name, _| !name.starts_with(prefix));
    }
}
