//! Content transfer encodings (RFC 2045 §6), decoded line by line.

use mail_parser::decoders::{base64::base64_decode, quoted_printable::quoted_printable_decode};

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
                base64_decode(&complete_groups)
            }
            Encoding::QuotedPrintable => {
                let line = line.trim_ascii_end();
                // A final `=` is a soft line break, which is not part of the content.
                match line.strip_suffix(b"=") {
                    Some(continued) => quoted_printable_decode(continued),
                    None => Some([quoted_printable_decode(line)?, b"\r\n".to_vec()].concat()),
                }
            }
            Encoding::Identity | Encoding::Unknown => Some(line.to_vec()),
        }
    }
}

fn is_base64(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || b"+/=".contains(&byte)
}
