//! Shows what a new version does to existing mail, and the grace period that follows.

use ppsw_proto::control::{ImpactCounts, PushImpact, StandingRule};
use serde_json::{Value, json};

use crate::age::rfc3339;

pub(crate) fn print(impact: &PushImpact, has_grace: bool) {
    let queued = impact.queued.unwrap_or_default();
    let recent = impact.recent.unwrap_or_default();
    let share = |of_queued: u64, of_recent: u64| {
        format!(
            "{of_queued} of {} queued and {of_recent} of {} recently accepted recipients",
            queued.checked, recent.checked
        )
    };
    if queued.checked + recent.checked > 0 {
        say!("it newly refuses {}", share(queued.refused, recent.refused));
    }
    impact.examples.iter().for_each(|example| say!("  {example}"));
    if queued.rerouted + recent.rerouted > 0 {
        say!("it changes the route of {}", share(queued.rerouted, recent.rerouted));
    }
    if queued.partial || recent.partial {
        say!("these are samples: there is more mail than was checked");
    }
    impact.gaps.iter().for_each(|gap| say!("not checked: {gap}"));
    if queued.refused + recent.refused > 0 && !has_grace {
        say!("these failures are permanent at once: `ppswctl soft-bounce` can defer them");
    }
}

pub(crate) fn to_json(impact: &PushImpact) -> Value {
    let counts = |counts: Option<ImpactCounts>| {
        let ImpactCounts { checked, refused, rerouted, partial } = counts.unwrap_or_default();
        json!({ "checked": checked, "refused": refused, "rerouted": rerouted, "partial": partial })
    };
    json!({
        "queued": counts(impact.queued),
        "recent": counts(impact.recent),
        "examples": impact.examples,
        "not_checked": impact.gaps,
    })
}

pub(crate) fn grace_text(rule: &StandingRule) -> String {
    let grace = rule.grace.unwrap_or_default();
    let undo = match grace.baseline {
        0 => "a corrected push".to_owned(),
        version => format!("`ppswctl tables rollback {version}`"),
    };
    format!(
        "failures that version {} causes are deferred until {}: {undo} saves the mail, and \
         `ppswctl queue cancel {}` lets it fail now",
        grace.version,
        rfc3339(rule.until_ms).as_str().unwrap_or("-"),
        rule.id
    )
}

pub(crate) fn grace_json(rule: &StandingRule) -> Value {
    let grace = rule.grace.unwrap_or_default();
    json!({
        "rule": rule.id,
        "version": grace.version,
        "baseline": grace.baseline,
        "since": rfc3339(rule.since_ms),
        "until": rfc3339(rule.until_ms),
    })
}
