//! Says for each parameter of Postfix how much it matters if the translation leaves it out.
//!
//! The data is in `parameters.txt`. Each of its sections has a line `[class] text`, followed by
//! the exact names of the parameters to which that review applies.

use std::{collections::HashMap, sync::LazyLock};

const TEXT: &str = include_str!("parameters.txt");

static REVIEWS: LazyLock<HashMap<&str, Review>> = LazyLock::new(|| entries().collect());

/// The consequence of a value that the translation has not read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Class {
    /// It has no effect in `main.cf`, because the feature that would read it is not in use.
    Translated,
    Harmless,
    /// One of the differences that the guide lists. They apply to the default too.
    Different,
    /// The policy behaves like the default, and like no other value.
    Attention,
}

/// The assessment of a parameter that the translation leaves out.
#[derive(Clone, Copy, Debug)]
pub(super) struct Review {
    pub(super) class: Class,
    /// The advice, or for [`Class::Different`] the subject in the guide.
    pub(super) text: &'static str,
}

/// Parses `parameters.txt` into pairs of a parameter (`name` or `name=value`) and its review.
pub(super) fn entries() -> impl Iterator<Item = (&'static str, Review)> {
    TEXT.split("\n[").skip(1).flat_map(|section| {
        let (head, names) = section.split_once('\n').unwrap_or_default();
        let (class, text) = head.split_once("] ").unwrap_or_default();
        let class = match class {
            "translated" => Class::Translated,
            "harmless" => Class::Harmless,
            "different" => Class::Different,
            _ => Class::Attention,
        };
        names.split_whitespace().map(move |name| (name, Review { class, text }))
    })
}

/// Returns the review of this value of a parameter, or else that of all its values.
pub(super) fn review(name: &str, value: &str) -> Option<Review> {
    REVIEWS.get(format!("{name}={value}").as_str()).or_else(|| REVIEWS.get(name)).copied()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::read::parameters::DEFAULTS;

    #[test]
    fn each_parameter_is_reviewed_once() {
        for (name, _) in DEFAULTS.lines().filter_map(|line| line.split_once('=')) {
            assert!(REVIEWS.contains_key(name), "{name} is not in parameters.txt");
        }
        assert_eq!(entries().count(), REVIEWS.len());
    }

    #[test]
    fn guide_lists_each_difference() {
        let guide = include_str!("../../../../../docs/reference/postfix.md");
        let list = guide.split_once("## Known differences").unwrap().1;
        for (name, review) in entries().filter(|(_, review)| review.class == Class::Different) {
            assert!(list.contains(&format!("\n| {} |", review.text)), "{name}: {review:?}");
        }
    }
}
