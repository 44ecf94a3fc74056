//! Personal settings of a recipient, for rules about whole messages.

use std::{cmp::Ordering, collections::BTreeMap, fmt, sync::Arc};

use crate::{
    accounts::SpamChoices,
    language::{
        filled::{Filled, Span},
        slots::{Meaning, Misfit},
    },
};

/// The settings of a recipient.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Settings {
    /// The values from the policy.
    pub(crate) by_name: BTreeMap<String, SettingValue>,
    /// The spam thresholds from `choices`, by setting name. They take precedence over `by_name`.
    user_thresholds: Vec<(&'static str, SettingValue)>,
    /// The choices on the recipient's own web page, if there are any.
    pub(crate) choices: Option<Arc<SpamChoices>>,
}

/// The text of a setting, which remembers what a client has put into it.
#[derive(Clone, Debug, Eq)]
pub(crate) struct SettingValue(Filled);

/// Recipients whose settings have the same text share a verdict, wherever that text came from.
impl PartialEq for SettingValue {
    fn eq(&self, other: &Self) -> bool {
        self.shown() == other.shown()
    }
}

impl Ord for SettingValue {
    fn cmp(&self, other: &Self) -> Ordering {
        self.shown().cmp(other.shown())
    }
}

impl PartialOrd for SettingValue {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl SettingValue {
    pub(crate) fn shown(&self) -> &str {
        self.0.shown()
    }
}

impl Settings {
    /// Reads a text such as `reject=15 junk=5`. The last value of a name counts, so defaults come
    /// first. People may also write commas, and blanks around `=`.
    pub(crate) fn parse<'a>(text: impl Into<Span<'a>>) -> Self {
        let mut tokens = tokens(text.into()).into_iter().peekable();
        let mut settings = BTreeMap::new();
        while let Some(token) = tokens.next() {
            // A `None` token stands for `=`.
            let has_value = tokens.next_if(Option::is_none).is_some();
            let value = if has_value { tokens.next_if(Option::is_some).flatten() } else { None };
            let Some(name) = token.map(Span::shown).filter(|name| !name.is_empty()) else {
                continue;
            };
            let (name, value) = match value {
                Some(value) => (name, Filled::from(value)),
                // A placeholder that stands alone may supply one whole `name=value` pair.
                None if token.is_some_and(Span::has_only_values) => {
                    let (name, value) = name.split_once('=').unwrap_or((name, ""));
                    (name, Filled::of_value(value))
                }
                None => (name, Filled::default()),
            };
            settings.insert(name.to_ascii_lowercase(), SettingValue(value));
        }
        Self { by_name: settings, ..Self::default() }
    }

    /// Adds the user's own choices, which replace the values from the policy.
    pub(crate) fn choose(&mut self, choices: SpamChoices) {
        for (name, score) in choices.thresholds() {
            if let Some(score) = score {
                self.user_thresholds
                    .push((name, SettingValue(Filled::of_value(&score.to_string()))));
            }
        }
        self.choices = Some(Arc::new(choices));
    }

    /// Drops the entries of the sender lists that concern none of these senders, so that users
    /// whose lists make no difference to a message have equal settings.
    pub(crate) fn narrow(&mut self, senders: &[&str]) {
        let Some(choices) = self.choices.take() else { return };
        let narrowed = choices.restricted_to(senders);
        if narrowed != SpamChoices::default() {
            self.choices = Some(Arc::new(narrowed));
        }
    }

    pub(crate) fn get(&self, name: &str) -> Option<&str> {
        self.value(name).map(Filled::shown)
    }

    /// Like [`Self::get`], for a template, in which written text may act as syntax.
    pub(crate) fn value(&self, name: &str) -> Option<&Filled> {
        if let Some((_, value)) = self.user_thresholds.iter().find(|(known, _)| *known == name) {
            return Some(&value.0);
        }
        self.by_name.get(name).map(|value| &value.0)
    }
}

impl Meaning for Settings {
    fn read(text: Span<'_>) -> Result<Self, Misfit> {
        Ok(Self::parse(text))
    }
}

/// Shows the values from the policy.
impl fmt::Display for Settings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let settings = self.by_name.iter().map(|(name, value)| format!("{name}={}", value.shown()));
        f.write_str(&settings.collect::<Vec<_>>().join(" "))
    }
}

/// Returns the words of a text, with `None` for each `=`. An empty value is a word too.
fn tokens(text: Span<'_>) -> Vec<Option<Span<'_>>> {
    let mut tokens = Vec::new();
    for word in text.split(&[' ', '\t', ',', ';', '\n']) {
        for (index, part) in word.split(&['=']).enumerate() {
            if index > 0 {
                tokens.push(None);
            }
            if part.written() != Some("") {
                tokens.push(Some(part));
            }
        }
    }
    tokens
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn texts_of_people_are_read() {
        let settings = Settings::parse("reject=15 junk=5 Reject = 8,filter= no; quiet");
        for (name, value) in [("reject", "8"), ("junk", "5"), ("filter", "no"), ("quiet", "")] {
            assert_eq!(settings.get(name), Some(value), "{name}");
        }
        assert_eq!(Settings::parse("junk =5"), Settings::parse("junk=5"));
        assert_eq!(Settings::parse(" = , =="), Settings::default());
    }

    proptest::proptest! {
        #[test]
        fn arbitrary_text_does_not_panic(text in "[a= ,]{0,12}") {
            Settings::parse(text.as_str());
        }
    }
}
