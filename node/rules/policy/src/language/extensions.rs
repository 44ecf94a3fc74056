//! The SMTP extensions that the server can name in its reply to EHLO.

/// One keyword in the reply to EHLO.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Extension {
    Size,
    EightBitMime,
    Pipelining,
    Chunking,
    SmtpUtf8,
    EnhancedStatusCodes,
    Dsn,
    Limits,
    Prdr,
    StartTls,
    RequireTls,
    Auth,
    Help,
}

impl Extension {
    /// Each extension with its keyword, in the order of the reply.
    pub const WORDS: [(&str, Self); 13] = [
        ("SIZE", Self::Size),
        ("8BITMIME", Self::EightBitMime),
        ("PIPELINING", Self::Pipelining),
        ("CHUNKING", Self::Chunking),
        ("SMTPUTF8", Self::SmtpUtf8),
        ("ENHANCEDSTATUSCODES", Self::EnhancedStatusCodes),
        ("DSN", Self::Dsn),
        ("LIMITS", Self::Limits),
        ("PRDR", Self::Prdr),
        ("STARTTLS", Self::StartTls),
        ("REQUIRETLS", Self::RequireTls),
        ("AUTH", Self::Auth),
        ("HELP", Self::Help),
    ];
}

/// A set of extensions, with one bit for each.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Extensions(u16);

impl Extensions {
    #[must_use]
    pub const fn contains(self, extension: Extension) -> bool {
        self.0 & (1 << extension as u16) != 0
    }
}

impl FromIterator<Extension> for Extensions {
    fn from_iter<I: IntoIterator<Item = Extension>>(all: I) -> Self {
        Self(all.into_iter().fold(0, |set, extension| set | (1 << extension as u16)))
    }
}
