//! Signs users in, with their password or at an OpenID provider, and signs them out.
//!
//! A password is checked in one request. Signing in at a provider takes two: [`to_provider`] puts
//! the authorization request into a signed cookie and redirects the browser, and [`from_provider`]
//! finds that cookie again by the `state` in the URL. Both ways end in [`start_session`].
//!
//! The parameter `to` is the page that the user wanted, and that opens afterwards.

use std::net::IpAddr;

use axum::{
    Extension,
    body::Bytes,
    extract::State,
    http::{HeaderMap, header},
    response::{AppendHeaders, IntoResponse as _, Redirect, Response},
};
use ppsw_mail::AddrSpec;
use zeroize::Zeroizing;

use crate::{
    error::PageError,
    form::{Form, Posted, UrlQuery},
    oidc::AuthRequest,
    oidc_claims::NoUser,
    oidc_cookies,
    oidc_errors::{SignInError, reason},
    pages, rights,
    session::{self, User},
    site::{Client, Site},
};

/// The purpose under which the cookie of an authorization request is signed.
const AUTH_REQUEST_PURPOSE: &str = "ppswitch-visit";

/// Time to sign in at the provider.
const AUTH_REQUEST_SECONDS: u64 = 900;

/// Longest path to which a user is led back from the provider. A cookie has to hold it.
const RETURN_PATH_BYTES_MAX: usize = 1_024;

const STARTING_MESSAGE: &str = "This server is starting. Try again in a few seconds.";

/// Shows the sign-in form, or redirects a user who is signed in already.
pub(crate) async fn page(
    State(site): State<Site>,
    headers: HeaderMap,
    UrlQuery(query): UrlQuery,
) -> Response {
    let to = local_path(query.get("to"));
    match User::authenticate(&site, &headers) {
        Some(_) => Redirect::to(to).into_response(),
        None => pages::sign_in::sign_in(&site, to, "", None),
    }
}

/// Checks the submitted password, and sets the session cookie if it is right.
pub(crate) async fn by_password(
    State(site): State<Site>,
    client: Option<Extension<Client>>,
    headers: HeaderMap,
    body: Bytes,
) -> Result<Response, PageError> {
    // Prevents login CSRF.
    if headers.get("sec-fetch-site").is_some_and(|from| from == "cross-site") {
        return Err(PageError::Form("Open the sign-in page, and try again.".to_owned()));
    }

    let form = Form::parse(&body);
    let to = local_path(form.get("to"));
    let user = form.get("user").trim();
    let user = login_name(&site, &site.cluster.configuration().canonical_login(user));
    let client = client_of(&site, &headers, client);
    let password = Zeroizing::new(form.get("password").to_owned());
    match site.cluster.check_password(client, &user, password).await {
        Ok(()) => start_session(&site, &user, to),
        Err(error) => Ok(pages::sign_in::sign_in(&site, to, &user, Some(&error.to_string()))),
    }
}

/// Returns the name of the account that a user means. Many people type their mail address instead.
fn login_name(site: &Site, typed: &str) -> String {
    // User names are case-insensitive in the tables, so they are in sessions too.
    let typed = AddrSpec::new(typed).key();
    let local = AddrSpec::new(&typed).local();
    let is_in_user_domain = rights::addresses(local, &site.cluster.user_domains()).contains(&typed);
    let configuration = site.cluster.configuration();
    if let Some(login) = configuration.login_for(&typed) {
        return login;
    }

    // The domain is dropped only if the local part cannot mean somebody else.
    let is_namesake =
        configuration.account(&typed).is_some_and(|it| Some(it) != configuration.account(local));
    // The accounts of Dovecot may be named by their addresses.
    let may_be_account = configuration.password_hash(&typed).is_some()
        || configuration.options().has_login_server()
            && configuration.password_hash(local).is_none();
    if is_in_user_domain && !is_namesake && !may_be_account {
        return local.to_owned();
    }
    typed
}

/// Ends the session on all nodes. The cookie is removed even if that fails.
pub(crate) async fn sign_out(State(site): State<Site>, posted: Posted) -> Response {
    let cookies = AppendHeaders([(header::SET_COOKIE, session::sign_out_cookie(&site))]);
    match posted.user.sign_out(&site).await {
        Ok(()) => (cookies, Redirect::to("/manage/sign-in")).into_response(),
        Err(error) => {
            let text = format!(
                "This browser is signed out, but the other servers could not be told: {error}"
            );
            (cookies, PageError::Unavailable(text)).into_response()
        }
    }
}

/// Sends the user to the OpenID provider.
pub(crate) async fn to_provider(
    State(site): State<Site>,
    headers: HeaderMap,
    UrlQuery(query): UrlQuery,
) -> Result<Response, PageError> {
    let provider = site.provider.as_ref().ok_or(PageError::NotFound)?;
    let auth_request = AuthRequest::new();
    let url = provider.begin(&auth_request, &return_url(&site), site.cluster.now_ms()).await;
    let url = url.map_err(report_failure)?;

    let to = Some(query.get("to")).filter(|to| to.len() <= RETURN_PATH_BYTES_MAX);
    let payload = format!("{} {}", auth_request.to_text(), local_path(to.unwrap_or_default()));
    let payload = site.keys.sign(AUTH_REQUEST_PURPOSE, &payload);
    let payload = payload.ok_or_else(|| PageError::Unavailable(STARTING_MESSAGE.to_owned()))?;

    // Each sign-in has its own cookie, so that several can be under way. Nodes before version 0.5.0
    // read only the copy in `NEWEST`.
    let mut cookies = Vec::new();
    for name in [oidc_cookies::NEWEST, &oidc_cookies::name(&auth_request.state)] {
        cookies.push(session::set_cookie(&site, name, &payload, AUTH_REQUEST_SECONDS));
    }
    // The cookies of the oldest sign-ins are removed to keep the header short.
    for name in oidc_cookies::surplus(&headers) {
        cookies.push(session::set_cookie(&site, name, "", 0));
    }
    let cookies = AppendHeaders(cookies.into_iter().map(|cookie| (header::SET_COOKIE, cookie)));
    Ok((cookies, Redirect::to(&url)).into_response())
}

/// Completes the sign-in of a user who comes back from the OpenID provider.
pub(crate) async fn from_provider(
    State(site): State<Site>,
    headers: HeaderMap,
    UrlQuery(query): UrlQuery,
) -> Result<Response, PageError> {
    let provider = site.provider.as_ref().ok_or(PageError::NotFound)?;
    let Some(PendingSignIn { auth_request, to }) =
        PendingSignIn::find(&site, &headers, query.get("state"))
    else {
        return Err(PageError::Form("Signing in took too long. Try again.".to_owned()));
    };
    if query.get("code").is_empty() {
        let why = reason(&[query.get("error"), query.get("error_description")]);
        tracing::warn!(why, "OpenID Connect sign-in failed");
        return Err(PageError::Form(format!("The sign-in service answered: {why}")));
    }

    let now_ms = site.cluster.now_ms();
    let user = provider.end(&auth_request, query.get("code"), &return_url(&site), now_ms).await;
    let user = AddrSpec::new(&user.map_err(report_failure)?).key();
    let user = site.cluster.configuration().signed_on_as(&user);
    start_session(&site, &user, &to)
}

/// A sign-in that [`to_provider`] has begun.
struct PendingSignIn {
    auth_request: AuthRequest,
    to: String,
}

impl PendingSignIn {
    /// Reads the first cookie that has a valid signature and this `state`.
    fn find(site: &Site, headers: &HeaderMap, state: &str) -> Option<Self> {
        oidc_cookies::values(headers, state).into_iter().find_map(|cookie| {
            let payload = site.keys.verify(AUTH_REQUEST_PURPOSE, cookie)?;
            let auth_request = AuthRequest::from_text(&payload).filter(|it| it.state == state)?;
            // The path follows the three words of the authorization request.
            let to = payload.splitn(4, ' ').last().unwrap_or_default().to_owned();
            Some(Self { auth_request, to })
        })
    }
}

/// Logs why a sign-in has failed, and returns what the user is told.
fn report_failure(error: SignInError) -> PageError {
    tracing::warn!(why = error.to_string(), "OpenID Connect sign-in failed");
    match error {
        SignInError::Provider(_) => PageError::Unavailable(
            "The sign-in service is unavailable. An administrator can find the reason in the log."
                .to_owned(),
        ),
        SignInError::StaleCode(_) => {
            PageError::Form("This sign-in has expired, or was already used. Try again.".to_owned())
        }
        SignInError::NoUser(NoUser::Unverified(_)) => PageError::Refused(
            "The sign-in service has not verified your mail address. Confirm the address \
             there and try again, or ask an administrator."
                .to_owned(),
        ),
        SignInError::NoUser(NoUser::Missing(_) | NoUser::Invalid) => PageError::Refused(
            "The sign-in service has sent no usable name for your account. An administrator \
             can find the reason in the log."
                .to_owned(),
        ),
    }
}

fn return_url(site: &Site) -> String {
    format!("{}/manage/oidc/return", site.settings.url)
}

/// Signs a user in, and opens a page.
fn start_session(site: &Site, user: &str, to: &str) -> Result<Response, PageError> {
    if session::is_locked(site, user) {
        return Err(PageError::Form("The administrators have locked this account.".to_owned()));
    }
    if site.cluster.configuration().is_shut_out(user) {
        return Err(PageError::Form("This account no longer exists.".to_owned()));
    }
    let cookie = session::sign_in_cookie(site, user);
    let cookie = cookie.ok_or_else(|| PageError::Unavailable(STARTING_MESSAGE.to_owned()))?;
    let cookies = AppendHeaders([(header::SET_COOKIE, cookie)]);
    Ok((cookies, Redirect::to(local_path(to))).into_response())
}

/// Returns `path` if it is one of our pages, or else the start page. This prevents open redirects.
fn local_path(path: &str) -> &str {
    let inner =
        path.strip_prefix("/manage").filter(|rest| rest.is_empty() || rest.starts_with(['/', '?']));
    if inner.is_some() && !path.contains(['\\', '\r', '\n']) { path } else { "/manage" }
}

/// Returns the address of the user. `X-Forwarded-For` is trusted only from the reverse proxy.
pub fn client_of(site: &Site, headers: &HeaderMap, client: Option<Extension<Client>>) -> IpAddr {
    let direct = client.map(|Extension(Client(address))| address);
    forwarded_for(site, headers).or(direct).unwrap_or_else(|| IpAddr::from([0, 0, 0, 0]))
}

/// Returns the last address in `X-Forwarded-For`, which the trusted reverse proxy has added.
fn forwarded_for(site: &Site, headers: &HeaderMap) -> Option<IpAddr> {
    let field = headers.get_all("x-forwarded-for").iter().next_back()?;
    if !session::is_from_proxy(site, headers) {
        return None;
    }
    let last = field.to_str().ok()?.rsplit(',').next()?;
    last.trim().parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_faults_of_the_provider_are_an_outage() {
        assert!(matches!(
            report_failure(SignInError::Provider(String::new())),
            PageError::Unavailable(_)
        ));
        assert!(matches!(
            report_failure(SignInError::StaleCode(String::new())),
            PageError::Form(_)
        ));
        for why in [NoUser::Unverified("a@x".to_owned()), NoUser::Missing("email".to_owned())] {
            assert!(matches!(report_failure(why.into()), PageError::Refused(_)));
        }
    }

    #[test]
    fn nobody_is_sent_elsewhere() {
        for path in ["/manage", "/manage/domains/a.example?edit=b", "/manage?x"] {
            assert_eq!(local_path(path), path);
        }
        for path in ["", "//evil.example", "https://evil.example", "/managed", "/manage/\\evil"] {
            assert_eq!(local_path(path), "/manage", "{path}");
        }
    }
}
