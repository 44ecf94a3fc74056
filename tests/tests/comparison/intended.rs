//! The changes since the last release that are intended. `intended.toml` describes their forms.

use regex::Regex;
use serde::Deserialize;

use crate::{differences::Difference, transcript::Place};

/// An entry with patterns may select at most this share of the steps of a site.
const SELECTED_PERCENT_MAX: usize = 10;

/// A shorter quotation would not identify a line of the changelog.
const QUOTATION_WORDS_MIN: usize = 6;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Intended {
    #[serde(default)]
    replacement: Vec<Replacement>,
    #[serde(default)]
    change: Vec<Change>,
    #[serde(default)]
    field: Vec<Field>,
    #[serde(default)]
    addition: Vec<Addition>,
}

/// The new policy adds header fields. This can hide nothing else, so it may select any amount of work.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Field {
    changelog: String,
    work: Vec<Pattern>,
    names: Vec<String>,
}

/// These banners, disclaimers and footers are written into a body in another way.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Addition {
    changelog: String,
    texts: Vec<String>,
}

/// A fixed text has become another. This can hide nothing else, so it may apply to all work.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Replacement {
    changelog: String,
    place: Place,
    old: String,
    new: String,
}

/// Some work has another result.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Change {
    changelog: String,
    /// Each of these must occur in the description of the step.
    work: Vec<Pattern>,
    #[serde(default)]
    own_policy: bool,
    places: Vec<Place>,
    /// Each line that has gone or come must match one of these.
    old: Vec<Pattern>,
    new: Vec<Pattern>,
}

/// A whole line, in which `…` stands for any text.
#[derive(Deserialize)]
#[serde(from = "String")]
struct Pattern(Regex);

impl From<String> for Pattern {
    fn from(text: String) -> Self {
        Self(Regex::new(&format!("(?mi)^{}$", regex::escape(&text).replace('…', ".*"))).unwrap())
    }
}

impl Intended {
    pub(crate) fn load() -> Self {
        toml::from_str(include_str!("intended.toml")).unwrap_or_else(|error| panic!("{error}"))
    }

    pub(crate) fn additions(&self) -> Vec<String> {
        self.addition.iter().flat_map(|entry| entry.texts.clone()).collect()
    }

    /// Refuses entries that select too many of these descriptions of steps.
    pub(crate) fn check_breadth(&self, steps: &[String]) -> Result<(), String> {
        for change in &self.change {
            let selected = steps.iter().filter(|step| change.selects(step)).count();
            if selected * 100 > steps.len() * SELECTED_PERCENT_MAX {
                return Err(format!(
                    "the entry for {:?} may select {SELECTED_PERCENT_MAX} % of the steps, but \
                     selects {selected} of {}; make its `work` narrower",
                    change.changelog,
                    steps.len()
                ));
            }
        }
        Ok(())
    }

    /// Whether the entries explain all lines of a difference, which one of these steps has caused.
    pub(crate) fn covers(
        &self,
        difference: &Difference,
        causes: &[String],
        is_own_policy: bool,
    ) -> bool {
        let place = difference.key.place;
        let mut replaced = difference.old.join("\n");
        for replacement in self.replacement.iter().filter(|entry| entry.place == place) {
            replaced = replaced.replace(&replacement.old, &replacement.new);
        }
        if replaced == difference.new.join("\n") && replaced != difference.old.join("\n") {
            return true;
        }
        if is_own_policy && self.field.iter().any(|field| field.covers(difference, causes)) {
            return true;
        }
        let loses_mail = place == Place::Fate && difference.new.len() < difference.old.len();
        let mut old = Vec::new();
        let mut new = Vec::new();
        for change in self.change.iter().filter(|entry| entry.places.contains(&place)) {
            let applies = is_own_policy || !change.own_policy;
            let allows_loss = change.new.is_empty();
            if applies
                && (allows_loss || !loses_mail)
                && causes.iter().any(|step| change.selects(step))
            {
                old.extend(&change.old);
                new.extend(&change.new);
            }
        }
        all_match(&difference.old, &old) && all_match(&difference.new, &new)
    }
}

impl Field {
    fn covers(&self, difference: &Difference, causes: &[String]) -> bool {
        let is_selected =
            causes.iter().any(|step| self.work.iter().all(|pattern| pattern.0.is_match(step)));
        let mut first_lines =
            difference.new.iter().filter(|line| !line.starts_with('\t')).peekable();
        is_selected
            && difference.key.place == Place::Copy
            && difference.old.is_empty()
            && first_lines.peek().is_some()
            && first_lines
                .all(|line| self.names.iter().any(|name| line.starts_with(&format!("{name}:"))))
    }
}

impl Change {
    fn selects(&self, step: &str) -> bool {
        self.work.iter().all(|pattern| pattern.0.is_match(step))
    }
}

fn all_match(lines: &[String], patterns: &[&Pattern]) -> bool {
    lines.iter().all(|line| patterns.iter().any(|pattern| pattern.0.is_match(line)))
}

#[cfg(test)]
mod tests {
    use super::{Difference, Intended, Place, QUOTATION_WORDS_MIN};
    use crate::{release::repository, transcript::Key};

    const EXAMPLE: &str = r#"
        replacement = [{ changelog = "", place = "replies", old = "OK", new = "Fine" }]
        change = [{ changelog = "", work = ["RCPT …+…"], places = ["replies", "fate"], old = ["250 …"], new = ["550 …"] }]
    "#;

    fn covers(step: &str, place: Place, old: &str, new: &str) -> bool {
        let difference = Difference {
            key: Key { step: 0, place, receiver: String::new() },
            context: String::new(),
            old: old.lines().map(str::to_owned).collect(),
            new: new.lines().map(str::to_owned).collect(),
        };
        toml::from_str::<Intended>(EXAMPLE).unwrap().covers(&difference, &[step.to_owned()], false)
    }

    fn in_one_line(text: &str) -> String {
        text.split_whitespace().collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn every_entry_quotes_the_newest_section_of_the_changelog() {
        let changelog = std::fs::read_to_string(repository().join("CHANGELOG.md")).unwrap();
        // deploy/release gives this section a date, but the comparison is still with the release before.
        let newest = in_one_line(changelog.split("\n## ").nth(1).unwrap());
        let intended = Intended::load();
        let replacements = intended.replacement.iter().map(|entry| &entry.changelog);
        let changes = intended.change.iter().map(|entry| &entry.changelog);
        let fields = intended.field.iter().map(|entry| &entry.changelog);
        let additions = intended.addition.iter().map(|entry| &entry.changelog);
        for quotation in replacements.chain(changes).chain(fields).chain(additions) {
            assert!(
                quotation.split_whitespace().count() >= QUOTATION_WORDS_MIN,
                "expected at least {QUOTATION_WORDS_MIN} words, found {quotation:?}; quote more"
            );
            assert!(
                newest.contains(&in_one_line(quotation)),
                "the newest section of CHANGELOG.md lacks {quotation:?}; correct the quotation \
                 in intended.toml, or remove the entry if the change has been released"
            );
        }
    }

    #[test]
    fn an_entry_covers_only_what_it_says() {
        assert!(covers("RCPT a", Place::Replies, "250 OK", "250 Fine"));
        assert!(!covers("RCPT a", Place::Replies, "250 OK", "251 Fine"));
        assert!(!covers("RCPT a", Place::Copy, "250 OK", "250 Fine"));
        assert!(covers("MAIL b\nRCPT a+x", Place::Replies, "250 OK", "550 No"));
        assert!(!covers("MAIL b+x\nRCPT a", Place::Replies, "250 OK", "550 No"));
        assert!(!covers("RCPT a+x", Place::Replies, "250 OK", "550 No\n421 Bye"));
    }

    #[test]
    fn an_entry_that_names_a_new_fate_does_not_cover_a_loss() {
        assert!(covers("RCPT a+x", Place::Fate, "250 OK", "550 No"));
        assert!(!covers("RCPT a+x", Place::Fate, "250 OK", ""));
    }

    #[test]
    fn a_broad_entry_is_refused() {
        let intended: Intended = toml::from_str(EXAMPLE).unwrap();
        let mut steps = vec!["RCPT a".to_owned(); 9];
        steps.push("RCPT a+x".to_owned());
        assert_eq!(intended.check_breadth(&steps), Ok(()));
        steps.push("RCPT b+x".to_owned());
        assert!(intended.check_breadth(&steps).unwrap_err().contains("selects 2 of 11"));
    }
}
