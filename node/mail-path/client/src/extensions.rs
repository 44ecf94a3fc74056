//! The extensions that a server announces in its reply to EHLO.

use super::{reply::Reply, xforward::XforwardAttributes};

/// AUTH mechanisms that are kept of a server's offer. In practice there are fewer.
const AUTH_MECHANISMS_MAX: usize = 30;

/// Extensions that the server offers (RFC 5321 §4.1.1.1).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Extensions {
    pub starttls: bool,
    pub pipelining: bool,
    pub size: bool,
    /// The largest message that the server takes, if it says so (RFC 1870 §4).
    pub size_max: Option<u64>,
    pub eight_bit: bool,
    pub smtputf8: bool,
    pub dsn: bool,
    pub chunking: bool,
    pub(crate) requiretls: bool,
    pub limits: Limits,
    pub xforward: XforwardAttributes,
}

/// Limits that the server announces (RFC 9422). `None`: it does not say.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Limits {
    /// Transactions of a session.
    pub messages: Option<u32>,
    /// Recipients of a transaction.
    pub recipients: Option<u32>,
    /// Domains of the recipients of a transaction.
    pub domains: Option<u32>,
}

impl Limits {
    /// Reads the parameters of the keyword. Invalid ones are ignored (RFC 9422 §3).
    fn parse(text: &str) -> Self {
        let mut limits = Self::default();
        for (name, value) in text.split(' ').filter_map(|word| word.split_once('=')) {
            let slot = match name.to_ascii_uppercase().as_str() {
                "MAILMAX" => &mut limits.messages,
                "RCPTMAX" => &mut limits.recipients,
                "RCPTDOMAINMAX" => &mut limits.domains,
                _ => continue,
            };
            *slot = value.parse().ok().filter(|limit| *limit > 0);
        }
        limits
    }
}

/// Returns the extensions and the mechanisms of AUTH that the server offers.
pub(super) fn extensions(reply: &Reply) -> (Extensions, Vec<String>) {
    let mut offered = Extensions::default();
    let mut mechanisms = Vec::new();
    // The first line has the server's name, and each further line has one extension.
    for line in reply.lines.iter().skip(1) {
        let keyword = line.split([' ', '=']).next().unwrap_or_default();
        match keyword.to_ascii_uppercase().as_str() {
            "STARTTLS" => offered.starttls = true,
            "PIPELINING" => offered.pipelining = true,
            "SIZE" => {
                offered.size = true;
                let limit = line[keyword.len()..].trim_matches([' ', '=']);
                // Zero means that there is no limit.
                offered.size_max = limit.parse().ok().filter(|limit| *limit > 0);
            }
            "8BITMIME" => offered.eight_bit = true,
            "SMTPUTF8" => offered.smtputf8 = true,
            "DSN" => offered.dsn = true,
            "CHUNKING" => offered.chunking = true,
            "REQUIRETLS" => offered.requiretls = true,
            "XFORWARD" => offered.xforward = XforwardAttributes::parse(line),
            "LIMITS" => offered.limits = Limits::parse(line),
            // Servers wrote "AUTH=PLAIN" before there was a standard.
            "AUTH" => {
                let names = line.split([' ', '=']).skip(1).take(AUTH_MECHANISMS_MAX);
                mechanisms = names.map(str::to_ascii_uppercase).collect();
            }
            _ => {}
        }
    }
    (offered, mechanisms)
}
