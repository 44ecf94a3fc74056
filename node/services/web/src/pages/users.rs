//! Renders the help desk's page about a user, on which a stolen account is locked and cleaned up.

use axum::response::Response;
use maud::{Html, html};
use ppsw_policy::{
    Delivery,
    accounts::{Record, SpamChoices},
};
use ppsw_proto::control::UserLock;

use super::{
    Visitor, delivery, fields::Field, help_desk::frame, passwords::last_use, preview::differences,
    query, success_if, time, validity,
};
use crate::{
    entry::Problem,
    error::PageError,
    form::Form,
    site::Site,
    users::named::{Change, NamedUser},
};

pub(crate) const LOCKED_BY_ADMINISTRATOR: &str =
    "An administrator has locked this user, so only an administrator can change the lock.";

/// The most changes that the page lists. Older ones appear when these have been undone.
const CHANGES_SHOWN: usize = 50;

/// The facts about a user.
pub(crate) struct UserDetails<'a> {
    pub(crate) site: &'a Site,
    /// The person whom the help desk has looked up.
    pub(crate) named: &'a NamedUser,
    pub(crate) addresses: Vec<String>,
    pub(crate) delivery: Delivery,
    pub(crate) locks: Vec<UserLock>,
    pub(crate) can_unlock: bool,
    /// This is missing if the histories have not been searched.
    pub(crate) changes: Option<Result<Vec<Change>, PageError>>,
}

/// Renders the user who was looked up, if any, and the form to look up another.
pub(crate) fn users(
    visitor: &Visitor,
    form: &Form,
    problems: &[Problem],
    user_details: Option<&UserDetails<'_>>,
) -> Response {
    let body = html! {
        (success_if(form.has("done"), "Done. The change applies on all servers."))
        @if let Some(user_details) = user_details {
            (user_details.lock_section(visitor, form, problems))
            (user_details.settings_section(visitor))
            (user_details.history_section(visitor))
        }
        section {
            h2 { "Look up a user" }
            form method="get" action="/manage/helpdesk/users" role="search" {
                (Field { name: "user", label: "User", hint: "Their user name or their address", problems }.address(form.get("user")))
                button { "Look up" }
            }
        }
    };
    frame(visitor, "Users", body)
}

impl UserDetails<'_> {
    /// Wraps some content in a form that posts an action about this user.
    fn action_form(&self, visitor: &Visitor, content: &Html) -> Html {
        html! {
            form method="post" action="/manage/helpdesk/users" {
                (visitor.key_field())
                input type="hidden" name="user" value=(self.named.name);
                (content)
            }
        }
    }

    fn action_button(&self, visitor: &Visitor, action: &str, label: &str) -> Html {
        self.action_form(
            visitor,
            &html! { p { button.quiet name="action" value=(action) { (label) } } },
        )
    }

    /// Renders the user's addresses and locks, and the form to lock or unlock them.
    fn lock_section(&self, visitor: &Visitor, form: &Form, problems: &[Problem]) -> Html {
        html! {
            section {
                h2 { bdi { (self.named.name) } }
                @if self.addresses.is_empty() {
                    p { "This user has no address here. Check the spelling." }
                } @else {
                    p { "Addresses: " bdi { (self.addresses.join(", ")) } }
                }
                @for lock in &self.locks {
                    div.notice.bad {
                        p {
                            "Locked by " bdi { (lock.by) } " since " (time(lock.since_ms)) ": "
                            bdi { (lock.reason) }
                        }
                    }
                }
                @if self.locks.is_empty() {
                    (self.lock_form(visitor, form, problems))
                } @else if self.can_unlock {
                    (self.action_form(visitor, &html! { button name="action" value="unlock" { "Unlock" } }))
                } @else {
                    p { (LOCKED_BY_ADMINISTRATOR) }
                }
            }
        }
    }

    fn lock_form(&self, visitor: &Visitor, form: &Form, problems: &[Problem]) -> Html {
        let hint = "A locked user cannot sign in or send mail, and their queued mail waits. They still receive mail.";
        let reason = Field { name: "reason", label: "Reason for a lock", hint, problems };
        let content = html! {
            (reason.input("text", form.get("reason")))
            button name="action" value="lock" { "Lock" }
        };
        self.action_form(visitor, &content)
    }

    /// Renders the forwarding, spam choices and secrets, each with a button that removes them.
    fn settings_section(&self, visitor: &Visitor) -> Html {
        let record = self.named.record();
        let tokens = self.named.tokens();
        let spam = describe_spam_choices(&record);
        let cluster = &self.site.cluster;
        let has_forwarding = record.forwarding.is_some() || record.unconfirmed_forwarding.is_some();
        let has_secrets = !record.application_passwords.is_empty() || !tokens.is_empty();
        html! {
            section {
                h2 { "Settings" }
                h3 { "Forwarding" }
                (delivery::describe(&self.delivery))
                @if let Some(forwarding) = &record.forwarding {
                    p { "The user has chosen the address " bdi { (forwarding.address) } "." }
                }
                @if let Some(pending) = &record.unconfirmed_forwarding {
                    p { bdi { (pending.forwarding.address) } " has been asked to confirm a forwarding." }
                }
                @if has_forwarding { (self.action_button(visitor, "reset-forwarding", "Remove the forwarding")) }
                h3 { "Spam" }
                @for sentence in &spam { p { (sentence) } }
                @if spam.is_empty() { p { "The user has made no choices." } } @else { (self.action_button(visitor, "reset-spam", "Remove the spam choices")) }
                h3 { "Application passwords and API tokens" }
                @for password in &record.application_passwords {
                    p {
                        strong { bdi { (password.name) } } " was created " (time(password.created_ms))
                        ", and may send as " bdi { (password.senders.join(", ")) }
                        ". Last used: " (last_use(cluster.last_use(password.id()))) "."
                        (validity::describe(&password.validity, cluster.now_ms()))
                    }
                }
                @for (object, token) in &tokens {
                    p { strong { bdi { (token.title) } } " is a token for " (object.to_string()) "." }
                }
                @if has_secrets { (self.action_button(visitor, "reset-secrets", "Revoke the passwords and tokens")) } @else { p { "There are none." } }
                @if has_forwarding || has_secrets || !spam.is_empty() {
                    p.soft { "Remove these settings if somebody else has used the account. A new password does not end them." }
                    (self.action_button(visitor, "reset", "Remove all of these"))
                }
            }
        }
    }

    /// Renders the user's recent changes to domains and lists, each with a button to undo it.
    fn history_section(&self, visitor: &Visitor) -> Html {
        let search = query(&[("user", self.named.name.as_str()), ("changes", "yes")]);
        html! {
            section {
                h2 { "Changes to domains and lists in the last month" }
                @match &self.changes {
                    None => { p { a href={ "/manage/helpdesk/users?" (search) } { "Search for this user's changes" } } }
                    Some(Err(error)) => { p { "The changes cannot be listed now: " (error.to_string()) } }
                    Some(Ok(changes)) => {
                        @if changes.is_empty() { p { "There are none." } }
                        @for change in changes.iter().take(CHANGES_SHOWN) {
                            (self.undoable_change(visitor, change))
                        }
                        @if changes.len() > CHANGES_SHOWN {
                            p { "These are the newest " (CHANGES_SHOWN) " of " (changes.len()) " changes." }
                        }
                    }
                }
            }
        }
    }

    fn undoable_change(&self, visitor: &Visitor, Change { object, record, .. }: &Change) -> Html {
        html! {
            h3 { "In " (object.to_string()) ": " bdi { (record.what) } }
            details { summary { (time(record.at_ms)) } (differences(&record.entries)) }
            (self.action_form(visitor, &html! {
                input type="hidden" name="page" value=(object.page());
                input type="hidden" name="number" value=(record.number);
                button.quiet name="action" value="undo" aria-label={ "Undo: " (record.what) } { "Undo" }
            }))
        }
    }
}

/// Returns one sentence for each choice.
fn describe_spam_choices(record: &Record) -> Vec<String> {
    let SpamChoices { junk, hold, reject, accepted, refused } = &record.spam;
    let mut sentences = Vec::new();
    for (threshold, treatment) in [(junk, "marked as spam"), (hold, "held"), (reject, "rejected")] {
        if let Some(points) = threshold {
            sentences.push(format!("Mail with more than {points} points is {treatment}."));
        }
    }
    for (senders, treatment) in [(accepted, "accepted"), (refused, "refused")] {
        if !senders.is_empty() {
            sentences.push(format!("These senders are always {treatment}: {}", senders.join(", ")));
        }
    }
    if let Some(is_on) = record.tags_sender {
        let treatment = if is_on { "refused" } else { "accepted" };
        sentences.push(format!("Bounces of mail that the user has not sent are {treatment}."));
    }
    if let Some(is_on) = record.wants_digest {
        let article = if is_on { "a" } else { "no" };
        sentences.push(format!("The user gets {article} daily digest of their quarantine."));
    }
    sentences
}
