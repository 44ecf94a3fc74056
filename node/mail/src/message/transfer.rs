//! Content transfer encodings (RFC 2045 §6), decoded line by line.

use mail_parser::decoders::{base64::base64_decode, quoted_printable::quoted_printable_decode};

use super::{parameters::without_comments, values::decoded};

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
        match &*decoded(&without_comments(value)).to_ascii_lowercase() {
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
    open: Vec<u8>,
}

impl LineDecoder {
    pub(super) const fn new(encoding: Encoding) -> Self {
        Self { encoding, open: Vec::new() }
    }

    /// Returns the bytes that a line stands for, or `None` if it is not encoded correctly.
    pub(super) fn decode(&mut self, line: &[u8]) -> Option<Vec<u8>> {
        match self.encoding {
            Encoding::Base64 => {
                // RFC 2045 §6.8: other characters are ignored.
                let counts = |byte: &&u8| byte.is_ascii_alphanumeric() || b"+/=".contains(byte);
                self.open.extend(line.iter().filter(counts));
                let rest = self.open.split_off(self.open.len() / 4 * 4);
                base64_decode(&std::mem::replace(&mut self.open, rest))
            }
            Encoding::QuotedPrintable => {
                let line = line.trim_ascii_end();
                match line.strip_suffix(b"=") {
                    Some(continued) => quoted_printable_decode(continued),
                    None => Some([quoted_printable_decode(line)?, b"\r\n".to_vec()].concat()),
                }
            }
            Encoding::Identity | Encoding::Unknown => Some(line.to_vec()),
        }
    }
}
