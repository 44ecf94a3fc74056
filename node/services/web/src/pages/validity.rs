//! The expiry and the networks of application passwords and API tokens.

use std::time::Duration;

use maud::{Html, html};
use ppsw_policy::accounts::CredentialValidity;

use super::{fields::Field, time};
use crate::{entry::Problem, form::Form, validity::days};

/// Says when a password or token expires, and from where it works.
pub(super) fn describe(validity: &CredentialValidity, now_ms: u64) -> Html {
    let networks: Vec<String> = validity.networks.iter().map(ToString::to_string).collect();
    let verb = if validity.has_expired(now_ms) { "Expired" } else { "Expires" };
    html! {
        @if let Some(expiry) = validity.expiry { " " span.soft { (verb) " " (time(expiry.at_ms)) "." } }
        @if !networks.is_empty() { " " span.soft { "Works only from " (networks.join(", ")) "." } }
    }
}

/// Renders the form fields for the expiry and the networks. `max_lifetime` is the site's limit.
pub(super) fn fields(form: &Form, problems: &[Problem], max_lifetime: Option<Duration>) -> Html {
    let if_empty = match max_lifetime {
        Some(max_lifetime) => format!("for the maximum, which is {}", days(max_lifetime)),
        None => "if it should not expire".to_owned(),
    };
    let hint = format!("Leave this empty {if_empty}. We remind you in time to renew it.");
    let lifetime = Field { name: "days", label: "Days until it expires", hint: &hint, problems };
    let hint = "IP addresses or networks, such as 192.0.2.0/24. Leave this empty to allow all.";
    let networks = Field { name: "networks", label: "Works only from", hint, problems };
    html! {
        (lifetime.input("number", form.get("days")))
        (networks.input("text", form.get("networks")))
    }
}
