//! Identifies the user of a request. A signed cookie names the user, so nodes need no session store.

use axum::{
    extract::FromRequestParts,
    http::{HeaderMap, Method, header, request::Parts},
    response::{IntoResponse as _, Redirect, Response},
};
use sha2::{Digest as _, Sha256};
use url::form_urlencoded::byte_serialize;

use crate::{random::random, rights, site::Site};

/// How long users stay signed in: a working day.
const SESSION_MS: u64 = 12 * 3_600 * 1_000;

/// Purposes of signatures.
const SESSION: &str = "session";
const FORM: &str = "form";

/// Header that authenticates the reverse proxy.
const PROXY_KEY: &str = "x-ppsw-key";

/// A user who is signed in.
#[derive(Clone, Debug)]
pub(crate) struct User {
    pub(crate) name: String,
    /// The addresses by which lists of managers know this user.
    pub(crate) addresses: Vec<String>,
    /// Identifies the session. A form is accepted only in the session that it was made for.
    session: String,
}

impl User {
    fn new(site: &Site, name: &str, session: String) -> Option<Self> {
        let addresses = rights::addresses(name, &site.cluster.user_domains());
        let user = Self { name: name.to_owned(), addresses, session };
        (!site.cluster.is_locked(name)).then_some(user)
    }

    /// A program with a token. It has no session, and manages nothing by itself.
    pub(crate) fn program(name: String) -> Self {
        Self { name, addresses: Vec::new(), session: String::new() }
    }

    /// Identifies the sender of a request. `None`: nobody is signed in.
    pub(crate) fn of(site: &Site, headers: &HeaderMap) -> Option<Self> {
        if let Some(name) = named_by_proxy(site, headers) {
            return Self::new(site, name, format!("front {name}"));
        }
        let session = site.keys.verify(SESSION, cookie(headers, cookie_name(site))?)?;
        let (until, rest) = session.split_once(' ')?;
        let (_, name) = rest.split_once(' ')?;
        if until.parse::<u64>().ok()? < site.cluster.now_ms() {
            return None;
        }
        Self::new(site, name, session.clone())
    }

    /// Returns the CSRF token that every form of this session contains.
    pub(crate) fn csrf_token(&self, site: &Site) -> String {
        site.keys.sign(FORM, &self.session).unwrap_or_default()
    }

    pub(crate) fn owns_form(&self, site: &Site, key: &str) -> bool {
        site.keys.verify(FORM, key).is_some_and(|session| session == self.session)
    }
}

/// Returns the user that the trusted reverse proxy has authenticated.
fn named_by_proxy<'h>(site: &Site, headers: &'h HeaderMap) -> Option<&'h str> {
    let reverse_proxy = site.settings.reverse_proxy.as_ref()?;
    let key = headers.get(PROXY_KEY)?;
    // Compares in constant time.
    if Sha256::digest(key) != Sha256::digest(&reverse_proxy.key) {
        return None;
    }
    let name = headers.get(reverse_proxy.user_field.as_str())?.to_str().ok()?.trim();
    (!name.is_empty()).then_some(name)
}

/// Checks if a request comes through the trusted reverse proxy.
pub(crate) fn is_from_proxy(site: &Site, headers: &HeaderMap) -> bool {
    let reverse_proxy = site.settings.reverse_proxy.as_ref().zip(headers.get(PROXY_KEY));
    reverse_proxy.is_some_and(|(reverse_proxy, key)| {
        Sha256::digest(key) == Sha256::digest(&reverse_proxy.key)
    })
}

/// Returns the cookie that signs a user in. `None`: this node does not know the keys yet.
pub(crate) fn signed_in(site: &Site, name: &str) -> Option<String> {
    let until = site.cluster.now_ms() + SESSION_MS;
    let session = site.keys.sign(SESSION, &format!("{until} {} {name}", random()))?;
    Some(set_cookie(site, cookie_name(site), &session, SESSION_MS / 1_000))
}

/// Returns the cookie that signs a user out.
pub(crate) fn signed_out(site: &Site) -> String {
    set_cookie(site, cookie_name(site), "", 0)
}

/// Browsers accept a name that begins with `__Host-` only over TLS, and only from this server itself.
fn cookie_name(site: &Site) -> &'static str {
    if site.is_secure() { "__Host-ppswitch" } else { "ppswitch" }
}

pub(crate) fn set_cookie(site: &Site, name: &str, value: &str, seconds: u64) -> String {
    let secure = if site.is_secure() { "; Secure" } else { "" };
    format!("{name}={value}; Path=/; Max-Age={seconds}; HttpOnly; SameSite=Lax{secure}")
}

pub(crate) fn cookie<'h>(headers: &'h HeaderMap, name: &str) -> Option<&'h str> {
    let all = headers.get_all(header::COOKIE).into_iter().filter_map(|value| value.to_str().ok());
    let mut pairs = all.flat_map(|line| line.split(';')).filter_map(|pair| pair.split_once('='));
    pairs.find(|(key, _)| key.trim() == name).map(|(_, value)| value.trim())
}

/// Redirects anonymous users to the sign-in page, and back afterwards.
pub(crate) struct SignedIn(pub(crate) User);

impl FromRequestParts<Site> for SignedIn {
    type Rejection = Response;

    async fn from_request_parts(parts: &mut Parts, site: &Site) -> Result<Self, Response> {
        if let Some(user) = User::of(site, &parts.headers) {
            return Ok(Self(user));
        }
        let back = match (&parts.method, parts.uri.path_and_query()) {
            (&Method::GET, Some(path)) => path.as_str(),
            _ => "/manage",
        };
        let back: String = byte_serialize(back.as_bytes()).collect();
        Err(Redirect::to(&format!("/manage/sign-in?to={back}")).into_response())
    }
}
