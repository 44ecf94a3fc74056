//! The outcome for a policy or an envelope, without the words in which a program reports it.

use std::{borrow::Cow, collections::HashSet, sync::LazyLock};

use regex::Regex;
use serde::Deserialize;

/// The word that marks a text of the policy. Such a text must reach the sender as it is.
const OWN_TEXT: &str = "Sorry";

#[derive(Default)]
pub(super) struct Outcome {
    pub(super) facts: Vec<Fact>,
}

pub(super) struct Fact {
    pub(super) fate: Fate,
    text: String,
    /// The program's explanation. It is not compared, but reports show it and entries can match it.
    wording: String,
}

#[derive(Clone, Copy, PartialEq)]
pub(super) enum Fate {
    Delivered,
    /// The mail is refused, deferred, held or discarded.
    Stopped,
    /// The fact is only a detail.
    None,
}

impl Fact {
    pub(super) fn new(fate: Fate, text: &str, wording: &str) -> Self {
        Self { fate, text: text.to_owned(), wording: wording.to_owned() }
    }

    fn failure(text: &str, reason: &str) -> Self {
        if reason.contains(OWN_TEXT) {
            Self::new(Fate::Stopped, &format!("{text}: {reason}"), "")
        } else {
            Self::new(Fate::Stopped, text, reason)
        }
    }

    fn line(&self) -> String {
        if self.wording.is_empty() {
            self.text.clone()
        } else {
            format!("{} ({})", self.text, self.wording)
        }
    }
}

impl Outcome {
    pub(super) fn count(&self, fate: Fate) -> usize {
        self.facts.iter().filter(|fact| fact.fate == fate).count()
    }

    pub(super) fn is_delivered(&self) -> bool {
        self.count(Fate::Delivered) > 0 && self.count(Fate::Stopped) == 0
    }

    /// Whether this outcome stops mail that the old one has delivered.
    pub(super) fn stops_more_than(&self, old: &Self) -> bool {
        let delivers_less = self.count(Fate::Delivered) < old.count(Fate::Delivered);
        let stops_more = self.count(Fate::Stopped) > old.count(Fate::Stopped);
        delivers_less || stops_more && old.is_delivered()
    }

    /// Returns the lines of the facts that the other outcome lacks, or has less often.
    pub(super) fn lines_beyond(&self, other: &Self) -> Vec<String> {
        let mut others = Vec::from_iter(&other.facts);
        let mut lines = Vec::new();
        for fact in &self.facts {
            match others.iter().position(|one| one.text == fact.text) {
                Some(position) => drop(others.remove(position)),
                None => lines.push(fact.line()),
            }
        }
        lines
    }
}

/// The answer of `route --json` for one address.
#[derive(Deserialize)]
pub(super) struct Route {
    targets: Vec<Target>,
}

#[derive(Deserialize)]
struct Target {
    result: String,
    address: String,
    #[serde(default)]
    reason: String,
    #[serde(default)]
    transport: String,
    #[serde(default)]
    hosts: Vec<Host>,
    #[serde(default)]
    command: Vec<String>,
    errors_to: String,
    discards_errors: bool,
}

#[derive(Deserialize)]
struct Host {
    name: String,
    port: u16,
}

impl Route {
    pub(super) fn outcome(&self) -> Outcome {
        Outcome { facts: self.targets.iter().flat_map(Target::facts).collect() }
    }
}

impl Target {
    fn facts(&self) -> Vec<Fact> {
        let mut text = format!("{} <{}>", self.result, plain(&self.address));
        if self.result != "deliver" || self.transport == "discard" {
            return vec![Fact::failure(&text, &self.reason)];
        }
        text += &format!(" by {}", self.transport);
        if !self.hosts.is_empty() {
            let hosts = self.hosts.iter().map(|host| format!("{}:{}", host.name, host.port));
            text += &format!(" to [{}]", Vec::from_iter(hosts).join(" "));
        }
        if !self.command.is_empty() {
            text += &format!(" with {:?}", self.command);
        }
        let mut facts = vec![Fact::new(Fate::Delivered, &text, "")];
        if self.discards_errors || !self.errors_to.is_empty() {
            let text = format!("errors to <{}>", plain(&self.errors_to));
            facts.push(Fact::new(Fate::None, &text, ""));
        }
        facts
    }
}

/// Removes quotes that a local part does not need, because they do not change the mailbox.
fn plain(address: &str) -> Cow<'_, str> {
    static QUOTED_ATOMS: LazyLock<Regex> = LazyLock::new(|| {
        let atom = r#"[^ "(),.:;<>@\[\]\\]+"#;
        Regex::new(&format!(r#"^"({atom}(?:\.{atom})*)"@"#)).unwrap()
    });
    QUOTED_ATOMS.replace(address, "$1@")
}

/// The answer of `session --json` to one command.
#[derive(Deserialize)]
pub(super) struct Exchange {
    pub(super) command: String,
    pub(super) closed: bool,
    reply: Vec<String>,
    stages: Vec<Stage>,
}

#[derive(Deserialize)]
struct Stage {
    rules: Vec<Rule>,
}

#[derive(Deserialize)]
struct Rule {
    effects: Vec<String>,
    verdict: String,
}

/// Returns the effects of the rules on a message, and the reply that decides its fate.
pub(super) fn of_transaction(exchanges: &[Exchange]) -> Outcome {
    let mut facts = Vec::new();
    for exchange in exchanges {
        let stages = exchange.stages.iter();
        facts.extend(stages.flat_map(|stage| &stage.rules).flat_map(Rule::facts));
        let reply = exchange.reply.first().map_or("", String::as_str);
        if reply.starts_with(['4', '5']) {
            return Outcome { facts: vec![refusal(&exchange.command, reply)] };
        }
        if exchange.command == "." {
            facts.push(Fact::new(Fate::Delivered, "accept", ""));
            // A second hold changes nothing.
            let mut seen = HashSet::new();
            facts.retain(|fact| seen.insert(fact.text.clone()));
            return Outcome { facts };
        }
    }
    panic!("expected a refusal or the end of the message")
}

fn refusal(command: &str, reply: &str) -> Fact {
    let verb = command.split(' ').next().filter(|verb| *verb != ".").unwrap_or("DATA");
    let words = Vec::from_iter(reply.splitn(3, [' ', '-']));
    let (codes, wording) = words.split_at(words.len().min(2));
    Fact::failure(&format!("refuse {verb} with {}", codes.join(" ")), &wording.concat())
}

impl Rule {
    fn facts(&self) -> Vec<Fact> {
        let mut facts = Vec::from_iter(self.effects.iter().filter_map(|text| effect(text)));
        if self.verdict == "discard" {
            facts.push(Fact::new(Fate::Stopped, "discard", ""));
        }
        facts
    }
}

/// Returns what a modifier or the entry of an access table does to a message that is accepted.
fn effect(text: &str) -> Option<Fact> {
    // An entry is shown as `TABLE, line NUMBER: KEY ACTION`.
    let entry = text.split_once(", line ").and_then(|(_, entry)| entry.splitn(3, ' ').nth(2));
    let action = entry.unwrap_or(text);
    match action.split([' ', ',']).next()?.to_lowercase().as_str() {
        "hold" => Some(Fact::new(Fate::Stopped, "hold", action)),
        "redirect" if !redirects_to_address(action) => Some(Fact::new(Fate::Stopped, action, "")),
        "redirect" | "bcc" | "add" | "prepend" | "prefix" => {
            Some(Fact::new(Fate::None, action, ""))
        }
        _ => None,
    }
}

/// A node holds a message whose new recipient is not an address.
fn redirects_to_address(text: &str) -> bool {
    static ADDRESS: LazyLock<Regex> =
        LazyLock::new(|| Regex::new(r#"(?i)^redirect (to )?(".*"|[^ "@]+)@[^ "@]+$"#).unwrap());
    ADDRESS.is_match(text)
}

#[cfg(test)]
mod tests {
    use super::{Fact, Fate, Outcome, effect, refusal};

    fn outcome(facts: impl IntoIterator<Item = Fact>) -> Outcome {
        Outcome { facts: Vec::from_iter(facts) }
    }

    fn accepted_with(effects: &[&str]) -> Outcome {
        let effects = effects.iter().filter_map(|text| effect(text));
        outcome(effects.chain([Fact::new(Fate::Delivered, "accept", "")]))
    }

    fn differ(old: &str, new: &str) -> bool {
        let [old, new] = [old, new].map(|reply| outcome([refusal("RCPT TO:<a>", reply)]));
        !new.lines_beyond(&old).is_empty()
    }

    #[test]
    fn codes_and_texts_of_the_policy_count_but_wording_does_not() {
        assert!(!differ("550 5.1.1 Unknown", "550 5.1.1 No such user"));
        assert!(differ("550 5.1.1 Unknown", "550 5.1.3 Unknown"));
        assert!(differ("550 5.1.1 Sorry, anna", "550 5.1.1 Sorry, ben"));
    }

    #[test]
    fn refusals_deferrals_and_holds_stop_mail() {
        let accepted = accepted_with(&[]);
        let deferred = outcome([refusal(".", "451 4.3.0 Later")]);
        let refused = outcome([refusal(".", "550 5.7.1 No")]);
        assert!(deferred.stops_more_than(&accepted));
        assert!(refused.stops_more_than(&accepted));
        assert!(accepted_with(&["access, line 1: a@b HOLD"]).stops_more_than(&accepted));
        assert!(!accepted_with(&["redirect to a@b"]).stops_more_than(&accepted));
        assert!(!refused.stops_more_than(&deferred));
        assert!(!accepted.stops_more_than(&refused));
    }
}
