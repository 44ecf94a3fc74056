//! SPF (RFC 7208). Explanations (`exp=`) are not fetched, so no reply of ours repeats a stranger's text.

mod evaluate;
mod macros;
mod record;
#[cfg(test)]
mod tests;

use std::{net::IpAddr, time::Duration};

use ppsw_mail::AddrSpec;
use tokio::time::timeout;

use self::evaluate::{Evaluation, SpfError};
use crate::{Lookup, name};

/// Time for all queries (RFC 7208 §4.6.4).
const CHECK_TIME_MAX: Duration = Duration::from_secs(20);

/// The result of an SPF check (RFC 7208 §2.6).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SpfResult {
    None,
    Neutral,
    Pass,
    Fail,
    SoftFail,
    TempError,
    PermError,
}

impl SpfResult {
    /// Returns the keyword in `Authentication-Results`.
    #[must_use]
    pub const fn word(self) -> &'static str {
        match self {
            Self::None => "none",
            Self::Neutral => "neutral",
            Self::Pass => "pass",
            Self::Fail => "fail",
            Self::SoftFail => "softfail",
            Self::TempError => "temperror",
            Self::PermError => "permerror",
        }
    }
}

/// The sender of a message, as far as the session knows it.
#[derive(Clone, Copy, Debug)]
pub struct Query<'a> {
    pub client: IpAddr,
    pub helo: &'a str,
    /// The return path, with A-labels in its domain. Empty for a bounce.
    pub sender: &'a str,
}

/// The result of a check, with the identity that was checked.
#[derive(Clone, Debug)]
pub struct Spf {
    pub result: SpfResult,
    /// The domain that was checked, in lower case.
    pub domain: String,
    /// The domain is the name in `HELO`, because the message is a bounce.
    pub is_helo: bool,
    /// The reason for an error, for people. Otherwise empty.
    pub why: String,
}

/// Checks whether the client may send mail for the domain of the sender.
pub async fn check(dns: &dyn Lookup, query: Query<'_>) -> Spf {
    let is_helo = query.sender.is_empty();
    let (local, domain) = if is_helo {
        ("", query.helo)
    } else {
        AddrSpec::new(query.sender).parts().unwrap_or(("", query.sender))
    };
    let domain = name::normalized(domain);
    // A malformed or single-label domain has the result `none` (RFC 7208 §4.3), and so does an
    // address literal.
    if !name::is_plain(&domain) || name::label_count(&domain) < 2 {
        return Spf { result: SpfResult::None, domain, is_helo, why: String::new() };
    }

    let sender = macros::Sender {
        client: query.client.to_canonical(),
        helo: query.helo,
        local: if local.is_empty() { "postmaster" } else { local },
        domain: &domain,
    };
    let outcome = timeout(CHECK_TIME_MAX, Evaluation::new(dns, sender).check_host(&domain)).await;
    let (result, why) = match outcome {
        Ok(Ok(result)) => (result, String::new()),
        Ok(Err(failure @ SpfError::Dns(_))) => (SpfResult::TempError, failure.to_string()),
        Ok(Err(failure)) => (SpfResult::PermError, failure.to_string()),
        Err(_) => (SpfResult::TempError, "no answer from the DNS in time".to_owned()),
    };
    Spf { result, domain, is_helo, why }
}
