//! The findings of the DNS checks, and the helpers with which the checks read records.

use ppsw_client::reply::printable;
use ppsw_mail::{AddrSpec, smtp::address::is_domain};
use ppsw_policy::dns::DnsError;
use ppsw_proto::control::{self as pb, dns_finding::State};

/// The findings of a check, or the temporary failure that prevented it.
pub(super) type Checked = Result<Vec<Finding>, DnsError>;

/// A statement about a domain's records for the operator, with a repair if one is known.
#[derive(Debug)]
pub(super) struct Finding {
    state: State,
    message: String,
    fix: String,
}

impl Finding {
    pub(super) fn ok(message: impl Into<String>) -> Self {
        Self { state: State::Ok, message: message.into(), fix: String::new() }
    }

    pub(super) fn warning(message: impl Into<String>) -> Self {
        Self { state: State::Warning, ..Self::ok(message) }
    }

    pub(super) fn error(message: impl Into<String>) -> Self {
        Self { state: State::Error, ..Self::ok(message) }
    }

    /// Turns an error into a warning unless `is_serious`.
    pub(super) fn error_only_if(self, is_serious: bool) -> Self {
        match self.state {
            State::Error if !is_serious => Self { state: State::Warning, ..self },
            _ => self,
        }
    }

    /// Adds the lines of a zone file that repair the problem.
    pub(super) fn fix(self, fix: String) -> Self {
        Self { fix, ..self }
    }

    pub(super) fn into_proto(self, domain: &str, check: &str) -> pb::DnsFinding {
        pb::DnsFinding {
            domain: domain.to_owned(),
            check: check.to_owned(),
            state: self.state.into(),
            // Messages quote DNS records, which are untrusted text.
            message: printable(&self.message),
            fix: self.fix,
        }
    }
}

/// Treats a missing name or a missing record as an empty answer.
pub(super) fn or_empty<T>(answer: Result<Vec<T>, DnsError>) -> Result<Vec<T>, DnsError> {
    match answer {
        Err(DnsError::NoName | DnsError::NoRecord) => Ok(Vec::new()),
        answer => answer,
    }
}

pub(super) fn temporary(error: ppsw_sender_auth::LookupError) -> DnsError {
    DnsError::Temporary(error.to_string())
}

/// Keeps the TXT records that begin with a version tag such as `v=spf1`.
pub(super) fn with_version(mut texts: Vec<String>, version: &str) -> Vec<String> {
    texts.retain(|text| {
        text.split([';', ' ']).next().is_some_and(|first| first.eq_ignore_ascii_case(version))
    });
    texts
}

/// Returns the value of a tag in a record of the form `name=value; name=value`.
pub(super) fn tag<'a>(record: &'a str, name: &str) -> Option<&'a str> {
    let mut tags = record.split(';').filter_map(|tag| tag.split_once('='));
    tags.find(|(found, _)| found.trim().eq_ignore_ascii_case(name)).map(|(_, value)| value.trim())
}

/// Returns the domain of a `mailto:` URI for reports, if it has a complete address.
pub(super) fn mailto_domain(uri: &str) -> Option<String> {
    let uri = uri.trim().to_ascii_lowercase();
    let address = uri.strip_prefix("mailto:")?.split(['!', '?']).next()?;
    let (local, domain) = AddrSpec::new(address).parts()?;
    let is_complete = !local.is_empty() && domain.contains('.') && is_domain(domain);
    if is_complete && !address.contains(' ') { Some(domain.to_owned()) } else { None }
}
