//! Keeps the addresses behind an alias out of a report. Servers repeat them in their replies, in
//! full or in pieces, and so do our own reasons.
//!
//! No redaction can hide a provider that words or links its replies in its own way. So a report about
//! a foreign address gives only the status, and redaction serves for the site's own servers.

use std::net::{IpAddr, SocketAddr};

use super::{Forwarding, Reported};
use crate::{AddrSpec, message::Status};

/// Takes the place of a piece of a private address.
const HIDDEN: &str = "[hidden]";

/// Local parts that are also ordinary words in replies and links. They identify nobody.
const ORDINARY_WORDS: [&str; 8] =
    ["account", "address", "email", "help", "mail", "mailbox", "support", "user"];

/// The pieces of private addresses, in lower case.
struct Secrets<'a> {
    /// Takes the place of a whole address.
    public_address: &'a str,
    addresses: Vec<String>,
    local_parts: Vec<String>,
    /// Domains and the names of hosts.
    domains: Vec<String>,
}

impl Reported {
    /// Replaces all that was said about the address to which the recipient forwards by its status.
    #[must_use]
    pub fn with_status_only(self) -> Self {
        let text = format!("{} {}", self.status, meaning(self.status));
        let forwarding = Forwarding::ToOne;
        Self { forwarding, text, remote: None, reply: None, output: String::new(), ..self }
    }

    /// Removes the `private` addresses to which the recipient forwards, and the name of their host.
    #[must_use]
    pub fn concealing<'a>(self, private: impl IntoIterator<Item = &'a str>) -> Self {
        let secrets = Secrets::new(&self, private);
        let text = secrets.redact(&self.text);
        let reply = self.reply.as_deref().map(|reply| secrets.redact(reply));
        let output = secrets.redact(&self.output);
        Self { forwarding: Forwarding::ToOne, remote: None, text, reply, output, ..self }
    }
}

/// Explains a status code (RFC 3463).
const fn meaning(status: Status) -> &'static str {
    match status.subject_and_detail() {
        (1, 7 | 8) => "The sender's address was not accepted.",
        (1, _) => "That address is unknown or not valid.",
        (2, 2) => "The mailbox is full.",
        (2, 3) | (3, 4) => "The message is too large.",
        (2, _) => "The mailbox does not accept mail.",
        (4, _) => "Its mail server could not be reached, or has not taken the message.",
        (6, _) => "The content of the message was not accepted.",
        (7, _) => "The message was refused for reasons of policy or security.",
        _ => "The message was not accepted.",
    }
}

impl<'a> Secrets<'a> {
    /// Collects the pieces of the `private` addresses that differ from the reported recipient.
    fn new<'p>(reported: &'a Reported, private: impl IntoIterator<Item = &'p str>) -> Self {
        let public = reported.recipient.to_lowercase();
        let (public_local, public_domain) = AddrSpec::new(&public).parts_or("");
        // The public address is listed so that `replacement` keeps it instead of hiding it.
        let mut addresses = vec![public.clone()];
        let mut local_parts = Vec::new();
        let mut domains = Vec::from_iter(reported.remote.as_deref().map(str::to_lowercase));

        for address in private {
            let address = address.to_lowercase();
            let (local, domain) = AddrSpec::new(&address).parts_or("");
            if local != public_local {
                local_parts.extend(revealing_pieces(local).map(str::to_owned));
            }
            if domain != public_domain {
                domains.push(domain.to_owned());
            }
            addresses.push(address);
        }

        domains.retain(|name| !name.is_empty());
        Self { public_address: &reported.recipient, addresses, local_parts, domains }
    }

    /// Returns `text` with its IP addresses and all revealing words replaced.
    fn redact(&self, text: &str) -> String {
        let mut out = String::with_capacity(text.len());
        for piece in without_ip_addresses(text).split_inclusive(|c| !is_word_char(c)) {
            let word = piece.trim_end_matches(|c| c == '.' || !is_word_char(c));
            out.push_str(self.replacement(word).unwrap_or(word));
            out.push_str(&piece[word.len()..]);
        }
        out
    }

    /// Returns what to write instead of `word`, or `None` if it reveals nothing.
    fn replacement(&self, word: &str) -> Option<&str> {
        let word = word.to_lowercase();
        if self.addresses.contains(&word) {
            return Some(self.public_address);
        }

        // All other addresses are hidden too, because the next hop may have aliases of its own.
        let is_address = word.contains('@') || word.contains("%40");
        let is_secret = is_address || self.reveals_local_part(&word) || self.reveals_domain(&word);
        if is_secret { Some(HIDDEN) } else { None }
    }

    fn reveals_local_part(&self, word: &str) -> bool {
        // Parsers need the reply code, even if a user has it as a name.
        let is_reply_code = word.len() == 3 && word.bytes().all(|byte| byte.is_ascii_digit());
        !is_reply_code && self.local_parts.iter().any(|local| has_local_part(word, local))
    }

    fn reveals_domain(&self, word: &str) -> bool {
        self.domains.iter().any(|name| word.contains(name.as_str()))
    }
}

/// Returns a local part and its pieces, except for those that identify nobody.
fn revealing_pieces(local: &str) -> impl Iterator<Item = &str> {
    // A server may leave out a subaddress, or the quotation marks.
    let pieces = local.split(|c| c == '+' || !is_word_char(c));
    pieces.chain([local]).filter(|piece| !piece.is_empty() && !ORDINARY_WORDS.contains(piece))
}

fn has_local_part(word: &str, local: &str) -> bool {
    word == local || word.split(['_', '\'']).any(|piece| piece == local)
}

/// Hides IP addresses, which reveal the provider as well as a name does.
fn without_ip_addresses(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    for piece in text.split_inclusive(|c: char| !c.is_alphanumeric() && !matches!(c, '.' | ':')) {
        let word = piece.trim_end_matches(|c: char| !c.is_alphanumeric());
        let is_address = word.parse::<IpAddr>().is_ok() || word.parse::<SocketAddr>().is_ok();
        out.push_str(if is_address { HIDDEN } else { word });
        out.push_str(&piece[word.len()..]);
    }
    out
}

fn is_word_char(c: char) -> bool {
    c.is_alphanumeric() || matches!(c, '@' | '.' | '-' | '_' | '+' | '%' | '\'')
}
