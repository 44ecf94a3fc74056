//! Finds the body as a mail program does: every alternative, the root of a related part, and the
//! leading text of a mixed part. All other parts neither receive an addition nor prevent one.
//!
//! [`Selection::of`] walks down the MIME tree, and collects the texts that get the addition (a
//! banner, footer or disclaimer). Three things can get in the way:
//!
//! * An error ends the walk if the types show that the body must not change, as with encryption.
//! * A [`Claim`] is a part that is labelled as a signature or an invitation. It prevents the change
//!   only if its content later proves to match, so that a false label does not avoid the banner.
//! * An *obstacle* concerns one part of the body. Other alternatives may still get the addition.
//!
//! In this file, *programs* are the mail programs in which the recipients read the message.

use super::{addition::AdditionError, claim::Claim};
use crate::message::mime::{Part, Parts};

/// Real messages have two or three alternatives. Each one gets its own copy of the addition.
const TEXTS_MAX: usize = 8;

/// The parts that form the body of a message.
#[derive(Default)]
pub(super) struct Selection<'a> {
    /// In the order of the message.
    pub(super) texts: Vec<&'a Part>,
    /// The parts that protect the body, if their content is what their types say.
    pub(super) claims: Vec<Claim>,
    /// Why a part of the body cannot be changed.
    pub(super) obstacle: Option<AdditionError>,
    /// The obstacle that applies only if no text is found.
    ///
    /// A message with neither a text nor an obstacle gets the addition as a new part. But in the
    /// absence of a body, programs show some of the parts that we skip, such as a text with a file
    /// name. They would show a new first part instead, so skipping such a part sets this field.
    fallback_obstacle: Option<AdditionError>,
    /// The first text with an unknown disposition, which is the body if nothing else is.
    fallback_text: Option<&'a Part>,
}

/// A part in the MIME tree.
#[derive(Clone, Copy)]
struct Node<'a> {
    part: &'a Part,
    /// Its index in [`Parts::containers`], if it contains other parts.
    index: Option<usize>,
}

impl<'a> Selection<'a> {
    /// Selects the body among the parts of a message.
    ///
    /// # Errors
    /// The types alone show that programs need the body exactly as it is.
    pub(super) fn of(parts: &'a Parts) -> Result<Self, AdditionError> {
        let mut selection = Self::default();
        if let Some(root) = children(parts, None).pop() {
            check_whole_message(root.part)?;
            selection.add_unless_file(parts, root)?;
        }
        if selection.texts.len() > TEXTS_MAX {
            selection.texts.clear();
            selection.obstacle = Some(AdditionError::Text("more than 8 alternatives"));
        }
        if selection.texts.is_empty() {
            selection.obstacle = selection.obstacle.or(selection.fallback_obstacle);
            selection
                .texts
                .extend(selection.fallback_text.filter(|_| selection.obstacle.is_none()));
        }
        Ok(selection)
    }

    /// Adds the first page that programs show, if only plain text has been selected. Those that
    /// prefer HTML may skip the plain text before it, so a banner must be in both.
    pub(super) fn add_first_page(&mut self, parts: &'a Parts) {
        if !self.texts.is_empty() && !self.texts.iter().copied().any(is_html) {
            self.texts.extend(parts.list.iter().find(|it| is_letter(it) && !it.body.is_enclosed));
            self.texts.sort_by_key(|text| text.body.start);
        }
    }

    /// Whether the body has been found, even if it cannot be changed.
    fn has_body(&self) -> bool {
        !self.texts.is_empty() || self.obstacle.is_some()
    }

    /// Adds a part, unless programs show it as an attached file.
    fn add_unless_file(&mut self, parts: &'a Parts, node: Node<'a>) -> Result<(), AdditionError> {
        let part = node.part;
        // The outermost multipart is the message itself, so it is searched for the body even if its
        // header has a file name or calls it an attachment.
        let is_whole_multipart = part.body.parent.is_none() && node.index.is_some();
        if is_whole_multipart || !is_file(part) {
            return self.add_body_part(parts, node);
        }
        if is_text_with_odd_disposition(part) {
            self.fallback_text.get_or_insert(part);
        } else if is_text(part) && (!part.body.is_attachment || part.body.has_odd_disposition) {
            // This text is not marked as `attachment`, so programs may show it if there is no other
            // body. It may well be a file, however, which an addition would damage.
            self.fallback_obstacle
                .get_or_insert(AdditionError::Text("a file name or an unknown disposition"));
        }
        Ok(())
    }

    /// Adds what a program shows of a part that is in the place of the body.
    fn add_body_part(
        &mut self,
        parts: &'a Parts,
        Node { part, index }: Node<'a>,
    ) -> Result<(), AdditionError> {
        let is_multipart = part.content_type.starts_with("multipart/");
        if let Some(fault) = part.body.fault
            && (is_multipart || is_text(part))
        {
            self.obstacle.get_or_insert(AdditionError::Structure(fault));
            return Ok(());
        }

        if is_multipart {
            return self.add_multipart(parts, part, children(parts, index));
        }
        if is_text(part) {
            self.texts.push(part);
        } else if part.content_type == "text/calendar" {
            self.claims.push(Claim::of_invitation(part));
        } else if is_signed_or_encrypted(&part.content_type) {
            self.fallback_obstacle = Some(AdditionError::Protected);
        }
        Ok(())
    }

    /// Adds the body within a multipart. One whose `subparts` do not fit its type is treated as
    /// `multipart/mixed`.
    fn add_multipart(
        &mut self,
        parts: &'a Parts,
        multipart: &Part,
        subparts: Vec<Node<'a>>,
    ) -> Result<(), AdditionError> {
        if subparts.is_empty() {
            self.obstacle.get_or_insert(AdditionError::Structure("a multipart without parts"));
        }
        match (&*multipart.content_type, subparts.as_slice()) {
            ("multipart/alternative", _) => return self.add_alternatives(parts, subparts),
            ("multipart/signed", [_, signature, ..]) if is_signature(signature.part) => {
                // The claim may prove false, so the text is still selected after this `match`.
                self.claims.push(Claim::of_signature(signature.part));
            }
            ("multipart/encrypted", [first, second])
                if is_signed_or_encrypted(&first.part.content_type) && !is_text(second.part) =>
            {
                return Err(AdditionError::Protected);
            }
            ("multipart/report", [_, status, ..]) if is_report_status(status.part) => {
                return Err(AdditionError::Report);
            }
            // The root is the first part, usually HTML. It may have a file name, like the pictures
            // that it refers to, so it bypasses `add_unless_file`.
            ("multipart/related", [root, ..])
                if is_text(root.part) && !is_attached_alternative(root.part) =>
            {
                return self.add_body_part(parts, *root);
            }
            _ => {}
        }
        self.add_leading_text(parts, &subparts)
    }

    /// Adds every alternative, whatever its name, except for the attachments that careless programs
    /// put among them.
    fn add_alternatives(
        &mut self,
        parts: &'a Parts,
        subparts: Vec<Node<'a>>,
    ) -> Result<(), AdditionError> {
        for node in subparts {
            if is_attached_alternative(node.part) {
                continue;
            }
            if matches!(&*node.part.content_type, "text/enriched" | "text/richtext") {
                self.obstacle.get_or_insert(AdditionError::Text("a format that we cannot write"));
            }
            self.add_body_part(parts, node)?;
        }
        Ok(())
    }

    /// Adds only the first text among `subparts`. Apple Mail splits a text around its attachments,
    /// and other programs show only the first piece.
    fn add_leading_text(
        &mut self,
        parts: &'a Parts,
        subparts: &[Node<'a>],
    ) -> Result<(), AdditionError> {
        // `self` may already have the text of an earlier alternative, which would end the search at
        // once. So this multipart gets a selection of its own.
        let mut found = Self::default();
        let mut remaining_parts = subparts.iter();
        while !found.has_body()
            && let Some(node) = remaining_parts.next()
        {
            found.add_unless_file(parts, *node)?;
        }

        // If plain text is followed by a `multipart/alternative`, a program that prefers HTML shows
        // the HTML within that part, so it needs the addition too.
        if let Some(next) = remaining_parts.as_slice().first()
            && !is_file(next.part)
            && next.part.content_type == "multipart/alternative"
            && !found.texts.iter().copied().any(is_html)
        {
            found.add_html_alternatives(parts, *next);
        } else if found.texts.iter().copied().all(is_blank) {
            // After an empty text, the reader takes a page for the letter. Further plain text may
            // well be a file that a script has sent without a name.
            let letter = remaining_parts.map(|node| node.part).find(|part| is_letter(part));
            found.texts.extend(letter.filter(|_| found.obstacle.is_none()));
        }
        if !found.texts.is_empty() {
            // A calendar that precedes the text in this same multipart is only an attachment, and
            // must not prevent the addition. One in a nested part keeps its claim.
            found.claims.retain(|claim| !claim.is_calendar_in(subparts[0].part.body.parent));
        }

        self.merge(found);
        Ok(())
    }

    /// Adds only the HTML texts of a multipart, and none if anything in it may be protected.
    fn add_html_alternatives(&mut self, parts: &'a Parts, multipart: Node<'a>) {
        let mut alternatives = Self::default();
        let outcome = alternatives.add_body_part(parts, multipart);
        if outcome.is_ok() && alternatives.claims.is_empty() {
            self.texts.extend(alternatives.texts.into_iter().filter(|text| is_html(text)));
        }
    }

    /// Appends the selection from a later part. Earlier obstacles take precedence.
    fn merge(&mut self, later: Self) {
        self.texts.extend(later.texts);
        self.claims.extend(later.claims);
        self.obstacle = self.obstacle.or(later.obstacle);
        self.fallback_obstacle = self.fallback_obstacle.or(later.fallback_obstacle);
        self.fallback_text = self.fallback_text.or(later.fallback_text);
    }
}

/// Whether mail programs show a message as a request for a meeting, or as an answer to one.
#[must_use]
pub fn is_invitation(parts: &Parts) -> bool {
    let is_scheduling =
        |part: &Part| part.content_type == "text/calendar" && part.body.is_scheduling;
    parts.list.iter().any(|part| is_scheduling(part) && !part.body.is_enclosed)
        && Selection::of(parts).is_ok_and(|it| it.claims.iter().any(Claim::is_invitation))
}

/// Refuses a message that is nothing but a signed or encrypted object, or a fragment.
fn check_whole_message(root: &Part) -> Result<(), AdditionError> {
    match &*root.content_type {
        kind if is_signed_or_encrypted(kind) => Err(AdditionError::Protected),
        // An S/MIME object may be recognisable only by its file name (RFC 8551 §3.10).
        "application/octet-stream" if root.names.iter().any(|name| name.ends_with(".p7m")) => {
            Err(AdditionError::Protected)
        }
        "text/calendar" if is_file(root) => Err(AdditionError::Invitation),
        "message/partial" => Err(AdditionError::Fragment),
        _ => Ok(()),
    }
}

/// Returns the parts of the container `parent` in their order, or the root if it is `None`. A part
/// with two `Content-Type` fields may appear twice: first as a leaf, and then as a container.
fn children(parts: &Parts, parent: Option<usize>) -> Vec<Node<'_>> {
    let leaves = parts.list.iter().map(|part| Node { part, index: None });
    let containers =
        parts.containers.iter().enumerate().map(|(index, part)| Node { part, index: Some(index) });
    let mut found: Vec<Node<'_>> =
        leaves.chain(containers).filter(|node| node.part.body.parent == parent).collect();
    found.sort_by_key(|node| node.part.body.start);
    found
}

/// Returns the boundaries of all multiparts around a part.
pub(super) fn boundaries_around(parts: &Parts, part: &Part) -> Vec<Vec<u8>> {
    let mut boundaries = Vec::new();
    let mut parent = part.body.parent;
    while let Some(container) = parent.and_then(|index| parts.containers.get(index)) {
        boundaries.extend_from_slice(&container.body.boundaries);
        parent = container.body.parent;
    }
    boundaries
}

/// Whether a part is an attached file. A name usually makes it one, but programs do show a message
/// that consists of one named HTML page.
fn is_file(part: &Part) -> bool {
    let is_whole_page = part.body.parent.is_none() && is_html(part);
    part.body.is_attachment || part.body.is_named && !is_whole_page
}

/// Whether an alternative or the root of a related part is really an attachment. An invitation never is.
fn is_attached_alternative(part: &Part) -> bool {
    if part.content_type == "text/calendar" {
        is_file(part) && !part.body.is_scheduling
    } else {
        part.body.is_attachment && !is_text_with_odd_disposition(part)
    }
}

/// Whether a part is a well-formed text that has nothing of a file but an unknown disposition.
fn is_text_with_odd_disposition(part: &Part) -> bool {
    is_text(part)
        && part.body.has_odd_disposition
        && !part.body.is_named
        && part.body.fault.is_none()
}

fn is_text(part: &Part) -> bool {
    let is_faulty = subtype_of_text(part).is_some_and(|(subtype, rest)| {
        subtype.is_empty() || subtype.starts_with("plain") && !rest.is_empty()
    });
    // A type that cannot be read means plain text (RFC 2045 §5.2).
    part.content_type == "text/plain" || is_faulty || is_html(part)
}

/// Returns the subtype of a text, and the rest that a missing semicolon has joined to it.
fn subtype_of_text(part: &Part) -> Option<(&str, &str)> {
    let subtype = part.content_type.strip_prefix("text/")?;
    Some(subtype.split_at(subtype.find([' ', '\t', '=', ',']).unwrap_or(subtype.len())))
}

/// Whether a part has at most the length of a line end. Another line end belongs to the boundary after it.
fn is_blank(part: &Part) -> bool {
    part.body.end.is_some_and(|end| end <= part.body.start + b"\r\n\r\n".len())
}

/// Whether a part is a well-formed page that programs show.
fn is_letter(part: &Part) -> bool {
    is_html(part) && !is_file(part) && !is_blank(part) && part.body.fault.is_none()
}

pub(super) fn is_html(part: &Part) -> bool {
    subtype_of_text(part).is_some_and(|(subtype, rest)| {
        subtype == "html" || subtype.starts_with("html") && !rest.is_empty()
    })
}

/// Whether a part can be the machine-readable one of a `multipart/report`.
fn is_report_status(part: &Part) -> bool {
    ["message/", "application/tlsrpt", "text/rfc822-headers"]
        .iter()
        .any(|start| part.content_type.starts_with(start))
}

fn is_signature(part: &Part) -> bool {
    match &*part.content_type {
        // Some gateways forget the type (RFC 8551 §3.10).
        "application/octet-stream" => part.names.iter().any(|name| name.ends_with(".p7s")),
        kind => kind.starts_with("application/") && kind.ends_with("-signature"),
    }
}

/// Whether a type stands for an opaque signed or encrypted object.
fn is_signed_or_encrypted(content_type: &str) -> bool {
    matches!(
        content_type,
        "application/pkcs7-mime"
            | "application/x-pkcs7-mime"
            | "application/pgp"
            | "application/pgp-encrypted"
    )
}
