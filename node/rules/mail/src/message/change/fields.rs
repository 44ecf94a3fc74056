//! Changes the subject and the author of a message.

use crate::{
    message::{
        Authors, Header, HeaderBuilder, copied_field, field_texts, field_values, mailboxes,
        tagged_subject,
    },
    preferably_ascii,
};

/// The field that keeps a replaced author.
pub const ORIGINAL_FROM: &str = "X-Original-From";

/// Characters of the author's name that the new `From` field repeats.
const NAME_CHARS_MAX: usize = 200;

/// Puts a tag before the subject, unless `is_tagged` holds for its decoded text.
pub fn tag_subject(header: &mut Header, tag: &str, is_tagged: impl Fn(&str) -> bool) {
    if field_values(header.as_bytes(), "Subject").next().is_none() {
        return header.add(&tagged_subject(tag, b""));
    }
    // A forger may send several subjects, and mail programs show either.
    header.edit(|field| {
        let value = field.value_of("Subject")?;
        let text = field_texts(field.bytes, "Subject").concat();
        if is_tagged(&text) { None } else { Some(tagged_subject(tag, value)) }
    });
}

/// The address that takes the place of an author whose DMARC policy would refuse the copy.
#[derive(Clone, Copy, Debug)]
pub struct NewAuthor<'a> {
    pub address: &'a str,
    /// Follows the author's name and the word "via".
    pub via: &'a str,
    /// The envelope sender, who stands in for an author that cannot be read.
    pub sender: &'a str,
}

/// Replaces `From`, and puts the author where readers can see and use the address: into `Reply-To` if
/// that is free, or else into `Cc`.
pub fn replace_author(header: &mut Header, new: NewAuthor<'_>) {
    let old = header.as_bytes().to_vec();
    let from = field_values(&old, "From").next();
    let authors = Authors::of(&old);
    let sender = preferably_ascii(new.sender);
    let (address, mailbox) = match authors.addresses().first().zip(from) {
        Some((address, from)) => (address.as_str(), from),
        None => (new.sender, sender.as_bytes()),
    };
    let name = from.and_then(display_name);
    let name = format!("{} via {}", name.as_deref().unwrap_or(address), new.via);

    header.remove("From", |_| true);
    header.remove(ORIGINAL_FROM, |_| true);
    header.add(&HeaderBuilder::default().mailbox("From", &name, new.address).finish());
    header.add(&copied_field(ORIGINAL_FROM, from.unwrap_or(mailbox)));

    if field_values(&old, "Reply-To").next().is_none() {
        return header.add(&copied_field("Reply-To", mailbox));
    }
    let mut copied = vec![mailbox];
    copied.extend(field_values(&old, "Cc").filter(|value| !value.is_empty()));
    header.remove("Cc", |_| true);
    header.add(&copied_field("Cc", &copied.join(&b",\r\n "[..])));
}

fn display_name(from: &[u8]) -> Option<String> {
    let name = mailboxes(from).into_iter().next()?.name?;
    let name: String = name.trim().chars().take(NAME_CHARS_MAX).collect();
    if name.is_empty() { None } else { Some(name) }
}
