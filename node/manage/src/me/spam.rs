//! Saves a user's choices about spam.

use axum::{extract::State, response::Response};
use ppsw_policy::accounts::{Record, SpamChoices, UserPage};

use super::{
    settings::{self, Done, can_tag, may_hold},
    visit::Me,
};
use crate::{
    entry::{Problem, senders},
    error::PageError,
    form::{Form, Posted},
    site::Site,
};

/// Entries in each of the two lists of senders.
pub(super) const SENDERS_MAX: usize = 200;

/// The highest threshold in points. Only test messages get more.
const THRESHOLD_MAX: i32 = 100;

pub(crate) async fn change(
    State(site): State<Site>,
    Posted { user, form }: Posted,
) -> Result<Response, PageError> {
    let me = Me::of(&site, &user, &[UserPage::Spam]).await?;
    let choices = match read(&form) {
        Ok(choices) => SpamChoices { hold: choices.hold.filter(|_| may_hold(&me)), ..choices },
        Err(problems) => return Ok(settings::show(&me, &form, &problems, None).await),
    };
    me.count_change().await?;
    // An untouched box leaves the decision to the administrators.
    let tags = form.has("tag");
    let is_new = can_tag(&me) && tags != me.configuration.tags(me.account.name());
    let choose = |record: &mut Record| {
        record.spam = choices.clone();
        record.tags_sender = is_new.then_some(tags).or(record.tags_sender);
        Ok(())
    };
    me.change("changed their spam settings", choose).await?;
    Ok(Done::Spam.redirect())
}

fn read(form: &Form) -> Result<SpamChoices, Vec<Problem>> {
    let (mut problems, mut lower) = (Vec::new(), 0);
    let [junk, hold, reject] = ["junk", "hold", "reject"].map(|field| {
        let text = Some(form.get(field)).filter(|text| !text.is_empty())?;
        let score = text.parse().ok().filter(|score| (1..=THRESHOLD_MAX).contains(score));
        match score {
            None => problems.push(Problem::new(field, format!("expected 1 to {THRESHOLD_MAX} points"))),
            Some(score) if score < lower => {
                let text = format!("choose {lower} points or more: a harsher action cannot begin before a milder one");
                problems.push(Problem::new(field, text));
            }
            Some(score) => lower = score,
        }
        score
    });
    let [accepted, refused] = ["accept", "refuse"].map(|field| {
        senders(form.get(field), SENDERS_MAX).unwrap_or_else(|why| {
            problems.push(Problem::new(field, why));
            Vec::new()
        })
    });
    if let Some(both) = refused.iter().find(|entry| accepted.contains(entry)) {
        problems
            .push(Problem::new("refuse", format!("{both} is in both lists; remove it from one")));
    }
    if problems.is_empty() {
        Ok(SpamChoices { junk, hold, reject, accepted, refused })
    } else {
        Err(problems)
    }
}
