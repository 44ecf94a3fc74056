//! Reads a body once before it is changed, so that no obstacle turns up when half of it is sent.
//!
//! The survey plans where the addition goes. It normally goes into each alternative text of the
//! body. If there is no text, it becomes a MIME part of its own.

use super::{
    addition::{Addition, AdditionError, Purpose},
    claim::Claim,
    editor::{BodyEdit, Changed},
    own_part,
    selection::{Selection, boundaries_around},
    text_part::TextPart,
};
use crate::message::Parts;

/// Plans an addition to a body that arrives in chunks.
pub struct Survey<'a> {
    addition: Addition<'a>,
    texts: Vec<TextPart>,
    /// The parts labelled as signatures or invitations. A genuine one prevents any change.
    claims: Vec<Claim>,
    /// Why an alternative of the body cannot be changed, and so is missing from `texts`.
    obstacle: Option<AdditionError>,
    /// The number of bytes of the body that have been read.
    offset: usize,
    is_ascii: bool,
}

impl<'a> Survey<'a> {
    /// Begins the survey of a message with these parts.
    ///
    /// # Errors
    /// The types of the parts show that the body must stay as it is.
    pub fn new(parts: &Parts, addition: Addition<'a>) -> Result<Self, AdditionError> {
        let mut selection = Selection::of(parts)?;
        if addition.purpose == Purpose::Banner {
            selection.add_first_page(parts);
        }
        let Selection { texts: selected_parts, claims, mut obstacle, .. } = selection;
        let mut texts = Vec::new();
        for part in selected_parts {
            match TextPart::new(part, &addition, boundaries_around(parts, part)) {
                Ok(text) => texts.push(text),
                Err(reason) => obstacle = obstacle.or(Some(reason)),
            }
        }
        Ok(Self { addition, texts, claims, obstacle, offset: 0, is_ascii: true })
    }

    /// Takes the next bytes of the body, whose lines end with CRLF.
    pub fn add(&mut self, chunk: &[u8]) {
        for text in &mut self.texts {
            text.add(chunk, self.offset);
        }
        for claim in &mut self.claims {
            claim.add(chunk, self.offset);
        }
        self.offset += chunk.len();
        self.is_ascii &= chunk.is_ascii();
    }

    /// Returns the changes. The sender must not be able to predict `boundary`, which is used if the
    /// addition becomes a part of its own.
    ///
    /// # Errors
    /// Why the body stays as it is.
    pub fn finish(self, header: &[u8], boundary: &str) -> Result<Changed, AdditionError> {
        let Self { addition, texts, claims, obstacle: mut omitted, is_ascii, .. } = self;
        if let Some(protection) = claims.into_iter().find_map(Claim::finish) {
            return Err(protection);
        }
        if texts.is_empty() && omitted.is_none() {
            return Ok(own_part::add(header, is_ascii, &addition, boundary));
        }

        // If one alternative is faulty, the others still get the addition: programs may show them.
        let mut new_header = header.to_vec();
        let mut body = BodyEdit::default();
        for text in texts {
            match text.finish(&addition, &mut new_header) {
                // There is no edit if the text already quotes the disclaimer.
                Ok(edit) => body.texts.extend(edit),
                Err(reason) => omitted = omitted.or(Some(reason)),
            }
        }
        if !body.texts.is_empty() {
            return Ok(Changed { header: new_header, body, omitted });
        }

        match omitted {
            // A footer can still become a part of its own. Other additions would come first, and
            // many programs would then show them instead of the text.
            Some(AdditionError::Text(_) | AdditionError::Structure(_))
                if addition.purpose == Purpose::Footer =>
            {
                Ok(own_part::add(header, is_ascii, &addition, boundary))
            }
            _ => Err(omitted.unwrap_or(AdditionError::Present)),
        }
    }
}
