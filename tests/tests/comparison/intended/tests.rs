//! Checks the reasons in `intended.toml`, and what an entry covers.

use std::fs;

use super::{Difference, Intended, Place, Reason};
use crate::{release::repository, transcript::Key};

/// A shorter quotation would not identify a line of its page.
const QUOTATION_WORDS_MIN: usize = 6;

const EXAMPLE: &str = r#"
    [[correction]]
    releases = []
    changelog = ""
    harm = "untrue"
    why = ""
    keeps = ""
    replacement = [{ place = "replies", old = "OK", new = "Fine" }]
    change = [{ work = ["RCPT …+…"], places = ["replies", "fate"], old = ["250 …"], new = ["550 …"] }]

    [[option]]
    releases = []
    changelog = ""
    replacement = [{ place = "replies", old = "250", new = "252" }]
"#;

fn difference(place: Place, old: &str, new: &str) -> Difference {
    Difference {
        key: Key { step: 0, place, receiver: String::new() },
        context: String::new(),
        old: old.lines().map(str::to_owned).collect(),
        new: new.lines().map(str::to_owned).collect(),
    }
}

fn covers(step: &str, place: Place, old: &str, new: &str) -> bool {
    let intended = Intended::parse(EXAMPLE).unwrap();
    intended.covers(&difference(place, old, new), &[step.to_owned()], false)
}

fn in_one_line(text: &str) -> String {
    text.split_whitespace().collect::<Vec<_>>().join(" ")
}

#[test]
fn every_entry_quotes_what_users_are_told() {
    for entry in Intended::load().entries {
        let (page, quotation) = entry.reason.quotation();
        assert!(
            quotation.split_whitespace().count() >= QUOTATION_WORDS_MIN,
            "expected at least {QUOTATION_WORDS_MIN} words, found {quotation:?}; quote more"
        );
        let text = fs::read_to_string(repository().join(page)).unwrap();
        assert!(
            in_one_line(&text).contains(&in_one_line(quotation)),
            "{page} lacks {quotation:?}; correct the quotation in intended.toml, or remove the entry"
        );
    }
}

#[test]
fn every_entry_is_for_releases_that_are_compared() {
    let script = fs::read_to_string(repository().join("tests/run")).unwrap();
    let compared = script.lines().find(|line| line.starts_with("comparable=(")).unwrap();
    for entry in Intended::load().entries {
        let (_, quotation) = entry.reason.quotation();
        assert!(
            !entry.releases.is_empty() && entry.releases.iter().all(|one| compared.contains(one)),
            "expected some of {compared} for {quotation:?}, found {:?}; remove an entry whose \
             releases are no longer compared",
            entry.releases
        );
    }
}

#[test]
fn every_correction_explains_its_harm_and_names_a_test() {
    for entry in Intended::load().entries {
        let Reason::Correction(correction) = entry.reason else { continue };
        let quotation = correction.changelog;
        assert!(
            correction.why.ends_with('.') && correction.why != quotation,
            "expected a sentence about the harm of the old result in `why` of {quotation:?}"
        );
        let keeps = correction.keeps;
        let (file, function) = keeps.split_once("::").unwrap_or_default();
        let source = fs::read_to_string(repository().join(file)).unwrap_or_default();
        let before = source.split_once(&format!("fn {function}(")).map(|(before, _)| before);
        let attributes = before.and_then(|text| text.rsplit("\n\n").next()).unwrap_or_default();
        assert!(
            attributes.contains("#[test]") || attributes.contains("#[tokio::test"),
            "expected a test as FILE::FUNCTION in `keeps` of {quotation:?}, found {keeps:?}"
        );
    }
}

#[test]
fn a_wording_only_adds_words() {
    for entry in Intended::load().entries {
        let Reason::Wording(wording) = &entry.reason else { continue };
        let only_adds = entry.replacement.iter().all(|one| one.new.starts_with(&one.old));
        let has_other_forms = entry.change.len() + entry.field.len() + entry.addition.len() > 0;
        assert!(
            only_adds && !has_other_forms,
            "expected only replacements that add words in {:?}; make it a correction or an option",
            wording.changelog
        );
    }
}

#[test]
fn a_correction_needs_one_of_the_harms_and_a_test() {
    for (old, new) in [("harm = \"untrue\"", ""), ("untrue", "ugly"), ("keeps = \"\"", "")] {
        assert!(Intended::parse(&EXAMPLE.replace(old, new)).is_err(), "{old} became {new}");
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
fn an_option_covers_only_the_new_version_of_a_policy() {
    let intended = Intended::parse(EXAMPLE).unwrap();
    let difference = difference(Place::Replies, "250 Yes", "252 Yes");
    assert!(intended.covers(&difference, &[], true));
    assert!(!intended.covers(&difference, &[], false));
}

#[test]
fn only_mail_that_was_let_in_or_misrouted_may_be_refused_silently() {
    let refusal = difference(Place::Replies, "250 OK", "550 No");
    for (harm, is_covered) in [("untrue", false), ("let-in", true), ("misrouted", true)] {
        let intended = Intended::parse(&EXAMPLE.replace("untrue", harm)).unwrap();
        let found = intended.for_silent_refusals().covers(&refusal, &["RCPT a+x".into()], false);
        assert_eq!(found, is_covered, "{harm}");
    }
}

#[test]
fn an_entry_that_names_a_new_fate_does_not_cover_a_loss() {
    assert!(covers("RCPT a+x", Place::Fate, "250 OK", "550 No"));
    assert!(!covers("RCPT a+x", Place::Fate, "250 OK", ""));
}

#[test]
fn a_broad_entry_is_refused() {
    let intended = Intended::parse(EXAMPLE).unwrap();
    let mut steps = vec!["RCPT a".to_owned(); 9];
    steps.push("RCPT a+x".to_owned());
    assert_eq!(intended.check_breadth(&steps), Ok(()));
    steps.push("RCPT b+x".to_owned());
    assert!(intended.check_breadth(&steps).unwrap_err().contains("selects 2 of 11"));
}
