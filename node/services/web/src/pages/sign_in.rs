//! The page where users sign in.

use axum::{http::StatusCode, response::Response};
use maud::html;

use super::page;
use crate::site::Site;

fn url_encode(path: &str) -> String {
    url::form_urlencoded::byte_serialize(path.as_bytes()).collect()
}

/// Renders the sign-in form. `return_path` is the page to open afterwards, and `problem` says why
/// the last attempt failed.
pub(crate) fn sign_in(
    site: &Site,
    return_path: &str,
    user: &str,
    problem: Option<&str>,
) -> Response {
    let body = html! {
        h1 { "Sign in to your mail settings" }
        @if let Some(problem) = problem { div.notice.bad role="alert" { p { (problem) } } }
        @if site.provider.is_some() {
            section {
                h2 { "With your organisation's account" }
                // Not a form: `form-action` would block the redirect to the provider.
                a.button href={ "/manage/oidc?to=" (url_encode(return_path)) } { "Continue" }
            }
        }
        section {
            h2 { "With your mail password" }
            p.soft { "The user name and password that your mail program uses to send mail." }
            form method="post" action="/manage/sign-in" {
                input type="hidden" name="to" value=(return_path);
                div.field {
                    label for="user" { "User name" }
                    input #user name="user" value=(user) aria-invalid=[problem.map(|_| "true")]
                        autofocus[problem.is_some()] autocomplete="username" autocapitalize="none"
                        spellcheck="false" required;
                }
                div.field {
                    label for="password" { "Password" }
                    input #password name="password" type="password" autocomplete="current-password" required;
                }
                button { "Sign in" }
            }
        }
    };
    let mut response = page("Sign in", None, body);
    if problem.is_some() {
        *response.status_mut() = StatusCode::FORBIDDEN;
    }
    response
}
