//! Splits an encoded Protobuf message into its fields, so that a reader can skip or keep most of them
//! without decoding them.

use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};

use super::FormatError;

/// One field of an encoded message. Each element of a repeated field is a field of its own.
#[derive(Clone, Copy)]
pub(in crate::queue) struct Field<'a> {
    pub(in crate::queue) tag: u32,
    /// The key and the value. These bytes are also a valid message with only this field.
    pub(in crate::queue) encoded: &'a [u8],
    /// The value, unless it is a number.
    content: Option<&'a [u8]>,
}

impl<'a> Field<'a> {
    /// Returns the value of a field that holds bytes or another message.
    pub(in crate::queue) fn content(&self) -> Result<&'a [u8], FormatError> {
        self.content.ok_or(FormatError::Invalid("a number in the place of a text or a message"))
    }

    pub(super) fn text(&self) -> Result<&'a str, FormatError> {
        str::from_utf8(self.content()?).map_err(|_| FormatError::Invalid("a text that is no UTF-8"))
    }
}

/// Returns the fields of a message in their order. An error is the last item.
pub(in crate::queue) fn fields(
    mut rest: &[u8],
) -> impl Iterator<Item = Result<Field<'_>, FormatError>> {
    std::iter::from_fn(move || {
        if rest.is_empty() {
            return None;
        }
        let field = first_field(rest);
        rest = field.as_ref().map_or(&[], |field| &rest[field.encoded.len()..]);
        Some(field)
    })
}

fn first_field(message: &[u8]) -> Result<Field<'_>, FormatError> {
    let mut rest = message;
    let (tag, wire) = decode_key(&mut rest)?;
    let mut content = None;
    if wire == WireType::LengthDelimited {
        let length = usize::try_from(decode_varint(&mut rest)?).unwrap_or(usize::MAX);
        content = Some(rest.split_off(..length).ok_or(FormatError::Invalid("a cut field"))?);
    } else {
        skip_field(wire, tag, &mut rest, DecodeContext::default())?;
    }
    Ok(Field { tag, encoded: &message[..message.len() - rest.len()], content })
}
