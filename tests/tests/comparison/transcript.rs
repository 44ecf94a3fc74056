//! All that can be seen of a run from outside.

use std::collections::BTreeMap;

use serde::Deserialize;

use crate::reading::ADDITION;

/// The kinds of observations.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Place {
    /// The commands of a client, and the node's replies.
    Replies,
    /// The recipients of a message and of its reports, and those for whom it waits, with the reasons.
    Fate,
    /// The commands and the content that a next hop or a program has got.
    Copy,
    /// The content that a scanner has got of an accepted message.
    Scan,
    /// The envelopes that a next hop has got without content: callouts, and those that it has refused.
    Envelopes,
    /// The exit code of an operator's command.
    Command,
    /// The first bytes that the node has sent to a server with TLS, and its HTTP requests.
    Tls,
    /// The answer of `route --offline`.
    Route,
    /// The replies of `session --offline`.
    Session,
    /// The exit code and the findings of `policy check`.
    Check,
    /// The colour of the verdict.
    Verdict,
    /// The alerts that fire.
    Alerts,
    /// The answers of the web pages.
    Pages,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Key {
    /// The position of the step of the work that has caused the observation.
    pub(crate) step: usize,
    pub(crate) place: Place,
    /// The receiver, if the place has several.
    pub(crate) receiver: String,
}

/// The lines of each observation, with their ids, times and signatures masked.
#[derive(Default)]
pub(crate) struct Transcript {
    pub(crate) observations: BTreeMap<Key, Vec<String>>,
    /// The copies once more, as a mail program shows them.
    pub(crate) readings: BTreeMap<Key, Vec<String>>,
}

impl Transcript {
    pub(crate) fn lines(&mut self, step: usize, place: Place, receiver: &str) -> &mut Vec<String> {
        self.observations.entry(Key { step, place, receiver: receiver.to_owned() }).or_default()
    }

    pub(crate) fn has_addition(&self, key: &Key) -> bool {
        self.readings.get(key).into_iter().flatten().any(|line| line.starts_with(ADDITION))
    }

    /// Counts the steps that have a line with this text in a place.
    pub(crate) fn count(&self, place: Place, text: &str) -> usize {
        let observations = self.observations.iter().filter(|(key, _)| key.place == place);
        observations.filter(|(_, lines)| lines.iter().any(|line| line.contains(text))).count()
    }

    pub(crate) fn text(&self) -> String {
        let mut text = String::new();
        for (Key { step, place, receiver }, lines) in &self.observations {
            text += &format!("=== step {step}: {place:?} {receiver}\n{}\n", lines.join("\n"));
        }
        text
    }
}
