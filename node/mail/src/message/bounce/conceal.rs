//! Keeps the addresses behind an alias out of a report. Servers repeat them in their replies, in
//! full or in pieces, and so do our own reasons.

use std::net::{IpAddr, SocketAddr};

use super::{Forwarding, Reported};
use crate::AddrSpec;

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
