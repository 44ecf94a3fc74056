//! Reads a body once before it is changed, so that no obstacle turns up when half of it has been sent.

use super::{
    addition::{Addition, Obstacle, Purpose},
    editor::{BodyEdit, Changed},
    own_part,
    selection::{protection, shown_texts},
    text_part::TextPart,
};
use crate::message::Parts;

/// Plans an addition to a body that arrives in chunks.
pub struct Survey<'a> {
    addition: Addition<'a>,
    texts: Result<Vec<TextPart>, Obstacle>,
    offset: usize,
    is_ascii: bool,
}

impl<'a> Survey<'a> {
    /// # Errors
    /// The types of the parts show that the body must stay as it is.
    pub fn new(parts: &Parts, addition: Addition<'a>) -> Result<Self, Obstacle> {
        if let Some(obstacle) = protection(parts) {
            return Err(obstacle);
        }
        Ok(Self { addition, texts: text_parts(parts, &addition), offset: 0, is_ascii: true })
    }

    /// Takes the next bytes of the body, whose lines end with CRLF.
    pub fn add(&mut self, chunk: &[u8]) {
        for text in self.texts.iter_mut().flatten() {
            text.add(chunk, self.offset);
        }
        self.offset += chunk.len();
        self.is_ascii &= chunk.is_ascii();
    }

    /// Returns the changes. The sender must not be able to predict `boundary`, which is used if the
    /// addition becomes a part of its own.
    ///
    /// # Errors
    /// Why the body stays as it is.
    pub fn finish(self, header: &[u8], boundary: &str) -> Result<Changed, Obstacle> {
        let Self { addition, texts, is_ascii, .. } = self;
        let changed = match texts {
            Ok(texts) if texts.is_empty() => {
                return Ok(own_part::add(header, is_ascii, &addition, boundary));
            }
            Ok(texts) => change_texts(texts, header, &addition),
            Err(obstacle) => Err(obstacle),
        };
        match (changed, addition.purpose) {
            (Err(Obstacle::Text(_)), Purpose::Banner | Purpose::Footer)
            | (Err(Obstacle::Structure(_)), Purpose::Footer) => {
                Ok(own_part::add(header, is_ascii, &addition, boundary))
            }
            (changed, _) => changed,
        }
    }
}

fn text_parts(parts: &Parts, addition: &Addition<'_>) -> Result<Vec<TextPart>, Obstacle> {
    let shown = shown_texts(parts, addition.purpose)?;
    shown.into_iter().map(|part| TextPart::new(part, addition)).collect()
}

fn change_texts(
    texts: Vec<TextPart>,
    header: &[u8],
    addition: &Addition<'_>,
) -> Result<Changed, Obstacle> {
    let mut header = header.to_vec();
    let mut body = BodyEdit::default();
    for text in texts {
        body.texts.extend(text.finish(addition, &mut header)?);
    }
    if body.texts.is_empty() {
        return Err(Obstacle::Present);
    }
    Ok(Changed { header, body })
}
