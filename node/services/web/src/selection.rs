//! Converts the console's form for selecting queued messages to a queue filter, a link, a
//! description in words, or the arguments of `ppswctl queue`. It does no I/O.

use ppsw_base::{
    MessageId,
    units::{millis, parse_duration},
};
use ppsw_interface::{Cause, Pattern};
use ppsw_proto::control::QueueFilter;
use url::form_urlencoded::Serializer;

use crate::{entry::Problem, form::Form};

/// The fields that have the names and the meanings of the options of `ppswctl queue`.
const FILTER_FIELDS: [&str; 10] = [
    "sender",
    "recipient",
    "domain",
    "final-domain",
    "user",
    "client",
    "state",
    "cause",
    "age",
    "node",
];

/// The other fields that determine which list, and which page of it, is shown.
const VIEW_FIELDS: [&str; 3] = ["ids", "by", "after"];

/// A form or a URL query, read as a selection of queued messages.
#[derive(Clone, Copy)]
pub(crate) struct Selection<'a>(pub(crate) &'a Form);

impl<'a> Selection<'a> {
    pub(crate) fn get(self, field: &str) -> &'a str {
        self.0.get(field).trim()
    }

    /// Returns the names and values of those `fields` that are not empty.
    fn filled_fields(
        self,
        fields: &'static [&'static str],
    ) -> impl Iterator<Item = (&'static str, &'a str)> {
        fields
            .iter()
            .map(move |field| (*field, self.get(field)))
            .filter(|(_, value)| !value.is_empty())
    }

    /// Returns the fields that lead back to the same list.
    pub(crate) fn place(self) -> impl Iterator<Item = (&'static str, &'a str)> {
        self.filled_fields(&FILTER_FIELDS).chain(self.filled_fields(&VIEW_FIELDS))
    }

    /// Returns the query for the same list, with some fields changed.
    pub(crate) fn query(self, changes: &[(&str, &str)]) -> String {
        let kept =
            self.place().filter(|(field, _)| changes.iter().all(|(changed, _)| changed != field));
        let new = changes.iter().filter(|(_, value)| !value.is_empty());
        Serializer::new(String::new()).extend_pairs(kept).extend_pairs(new).finish()
    }

    /// Returns the messages that are ticked, or else those that were typed into the filter.
    fn ids(self) -> Vec<&'a str> {
        if self.0.has("id") {
            return self.0.all("id").collect();
        }
        self.get("ids").split_whitespace().collect()
    }

    /// Returns the arguments of `ppswctl queue` that select the same messages.
    pub(crate) fn arguments(self) -> Vec<String> {
        let mut words: Vec<String> = self.ids().into_iter().map(shell_word).collect();
        for (option, value) in self.filled_fields(&FILTER_FIELDS) {
            // Without `=`, a value that begins with a minus would be taken for another option.
            let separator = if value.starts_with('-') { '=' } else { ' ' };
            words.push(format!("--{option}{separator}{}", shell_word(value)));
        }
        words
    }

    /// Describes each condition as a phrase and a value, such as "that is from" and an address.
    /// The value is empty if the phrase is complete without one.
    pub(crate) fn conditions(self) -> Vec<(&'static str, String)> {
        let ids = self.ids();
        let mut conditions = Vec::new();
        if !ids.is_empty() {
            conditions.push(("that is one of", ids.join(", ")));
        }
        for (option, value) in self.filled_fields(&FILTER_FIELDS) {
            let (phrase, value) = describe_condition(option, value);
            conditions.push((phrase, value.to_owned()));
        }
        conditions
    }

    /// Returns the user who can be locked together with an action. There is none if mail is
    /// selected by its state or cause, because a lock changes both.
    pub(crate) fn lockable_user(self) -> Option<&'a str> {
        let user = self.get("user");
        let is_one_user = !user.is_empty() && user != Pattern::NOBODY && !user.contains('*');
        let survives_lock = self.get("state").is_empty() && self.get("cause").is_empty();
        if is_one_user && survives_lock { Some(user) } else { None }
    }

    /// Returns the filter for the queue, or the problem with each invalid field.
    pub(crate) fn filter(self) -> Result<QueueFilter, Vec<Problem>> {
        let mut filter = QueueFilter::default();
        let mut problems = Vec::new();
        for (field, value) in self.filled_fields(&FILTER_FIELDS) {
            if let Err(why) = set_condition(field, value, &mut filter) {
                problems.push(Problem::new(field, why));
            }
        }

        filter.ids = self.ids().into_iter().map(str::to_owned).collect();
        if filter.ids.iter().any(|id| id.parse::<MessageId>().is_err()) {
            problems.push(Problem::new(
                "ids",
                "expected ids like 1vN3kq-000001-02, with spaces between them",
            ));
        }
        if problems.is_empty() { Ok(filter) } else { Err(problems) }
    }
}

/// The meaning of the field `age`, with the duration after its sign.
enum AgeLimit<'a> {
    YoungerThan(&'a str),
    OlderThan(&'a str),
}

impl<'a> AgeLimit<'a> {
    fn read(value: &'a str) -> Self {
        if let Some(age) = value.strip_prefix('-') {
            return Self::YoungerThan(age);
        }
        Self::OlderThan(value.strip_prefix('+').unwrap_or(value))
    }
}

/// Returns the phrase for one of the [`FILTER_FIELDS`], and the value to show after it.
fn describe_condition<'a>(field: &str, value: &'a str) -> (&'static str, &'a str) {
    match (field, value) {
        ("sender", Pattern::NOBODY) => ("that is a bounce", ""),
        ("sender", _) => ("that is from", value),
        ("recipient", _) => ("that is for", value),
        ("domain", _) => ("that is for the domain", value),
        ("final-domain", _) => ("whose final address is in the domain", value),
        ("user", Pattern::NOBODY) => ("that was sent without a login", ""),
        ("user", _) => ("that was sent with the login", value),
        ("client", _) => ("that came from the client", value),
        ("state", "queued") => ("that is not held", ""),
        ("state", _) => ("that is", value),
        ("cause", _) => ("that waits for the reason", value),
        ("node", _) => ("that is delivered by node", value),
        // Only `age` is left.
        _ => match AgeLimit::read(value) {
            AgeLimit::YoungerThan(age) => ("that is younger than", age),
            AgeLimit::OlderThan(age) => ("that is older than", age.trim_start_matches('+')),
        },
    }
}

/// Sets the condition of one of the [`FILTER_FIELDS`], or passes on the complaint of its parser.
fn set_condition(field: &str, value: &str, filter: &mut QueueFilter) -> Result<(), String> {
    match field {
        "sender" => filter.sender = Some(Pattern::sender(value)?.text().to_owned()),
        "recipient" => filter.recipient = Some(Pattern::recipient(value)?.text().to_owned()),
        "domain" => filter.domain = Some(Pattern::domain(value)?.text().to_owned()),
        "final-domain" => filter.final_domain = Some(Pattern::domain(value)?.text().to_owned()),
        "user" => filter.user = Some(Pattern::user_or_nobody(value)?.text().to_owned()),
        "client" => filter.client = Some(Pattern::client(value)?.text().to_owned()),
        "state" => filter.state = Some(value.to_owned()),
        "cause" => filter.cause = Some(value.parse::<Cause>()?.to_string()),
        "node" => filter.node = value.parse().map_err(|_| "expected the number of a node")?,
        // Only `age` is left.
        _ => match AgeLimit::read(value) {
            AgeLimit::YoungerThan(age) => filter.younger_than_ms = Some(parse_age_ms(age)?),
            AgeLimit::OlderThan(age) => filter.older_than_ms = Some(parse_age_ms(age)?),
        },
    }
    Ok(())
}

fn parse_age_ms(text: &str) -> Result<u64, &'static str> {
    let age =
        parse_duration(text).map_err(|_| "expected an age like 2h, or -5m for younger messages")?;
    Ok(millis(age))
}

/// Quotes a text for a shell, if it needs that. Strangers choose the senders that end up in
/// commands.
pub(crate) fn shell_word(text: &str) -> String {
    if !text.is_empty() && text.chars().all(|c| c.is_ascii_alphanumeric() || "@.-_+/:".contains(c))
    {
        return text.to_owned();
    }
    format!("'{}'", text.replace('\'', r"'\''"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn form_becomes_a_filter_a_link_and_a_command() {
        let form = Form::parse(
            b"sender=+o'n`id`%40x.example&age=-5m&domain=&by=sender&after=1&key=secret",
        );
        let selection = Selection(&form);
        assert_eq!(selection.arguments(), [r"--sender 'o'\''n`id`@x.example'", "--age=-5m"]);
        assert_eq!(
            selection.query(&[("sender", "<>"), ("after", "")]),
            "age=-5m&by=sender&sender=%3C%3E"
        );
        let filter = selection.filter().ok().unwrap();
        assert_eq!((filter.younger_than_ms, filter.domain), (Some(300_000), None));
    }

    #[test]
    fn mistake_never_selects_more() {
        for form in ["age=soon", "node=two", "cause=bad", "ids=x", "id=", "domain=a@b.example"] {
            assert!(Selection(&Form::parse(form.as_bytes())).filter().is_err(), "{form}");
        }
    }
}
