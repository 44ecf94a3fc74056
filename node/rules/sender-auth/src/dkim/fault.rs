//! The reasons why a signature or a seal does not pass.

use super::DkimResult;

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum SignatureError {
    #[error("the signature is not a valid tag list")]
    Syntax,
    #[error("the tag {0}= is missing")]
    MissingTag(&'static str),
    #[error("the tag {0}= is invalid")]
    InvalidTag(&'static str),
    #[error("rsa-sha1 is not secure")]
    Sha1,
    #[error("the signature lists too many headers")]
    TooManyFields,
    #[error("the signature does not cover From")]
    FromNotSigned,
    #[error("the message has a From field that the signature does not cover")]
    FromAdded,
    #[error("the signature has expired")]
    Expired,
    #[error("the signature covers only a part of the body")]
    PartialBody,
    #[error("the body has changed")]
    BodyChanged,
    #[error("the signature does not match the header")]
    Mismatch,
    #[error("the key cannot be fetched: {0}")]
    KeyUnavailable(String),
    #[error("the key is not published")]
    NoKey,
    #[error("the key record is invalid")]
    InvalidKey,
    #[error("the key has been revoked")]
    RevokedKey,
    #[error("the key is limited to another use")]
    KeyForOtherUse,
    #[error("the RSA key has fewer than 1024 bits")]
    ShortKey,
    #[error("the ARC sets are incomplete or wrongly numbered")]
    BrokenChain,
    #[error("an earlier host found the chain invalid")]
    FailedChain,
}

impl SignatureError {
    /// Returns the result that `Authentication-Results` reports for a signature with this error.
    pub(crate) const fn result(&self) -> DkimResult {
        match self {
            Self::Syntax | Self::InvalidTag(_) | Self::Expired => DkimResult::Neutral,
            Self::Sha1
            | Self::TooManyFields
            | Self::FromAdded
            | Self::PartialBody
            | Self::ShortKey => DkimResult::Policy,
            Self::BodyChanged | Self::Mismatch | Self::BrokenChain | Self::FailedChain => {
                DkimResult::Fail
            }
            Self::KeyUnavailable(_) => DkimResult::TempError,
            Self::MissingTag(_)
            | Self::FromNotSigned
            | Self::NoKey
            | Self::InvalidKey
            | Self::RevokedKey
            | Self::KeyForOtherUse => DkimResult::PermError,
        }
    }
}
