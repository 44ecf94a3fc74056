//! Shows how a new version of the policy and its tables affects existing mail.

use std::fmt;

use ppsw_proto::control::{ImpactCounts, PushImpact, RevivedAccess};
use serde::Serialize;

/// How a new version treats the queued and the recently accepted recipients.
#[derive(Serialize)]
pub(crate) struct Impact<'a> {
    queued: Counts,
    recent: Counts,
    examples: &'a [String],
    not_checked: &'a [String],
    /// Whether a grace period defers the new failures.
    #[serde(skip)]
    has_grace: bool,
}

impl<'a> Impact<'a> {
    pub(crate) fn new(impact: &'a PushImpact, has_grace: bool) -> Self {
        Self {
            queued: Counts::new(impact.queued.unwrap_or_default()),
            recent: Counts::new(impact.recent.unwrap_or_default()),
            examples: &impact.examples,
            not_checked: &impact.gaps,
            has_grace,
        }
    }

    /// Formats two numbers as shares of the recipients that were checked.
    fn format_shares(&self, queued: u64, recent: u64) -> String {
        format!(
            "{queued} of {} queued and {recent} of {} recently accepted recipients",
            self.queued.checked, self.recent.checked
        )
    }
}

impl fmt::Display for Impact<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { queued, recent, .. } = self;
        if queued.checked + recent.checked > 0 {
            writeln!(f, "it newly refuses {}", self.format_shares(queued.refused, recent.refused))?;
        }
        for example in self.examples {
            writeln!(f, "  {example}")?;
        }
        if queued.rerouted + recent.rerouted > 0 {
            writeln!(
                f,
                "it changes the route of {}",
                self.format_shares(queued.rerouted, recent.rerouted)
            )?;
        }
        if queued.withheld > 0 {
            writeln!(
                f,
                "it makes {} of {} queued recipients wait, because their addresses belong to other \
                 people now: if it is the same person, run `ppswctl user restore NAME`",
                queued.withheld, queued.checked
            )?;
        }
        if queued.partial || recent.partial {
            writeln!(f, "these are samples: there is more mail than was checked")?;
        }
        for gap in self.not_checked {
            writeln!(f, "not checked: {gap}")?;
        }
        if queued.refused + recent.refused > 0 && !self.has_grace {
            writeln!(
                f,
                "these failures are permanent at once: `ppswctl soft-bounce` can defer them"
            )?;
        }
        Ok(())
    }
}

/// The number of recipients that were checked, and of those that the new version affects.
#[derive(Serialize)]
struct Counts {
    checked: u64,
    refused: u64,
    rerouted: u64,
    /// Recipients whose mail will wait, because their addresses now belong to other people.
    #[serde(skip_serializing_if = "is_zero")]
    withheld: u64,
    /// Whether only a sample of the recipients was checked.
    partial: bool,
}

impl Counts {
    fn new(counts: ImpactCounts) -> Self {
        Self {
            checked: counts.checked,
            refused: counts.refused,
            rerouted: counts.rerouted,
            withheld: counts.withheld,
            partial: counts.partial,
        }
    }
}

const fn is_zero(count: &u64) -> bool {
    *count == 0
}

/// The passwords, rights and relay networks that a rollback brings back.
#[derive(Serialize)]
pub(crate) struct Revived<'a> {
    items: &'a [String],
    /// The number of further items that are not listed.
    omitted: u64,
}

impl<'a> Revived<'a> {
    pub(crate) fn new(revived: &'a RevivedAccess) -> Self {
        Self { items: &revived.items, omitted: revived.omitted }
    }
}

impl fmt::Display for Revived<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for item in self.items {
            writeln!(f, "  {item}")?;
        }
        if self.omitted > 0 {
            writeln!(f, "  and {} more, which `ppswctl tables diff` shows", self.omitted)?;
        }
        Ok(())
    }
}
