//! Classifies another server's refusal by what it is about, such as one recipient or our IP
//! address. The pacing of deliveries, the verification of addresses by callouts, and the bounce
//! handling of mailing lists all depend on this.
//!
//! Servers use status codes loosely, so [`classify`] looks up both the code and the text in
//! [`KNOWN_REPLIES`]. An unknown reply is taken to be about the subject of the refused command.

use std::net::IpAddr;

use crate::message::Status;

/// The subject of the enhanced status codes for security and policy (RFC 3463 §3.8).
const POLICY_SUBJECT: u16 = 7;

/// The subject of a refusal, from the narrowest to the widest.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scope {
    /// The content, size or authentication of one message.
    Message,
    Recipient,
    Sender,
    /// The domain of the recipient.
    Domain,
    /// The server that has replied.
    Host,
    /// Our address, or the way in which we have connected.
    Source,
    /// All servers of a provider.
    Provider,
}

/// A limit that a server enforces.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Limit {
    Rate,
    Connections,
    /// The recipient needs another transaction.
    Transaction,
}

/// The command that a reply answers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// Everything before `MAIL`.
    Connect,
    Mail,
    Rcpt,
    /// `DATA`, or the content after it.
    Data,
}

/// The meaning of a refusal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Meaning {
    pub scope: Scope,
    pub limit: Option<Limit>,
    /// Whether `scope` comes from a known reply. Otherwise it is the default for the command.
    pub is_known: bool,
}

/// A known reply. It must match one of the statuses and one of the phrases, unless there are none.
struct KnownReply {
    /// Subject and detail of enhanced status codes, such as `2.2`, `6.*` or `7.500-699`.
    statuses: &'static str,
    /// The phrases to look for in the text, in lower case and separated by `|`.
    phrases: &'static str,
    /// The scope of the reply, or `None` if servers use it for any scope.
    scope: Option<Scope>,
    limit: Option<Limit>,
}

/// Makes a row for a refusal. An empty list of statuses or phrases matches every reply.
const fn refusal_about(scope: Scope, statuses: &'static str, phrases: &'static str) -> KnownReply {
    KnownReply { statuses, phrases, scope: Some(scope), limit: None }
}

/// Makes a row for a reply that announces a limit.
const fn limit(
    limit: Limit,
    scope: Option<Scope>,
    statuses: &'static str,
    phrases: &'static str,
) -> KnownReply {
    KnownReply { statuses, phrases, scope, limit: Some(limit) }
}

const RATE_PHRASES: &str =
    "rate limit|rate-limit|ratelimit|rate exceeded|throttl|too fast|too much mail";
const GREYLIST_PHRASES: &str = "greylist|graylist|grey-list|grey list";
const UNKNOWN_USER_PHRASES: &str = "user unknown|unknown user|no such user|unknown recipient|no such recipient|\
    invalid recipient|no mailbox|mailbox not found|mailbox is full|over quota|account is disabled";
const BLOCKLIST_PHRASES: &str = "blocklist|blacklist|block list|black list|spamhaus|dnsbl|blocked using|\
    client host|your ip|sending ip|ip address|reverse dns|ptr record|reputation|helo command|\
    helo name|ehlo |starttls| rbl|is listed|?ip=|\
    relay access|relaying|relay not|unable to relay|authentication required";

/// The first row that matches applies. The codes are those of RFC 3463 and RFC 7372, and of the
/// lists of errors that Google and Microsoft publish. Rows with a limit apply only to temporary
/// replies.
const KNOWN_REPLIES: [KnownReply; 21] = [
    refusal_about(Scope::Message, "2.3 3.4 6.*", ""),
    refusal_about(Scope::Sender, "1.7-8", ""),
    refusal_about(Scope::Recipient, "1.1-6 1.10 2.1-2 7.13 7.17", ""),
    limit(Limit::Transaction, Some(Scope::Recipient), "", "multiple destination domains"),
    limit(Limit::Transaction, Some(Scope::Recipient), "5.3", ""),
    limit(
        Limit::Connections,
        Some(Scope::Host),
        "",
        "too many connections|too many concurrent|concurrent connections",
    ),
    limit(Limit::Rate, Some(Scope::Provider), "7.28 7.650-652", ""),
    // Each tenant of Exchange Online decides for itself.
    limit(Limit::Rate, Some(Scope::Domain), "7.500-699", ""),
    limit(Limit::Rate, Some(Scope::Provider), "", "unexpected volume"),
    limit(Limit::Rate, None, "", RATE_PHRASES),
    refusal_about(Scope::Recipient, "", GREYLIST_PHRASES),
    refusal_about(Scope::Source, "7.25", ""),
    refusal_about(Scope::Message, "7.20-27 7.509 7.515", ""),
    refusal_about(Scope::Recipient, "", UNKNOWN_USER_PHRASES),
    refusal_about(Scope::Message, "", "dmarc|dkim|spf |unauthenticated"),
    refusal_about(Scope::Source, "", BLOCKLIST_PHRASES),
    refusal_about(
        Scope::Message,
        "",
        "spam|virus|malware|content|attachment|too large|too big|message size",
    ),
    refusal_about(Scope::Sender, "", "sender address|sender verif|sender rejected|sender denied"),
    refusal_about(Scope::Recipient, "", "recipient address rejected"),
    refusal_about(Scope::Source, "7.8-12 7.29-999", ""),
    refusal_about(Scope::Domain, "4.4", ""),
];

/// Classifies a refusal by its code, its enhanced status code if it has one, and its text.
#[must_use]
pub fn classify(step: Step, code: u16, status: Option<Status>, text: &str) -> Meaning {
    let words = normalised_words(text);
    let is_temporary = code < 500;
    let mut rows = KNOWN_REPLIES.iter().filter(|row| is_temporary || row.limit.is_none());
    let default = default_scope(step, status, is_temporary);
    let Some(row) = rows.find(|row| row.matches(status, &words)) else {
        return Meaning { scope: default, limit: None, is_known: false };
    };
    match row.scope {
        Some(scope) if scope.can_be_judged_at(step) => {
            Meaning { scope, limit: row.limit, is_known: true }
        }
        _ => Meaning { scope: default, limit: row.limit, is_known: false },
    }
}

/// Returns the scope of a refusal for which [`KNOWN_REPLIES`] gives none.
fn default_scope(step: Step, status: Option<Status>, is_temporary: bool) -> Scope {
    let is_policy = status.is_some_and(|status| status.subject_and_detail().0 == POLICY_SUBJECT);
    match step {
        Step::Connect => Scope::Host,
        Step::Mail => Scope::Sender,
        // A policy refuses the client or the mail, whether the address exists or not
        // (RFC 3463 §3.8).
        Step::Rcpt if is_policy && !is_temporary => Scope::Source,
        Step::Rcpt => Scope::Recipient,
        Step::Data => Scope::Message,
    }
}

/// Whether a refusal is about our IP address and nothing else, so that another address may try.
/// This is stricter than [`Scope::Source`], because a decision about the mail, its sender or its
/// rate must not be evaded.
#[must_use]
pub fn blocks_our_address(step: Step, code: u16, text: &str) -> bool {
    // These phrases blame the connecting host, even if the reply names no IP address.
    const ADDRESS_PHRASES: &str = "client host|blocked using|dnsbl| rbl|reverse dns|ptr record|banned sender[|\
        relay access|relaying|relay not|unable to relay";
    // These phrases count only if the reply also mentions an IP address.
    const BLOCKING_PHRASES: &str = "block|blacklist|black list|listed|banned|spamhaus|not accepted|not allowed|\
        not authorized|permanently deferred";

    let words = normalised_words(text);
    let is_limit = classify(step, code, Status::find(text), text).limit.is_some();
    if is_limit || names_another_cause(&words) {
        return false;
    }

    let is_permanent = code >= 500;
    if contains_any(&words, ADDRESS_PHRASES) || (step == Step::Connect && is_permanent) {
        return true;
    }

    // Some providers quote the address in every refusal, so that alone is not enough.
    let is_blocked = contains_any(&words, BLOCKING_PHRASES) && !words.contains("this message");
    let has_bad_reputation = is_permanent && words.contains("reputation");
    names_an_ip_address(text) && (is_blocked || has_bad_reputation)
}

/// Whether a permanent refusal says that a mailbox does not exist or is disabled, so that writing to
/// it again is useless. A full mailbox, a limit and a decision of policy do not count.
#[must_use]
pub fn names_dead_mailbox(status: Option<Status>, text: &str) -> bool {
    let words = normalised_words(text);
    // Some servers use the same codes for the sender's address, and for a user who gets too much.
    if contains_any(&words, "sender| rate |full|quota") {
        return false;
    }
    match status.map(|status| (status.is_permanent(), status.subject_and_detail())) {
        Some((true, (1, 1 | 6 | 10) | (2, 1))) => true,
        None | Some((true, (0 | 1 | 3 | 5, 0))) => contains_any(&words, UNKNOWN_USER_PHRASES),
        Some(_) => false,
    }
}

/// Whether the words of a refusal name a cause other than our IP address.
fn names_another_cause(words: &str) -> bool {
    const UNRELATED_PHRASES: &str = " rate |too many|volume|greylist|graylist|sender address|sender domain|\
        sending domain|your domain|content|contain|virus| url|uribl|surbl|dbl.|spf|dkim|dmarc";

    contains_any(words, RATE_PHRASES)
        || contains_any(words, UNRELATED_PHRASES)
        || contains_any(words, UNKNOWN_USER_PHRASES)
}

/// Whether `words` contains one of the `phrases`, which are separated by `|`.
fn contains_any(words: &str, phrases: &str) -> bool {
    phrases.split('|').any(|phrase| words.contains(phrase))
}

pub(super) fn names_greylisting(text: &str) -> bool {
    contains_any(&normalised_words(text), GREYLIST_PHRASES)
}

/// Whether a reply quotes an IP address, or speaks of one.
pub(super) fn names_an_ip_address(text: &str) -> bool {
    let words = normalised_words(text);
    let parts = words.split([' ', '[', ']', '(', ')', ',', ';', '=', '/']);
    let mut parts = parts.map(|part| part.trim_end_matches(['.', ':']));
    parts.any(|part| part == "ip" || part.parse::<IpAddr>().is_ok())
}

/// Returns the words in lower case, with one space around each. Mail addresses are left out,
/// because the sender chooses them. So are the codes that each line of a reply repeats, because
/// they would break a phrase apart.
fn normalised_words(text: &str) -> String {
    let mut words = String::from(" ");
    for word in text.split_whitespace().filter(|word| !word.contains('@') && !is_code(word)) {
        words.push_str(word);
        words.push(' ');
    }
    words.to_ascii_lowercase()
}

/// Whether a word is like `550`, `5.7.1` or `550-5.7.1`.
fn is_code(word: &str) -> bool {
    word.split('-').all(|part| is_reply_code(part) || Status::parse(part).is_some())
}

fn is_reply_code(word: &str) -> bool {
    word.len() == 3 && matches!(word.parse(), Ok(400..600))
}

impl Scope {
    /// Whether the refusal shows that the address does not work, whoever writes to it.
    #[must_use]
    pub const fn is_about_address(self) -> bool {
        matches!(self, Self::Recipient | Self::Domain)
    }

    /// Whether a refusal at `step` can have this scope. A server cannot object to something that it
    /// has not seen yet.
    const fn can_be_judged_at(self, step: Step) -> bool {
        match self {
            Self::Recipient | Self::Domain => matches!(step, Step::Rcpt | Step::Data),
            Self::Message | Self::Sender => !matches!(step, Step::Connect),
            Self::Host | Self::Source | Self::Provider => true,
        }
    }
}

impl KnownReply {
    fn matches(&self, status: Option<Status>, words: &str) -> bool {
        self.matches_status(status) && contains_any(words, self.phrases)
    }

    fn matches_status(&self, status: Option<Status>) -> bool {
        if self.statuses.is_empty() {
            return true;
        }
        let Some(status) = status else { return false };
        self.statuses.split(' ').any(|pattern| matches_pattern(status, pattern))
    }
}

/// Whether a status matches one pattern of [`KnownReply::statuses`].
fn matches_pattern(status: Status, pattern: &str) -> bool {
    let (subject, detail) = status.subject_and_detail();
    let Some((wanted_subject, details)) = pattern.split_once('.') else { return false };
    let (first, last) = details.split_once('-').unwrap_or((details, details));
    // `*` is not a number, and so stands for the whole range.
    let range = first.parse().unwrap_or(0)..=last.parse().unwrap_or(u16::MAX);
    wanted_subject.parse() == Ok(subject) && range.contains(&detail)
}

#[cfg(test)]
mod tests {
    use super::{Limit::*, Scope::*, Step::*, *};

    fn meaning(step: Step, reply: &str) -> Meaning {
        classify(step, reply[..3].parse().unwrap(), Status::find(reply), &reply[4..])
    }

    #[test]
    fn known_replies_have_their_scope() {
        for (step, reply, scope, limit) in [
            (Mail, "421 4.7.28 Gmail has detected an unusual rate", Provider, Some(Rate)),
            (Rcpt, "451 4.7.651 The server has been limited", Provider, Some(Rate)),
            (Rcpt, "451 4.7.612 Server busy", Domain, Some(Rate)),
            (Data, "432 4.3.2 Concurrent connections limit exceeded", Host, Some(Connections)),
            (Rcpt, "451 4.3.0 Multiple destination domains per", Recipient, Some(Transaction)),
            (Data, "421 4.7.0 Suspicious due to the nature of the content", Message, None),
            (Data, "421 4.7.26 This mail is not authenticated", Message, None),
            (Rcpt, "450 4.7.1 <throttle@example.org>: Greylisted", Recipient, None),
            (Rcpt, "450 4.2.1 This user receives mail too fast", Recipient, None),
            (Rcpt, "550 5.7.51 TenantInboundAttribution", Source, None),
            (Rcpt, "554 5.7.1 Client host blocked using zen.spamhaus.org", Source, None),
            (Rcpt, "550 5.4.1 Recipient address rejected: Access denied", Recipient, None),
            (Rcpt, "550 5.7.1 No such user", Recipient, None),
            (Rcpt, "550 192.0.2.10 is listed in RBL bl.example", Source, None),
            (Rcpt, "550 Access denied - Invalid HELO name", Source, None),
            (Rcpt, "530 Must issue a STARTTLS command first", Source, None),
            (Data, "550 5.7.509 Access denied", Message, None),
            (Mail, "421 4.7.0 Deferred due to unexpected 4.7.0 volume", Provider, Some(Rate)),
        ] {
            assert_eq!(meaning(step, reply), Meaning { scope, limit, is_known: true }, "{reply}");
        }
    }

    #[test]
    fn only_refusals_of_our_address_may_be_taken_to_another() {
        for (step, reply, expected) in [
            (Connect, "554 No service for you", true),
            (Rcpt, "554 5.7.1 Client host [192.0.2.3] blocked using bl.example.org", true),
            (Rcpt, "550 192.0.2.3 is listed at bl.spam.example", true),
            (Mail, "550 5.7.606 Access denied, banned sending IP [2001:db8::3]", true),
            (Rcpt, "450 4.7.25 Client host rejected: cannot find your hostname", true),
            (Data, "550 5.7.25 The IP address sending this message has no PTR record", true),
            (Data, "550 5.7.1 This message comes from an IP address of low reputation", true),
            (Rcpt, "550 5.7.511 Banned sender[192.0.2.3]. Forward this message to us", true),
            (Rcpt, "550 5.7.708 Traffic not accepted from this IP.", true),
            (Rcpt, "550 Blocked - see https://bl.example/?ip=192.0.2.3", true),
            (Rcpt, "550 relay not permitted", true),
            (Data, "550 5.7.1 This message breaks our rules about PTR 5.7.1 records.", true),
            (Data, "550-5.7.1 You have no reverse  550-5.7.1 DNS. 550 5.7.1 Goodbye", true),
            (Rcpt, "554 5.7.1 [192.0.2.3] is blocked, because of too 5.7.1 many errors", false),
            (Connect, "554 Too many connections from 192.0.2.3", false),
            (Connect, "421 Come back later", false),
            (Rcpt, "450 4.2.0 Client host rejected: Greylisted", false),
            (Rcpt, "550 5.7.1 <dnsbl@example.org>: Go away", false),
            (Rcpt, "554 5.7.1 Sender address [a@example.org] blocked using bl.example.org", false),
            (Data, "550 5.7.28 An unusual rate of mail from your IP address was blocked", false),
            (Data, "550 5.7.1 [192.0.2.3] This message is likely spam, and was blocked", false),
            (Data, "554 5.7.1 A URL is on a blacklist", false),
        ] {
            let code = reply[..3].parse().unwrap();
            assert_eq!(blocks_our_address(step, code, reply), expected, "{reply}");
        }
    }

    #[test]
    fn other_replies_have_the_narrowest_scope() {
        for (step, reply, scope, limit) in [
            (Connect, "421 4.2.2 Come back tomorrow", Host, None),
            (Mail, "451 4.3.0 The moon is full", Sender, None),
            (Rcpt, "450 4.7.1 Rate limit exceeded", Recipient, Some(Rate)),
            (Rcpt, "550 Never heard of her", Recipient, None),
            (Rcpt, "550 5.7.1 Go away", Source, None),
            (Data, "421 Enough", Message, None),
        ] {
            assert_eq!(meaning(step, reply), Meaning { scope, limit, is_known: false }, "{reply}");
        }
    }
}
