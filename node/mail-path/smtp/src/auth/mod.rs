//! AUTH PLAIN, LOGIN, EXTERNAL and SCRAM-SHA-256 (RFC 4954, RFC 4616, RFC 4422 appendix A).
//!
//! PLAIN and LOGIN contain the password in clear, so they need TLS. Passwords are wiped from memory
//! after use and never logged. EXTERNAL has none: it is for clients that are trusted to name their
//! users (section 3.3 of Finch's paper, see README.md).
//!
//! An [`Exchange`] turns each line of the client into the next [`Step`], and does no I/O. For PLAIN
//! and LOGIN it ends with [`Credentials`], which the session then checks against the password table
//! or a *login server* (Dovecot or saslauthd).

pub(super) mod guessing;
mod md5_crypt;
mod password;
pub(super) mod scram;

use std::{net::IpAddr, sync::Arc};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use guessing::Guess;
use ppsw_filter::{
    dovecot::{self, Answer},
    saslauthd,
};
use ppsw_interface::flow::counts::{Fate, Trouble, Weight, checksum};
use ppsw_mail::smtp::reply::{self, Reply};
use ppsw_policy::{
    Configuration,
    accounts::ApplicationPassword,
    passwords::{self, BadHash},
    tables::line::folded,
};
use ppsw_proto::control::FlowStep;
use ppsw_soft_state::refresh::{Inquiry, WAIT_MAX};
use scram::{Challenged, ClientFirst};
use zeroize::Zeroizing;

use super::front_end::FrontEnd;

/// Longest user name, in octets: RFC 4616 §2 asks for 255.
const USER_BYTES_MAX: usize = 255;

/// The name of the SASL mechanism with which a trusted client names its user.
pub(super) const EXTERNAL: &str = "EXTERNAL";

/// An exchange that waits for the client's next line.
#[derive(Debug)]
pub(super) enum Exchange {
    /// PLAIN without initial response.
    Plain,
    /// EXTERNAL; the user name comes next.
    External,
    /// SCRAM without initial response.
    Scram,
    /// SCRAM; the proof comes next.
    ScramProof(Box<Challenged>),
    /// SCRAM; the client has to accept our proof with an empty line.
    ScramEnd(Box<Challenged>),
    /// LOGIN; the user name comes next.
    LoginUser,
    /// LOGIN; the password comes next.
    LoginPassword { user: String },
}

/// Next step of an exchange.
#[derive(Debug)]
pub(super) enum Step {
    /// Send the reply (334) and wait for a line.
    Challenge(Exchange, Reply),
    /// The client has sent everything.
    Credentials(Credentials),
    /// EXTERNAL: the user, who needs no password.
    Trusted(String),
    /// SCRAM: the client has named its user.
    Scram(ClientFirst),
    /// SCRAM: whether the client has proved that it knows the password.
    Proved(Box<Challenged>, bool),
    /// The exchange has ended without credentials, and the client gets this reply.
    Failed(Reply),
}

impl Step {
    /// Converts the user name to its canonical form, before anything checks it.
    pub(super) fn with_canonical_login(mut self, policy: &Configuration) -> Self {
        match &mut self {
            Self::Credentials(Credentials { user, .. })
            | Self::Trusted(user)
            | Self::Scram(ClientFirst { user, .. }) => *user = policy.canonical_login(user),
            Self::Challenge(..) | Self::Proved(..) | Self::Failed(_) => {}
        }
        self
    }
}

/// User name and password that the client sent.
#[derive(Clone)]
pub(super) struct Credentials {
    pub(super) mechanism: &'static str,
    pub(super) user: String,
    password: Zeroizing<Vec<u8>>,
}

impl std::fmt::Debug for Credentials {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Credentials").field("user", &self.user).finish_non_exhaustive()
    }
}

/// Result of a login that is not part of an SMTP session.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Login {
    Right,
    /// The user name or the password is wrong, or the user is locked.
    Wrong,
    /// This client has failed too often. Its failures in SMTP sessions count as well.
    Blocked,
    /// Dovecot or saslauthd gives no verdict.
    Unavailable,
}

/// Checks a password that did not come by SMTP. Failures count with those of SMTP sessions.
///
/// The caller should pass `user` through [`Configuration::canonical_login`] first. If the password
/// turns out to belong to another name than `user`, the result is [`Login::Wrong`].
pub async fn check_password(
    front: &FrontEnd,
    service: &'static str,
    client: IpAddr,
    user: String,
    password: Zeroizing<Vec<u8>>,
) -> Login {
    if front.activity.guessing.is_blocked(client, front.clock.instant()) {
        return Login::Blocked;
    }
    let guess = front.activity.guessing.guess(&user, &password);
    let count_failure =
        || front.activity.guessing.failed(client, Some(guess), front.clock.instant());
    if user.is_empty() || user.len() > USER_BYTES_MAX {
        count_failure();
        return Login::Wrong;
    }
    let policy = front.rules.current();
    let login = policy.canonical_login(&user);
    let credentials = Credentials { mechanism: "PLAIN", user: login, password };
    let result = credentials.clone().verify_as(&user, front, Arc::clone(&policy), service, client);
    let result = result.await;
    if result != Login::Wrong {
        return result;
    }

    // This comes before the wait, which a guesser could cut short by hanging up.
    count_failure();
    if has_new_password(front, &policy, &credentials.user, client).await {
        return credentials.verify_as(&user, front, front.rules.current(), service, client).await;
    }
    Login::Wrong
}

/// Runs the source of `users/passwd` after a failed login, if it has `refresh_on_miss`. Returns
/// whether the user now has another password than in `used`.
///
/// Every failure waits for the source, or the delay would tell which users exist.
pub(super) async fn has_new_password(
    front: &FrontEnd,
    used: &Configuration,
    user: &str,
    client: IpAddr,
) -> bool {
    let Some(table) = used.tables().to_refresh(passwords::TABLE) else { return false };
    let Some(refresher) = front.rules.refresher() else { return false };
    let mut inquiry = Inquiry::new(format!("login {user:?}"), WAIT_MAX);
    // If the source fails, the copy decides. Otherwise no wrong password would be refused.
    let _ = refresher.refresh(&mut inquiry, &[table], Some(client)).await;
    let current = front.rules.current();
    current.hash_of_login(user).is_some_and(|hash| Some(hash) != used.hash_of_login(user))
}

/// Hash for users without a password, so that refusing them takes as long as refusing a wrong
/// password. Nobody knows its password.
const DECOY_HASH: &str = "$6$ppswitch$rktyceHJUV2tAhkFOyiXLUNqnokh1.pFsEavzqggWcZ1wPRxiRjJra9NGDbX/n7cVUy7PgpvyqrxF7sYAj93B/";

/// Which of the optional mechanisms are offered to a client.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Offers {
    pub(super) external: bool,
    pub(super) scram: bool,
}

impl Exchange {
    /// Begins an exchange. `initial` is the response that came with the AUTH command.
    pub(super) fn begin(mechanism: &str, initial: Option<&str>, offers: Offers) -> Step {
        let exchange = if mechanism.eq_ignore_ascii_case("PLAIN") {
            Self::Plain
        } else if mechanism.eq_ignore_ascii_case("LOGIN") {
            Self::LoginUser
        } else if offers.external && mechanism.eq_ignore_ascii_case(EXTERNAL) {
            Self::External
        } else if offers.scram && mechanism.eq_ignore_ascii_case(scram::NAME) {
            Self::Scram
        } else {
            let text = "Mechanism is not supported; use PLAIN or LOGIN";
            return Step::Failed(Reply::new(504, reply::BAD_PARAMETER, text));
        };
        match initial {
            // `=` is an empty initial response (RFC 4954 §4).
            Some("=") => exchange.respond(b""),
            Some(response) => exchange.respond(response.as_bytes()),
            None => exchange.into_challenge(),
        }
    }

    /// Handles the client's next line.
    pub(super) fn respond(self, line: &[u8]) -> Step {
        if line == b"*" {
            return Step::Failed(Reply::new(501, reply::PROTOCOL, "Authentication cancelled"));
        }
        let Ok(response) = STANDARD.decode(line).map(Zeroizing::new) else { return malformed() };

        match self {
            Self::Plain => {
                let Some((user, password)) = parse_plain(&response) else { return malformed() };
                let user = match parse_user_name(user) {
                    Ok(user) => user,
                    Err(reply) => return Step::Failed(reply),
                };
                let password = Zeroizing::new(password.to_vec());
                Step::Credentials(Credentials { mechanism: "PLAIN", user, password })
            }
            Self::External => match parse_user_name(&response) {
                Ok(user) => Step::Trusted(user),
                Err(reply) => Step::Failed(reply),
            },
            Self::Scram => match ClientFirst::parse(&response) {
                Some(first) => match parse_user_name(first.user.as_bytes()) {
                    Ok(_) => Step::Scram(first),
                    Err(reply) => Step::Failed(reply),
                },
                None => malformed(),
            },
            Self::ScramProof(challenged) => match challenged.check(&response) {
                // The client's proof is right, and we must now prove that we know the secret too.
                // SMTP's 235 reply cannot carry SASL data (RFC 4954 §4), so our proof travels in
                // one more challenge.
                Some(server_proof) => {
                    let reply = Reply::plain(334, STANDARD.encode(server_proof));
                    Step::Challenge(Self::ScramEnd(challenged), reply)
                }
                None => Step::Proved(challenged, false),
            },
            Self::ScramEnd(challenged) => Step::Proved(challenged, true),
            Self::LoginUser => match parse_user_name(&response) {
                Ok(user) => Self::LoginPassword { user }.into_challenge(),
                Err(reply) => Step::Failed(reply),
            },
            Self::LoginPassword { user } => {
                Step::Credentials(Credentials { mechanism: "LOGIN", user, password: response })
            }
        }
    }

    /// Asks the client for the line that this exchange waits for.
    fn into_challenge(self) -> Step {
        let text = match &self {
            Self::Plain
            | Self::External
            | Self::Scram
            | Self::ScramProof(_)
            | Self::ScramEnd(_) => String::new(),
            Self::LoginUser => STANDARD.encode("Username:"),
            Self::LoginPassword { .. } => STANDARD.encode("Password:"),
        };
        Step::Challenge(self, Reply::plain(334, text))
    }
}

fn malformed() -> Step {
    Step::Failed(Reply::new(501, reply::SYNTAX, "Response is malformed or not base64"))
}

/// Returns user and password of `[authzid] NUL authcid NUL password` (RFC 4616 §2). Nobody may act
/// for another user.
fn parse_plain(response: &[u8]) -> Option<(&[u8], &[u8])> {
    let mut parts = response.split(|b| *b == 0);
    let authzid = parts.next()?;
    let user = parts.next()?;
    let password = parts.next()?;
    let acts_for_another = !authzid.is_empty() && authzid != user;
    if parts.next().is_some() || acts_for_another {
        return None;
    }
    Some((user, password))
}

/// Accepts any name that the password table may contain.
fn parse_user_name(bytes: &[u8]) -> Result<String, Reply> {
    if let Ok(name) = str::from_utf8(bytes)
        && (1..=USER_BYTES_MAX).contains(&name.len())
        && !name.chars().any(char::is_control)
    {
        return Ok(name.to_owned());
    }
    let text = format!(
        "User name must be 1 to {USER_BYTES_MAX} octets of UTF-8 without control characters"
    );
    Err(Reply::new(501, reply::SYNTAX, text))
}

impl Credentials {
    /// Returns the fingerprint by which a repeat of this attempt is recognised.
    pub(super) fn as_guess(&self, front: &FrontEnd) -> Guess {
        front.activity.guessing.guess(&self.user, &self.password)
    }

    pub(super) fn is_key_of_application(&self, policy: &Configuration) -> bool {
        policy.application_with_key(&self.user, &self.password).is_some()
    }

    /// If the password is an application password or the key of an application, returns it with the
    /// name of its account. Returns `None` for a locked user.
    pub(super) async fn as_application(
        &self,
        front: &FrontEnd,
        policy: &Configuration,
    ) -> Option<(String, ApplicationPassword)> {
        if let Some(key) = policy.application_with_key(&self.user, &self.password) {
            return (!(front.is_locked)(&self.user)).then(|| (self.user.clone(), key));
        }
        let password = Box::pin(policy.application_password(&self.user, &self.password)).await?;
        // Somebody who types `Anna` is logged in as `anna`, even if the account is called
        // `anna@example.org`, because a table of senders may know only the bare name.
        let account = policy.account(&self.user)?;
        let name = if self.user.contains('@') {
            account.name().to_owned()
        } else {
            self.user.to_lowercase()
        };
        if (front.is_locked)(&name) {
            return None;
        }
        Some((name, password))
    }

    /// Checks the password with `users/passwd`, or with a login server if the user has no hash
    /// there.
    ///
    /// `Answer::Right` contains the name under which the user is logged in. Dovecot may return
    /// another name than the client sent, so a lock on either name makes the answer `Wrong`.
    /// `server` is the address to which the client has connected, or `None` outside SMTP.
    pub(super) async fn verify(
        self,
        front: &FrontEnd,
        policy: Arc<Configuration>,
        service: &'static str,
        (client, server): (IpAddr, Option<IpAddr>),
    ) -> Answer {
        if policy.is_login_unknown(&self.user) {
            return Answer::Unavailable;
        }
        let user = self.user.clone();
        let options = policy.options();
        let answer = if !options.has_login_server() || policy.password_hash(&user).is_some() {
            let is_right = self.matches_hash(front, Arc::clone(&policy)).await;
            if is_right { Answer::Right(user.clone()) } else { Answer::Wrong }
        } else {
            let password = self.password.as_slice();
            let request = dovecot::Request { service, client, server, user: &user, password };
            // Boxed, so that it does not enlarge the future of every session.
            let answer = Box::pin(ask_login_server(front, &policy, &request)).await;
            let login_server = if options.saslauthd.is_some() { "saslauthd" } else { "Dovecot" };
            record_server_health(front, login_server, &user, &answer);
            match answer {
                // The typed name has no entry in `users/passwd`, but the login server has mapped it
                // to one that has. That entry takes precedence, and may even lock the user, so
                // another spelling of the name must not get around it.
                Answer::Right(name) if policy.password_hash(&name).is_some() => Answer::Wrong,
                answer => answer,
            }
        };

        match &answer {
            Answer::Right(name) if (front.is_locked)(name) || (front.is_locked)(&user) => {
                Answer::Wrong
            }
            // A login server may still accept a user who has left the organisation.
            Answer::Right(name) if policy.is_shut_out(name) => Answer::Wrong,
            _ => answer,
        }
    }

    /// Like [`Self::verify`] outside SMTP, where the password must belong to the `typed` name.
    async fn verify_as(
        self,
        typed: &str,
        front: &FrontEnd,
        policy: Arc<Configuration>,
        service: &'static str,
        client: IpAddr,
    ) -> Login {
        match self.verify(front, policy, service, (client, None)).await {
            // The caller goes on with the name as it was typed. If Dovecot ignores domains, a user
            // could otherwise become their namesake in another domain.
            Answer::Right(name) if folded(&name) == folded(typed) => Login::Right,
            Answer::Right(_) | Answer::Wrong => Login::Wrong,
            Answer::Unavailable | Answer::UnavailableForUser => Login::Unavailable,
        }
    }

    /// Whether the password fits the user's hash. Hashing takes a while, so it runs outside the
    /// event loop, a few at a time.
    async fn matches_hash(self, front: &FrontEnd, policy: Arc<Configuration>) -> bool {
        let Ok(_permit) = front.activity.hashing.acquire().await else { return false };
        ppsw_sys::blocking::run_at_once(move || self.matches_hash_blocking(&policy)).await
    }

    fn matches_hash_blocking(&self, policy: &Configuration) -> bool {
        if let Some(hash) = policy.password_hash(&self.user) {
            match password::is_right(&self.password, hash) {
                Ok(is_right) => return is_right,
                Err(error @ (BadHash::Unknown | BadHash::Damaged)) => {
                    tracing::warn!(user = self.user, %error, "users/passwd: this user cannot log in");
                }
                // The entry is `*` or `!`, which locks the user on purpose and needs no warning.
                Err(_) => {}
            }
        }
        // The result is unused: this only takes as long as a real check.
        let _ = password::is_right(&self.password, DECOY_HASH);
        false
    }
}

/// Has the password checked by saslauthd if that is configured, and by Dovecot otherwise.
async fn ask_login_server(
    front: &FrontEnd,
    policy: &Configuration,
    request: &dovecot::Request<'_>,
) -> Answer {
    let options = policy.options();
    let dialer = front.filters.dialer();
    match &options.saslauthd {
        Some(path) => saslauthd::check(dialer, path, &options.saslauthd_realm, request).await,
        None => dovecot::check(dialer, &options.dovecot_auth, request).await,
    }
}

/// Records whether a login server works, judging by its answer.
fn record_server_health(front: &FrontEnd, server: &str, user: &str, answer: &Answer) {
    let flow = &front.activity.flow;
    let now = front.clock.now();
    match answer {
        Answer::Right(_) | Answer::Wrong => {
            flow.works(FlowStep::Login, server, now);
            flow.passed(FlowStep::Login, server, 1, now);
        }
        Answer::Unavailable => flow.is_broken(FlowStep::Login, server, now),
        Answer::UnavailableForUser => {
            // The server has answered, so the fault may lie with this one account. A user who keeps
            // retrying counts as one, and cannot make the server look broken.
            let id = checksum(user);
            let trouble = Trouble::new(Fate::Deferred, Weight::Good, id, now, String::new());
            flow.failed(FlowStep::Login, server, trouble);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TRUSTED: Offers = Offers { external: true, scram: false };

    fn credentials(step: Step) -> (String, Vec<u8>) {
        match step {
            Step::Credentials(c) => (c.user.clone(), c.password.to_vec()),
            other => panic!("{other:?}"),
        }
    }

    fn code(step: Step) -> u16 {
        match step {
            Step::Failed(reply) | Step::Challenge(_, reply) => reply.code(),
            _ => 0,
        }
    }

    #[test]
    fn plain_with_and_without_initial_response() {
        let line = STANDARD.encode("\0spqr1\0secret");
        let expected = ("spqr1".to_owned(), b"secret".to_vec());
        assert_eq!(credentials(Exchange::begin("plain", Some(&line), Offers::default())), expected);
        let Step::Challenge(exchange, reply) = Exchange::begin("PLAIN", None, Offers::default())
        else {
            panic!()
        };
        assert_eq!(reply, Reply::plain(334, ""));
        assert_eq!(credentials(exchange.respond(line.as_bytes())), expected);
    }

    #[test]
    fn login_asks_twice() {
        let Step::Challenge(exchange, reply) = Exchange::begin("LOGIN", None, Offers::default())
        else {
            panic!()
        };
        assert_eq!(reply, Reply::plain(334, "VXNlcm5hbWU6"));
        let Step::Challenge(exchange, reply) = exchange.respond(b"c3BxcjE=") else { panic!() };
        assert_eq!(reply, Reply::plain(334, "UGFzc3dvcmQ6"));
        assert_eq!(credentials(exchange.respond(b"")), ("spqr1".into(), vec![]));
    }

    #[test]
    fn external_is_only_for_trusted_clients() {
        let line = STANDARD.encode("spqr1");
        assert_eq!(code(Exchange::begin("EXTERNAL", Some(&line), Offers::default())), 504);
        let step = Exchange::begin("external", Some(&line), TRUSTED);
        assert!(matches!(step, Step::Trusted(user) if user == "spqr1"));
        let Step::Challenge(exchange, reply) = Exchange::begin("EXTERNAL", None, TRUSTED) else {
            panic!()
        };
        assert_eq!(reply, Reply::plain(334, ""));
        assert!(matches!(exchange.respond(line.as_bytes()), Step::Trusted(_)));
        // An empty response means the user to whom the connection belongs (RFC 4422 appendix A.1),
        // and there is none.
        assert_eq!(code(Exchange::begin("EXTERNAL", Some("="), TRUSTED)), 501);
    }

    #[test]
    fn errors_end_the_exchange() {
        assert_eq!(code(Exchange::begin("CRAM-MD5", None, Offers::default())), 504);
        assert_eq!(code(Exchange::begin("SCRAM-SHA-256", None, Offers::default())), 504);
        assert_eq!(code(Exchange::begin("PLAIN", Some("="), Offers::default())), 501);
        assert_eq!(code(Exchange::Plain.respond(b"*")), 501);
        assert_eq!(code(Exchange::Plain.respond(b"not base64!")), 501);
        for bad in ["\0user", "other\0user\0pw", "\0user\0pw\0", "\0us\ner\0pw", "\0\0pw"] {
            assert_eq!(
                code(Exchange::Plain.respond(STANDARD.encode(bad).as_bytes())),
                501,
                "{bad:?}"
            );
        }
    }

    #[test]
    fn hash_for_unknown_users_is_valid() {
        assert_eq!(password::is_right(b"x", DECOY_HASH), Ok(false));
    }
}
