//! Saves a user's choices about spam.
//!
//! The choices may have changed since the form was opened, for example in the quarantine. Saving is
//! therefore a three-way merge of those that the form has shown (`seen`), those that it submits
//! (`typed`), and those that are stored now (`current`).

use axum::{extract::State, response::Response};
use ppsw_policy::accounts::{SpamChoices, UserPage};

use super::{
    settings::{self, SavedChange, can_tag, may_hold},
    visit::Me,
};
use crate::{
    entry::{Problem, senders},
    error::PageError,
    form::{Form, Posted},
    site::Site,
};

/// The most entries in each of the two lists of senders.
pub(super) const SENDERS_MAX: usize = 200;

/// The highest threshold in points. Only test messages get more.
const THRESHOLD_MAX: i32 = 100;

/// Saves the form. Its hidden field `seen` holds the choices with which it was shown.
pub(crate) async fn change(
    State(site): State<Site>,
    Posted { user, form }: Posted,
) -> Result<Response, PageError> {
    let me = Me::admit(&site, &user, &[UserPage::Spam]).await?;
    let choices = match read_typed_choices(&form) {
        Ok(choices) => SpamChoices { hold: choices.hold.filter(|_| may_hold(&me)), ..choices },
        Err(problems) => return Ok(settings::show(&me, &form, &problems, None).await),
    };
    if let Err(error) = me.enforce_change_limit().await {
        return Ok(settings::show_failure(&me, &form, "accept", error).await);
    }

    // The box `tag` turns on the signing of return paths, by which forged bounces are recognised.
    // If it is untouched, the decision stays with the administrators.
    let wants_tags = form.has("tag");
    let seen_form = Form::parse(form.get("seen").as_bytes());
    let had_tags = if form.has("seen") {
        seen_form.has("tag")
    } else {
        me.configuration.tags(me.account.name())
    };
    let has_toggled_tags = can_tag(&me) && wants_tags != had_tags;

    // A script, or the page of an older version, does not say what it has seen.
    let seen = if form.has("seen") { Some(read_seen_choices(&seen_form)) } else { None };
    let saving = me.change("changed their spam settings", |record| {
        record.spam = match &seen {
            Some(seen) => merge_choices(&record.spam, seen, &choices)?,
            None => choices.clone(),
        };
        if has_toggled_tags {
            record.tags_sender = Some(wants_tags);
        }
        Ok(())
    });
    match saving.await {
        Ok(()) => Ok(SavedChange::Spam.redirect()),
        Err(error) => Ok(settings::show_failure(&me, &form, "accept", error).await),
    }
}

/// Reads the choices with which the form was shown.
fn read_seen_choices(seen: &Form) -> SpamChoices {
    let [junk, hold, reject] = ["junk", "hold", "reject"].map(|field| seen.get(field).parse().ok());
    let [accepted, refused] =
        ["accept", "refuse"].map(|field| seen.get(field).lines().map(str::to_owned).collect());
    SpamChoices { junk, hold, reject, accepted, refused }
}

/// Applies only what the user has changed in this form, so that the changes from another tab stay.
fn merge_choices(
    current: &SpamChoices,
    seen: &SpamChoices,
    typed: &SpamChoices,
) -> Result<SpamChoices, PageError> {
    if current == seen {
        return Ok(typed.clone());
    }
    let mut merged = SpamChoices {
        junk: if typed.junk == seen.junk { current.junk } else { typed.junk },
        hold: if typed.hold == seen.hold { current.hold } else { typed.hold },
        reject: if typed.reject == seen.reject { current.reject } else { typed.reject },
        accepted: merge_senders(&current.accepted, &seen.accepted, &typed.accepted),
        refused: merge_senders(&current.refused, &seen.refused, &typed.refused),
    };

    // If a sender has ended up in both lists, the choice in this form wins.
    merged.accepted.retain(|it| !typed.refused.contains(it) || seen.refused.contains(it));
    merged.refused.retain(|it| !merged.accepted.contains(it));
    let are_in_order = [merged.junk, merged.hold, merged.reject].into_iter().flatten().is_sorted();
    if !are_in_order || merged.accepted.len().max(merged.refused.len()) > SENDERS_MAX {
        let text = "These settings do not fit with those that you have saved meanwhile. Open Settings again to see them.";
        return Err(PageError::Form(text.to_owned()));
    }
    Ok(merged)
}

/// Applies the additions and removals between `seen` and `typed` to the `current` list.
fn merge_senders(current: &[String], seen: &[String], typed: &[String]) -> Vec<String> {
    let kept = current.iter().filter(|it| typed.contains(it) || !seen.contains(it));
    let added = typed.iter().filter(|it| !seen.contains(it) && !current.contains(it));
    kept.chain(added).cloned().collect()
}

/// Reads the submitted choices. The thresholds must not fall from `junk` to `hold` to `reject`.
fn read_typed_choices(form: &Form) -> Result<SpamChoices, Vec<Problem>> {
    let mut problems = Vec::new();
    let mut minimum = 0;
    let junk = read_threshold(form, "junk", &mut minimum, &mut problems);
    let hold = read_threshold(form, "hold", &mut minimum, &mut problems);
    let reject = read_threshold(form, "reject", &mut minimum, &mut problems);

    let [accepted, refused] = ["accept", "refuse"].map(|field| {
        senders(form.get(field), SENDERS_MAX).unwrap_or_else(|why| {
            problems.push(Problem::new(field, why));
            Vec::new()
        })
    });
    if let Some(sender) = refused.iter().find(|entry| accepted.contains(entry)) {
        problems
            .push(Problem::new("refuse", format!("{sender} is in both lists; remove it from one")));
    }
    if problems.is_empty() {
        Ok(SpamChoices { junk, hold, reject, accepted, refused })
    } else {
        Err(problems)
    }
}

/// Reads an optional threshold of at least `minimum` points, and makes it the new minimum.
fn read_threshold(
    form: &Form,
    field: &'static str,
    minimum: &mut i32,
    problems: &mut Vec<Problem>,
) -> Option<i32> {
    let text = form.get(field);
    if text.is_empty() {
        return None;
    }
    let score = text.parse().ok().filter(|score| (1..=THRESHOLD_MAX).contains(score));
    match score {
        None => problems.push(Problem::new(field, format!("expected 1 to {THRESHOLD_MAX} points"))),
        Some(score) if score < *minimum => {
            let text = format!(
                "choose {minimum} points or more: a harsher action cannot begin before a milder one"
            );
            problems.push(Problem::new(field, text));
        }
        Some(score) => *minimum = score,
    }
    score
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn older_tab_changes_only_what_was_edited_in_it() {
        let choices =
            |form: &str| read_seen_choices(&Form::parse(form.replace(' ', "%0A").as_bytes()));
        let seen = choices("junk=5&accept=kept dropped moved");
        let current = choices("junk=8&accept=kept dropped friend disputed&refuse=moved");
        let typed = choices("junk=5&hold=10&accept=kept moved&refuse=disputed");
        let expected = choices("junk=8&hold=10&accept=kept friend&refuse=moved disputed");
        assert_eq!(merge_choices(&current, &seen, &typed).unwrap(), expected);
        assert!(merge_choices(&current, &seen, &choices("junk=5&hold=5")).is_err());
    }
}
