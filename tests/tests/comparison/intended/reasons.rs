//! The reasons for which a result may differ from that of a release.

use serde::Deserialize;

/// The ways in which an old result can have been wrong.
#[derive(Clone, Copy, Debug, PartialEq, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum Harm {
    Lost,
    Misrouted,
    Withheld,
    Refused,
    LetIn,
    Untrue,
}

pub(super) enum Reason {
    Correction(Correction),
    Option(NewOption),
    Wording(Wording),
    Regression(Regression),
}

/// The old result did harm.
#[derive(Deserialize)]
pub(super) struct Correction {
    pub(super) changelog: String,
    pub(super) harm: Harm,
    /// A sentence that says who was harmed, and how.
    pub(super) why: String,
    /// The test in which the nearest correct behaviour stays as it was, as `FILE::FUNCTION`.
    pub(super) keeps: String,
}

/// Only the new version of a policy behaves differently.
#[derive(Deserialize)]
pub(super) struct NewOption {
    pub(super) changelog: String,
}

/// A text for people has gained some words at its end.
#[derive(Deserialize)]
pub(super) struct Wording {
    pub(super) changelog: String,
}

/// The old result was right, and this build has not been repaired yet.
#[derive(Deserialize)]
pub(super) struct Regression {
    pub(super) known_problem: String,
}

impl Reason {
    /// Returns the page that tells users about the difference, and a quotation from it.
    pub(super) fn quotation(&self) -> (&'static str, &str) {
        match self {
            Self::Correction(Correction { changelog, .. })
            | Self::Option(NewOption { changelog })
            | Self::Wording(Wording { changelog }) => ("CHANGELOG.md", changelog),
            Self::Regression(Regression { known_problem }) => {
                ("docs/known-problems.md", known_problem)
            }
        }
    }

    /// Whether mail that was delivered may fail for this reason, although nothing warns the site.
    pub(super) fn excuses_silent_refusal(&self) -> bool {
        match self {
            Self::Correction(correction) => {
                matches!(correction.harm, Harm::LetIn | Harm::Misrouted)
            }
            Self::Regression(_) => true,
            Self::Option(_) | Self::Wording(_) => false,
        }
    }
}
