//! The facts about who sent a message. They are established once, when the message is accepted, and
//! everything later (signing, sealing, mailing lists) decides by them.

/// The kind of sender that a message came from.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum SenderKind {
    /// A client that has not logged in, and that the policy does not relay for.
    #[default]
    Stranger,
    /// A client that has not logged in, but may send mail to any domain.
    RelayHost,
    /// An authenticated user.
    User,
    /// A mailing list, with a post that it has approved or holds for approval.
    ListPost,
    /// This cluster itself, with a bounce, a report or a notice of a list.
    Notice,
}

/// The result of SPF, DKIM, DMARC or ARC, in the terms of RFC 8601.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum AuthResult {
    #[default]
    None,
    Pass,
    Fail,
    SoftFail,
    Neutral,
    TempError,
    PermError,
}

/// The results of sender authentication that this cluster has computed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Authentication {
    pub spf: AuthResult,
    pub dkim: AuthResult,
    pub dmarc: AuthResult,
    pub arc: AuthResult,
    /// The value of our `Authentication-Results` field, for an ARC seal. Empty if the message must
    /// not be sealed.
    pub results: String,
}

/// The verdict of the content filters.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum FilterVerdict {
    /// No filter has checked the message.
    #[default]
    Unchecked,
    Clean,
    Spam,
    Malware,
}

/// The sender of a message, and what was found out about it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Provenance {
    pub kind: SenderKind,
    /// The first address in `From`, with its domain in lower-case ASCII. Empty if it is unreadable.
    pub author: String,
    /// The sender may use the author's address, so the author's domain signs the message.
    pub signs: bool,
    /// `None` if no rule has asked for any of the results.
    pub authentication: Option<Authentication>,
    pub filters: FilterVerdict,
    /// The message has come back from a content filter, so it does not go there again.
    pub is_reinjected: bool,
    /// For a list's copy of a post: neither the author nor the return path of the post is forged.
    pub is_verified_post: bool,
    /// The text is not that of its trusted sender: a list passes on the post of an untrusted client,
    /// or a user passes on another author's message.
    pub is_outside_post: bool,
    /// No rewriting rule for recipients has changed the sender, so a bounce needs all of them.
    pub bounce_needs_all_rules: bool,
    /// The relay guard applies: a stranger has sent it, and the session has not vouched for it.
    pub is_guarded: bool,
    /// The recipients of guarded mail about which the session knew more than their addresses show.
    pub judged: Vec<JudgedRecipient>,
    /// A stranger's message that one of our clients forwards, such as a store with a Sieve rule.
    /// `authentication` has the results of its first arrival.
    pub is_returned: bool,
    /// A submitted message has lines that are too long for SMTP, so their parts must be encoded.
    pub needs_short_lines: bool,
    /// A user has sent it in the name of another author, whom nobody has verified.
    pub is_on_behalf: bool,
}

/// A session's note on how a recipient was made, which the relay guard needs for its delivery.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct JudgedRecipient {
    pub address: String,
    /// The length of the start of its local part that the administrator has written.
    pub written_local_bytes: u32,
    pub is_domain_written: bool,
    /// Its local part has a route that the client has written.
    pub has_unchecked_route: bool,
    /// The local parts that rules or routers have found listed for it.
    pub listed: Vec<String>,
    /// The domain that the stranger has chosen, or empty.
    pub chosen_domain: String,
    /// The line of the statement that has let them choose it.
    pub line: u32,
}

impl SenderKind {
    /// Returns the name that logs and `ppswctl` use.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Stranger => "untrusted client",
            Self::RelayHost => "relay host",
            Self::User => "authenticated user",
            Self::ListPost => "mailing list",
            Self::Notice => "this cluster",
        }
    }
}

impl AuthResult {
    pub const ALL: [Self; 7] = [
        Self::None,
        Self::Pass,
        Self::Fail,
        Self::SoftFail,
        Self::Neutral,
        Self::TempError,
        Self::PermError,
    ];

    /// Returns the keyword of RFC 8601.
    #[must_use]
    pub const fn word(self) -> &'static str {
        match self {
            Self::None => "none",
            Self::Pass => "pass",
            Self::Fail => "fail",
            Self::SoftFail => "softfail",
            Self::Neutral => "neutral",
            Self::TempError => "temperror",
            Self::PermError => "permerror",
        }
    }
}

impl Provenance {
    /// Describes a message that this cluster writes in the name of `author`.
    #[must_use]
    pub fn notice(author: String) -> Self {
        Self { kind: SenderKind::Notice, author, signs: true, ..Self::default() }
    }
}
