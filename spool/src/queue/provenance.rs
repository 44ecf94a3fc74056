//! The facts about who sent a message. They are established once, when the message is accepted, and
//! everything later (signing, sealing, mailing lists) decides by them.

use ppsw_proto::queue as pb;
use prost::Message as _;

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

    /// Encodes these facts as in a log entry, for protocols that have their own envelope.
    #[must_use]
    pub fn encode(self) -> Vec<u8> {
        pb::Provenance::from(self).encode_to_vec()
    }

    /// Decodes the result of [`Self::encode`].
    ///
    /// # Errors
    /// The bytes are not such an encoding.
    pub fn decode(bytes: &[u8]) -> Result<Self, prost::DecodeError> {
        pb::Provenance::decode(bytes).map(Self::from)
    }
}

/// Converts between an enum and its twin in the log. A value from a newer version reads as the
/// first one, which grants nothing.
macro_rules! twins {
    ($name:ident: $($value:ident),+) => {
        impl From<$name> for i32 {
            fn from(value: $name) -> Self {
                match value {
                    $($name::$value => pb::$name::$value.into(),)+
                }
            }
        }

        impl From<pb::$name> for $name {
            fn from(value: pb::$name) -> Self {
                match value {
                    $(pb::$name::$value => Self::$value,)+
                }
            }
        }
    };
}

twins!(SenderKind: Stranger, RelayHost, User, ListPost, Notice);
twins!(AuthResult: None, Pass, Fail, SoftFail, Neutral, TempError, PermError);
twins!(FilterVerdict: Unchecked, Clean, Spam, Malware);

impl From<Provenance> for pb::Provenance {
    fn from(Provenance { kind, author, signs, authentication, filters }: Provenance) -> Self {
        let authentication = authentication.map(|found| pb::Authentication {
            spf: found.spf.into(),
            dkim: found.dkim.into(),
            dmarc: found.dmarc.into(),
            arc: found.arc.into(),
            results: found.results,
        });
        Self { kind: kind.into(), author, signs, authentication, filters: filters.into() }
    }
}

impl From<pb::Provenance> for Provenance {
    fn from(stored: pb::Provenance) -> Self {
        let (kind, filters) = (stored.kind().into(), stored.filters().into());
        let authentication = stored.authentication.map(|found| Authentication {
            spf: found.spf().into(),
            dkim: found.dkim().into(),
            dmarc: found.dmarc().into(),
            arc: found.arc().into(),
            results: found.results,
        });
        Self { kind, author: stored.author, signs: stored.signs, authentication, filters }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stored_form_does_not_change() {
        let provenance = Provenance {
            kind: SenderKind::User,
            author: "a@b".to_owned(),
            signs: true,
            authentication: Some(Authentication {
                spf: AuthResult::SoftFail,
                dkim: AuthResult::Pass,
                dmarc: AuthResult::PermError,
                arc: AuthResult::Fail,
                results: "mx".to_owned(),
            }),
            filters: FilterVerdict::Spam,
        };
        let bytes = b"\x08\x02\x12\x03a@b\x18\x01\x22\x0c\x08\x03\x10\x01\x18\x06\x20\x02\x2a\x02mx\x28\x02";
        assert_eq!(Provenance::decode(bytes).unwrap(), provenance);
        assert_eq!(provenance.encode(), bytes);
    }

    #[test]
    fn unknown_kind_of_sender_is_not_trusted() {
        assert_eq!(Provenance::decode(b"\x08\x63").unwrap().kind, SenderKind::Stranger);
    }
}
