//! Identifies the user of a request, by a signed cookie or by the header of a trusted proxy.
//!
//! The cookie contains the whole [`Login`], so any node can check it. The cluster stores only the
//! logins that have ended early. A form's CSRF token is the same text, signed for another purpose.

use axum::{
    extract::FromRequestParts,
    http::{HeaderMap, Method, header, request::Parts},
    response::{IntoResponse as _, Redirect, Response},
};
use data_encoding::HEXLOWER;
use ppsw_control::limits::LOGIN_MS;
use sha2::{Digest as _, Sha256};
use url::form_urlencoded::byte_serialize;

use crate::{
    cluster::WriteError,
    random::random,
    rights::{self, Holder},
    site::Site,
};

/// Cookies and CSRF tokens are signed for different purposes, so neither can pass as the other.
const SESSION_PURPOSE: &str = "session";
const CSRF_PURPOSE: &str = "form";

/// Header that authenticates the reverse proxy.
const PROXY_KEY_HEADER: &str = "x-ppsw-key";

/// A user who is signed in.
#[derive(Clone, Debug)]
pub(crate) struct User {
    pub(crate) name: String,
    /// The addresses by which lists of managers know this user.
    pub(crate) addresses: Vec<String>,
    /// The identity by which their rights are looked up.
    pub(crate) holder: Holder,
    /// Identifies the session. A form is accepted only in the session that it was made for.
    session: String,
}

impl User {
    /// Returns `None` if the user is locked, or their account no longer exists.
    fn new(site: &Site, name: &str, session: String) -> Option<Self> {
        let domains = site.cluster.user_domains();
        let addresses = rights::addresses(name, &domains);
        let holder = Holder::new(name, &domains);
        let user = Self { name: name.to_owned(), addresses, holder, session };
        let is_refused = is_locked(site, name) || site.cluster.configuration().is_shut_out(name);
        if is_refused { None } else { Some(user) }
    }

    /// A program with a token. It has no session, and manages nothing by itself.
    pub(crate) fn program(name: String) -> Self {
        Self { name, addresses: Vec::new(), holder: Holder::default(), session: String::new() }
    }

    /// Identifies the sender of a request. Returns `None` if nobody is signed in.
    pub(crate) fn authenticate(site: &Site, headers: &HeaderMap) -> Option<Self> {
        if let Some(name) = named_by_proxy(site, headers) {
            let login = site.cluster.configuration().signed_on_as(name);
            // The proxy in front keeps the real session, so the name has to identify it here.
            return Self::new(site, &login, format!("front {name}"));
        }
        let session = site.keys.verify(SESSION_PURPOSE, cookie(headers, cookie_name(site))?)?;
        let login = Login::read(&session).filter(|login| login.is_valid(site))?;
        Self::new(site, login.user, session.clone())
    }

    /// Ends the login on all nodes, so that a copy of the cookie is useless too.
    pub(crate) async fn sign_out(&self, site: &Site) -> Result<(), WriteError> {
        match Login::read(&self.session) {
            Some(login) => site.cluster.end_login(login.user, login.id).await,
            // The reverse proxy keeps the login.
            None => Ok(()),
        }
    }

    /// Returns the CSRF token that every form of this session contains.
    pub(crate) fn csrf_token(&self, site: &Site) -> String {
        site.keys.sign(CSRF_PURPOSE, &self.session).unwrap_or_default()
    }

    /// Whether `key` is the CSRF token of this session.
    pub(crate) fn owns_form(&self, site: &Site, key: &str) -> bool {
        site.keys.verify(CSRF_PURPOSE, key).is_some_and(|session| session == self.session)
    }
}

/// Whether a user is locked, under this or any other name of their account.
pub(crate) fn is_locked(site: &Site, name: &str) -> bool {
    site.cluster.configuration().synonyms(name).iter().any(|name| site.cluster.is_locked(name))
}

/// The content of a cookie: `UNTIL ID.REVISION.PASSWORD USER`. Version 0.2.0 writes only the id in
/// the middle, and ignores that part.
struct Login<'a> {
    until_ms: u64,
    id: &'a str,
    /// The revision of the cluster's state when the user signed in.
    revision: u64,
    /// See [`password_digest`].
    password: Option<&'a str>,
    user: &'a str,
}

impl<'a> Login<'a> {
    fn read(text: &'a str) -> Option<Self> {
        let (until, rest) = text.split_once(' ')?;
        let (middle, user) = rest.split_once(' ')?;
        let mut parts = middle.split('.');
        let id = parts.next()?;
        let revision = parts.next().map_or(Ok(0), str::parse).ok()?;
        Some(Self { until_ms: until.parse().ok()?, id, revision, password: parts.next(), user })
    }

    /// Whether the login has not expired, has not been ended early, and still has the same
    /// password.
    fn is_valid(&self, site: &Site) -> bool {
        let names = site.cluster.configuration().synonyms(self.user);
        site.cluster.now_ms() <= self.until_ms
            && self
                .password
                .is_none_or(|digest| digest == password_digest(site, self.id, self.user))
            && !names.iter().any(|name| site.cluster.has_login_ended(name, self.id, self.revision))
    }
}

/// Identifies a person and their entry in `users/passwd`, or its absence. A login ends when either
/// changes. The entry is salted, so the digest does not help to guess the password.
fn password_digest(site: &Site, id: &str, user: &str) -> String {
    let configuration = site.cluster.configuration();
    let entry = configuration.password_hash(user).unwrap_or_default();
    // The holder mark changes when the login name passes to another person.
    let digest = Sha256::new()
        .chain_update(id)
        .chain_update(entry)
        .chain_update(configuration.holder_mark(user))
        .finalize();
    HEXLOWER.encode(&digest[..8])
}

/// Returns the user that the trusted reverse proxy has authenticated.
fn named_by_proxy<'h>(site: &Site, headers: &'h HeaderMap) -> Option<&'h str> {
    let reverse_proxy = site.settings.reverse_proxy.as_ref()?;
    let key = headers.get(PROXY_KEY_HEADER)?;
    // Hashes are compared, so that the timing reveals nothing about the key.
    if Sha256::digest(key) != Sha256::digest(&reverse_proxy.key) {
        return None;
    }
    let name = headers.get(reverse_proxy.user_field.as_str())?.to_str().ok()?.trim();
    if name.is_empty() { None } else { Some(name) }
}

/// Checks if a request comes through the trusted reverse proxy.
pub(crate) fn is_from_proxy(site: &Site, headers: &HeaderMap) -> bool {
    let Some(reverse_proxy) = &site.settings.reverse_proxy else { return false };
    let Some(key) = headers.get(PROXY_KEY_HEADER) else { return false };
    Sha256::digest(key) == Sha256::digest(&reverse_proxy.key)
}

/// Returns the cookie that signs a user in, or `None` if this node does not know the keys yet.
pub(crate) fn sign_in_cookie(site: &Site, name: &str) -> Option<String> {
    let until = site.cluster.now_ms() + LOGIN_MS;
    let id = random();
    let revision = site.cluster.stamp().revision();
    let password = password_digest(site, &id, name);
    let session =
        site.keys.sign(SESSION_PURPOSE, &format!("{until} {id}.{revision}.{password} {name}"))?;
    Some(set_cookie(site, cookie_name(site), &session, LOGIN_MS / 1_000))
}

/// Returns the cookie that signs a user out.
pub(crate) fn sign_out_cookie(site: &Site) -> String {
    set_cookie(site, cookie_name(site), "", 0)
}

/// Browsers accept a name that begins with `__Host-` only over TLS, and only from this server
/// itself.
fn cookie_name(site: &Site) -> &'static str {
    if site.is_secure() { "__Host-ppswitch" } else { "ppswitch" }
}

/// Returns the value of a `Set-Cookie` header. A lifetime of 0 seconds removes the cookie.
pub(crate) fn set_cookie(site: &Site, name: &str, value: &str, seconds: u64) -> String {
    let secure = if site.is_secure() { "; Secure" } else { "" };
    format!("{name}={value}; Path=/; Max-Age={seconds}; HttpOnly; SameSite=Lax{secure}")
}

pub(crate) fn cookie<'h>(headers: &'h HeaderMap, name: &str) -> Option<&'h str> {
    cookies(headers).find(|(key, _)| *key == name).map(|(_, value)| value)
}

/// Returns the names and values of all cookies of a request.
pub(crate) fn cookies(headers: &HeaderMap) -> impl Iterator<Item = (&str, &str)> {
    let all = headers.get_all(header::COOKIE).into_iter().filter_map(|value| value.to_str().ok());
    let pairs = all.flat_map(|line| line.split(';')).filter_map(|pair| pair.split_once('='));
    pairs.map(|(name, value)| (name.trim(), value.trim()))
}

/// Redirects anonymous users to the sign-in page, and back afterwards.
pub(crate) struct SignedIn(pub(crate) User);

impl FromRequestParts<Site> for SignedIn {
    type Rejection = Response;

    async fn from_request_parts(parts: &mut Parts, site: &Site) -> Result<Self, Response> {
        if let Some(user) = User::authenticate(site, &parts.headers) {
            return Ok(Self(user));
        }
        let return_path = match parts.uri.path_and_query() {
            Some(path) if parts.method == Method::GET => path.as_str(),
            _ => "/manage",
        };
        let return_path: String = byte_serialize(return_path.as_bytes()).collect();
        Err(Redirect::to(&format!("/manage/sign-in?to={return_path}")).into_response())
    }
}
