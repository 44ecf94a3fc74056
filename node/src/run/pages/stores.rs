//! `/auth`: tells IMAP and POP proxies which mail store has a user's mailbox.
//!
//! nginx asks at each login (`auth_http` of its mail module). Dovecot gets a file with all users.
//!
//! A *mail store* is a server that keeps mailboxes. To find that of a user, we route the user's
//! address as if mail had arrived for it, and take the host that would get it by LMTP. People thus
//! read their mail where it is delivered, without a second table that could disagree.

use std::{
    collections::BTreeSet,
    fmt::Write as _,
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use axum::{
    Router,
    extract::State,
    http::{HeaderMap, HeaderName, HeaderValue, StatusCode, Uri},
    response::{IntoResponse as _, Response},
    routing::get,
};
use percent_encoding::percent_decode;
use ppsw_mail::message::Status;
use ppsw_policy::{
    Configuration,
    dns::Dns,
    route::{self, MessageContext, Protocol, RouteResult, Target},
};
use ppsw_smtp::{FrontEnd, Login, check_password};
use sha2::{Digest as _, Sha256};
use tokio::{sync::watch, time::timeout};
use zeroize::Zeroizing;

/// The time limit for finding a mail store. It must be below the minute that nginx waits.
const ROUTE_TIMEOUT: Duration = Duration::from_secs(20);

/// Tries over one connection, after which nginx closes it.
const LOGIN_ATTEMPTS_MAX: u32 = 5;

/// How long nginx makes a client wait after a wrong password.
const RETRY_DELAY_SECONDS: u32 = 3;

/// The table with the passwords of all users.
const PASSWORD_TABLE: &str = "users/passwd";

/// Ports of the mail stores.
#[derive(Clone, Copy, Debug)]
pub(super) struct Ports {
    pub(super) imap: u16,
    pub(super) pop: u16,
}

impl Ports {
    fn for_protocol(self, protocol: &str) -> Option<u16> {
        match protocol {
            "imap" => Some(self.imap),
            "pop3" => Some(self.pop),
            _ => None,
        }
    }
}

/// Knows the mail store of each user.
pub(super) struct Stores {
    pub(super) front: Arc<FrontEnd>,
    pub(super) configuration: watch::Receiver<Arc<Configuration>>,
    pub(super) dns: Arc<dyn Dns>,
    /// See [`super::user_domains`]. The first domain is appended to a name without one.
    pub(super) user_domains: Vec<String>,
    /// Shared secret that authenticates nginx and Dovecot's administrator.
    pub(super) key: Option<Zeroizing<String>>,
    /// Whether all requests are refused, rather than allowed, if no `key` is configured. This is
    /// true unless the pages are served on the node's own HTTP address.
    pub(super) needs_key: bool,
    pub(super) ports: Ports,
}

/// Why a user has no mail store.
enum NoStore {
    /// The user has none. The text explains that to them.
    Permanent(String),
    /// Routing has failed temporarily.
    Temporary,
}

pub(super) fn router(stores: Stores) -> Router {
    Router::new()
        .route("/auth", get(serve_nginx))
        .route("/auth/dovecot", get(serve_dovecot))
        .with_state(Arc::new(stores))
}

impl Stores {
    fn is_authorized(&self, headers: &HeaderMap) -> bool {
        match (&self.key, headers.get("x-auth-key")) {
            // Comparing digests keeps the timing from revealing the key.
            (Some(key), Some(presented_key)) => {
                Sha256::digest(presented_key) == Sha256::digest(key.as_bytes())
            }
            (Some(_), None) => false,
            (None, _) => !self.needs_key,
        }
    }

    /// Finds the mail store of a user: where mail to this user is delivered by LMTP.
    async fn store_for_user(
        &self,
        configuration: &Configuration,
        user: &str,
    ) -> Result<IpAddr, NoStore> {
        let address = if user.contains('@') {
            user.to_owned()
        } else {
            let domains = super::user_domains(&self.user_domains, configuration);
            format!("{user}@{}", domains.first().map_or("", String::as_str))
        };
        store_for_address(configuration, &*self.dns, &address).await
    }
}

/// Finds the LMTP server that has the mailbox of an address.
async fn store_for_address(
    configuration: &Configuration,
    dns: &dyn Dns,
    address: &str,
) -> Result<IpAddr, NoStore> {
    let context = MessageContext::default();
    let targets = route::route_to_mailboxes(configuration.routes(), dns, &context, address);
    let Ok(mut targets) = timeout(ROUTE_TIMEOUT, targets).await else {
        return Err(NoStore::Temporary);
    };

    let Some(account) = configuration.owner_of(address) else { return first_lmtp_server(targets) };
    let is_own =
        |target: &Target| configuration.is_same_mailbox(account.address(), &target.address);
    // An alias may send all of the user's mail to a deputy, but their own mailbox stays where it is.
    let is_colleagues = |target: &Target| {
        target.address != address
            && configuration
                .owner_of(&target.address)
                .is_some_and(|it| it.address() != account.address())
    };
    if targets.iter().all(is_colleagues) {
        let own = route::route_past_aliases(configuration.routes(), dns, &context, address);
        if let Ok(Ok(store)) = timeout(ROUTE_TIMEOUT, own).await.map(first_lmtp_server) {
            return Ok(store);
        }
    }
    // An alias may also copy the user's mail to colleagues, so the user's own mailbox comes first.
    if targets.len() > 1 {
        targets.sort_by_cached_key(|target| !is_own(target));
    }
    first_lmtp_server(targets)
}

/// Returns the first LMTP server that is reached over TCP, or else the last failure.
///
/// The proxy needs an IP address, so a server behind a Unix socket is of no use. Targets with
/// another protocol, such as a forwarding address, are not mailboxes of ours.
fn first_lmtp_server(targets: Vec<Target>) -> Result<IpAddr, NoStore> {
    let mut why = NoStore::Permanent("This account has no mailbox".to_owned());
    for target in targets {
        match target.result {
            RouteResult::Deliver(to)
                if to.protocol == Protocol::Lmtp && to.client.socket.is_none() =>
            {
                let mut hosts = to.hosts.iter().flat_map(|host| &host.addresses);
                if let Some(address) = hosts.next() {
                    return Ok(*address);
                }
            }
            RouteResult::Fail(text) => {
                let (_status, explanation) = Status::split(&text);
                why = NoStore::Permanent(explanation.to_owned());
            }
            RouteResult::Defer(_) => why = NoStore::Temporary,
            RouteResult::Deliver(_) | RouteResult::Expand(_) => {}
        }
    }
    Err(why)
}

/// Decodes a header field of nginx, which may be a password. A missing field is empty.
fn field_bytes(headers: &HeaderMap, name: &str) -> Zeroizing<Vec<u8>> {
    let value = headers.get(name).map(HeaderValue::as_bytes).unwrap_or_default();
    Zeroizing::new(percent_decode(value).collect())
}

fn field_text(headers: &HeaderMap, name: &str) -> String {
    String::from_utf8(field_bytes(headers, name).to_vec()).unwrap_or_default()
}

/// Answers nginx. The status is always 200: only the fields count.
async fn serve_nginx(State(stores): State<Arc<Stores>>, headers: HeaderMap) -> Response {
    if !stores.is_authorized(&headers) {
        return forbidden();
    }

    let (service, port) = match field_text(&headers, "auth-protocol").as_str() {
        "imap" => ("imap", stores.ports.imap),
        "pop3" => ("pop3", stores.ports.pop),
        _ => return refuse_login("This service is only for IMAP and POP"),
    };
    // With methods such as APOP and CRAM-MD5, nginx gets only a digest from the client, but
    // `check_password` needs the password itself.
    if field_text(&headers, "auth-method") != "plain" {
        return refuse_login("Use plaintext authentication over TLS");
    }
    let user = stores.configuration.borrow().canonical_login(&field_text(&headers, "auth-user"));
    let Ok(client) = field_text(&headers, "client-ip").parse::<IpAddr>() else {
        return refuse_login("Unknown client");
    };

    let password = field_bytes(&headers, "auth-pass");
    let login =
        check_password(&stores.front, service, client.to_canonical(), user.clone(), password).await;
    super::count_login(service, login);
    match login {
        Login::Right => direct_to_store(&stores, &user, port).await,
        Login::Blocked => refuse_login("Too many failed logins from your network, try again later"),
        Login::Unavailable => refuse_login("Passwords cannot be checked now, try again later"),
        Login::Wrong => refuse_wrong_password(&headers),
    }
}

/// Tells nginx where to connect for a user who has logged in.
async fn direct_to_store(stores: &Stores, user: &str, port: u16) -> Response {
    let configuration = stores.configuration.borrow().clone();
    match stores.store_for_user(&configuration, user).await {
        Ok(address) => {
            let to = SocketAddr::new(address, port);
            nginx_response(&[
                ("auth-status", "OK"),
                ("auth-server", &to.ip().to_string()),
                ("auth-port", &port.to_string()),
            ])
        }
        Err(NoStore::Permanent(why)) => refuse_login(&why),
        Err(NoStore::Temporary) => {
            refuse_login("Your mailbox cannot be found now, try again later")
        }
    }
}

/// Lists the mail stores as a passwd-file for Dovecot's proxy, which passes the passwords on. With
/// the parameter `protocol`, the file also has the port and the other login names of each user.
async fn serve_dovecot(
    State(stores): State<Arc<Stores>>,
    headers: HeaderMap,
    uri: Uri,
) -> Response {
    if !stores.is_authorized(&headers) {
        return forbidden();
    }
    let mut parameters = uri.query().unwrap_or_default().split('&');
    let protocol = parameters.find_map(|parameter| parameter.strip_prefix("protocol="));
    let port = protocol.and_then(|protocol| stores.ports.for_protocol(protocol));
    if protocol.is_some() && port.is_none() {
        return (StatusCode::BAD_REQUEST, "expected protocol=imap or protocol=pop3\n")
            .into_response();
    }
    passwd_file(&stores, port).await
}

/// Answers with the lines of all users who have a mail store and are not locked.
async fn passwd_file(stores: &Stores, port: Option<u16>) -> Response {
    let configuration = stores.configuration.borrow().clone();
    let mut text = String::new();
    for user in logins(&configuration) {
        if (stores.front.is_locked)(user) {
            continue;
        }
        match stores.store_for_user(&configuration, user).await {
            Ok(host) => text.push_str(&passwd_lines(&configuration, user, host, port)),
            Err(NoStore::Permanent(_)) => {}
            // An incomplete file would lock people out.
            Err(NoStore::Temporary) => {
                let text = format!("the mail store of {user} is not known now: try again later\n");
                return (StatusCode::SERVICE_UNAVAILABLE, text).into_response();
            }
        }
    }
    if text.is_empty() {
        let text = "expected users with a mailbox on an LMTP server in the tables of users/, but found none\n";
        return (StatusCode::SERVICE_UNAVAILABLE, text).into_response();
    }
    text.into_response()
}

/// Returns the lines of a user in the passwd-file. The store always gets the user's main name,
/// whichever one they have typed.
///
/// ```text
/// anna:::::::proxy=y nopassword=y host=192.0.2.1 port=143
/// anna@x.example:::::::proxy=y nopassword=y host=192.0.2.1 port=143 destuser=anna
/// ```
///
/// `nopassword` leaves the check of the password to the store. `port` is `None` if the request has
/// named no protocol, and only the first line is written then, without its port.
fn passwd_lines(
    configuration: &Configuration,
    user: &str,
    host: IpAddr,
    port: Option<u16>,
) -> String {
    // The columns from the password to the shell stay empty. Only the extra fields are set.
    let fields = format!(":::::::proxy=y nopassword=y host={host}");
    let Some(port) = port else { return format!("{user}{fields}\n") };
    let mut lines = format!("{user}{fields} port={port}\n");
    let Some(account) = configuration.account(user).filter(|account| account.name() == user) else {
        return lines;
    };
    for name in configuration.login_names(&account) {
        // A name with its own entry in the password table is listed as a user in its own right, so
        // it must not get a second line here.
        if name != user && configuration.tables().get(PASSWORD_TABLE, &name).is_none() {
            // Writing to a string cannot fail.
            let _ = writeln!(lines, "{name}{fields} port={port} destuser={user}");
        }
    }
    lines
}

/// Returns the names that can log in. If another server checks the passwords, most of them are not
/// in `users/passwd`, but only in the other user tables.
fn logins(configuration: &Configuration) -> Vec<&str> {
    let tables = configuration.tables();
    let mut logins = Vec::from_iter(tables.entries(PASSWORD_TABLE).map(|(user, ..)| user));
    if !configuration.options().has_login_server() {
        return logins;
    }
    let user_tables = tables.names().filter(|table| table.starts_with("users/"));
    let keys = user_tables.flat_map(|table| tables.entries(table));
    let mut external_logins = BTreeSet::from_iter(keys.map(|(user, ..)| user));
    external_logins.retain(|user| {
        tables.get(PASSWORD_TABLE, user).is_none() && configuration.account(user).is_some()
    });
    logins.extend(external_logins);
    logins
}

fn forbidden() -> Response {
    let text = "expected an X-Auth-Key header with the key from auth_key_file (ppswd.toml)\n";
    (StatusCode::FORBIDDEN, text).into_response()
}

/// Refuses a login, after which nginx closes the connection.
fn refuse_login(why: &str) -> Response {
    nginx_response(&[("auth-status", why)])
}

/// Refuses a login, but lets the user try again after a delay if attempts are left.
fn refuse_wrong_password(headers: &HeaderMap) -> Response {
    let why = "Wrong user name or password";
    match field_text(headers, "auth-login-attempt").parse::<u32>() {
        Ok(tries) if tries < LOGIN_ATTEMPTS_MAX => {
            nginx_response(&[("auth-status", why), ("auth-wait", &RETRY_DELAY_SECONDS.to_string())])
        }
        _ => refuse_login(why),
    }
}

/// Builds a response for nginx. Characters other than printable ASCII become spaces in its fields.
fn nginx_response(fields: &[(&'static str, &str)]) -> Response {
    let mut response = StatusCode::OK.into_response();
    for (name, value) in fields {
        let printable: String =
            value.chars().map(|c| if c.is_ascii() && !c.is_control() { c } else { ' ' }).collect();
        if let Ok(value) = HeaderValue::try_from(printable) {
            response.headers_mut().insert(HeaderName::from_static(name), value);
        }
    }
    response
}

#[cfg(test)]
mod tests {
    use ppsw_policy::{POLICY, dns::FixedDns};

    use super::*;

    const SITE: &str = r#"
        qualify_domain "x.example"
        dovecot_auth "192.0.2.9:12345"
        personality "mx" name="mx.x.example"
        acl "mx" { rcpt { accept domains="x.example" } }
        routers {
            redirect "aliases" domains="x.example" to="{table:aliases:{local_part}}" check-ancestor=#true
            manualroute "mailboxes" domains="x.example" route="{table:users/stores:{local_part}}" transport="store"
        }
        transports { lmtp "store" }
    "#;

    fn site() -> Arc<Configuration> {
        let files = [
            (POLICY, SITE),
            ("tables/aliases", "anna ben@x.example, anna@x.example\ncarl ben@x.example\n"),
            ("users/stores", "anna 192.0.2.1\nben 192.0.2.2\ncarl 192.0.2.1\n"),
            ("users/helpdesk", "ben\nnobody\n"),
        ];
        let files = files.map(|(path, text)| (path.to_owned(), Vec::from(text)));
        Configuration::from_files(&files.into()).unwrap()
    }

    #[tokio::test]
    async fn own_store_comes_before_that_of_a_colleague_who_gets_a_copy() {
        for user in ["anna@x.example", "carl@x.example"] {
            let store = store_for_address(&site(), &FixedDns::default(), user).await;
            assert_eq!(store.ok(), Some([192, 0, 2, 1].into()), "{user}");
        }
    }

    #[test]
    fn users_without_a_password_are_listed_if_a_server_checks_them() {
        assert_eq!(logins(&site()), ["anna", "ben", "carl"]);
    }
}
