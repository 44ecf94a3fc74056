//! Identifies the user of a request. A signed cookie names the user, so every node knows them, and none has to remember anything.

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

/// Field by which a front server proves itself.
const FRONT_KEY: &str = "x-ppsw-key";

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
        if let Some(name) = named_by_front(site, headers) {
            return Self::new(site, name, format!("front {name}"));
        }
        let session = site.keys.open(SESSION, cookie(headers, cookie_name(site))?)?;
        let (until, rest) = session.split_once(' ')?;
        let (_, name) = rest.split_once(' ')?;
        if until.parse::<u64>().ok()? < site.cluster.now_ms() {
            return None;
        }
        Self::new(site, name, session.clone())
    }

    /// Returns the key that each form of this session contains, so that no other website can send one.
    pub(crate) fn form_key(&self, site: &Site) -> String {
        site.keys.sign(FORM, &self.session).unwrap_or_default()
    }

    pub(crate) fn owns_form(&self, site: &Site, key: &str) -> bool {
        site.keys.open(FORM, key).is_some_and(|session| session == self.session)
    }
}

/// Returns the user that a trusted server in front of this one has identified.
fn named_by_front<'h>(site: &Site, headers: &'h HeaderMap) -> Option<&'h str> {
    let front = site.settings.front.as_ref()?;
    let key = headers.get(FRONT_KEY)?;
    // The time that this takes says nothing about the key.
    if Sha256::digest(key) != Sha256::digest(&front.key) {
        return None;
    }
    let name = headers.get(front.user_field.as_str())?.to_str().ok()?.trim();
    (!name.is_empty()).then_some(name)
}

/// Whether a request comes through the trusted front server.
pub(crate) fn is_from_front(site: &Site, headers: &HeaderMap) -> bool {
    let front = site.settings.front.as_ref().zip(headers.get(FRONT_KEY));
    front.is_some_and(|(front, key)| Sha256::digest(key) == Sha256::digest(&front.key))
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

/// Sends people who are not signed in to the page for that, and back afterwards.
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
