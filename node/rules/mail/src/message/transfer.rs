//! Content transfer encodings (RFC 2045 §6), decoded line by line.

use std::borrow::Cow;

use super::{parameters::without_comments, values};

/// The value of `Content-Transfer-Encoding`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Encoding {
    #[default]
    Identity,
    Base64,
    QuotedPrintable,
    Unknown,
}

impl Encoding {
    pub(super) fn read(value: &[u8]) -> Self {
        match &*values::decoded(&without_comments(value)).to_ascii_lowercase() {
            "" | "7bit" | "8bit" | "binary" => Self::Identity,
            "base64" => Self::Base64,
            "quoted-printable" => Self::QuotedPrintable,
            _ => Self::Unknown,
        }
    }

    /// Decodes content that may be cut anywhere. Text that only claims to be Base64 stays as it is.
    pub(super) fn decode(self, content: &[u8]) -> Cow<'_, [u8]> {
        let is_encoded = |byte: &u8| is_base64(*byte) || byte.is_ascii_whitespace();
        match self {
            Self::Base64 if content.iter().all(is_encoded) => {
                mail_parser::Encoding::Base64.decode(content)
            }
            Self::QuotedPrintable => {
                let whole = match content {
                    [whole @ .., b'=', b'0'..=b'9' | b'A'..=b'F' | b'\r'] => whole,
                    whole => whole,
                };
                mail_parser::Encoding::QuotedPrintable.decode(whole)
            }
            Self::Base64 | Self::Identity | Self::Unknown => content.into(),
        }
    }
}

/// Decodes a body whose lines arrive one by one.
#[derive(Debug)]
pub(super) struct LineDecoder {
    encoding: Encoding,
    /// Characters of Base64 whose group of four continues in the next line.
    pending: Vec<u8>,
}

impl LineDecoder {
    pub(super) const fn new(encoding: Encoding) -> Self {
        Self { encoding, pending: Vec::new() }
    }

    /// Returns the bytes that a line stands for, or `None` if it is not encoded correctly.
    pub(super) fn decode(&mut self, line: &[u8]) -> Option<Vec<u8>> {
        match self.encoding {
            Encoding::Base64 => {
                // Characters outside the alphabet are ignored (RFC 2045 §6.8).
                self.pending.extend(line.iter().filter(|byte| is_base64(**byte)));
                let incomplete_group = self.pending.split_off(self.pending.len() / 4 * 4);
                let complete_groups = std::mem::replace(&mut self.pending, incomplete_group);
                Some(self.encoding.decode(&complete_groups).into_owned())
            }
            Encoding::QuotedPrintable => {
                let line = [line.trim_ascii_end(), b"\r\n"].concat();
                let (decoded, is_malformed) =
                    mail_parser::Encoding::QuotedPrintable.decode_checked(&line);
                (!is_malformed).then(|| decoded.into_owned())
            }
            Encoding::Identity | Encoding::Unknown => Some(line.to_vec()),
        }
    }
}

fn is_base64(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || b"+/=".contains(&byte)
}
