//! Asks Dovecot whether a password is right, by its authentication protocol (version 1).
//!
//! The protocol has lines of fields that are separated by tabs. Both sides send `VERSION`, and
//! Dovecot lists its mechanisms up to `DONE`. We then send one `AUTH` request with the id 1 and the
//! credentials in the form of SASL PLAIN. Dovecot answers `OK` or `FAIL`, with further parameters.

use std::{net::IpAddr, time::Duration};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use ppsw_dial::Dialer;
use zeroize::Zeroizing;

use crate::{
    connection::{Connection, connect},
    failure::FilterError,
};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// Time for each answer. After several wrong passwords, Dovecot lets a client wait for 17 seconds.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(30);

/// Dovecot's own limit for a line.
const LINE_BYTES_MAX: u64 = 16_384;

/// Lines of the greeting, which has one for each mechanism.
const GREETING_LINES_MAX: usize = 64;

/// Longest password. With it, the request still fits into a line.
const PASSWORD_BYTES_MAX: usize = 4_096;

/// Longest user name in an answer (RFC 4616 §2).
const USER_BYTES_MAX: usize = 255;

/// The credentials of a client. It lacks `Debug` because of the password.
pub struct Request<'a> {
    /// Dovecot can have a password database for each service, such as `smtp` or `imap`.
    pub service: &'static str,
    /// The address of the client, which Dovecot calls `rip` (remote IP).
    pub client: IpAddr,
    /// The address to which the client has connected, which Dovecot calls `lip` (local IP).
    pub server: Option<IpAddr>,
    pub user: &'a str,
    pub password: &'a [u8],
}

/// The result of checking a password.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Answer {
    /// The password is that of this user. Dovecot may give another name than the client did.
    Right(String),
    Wrong,
    /// No server can check passwords now.
    Unavailable,
    /// A server works, but cannot tell for this user.
    UnavailableForUser,
}

/// Why a server gave no verdict.
#[derive(Debug, thiserror::Error)]
enum Error {
    #[error(transparent)]
    Connection(#[from] FilterError),
    #[error(
        "it has closed the connection, or does not speak the protocol of an auth-client socket"
    )]
    Protocol,
    #[error("it does not offer PLAIN; add `plain` to its auth_mechanisms")]
    NoPlain,
    #[error("its password database is not available; see Dovecot's log")]
    Temporary,
    #[error("it is a proxy, which may accept any password; use the socket of a Dovecot behind it")]
    Proxy,
    #[error("the user name in its answer is empty, too long, or not plain UTF-8")]
    UserName,
}

impl Error {
    const fn may_depend_on_user(&self) -> bool {
        matches!(self, Self::Temporary | Self::Proxy | Self::UserName)
    }
}

/// Asks the servers in turn, until one gives a verdict.
pub async fn check(dialer: &dyn Dialer, servers: &[String], request: &Request<'_>) -> Answer {
    let Request { user, password, .. } = *request;
    // A NUL would move the borders between the fields of PLAIN.
    let has_nul = password.contains(&0) || user.as_bytes().contains(&0);
    if has_nul || !(1..=PASSWORD_BYTES_MAX).contains(&password.len()) {
        return Answer::Wrong;
    }

    let mut failure = Answer::Unavailable;
    for server in servers {
        match ask(dialer, server, request).await {
            Ok(answer) => return answer,
            Err(error) => {
                metrics::counter!("ppsw_dovecot_failures_total").increment(1);
                tracing::warn!(server, user, "Dovecot cannot check a password: {error}");
                if error.may_depend_on_user() {
                    failure = Answer::UnavailableForUser;
                }
            }
        }
    }
    failure
}

/// Asks one server, on a new connection.
async fn ask(dialer: &dyn Dialer, server: &str, request: &Request<'_>) -> Result<Answer, Error> {
    let socket = connect(dialer, server, CONNECT_TIMEOUT).await?;
    let mut connection = Connection::over(socket, ANSWER_TIMEOUT);
    let hello = format!("VERSION\t1\t1\nCPID\t{}\n", std::process::id());
    connection.write(hello.as_bytes()).await?;
    read_greeting(&mut connection).await?;

    let Request { service, client, server, user, password } = *request;
    let plain = Zeroizing::new([&b"\0"[..], user.as_bytes(), b"\0", password].concat());
    let response = Zeroizing::new(STANDARD.encode(&*plain));
    let local = server.map(|address| format!("\tlip={address}")).unwrap_or_default();
    // Passwords reach us only over TLS. `nologin` says that no mailbox will be opened.
    let start =
        format!("AUTH\t1\tPLAIN\tservice={service}\tnologin\tsecured\trip={client}{local}\tresp=");
    let line = Zeroizing::new([start.as_str(), response.as_str(), "\n"].concat());
    connection.write(line.as_bytes()).await?;
    parse_verdict(&connection.read_until(b'\n', LINE_BYTES_MAX).await?, user)
}

/// Makes sure that the peer is Dovecot, before it gets a password.
async fn read_greeting(connection: &mut Connection) -> Result<(), Error> {
    if !connection.read_until(b'\n', LINE_BYTES_MAX).await?.starts_with(b"VERSION\t1\t") {
        return Err(Error::Protocol);
    }
    let mut has_plain = false;
    for _ in 0..GREETING_LINES_MAX {
        let line = connection.read_until(b'\n', LINE_BYTES_MAX).await?;
        let mut fields = line.split(|byte| *byte == b'\t');
        match fields.next().unwrap_or_default() {
            b"DONE" => return if has_plain { Ok(()) } else { Err(Error::NoPlain) },
            b"MECH" => {
                has_plain |= fields.next().is_some_and(|name| name.eq_ignore_ascii_case(b"PLAIN"))
            }
            b"" => break,
            _ => {}
        }
    }
    Err(Error::Protocol)
}

/// Reads the answer to the request of `user`.
fn parse_verdict(line: &[u8], user: &str) -> Result<Answer, Error> {
    let fields: Vec<&[u8]> = line.split(|byte| *byte == b'\t').collect();
    let [result, b"1", parameters @ ..] = fields.as_slice() else { return Err(Error::Protocol) };
    let parameters = Parameters(parameters);
    match *result {
        b"FAIL" if parameters.has("temp") || parameters.get("code") == Some(&b"temp_fail"[..]) => {
            Err(Error::Temporary)
        }
        b"FAIL" => Ok(Answer::Wrong),
        // With these fields, Dovecot may say OK to any password, and the answer does not show
        // whether it has. A proxy leaves the check to the server behind it.
        b"OK" if parameters.has("proxy") || parameters.has("proxy_maybe") => Err(Error::Proxy),
        b"OK" if parameters.has("nologin") => Ok(Answer::Wrong),
        b"OK" => {
            let name = match parameters.get("user") {
                Some(name) => str::from_utf8(name).map_err(|_| Error::UserName)?,
                None => user,
            };
            if name.is_empty() || name.len() > USER_BYTES_MAX || name.contains(char::is_control) {
                return Err(Error::UserName);
            }
            Ok(Answer::Right(name.to_owned()))
        }
        _ => Err(Error::Protocol),
    }
}

/// The fields of an answer that have the form `name` or `name=value`.
struct Parameters<'a>(&'a [&'a [u8]]);

impl Parameters<'_> {
    /// Returns the value of a parameter, which is empty if only its name is given.
    fn get(&self, name: &str) -> Option<&[u8]> {
        for field in self.0 {
            match field.strip_prefix(name.as_bytes()) {
                Some([]) => return Some(&[]),
                Some([b'=', value @ ..]) => return Some(value),
                _ => {}
            }
        }
        None
    }

    fn has(&self, name: &str) -> bool {
        self.get(name).is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_clear_answers_are_verdicts() {
        let right = |user: &str| Some(Answer::Right(user.to_owned()));
        for (line, expected) in [
            ("OK\t1\tuser=anna@example.org\toriginal_user=Anna", right("anna@example.org")),
            ("OK\t1\tuserdb_uid=1", right("Anna")),
            ("FAIL\t1\tuser=temp", Some(Answer::Wrong)),
            ("FAIL\t1\tcode=user_disabled\treason=temp", Some(Answer::Wrong)),
            ("FAIL\t1\tuser=anna\ttemp", None),
            ("FAIL\t1\tcode=temp_fail", None),
            ("OK\t1\tuser=anna\tproxy\thost=192.0.2.1", None),
            ("OK\t1\tuser=anna\tnologin", Some(Answer::Wrong)),
            ("OK\t1\tuser=a\x01lb", None),
            ("OK\t1\tuser=", None),
            ("OK\t2\tuser=anna", None),
            ("CONT\t1\t", None),
            ("OK", None),
            ("", None),
        ] {
            assert_eq!(parse_verdict(line.as_bytes(), "Anna").ok(), expected, "{line:?}");
        }
    }
}
