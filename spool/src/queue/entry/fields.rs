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
        let field = first_short_field(rest).map_or_else(|| first_field(rest), Ok);
        rest = field.as_ref().map_or(&[], |field| &rest[field.encoded.len()..]);
        Some(field)
    })
}

/// A fast path for most fields: those whose key and whose number or length have one byte each.
#[inline]
fn first_short_field(message: &[u8]) -> Option<Field<'_>> {
    // No field has the tag 0, and a byte from 0x80 on is continued by the next one.
    let &[key @ 0x08..0x80, value @ ..0x80, ref rest @ ..] = message else { return None };
    let content = match key & 7 {
        wire if wire == WireType::Varint as u8 => None,
        wire if wire == WireType::LengthDelimited as u8 => Some(rest.get(..usize::from(value))?),
        _ => return None,
    };
    let encoded = &message[..2 + content.map_or(0, <[u8]>::len)];
    Some(Field { tag: u32::from(key >> 3), encoded, content })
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fast_path_agrees_with_the_general_one() {
        let mut short_count = 0;
        for start in 0..=u16::MAX {
            let message = [&start.to_be_bytes()[..], &[7; 100]].concat();
            let Some(short) = first_short_field(&message) else { continue };
            let general = first_field(&message).unwrap();
            assert_eq!(
                (short.tag, short.encoded, short.content),
                (general.tag, general.encoded, general.content)
            );
            short_count += 1;
        }
        assert_eq!(short_count, 15 * (128 + 101));
    }
}
