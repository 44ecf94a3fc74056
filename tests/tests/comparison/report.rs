//! Presents differences to a person: those of one kind together, with the work that has caused them.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::LazyLock,
};

use regex::Regex;

use crate::{differences::Difference, transcript::Place};

/// The limits for the example of a kind. The transcripts have the rest.
const LINES_MAX: usize = 20;
const WIDTH_MAX: usize = 240;
const STEPS_MAX: usize = 12;

/// Prints each kind of difference once.
pub(crate) fn print(differences: &[&Difference], descriptions: &[String]) {
    let mut kinds: BTreeMap<_, Vec<&Difference>> = BTreeMap::new();
    for difference in differences {
        kinds.entry(kind(difference)).or_default().push(difference);
    }
    for equal in kinds.values() {
        let example = equal[0];
        let key = &example.key;
        let steps = BTreeSet::from_iter(equal.iter().map(|difference| difference.key.step));
        let first_steps = Vec::from_iter(steps.iter().take(STEPS_MAX));
        println!("\n{:?} in {} steps, first {first_steps:?}", key.place, steps.len());
        print_lines("  work: ", descriptions[key.step].lines());
        let all_work = steps.iter().flat_map(|step| descriptions[*step].lines());
        let mut others = BTreeSet::from_iter(all_work.filter(|line| line.starts_with("operator:")));
        others.retain(|line| !descriptions[key.step].contains(line));
        print_lines("  other work: ", others.into_iter());
        print_lines("  to: ", key.receiver.lines());
        print_lines("  after: ", example.context.lines());
        print_lines("  - ", example.old.iter().map(String::as_str));
        print_lines("  + ", example.new.iter().map(String::as_str));
    }
}

/// Differences are of one kind if only addresses, hosts, subjects and serial numbers distinguish them.
fn kind(difference: &Difference) -> (Place, String) {
    static DETAILS: LazyLock<Regex> = LazyLock::new(|| {
        let address = r"[\w.+=-]*@[\w.-]+";
        let host = r"[\w.-]+:\d+\b";
        Regex::new(&format!(r"(?-u:{address}|{host}|step-no-\d+|^BDAT \d+)|Subject:.*")).unwrap()
    });
    // The character set of a part is a detail, but its type and its name are not.
    let context = difference.context.split_inclusive("charset").next().unwrap_or_default();
    let text = format!("{context}\n{}\n\n{}", difference.old.join("\n"), difference.new.join("\n"));
    (difference.key.place, DETAILS.replace_all(&text, "").into_owned())
}

pub(crate) fn print_lines<'a>(prefix: &str, lines: impl Iterator<Item = &'a str>) {
    let lines = Vec::from_iter(lines);
    for line in lines.iter().take(LINES_MAX) {
        println!("{prefix}{}", String::from_iter(line.chars().take(WIDTH_MAX)));
    }
    if lines.len() > LINES_MAX {
        println!("{prefix}({} more lines)", lines.len() - LINES_MAX);
    }
}
