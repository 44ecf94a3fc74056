//! Chooses the parts that mail programs show as the text of a message.

use super::addition::{Obstacle, Purpose};
use crate::message::mime::{Part, Parts};

/// Real messages have two or three alternatives. Each one gets its own copy of the addition.
const TEXTS_MAX: usize = 8;

/// Returns why programs need the body exactly as it is, if they do.
pub(super) fn protection(parts: &Parts) -> Option<Obstacle> {
    let all = parts.containers.iter().chain(&parts.list);
    all.filter(|part| !part.body.is_enclosed).find_map(protection_by)
}

fn protection_by(part: &Part) -> Option<Obstacle> {
    if part.content_type == "text/calendar" && part.body.has_method {
        return Some(Obstacle::Invitation);
    }
    // An ordinary message may have a signed document or a calendar attached.
    if part.body.parent.is_some() && is_file(part) {
        return None;
    }
    match &*part.content_type {
        "multipart/signed"
        | "multipart/encrypted"
        | "application/pkcs7-mime"
        | "application/x-pkcs7-mime"
        | "application/pgp"
        | "application/pgp-encrypted" => Some(Obstacle::Protected),
        // RFC 8551 §3.10
        "application/octet-stream" if part.names.iter().any(|name| name.ends_with(".p7m")) => {
            Some(Obstacle::Protected)
        }
        "text/calendar" => Some(Obstacle::Invitation),
        "multipart/report" => Some(Obstacle::Report),
        "message/partial" => Some(Obstacle::Fragment),
        _ => None,
    }
}

/// Returns a plain text, an HTML text, and their alternatives, in the order of the message.
///
/// Apple Mail splits a text around its attachments, and other programs show only the first piece. So
/// that piece is chosen, except for a footer, which need not be seen.
pub(super) fn shown_texts(parts: &Parts, purpose: Purpose) -> Result<Vec<&Part>, Obstacle> {
    if let Some(fault) = parts.fault {
        return Err(Obstacle::Structure(fault));
    }
    if parts.list.is_empty() {
        return Err(Obstacle::Structure("a multipart without parts"));
    }
    let mut texts: Vec<&Part> = parts.list.iter().filter(|it| is_inline_text(parts, it)).collect();
    if !texts.is_empty() && texts.iter().all(|text| is_file(text)) {
        return Err(Obstacle::Text("a file name, or contains a uuencoded file"));
    }
    texts.retain(|text| !is_file(text));
    if purpose == Purpose::Footer {
        texts.reverse();
    }
    let mut chosen: Vec<&Part> = Vec::new();
    for part in texts {
        let may_be_shown_alone = chosen.iter().all(|earlier| {
            // Some programs show only the first HTML part, whatever comes before it.
            let is_other_type = earlier.content_type != part.content_type;
            is_other_type || are_alternatives(parts, earlier, part)
        });
        if may_be_shown_alone {
            chosen.push(part);
        }
        if chosen.len() > TEXTS_MAX {
            return Err(Obstacle::Text("more than 8 alternatives"));
        }
    }
    chosen.sort_by_key(|part| part.body.start);
    Ok(chosen)
}

fn is_file(part: &Part) -> bool {
    part.body.is_attachment || !part.names.is_empty()
}

fn is_inline_text(parts: &Parts, part: &Part) -> bool {
    matches!(&*part.content_type, "text/plain" | "text/html")
        && !part.body.is_enclosed
        && !part.body.is_attachment
        && !ancestors(parts, part).iter().any(|index| is_file(&parts.containers[*index]))
}

fn are_alternatives(parts: &Parts, one: &Part, other: &Part) -> bool {
    let pairs = ancestors(parts, one).into_iter().zip(ancestors(parts, other));
    let innermost_common = pairs.take_while(|(one, other)| one == other).last();
    innermost_common
        .is_some_and(|(index, _)| parts.containers[index].content_type == "multipart/alternative")
}

/// Returns the indexes of the containers around a part, the outermost first.
fn ancestors(parts: &Parts, part: &Part) -> Vec<usize> {
    let mut indexes = Vec::new();
    let mut parent = part.body.parent;
    while let Some(index) = parent {
        indexes.push(index);
        parent = parts.containers[index].body.parent;
    }
    indexes.reverse();
    indexes
}
