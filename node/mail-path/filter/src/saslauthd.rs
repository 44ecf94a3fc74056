//! Asks saslauthd, the password checker of Cyrus SASL, whether a password is right.

use std::time::Duration;

use ppsw_dial::Dialer;
use ppsw_mail::AddrSpec;
use zeroize::Zeroizing;

use crate::{
    connection::Connection,
    dovecot::{Answer, Request},
    failure::FilterError,
};

/// The time for each step. PAM delays its answer to a wrong password by several seconds.
const TIMEOUT: Duration = Duration::from_secs(30);

/// Checks a password. The names `anna` and `anna@REALM` both log in as `anna`.
pub async fn check(
    dialer: &dyn Dialer,
    socket: &str,
    realm: &str,
    request: &Request<'_>,
) -> Answer {
    let (user, realm) = user_and_realm(request.user, realm);
    // LDAP ignores spaces around a name, which would give a user further names.
    if user.is_empty() || user.trim() != user || request.password.is_empty() {
        return Answer::Wrong;
    }

    let fields = [user.as_bytes(), request.password, request.service.as_bytes(), realm.as_bytes()];
    let Some(question) = encode(fields) else { return Answer::Wrong };
    match ask(dialer, socket, &question).await {
        Ok(true) => Answer::Right(user.to_owned()),
        Ok(false) => Answer::Wrong,
        Err(error) => {
            metrics::counter!("ppsw_saslauthd_failures_total").increment(1);
            tracing::warn!(socket, user, "saslauthd cannot check a password: {error}");
            Answer::Unavailable
        }
    }
}

/// Splits off the configured realm. Any other domain stays in the name, because most mechanisms of
/// saslauthd ignore the realm, and a user could otherwise log in as their namesake in that domain.
fn user_and_realm<'a>(name: &'a str, realm: &'a str) -> (&'a str, &'a str) {
    match AddrSpec::new(name).parts() {
        None => (name, realm),
        Some((user, domain)) if domain.eq_ignore_ascii_case(realm) => (user, realm),
        Some(_) => (name, ""),
    }
}

/// Encodes each field after its length. Returns `None` if saslauthd would cut a field at a NUL, or
/// refuse its length.
fn encode(fields: [&[u8]; 4]) -> Option<Zeroizing<Vec<u8>>> {
    // A buffer that grows would leave a copy of the password behind.
    let size = fields.iter().map(|field| field.len() + 2).sum();
    let mut bytes = Zeroizing::new(Vec::with_capacity(size));
    for field in fields {
        if field.contains(&0) {
            return None;
        }
        let length = u8::try_from(field.len()).ok()?;
        bytes.extend_from_slice(&[0, length]);
        bytes.extend_from_slice(field);
    }
    Some(bytes)
}

/// Sends an encoded request, and returns whether saslauthd accepts the password.
async fn ask(dialer: &dyn Dialer, socket: &str, question: &[u8]) -> Result<bool, FilterError> {
    let mut connection = Connection::open(dialer, socket, TIMEOUT).await?;
    connection.write(question).await?;
    let length = connection.read_exact(2).await?;
    let length = usize::from(u16::from_be_bytes([length[0], length[1]]));
    let answer = connection.read_exact(length).await?;
    match answer.first_chunk::<2>() {
        Some(b"OK") => Ok(true),
        Some(b"NO") => Ok(false),
        _ => Err(FilterError::answer(&answer)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_our_realm_is_split_off() {
        assert_eq!(user_and_realm("anna", "a.example"), ("anna", "a.example"));
        assert_eq!(user_and_realm("anna@A.example", "a.example"), ("anna", "a.example"));
        assert_eq!(user_and_realm("anna@b.example", "a.example"), ("anna@b.example", ""));
    }

    #[test]
    fn fields_that_would_be_cut_are_not_sent() {
        assert_eq!(*encode([b"a", b"pw", b"smtp", b""]).unwrap(), b"\0\x01a\0\x02pw\0\x04smtp\0\0");
        assert!(encode([b"a", b"pw\0more", b"smtp", b""]).is_none());
        assert!(encode([b"a", &[b'x'; 256], b"smtp", b""]).is_none());
    }
}
