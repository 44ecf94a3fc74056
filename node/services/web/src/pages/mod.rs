//! Renders the web pages as HTML with maud, which escapes every text. This module has the layout
//! and the helpers that all pages share.

pub(crate) mod console;
pub(crate) mod create;
pub(crate) mod delivery;
pub(crate) mod dns;
pub(crate) mod domain;
mod fields;
pub(crate) mod held;
pub(crate) mod held_spam;
pub(crate) mod help_desk;
pub(crate) mod history;
pub(crate) mod home;
pub(crate) mod import;
pub(crate) mod list;
pub(crate) mod me;
pub(crate) mod outcome;
pub(crate) mod paging;
pub(crate) mod passwords;
pub(crate) mod people;
pub(crate) mod preview;
pub(crate) mod quarantine;
pub(crate) mod scripts;
pub(crate) mod settings;
pub(crate) mod sign_in;
pub mod status;
pub(crate) mod subscribe;
pub(crate) mod users;
mod validity;

use std::sync::LazyLock;

use axum::{
    http::{HeaderName, HeaderValue, header},
    response::{self, IntoResponse, Response},
};
use base64::{Engine as _, prelude::BASE64_STANDARD};
use maud::{DOCTYPE, Html, html};
use ppsw_policy::accounts::UserPage;
use sha2::{Digest as _, Sha256};

use crate::{
    organisation,
    rights::{Kind, ManagedObject},
    session::User,
    site::Site,
};

const STYLE: &str = include_str!("style.css");

/// Checks an address while it is typed. Everything works without it.
const SCRIPT: &str = include_str!("check.js");

/// The `Content-Security-Policy`, which allows only our own style sheet and script.
static SECURITY_POLICY: LazyLock<HeaderValue> = LazyLock::new(|| {
    let policy = format!(
        "default-src 'none'; style-src 'sha256-{}'; script-src 'sha256-{}'; connect-src 'self'; form-action 'self'; \
         base-uri 'none'; frame-ancestors 'none'",
        BASE64_STANDARD.encode(Sha256::digest(STYLE)),
        BASE64_STANDARD.encode(Sha256::digest(SCRIPT))
    );
    HeaderValue::try_from(policy).unwrap_or_else(|_| HeaderValue::from_static("default-src 'none'"))
});

/// A signed-in user and the session's CSRF token.
pub(crate) struct Visitor {
    name: String,
    /// The CSRF token, which each form sends back in its field `key`.
    pub(crate) key: String,
    /// The user has a mail account, and the site offers at least one page under "My account".
    has_own_pages: bool,
    is_help_desk: bool,
    is_operator: bool,
}

impl Visitor {
    pub(crate) fn new(site: &Site, user: &User) -> Self {
        let configuration = site.cluster.configuration();
        Self {
            name: user.name.clone(),
            key: user.csrf_token(site),
            has_own_pages: configuration.account(&user.name).is_some()
                && UserPage::ALL.into_iter().any(|page| configuration.offers(page)),
            is_help_desk: configuration.is_help_desk(&user.name),
            is_operator: configuration.may_use_console(&user.name),
        }
    }

    /// The hidden field with the CSRF token.
    pub(crate) fn key_field(&self) -> Html {
        html! { input type="hidden" name="key" value=(self.key); }
    }
}

/// Puts a page around its content.
pub(crate) fn page(title: &str, visitor: Option<&Visitor>, content: Html) -> Response {
    let name = organisation::name();
    let page = html! {
        (DOCTYPE)
        html lang="en" {
            head {
                meta charset="utf-8";
                meta name="viewport" content="width=device-width, initial-scale=1";
                meta name="robots" content="noindex";
                title { (title) " · " (name) }
                style { (Html::from_already_escaped_const(STYLE)) }
            }
            body {
                a.skip href="#content" { "Skip to content" }
                header {
                    a.home href="/manage" { bdi { (name) } }
                    @if let Some(visitor) = visitor {
                        @if visitor.has_own_pages { a href="/manage/me" { "My account" } }
                        @if visitor.is_help_desk { a href="/manage/helpdesk" { "Help desk" } }
                        @if visitor.is_operator { a href="/manage/console" { "Console" } }
                        form method="post" action="/manage/sign-out" {
                            (visitor.key_field())
                            span.who { bdi { (visitor.name) } }
                            button.quiet { "Sign out" }
                        }
                    }
                }
                main #content { (content) }
                script { (Html::from_already_escaped_const(SCRIPT)) }
            }
        }
    };
    let headers: [(HeaderName, HeaderValue); 5] = [
        (header::CONTENT_SECURITY_POLICY, SECURITY_POLICY.clone()),
        (header::CACHE_CONTROL, HeaderValue::from_static("no-store")),
        (header::REFERRER_POLICY, HeaderValue::from_static("same-origin")),
        (header::X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff")),
        (header::X_FRAME_OPTIONS, HeaderValue::from_static("DENY")),
    ];
    (headers, response::Html(page.into_string())).into_response()
}

/// Renders the heading of a domain or list, with a tab for each of its pages.
pub(crate) fn heading(object: &ManagedObject, title: &str, current_tab: &str) -> Html {
    let links: &[(&str, &str)] = match object.kind {
        Kind::Domain => &[
            ("Addresses", ""),
            ("Import and export", "/import"),
            ("DNS", "/dns"),
            ("Managers", "/managers"),
            ("History", "/history"),
            ("API tokens", "/scripts"),
        ],
        Kind::List => &[
            ("Settings", ""),
            ("Members", "/members"),
            ("Held messages", "/held"),
            ("Managers", "/managers"),
            ("Moderators", "/moderators"),
            ("Bans", "/bans"),
            ("History", "/history"),
            ("API tokens", "/scripts"),
        ],
    };
    tabs(title, &object.page(), links, current_tab)
}

/// Renders a heading and a row of tabs. Each link is a label and a path below `base`, and
/// `current_tab` is the label of the page that is shown.
fn tabs(title: &str, base: &str, links: &[(&str, &str)], current_tab: &str) -> Html {
    html! {
        h1 { (address(title)) }
        nav aria-label="Pages" {
            ul {
                @for (name, path) in links {
                    @let current = if *name == current_tab { Some("page") } else { None };
                    li { a href={ (base) (path) } aria-current=[current] { (name) } }
                }
            }
        }
    }
}

/// Shows an address so that a narrow screen breaks it between its parts.
fn address(text: &str) -> Html {
    html! { bdi { @for part in text.split_inclusive(['@', '.']) { (part) wbr; } } }
}

/// Tells the user that something has worked.
fn success(text: Option<&str>) -> Html {
    html! { @if let Some(text) = text { div.notice.good role="status" { p { (text) } } } }
}

fn success_if(has_worked: bool, text: &str) -> Html {
    html! { @if has_worked { (success(Some(text))) } }
}

/// Formats the query of a URL, without the fields that are empty.
pub(crate) fn query(fields: &[(&str, &str)]) -> String {
    let filled = fields.iter().filter(|(_, value)| !value.is_empty());
    url::form_urlencoded::Serializer::new(String::new()).extend_pairs(filled).finish()
}

/// Formats a date and time in the organisation's time zone.
pub(crate) fn time(unix_ms: u64) -> String {
    organisation::current().time(unix_ms)
}
