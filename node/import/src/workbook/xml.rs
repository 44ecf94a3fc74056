//! Reads as much of XML as workbooks use. It builds no tree and expands no declared entities, so time and memory are linear.

/// A piece of a document. Names have no prefix.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Event<'a> {
    /// The name of an element, and its attributes. An empty element also has an [`Event::End`].
    Start(&'a str, Attributes<'a>),
    End(&'a str),
    /// Text that needs [`unescaped`].
    Text(&'a str),
    /// The content of a CDATA section.
    Literal(&'a str),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Attributes<'a>(&'a str);

impl Attributes<'_> {
    pub(crate) fn get(self, wanted: &str) -> Option<String> {
        let mut rest = self.0;
        loop {
            let (name, after) = rest.split_once('=')?;
            let mut after = after.trim_start().chars();
            let quote = after.next()?;
            let (value, after) = after.as_str().split_once(quote)?;
            if without_prefix(name.trim()) == wanted {
                return Some(unescaped(value));
            }
            rest = after;
        }
    }

    pub(crate) fn number(self, wanted: &str) -> Option<usize> {
        self.get(wanted)?.parse().ok()
    }

    pub(crate) fn is_set(self, wanted: &str) -> bool {
        matches!(self.get(wanted).as_deref(), Some("1" | "true"))
    }
}

fn without_prefix(name: &str) -> &str {
    name.rsplit(':').next().unwrap_or(name)
}

/// Returns the pieces of a document, up to the first one that is not closed.
pub(crate) fn events(document: &str) -> impl Iterator<Item = Event<'_>> {
    let (mut rest, mut empty) = (document, None);
    std::iter::from_fn(move || {
        if let Some(name) = empty.take() {
            return Some(Event::End(name));
        }
        while let Some(comment) = rest.strip_prefix("<!--") {
            rest = comment.split_once("-->")?.1;
        }
        if let Some(section) = rest.strip_prefix("<![CDATA[") {
            let (text, after) = section.split_once("]]>")?;
            rest = after;
            return Some(Event::Literal(text));
        }
        let Some(tag) = rest.strip_prefix('<') else {
            let (text, after) = rest.split_at(rest.find('<')?);
            rest = after;
            return Some(Event::Text(text));
        };
        let end = tag_length(tag)?;
        rest = &tag[end + 1..];
        let tag = &tag[..end];
        if let Some(name) = tag.strip_prefix('/') {
            return Some(Event::End(without_prefix(name.trim())));
        }
        let inner = tag.trim_end_matches('/');
        let (name, attributes) = inner.split_once(char::is_whitespace).unwrap_or((inner, ""));
        empty = tag.ends_with('/').then(|| without_prefix(name));
        Some(Event::Start(without_prefix(name), Attributes(attributes)))
    })
}

/// Finds the end of a tag. The value of an attribute may contain `>`.
fn tag_length(tag: &str) -> Option<usize> {
    let mut quote = None;
    tag.bytes().position(|byte| {
        match quote {
            Some(open) if open == byte => quote = None,
            None if matches!(byte, b'"' | b'\'') => quote = Some(byte),
            _ => {}
        }
        quote.is_none() && byte == b'>'
    })
}

/// Replaces references to characters.
pub(crate) fn unescaped(text: &str) -> String {
    let character = |name: &str| match name {
        "amp" => Some('&'),
        "lt" => Some('<'),
        "gt" => Some('>'),
        "quot" => Some('"'),
        "apos" => Some('\''),
        _ => char::from_u32(match name.strip_prefix("#x") {
            Some(digits) => u32::from_str_radix(digits, 16).ok()?,
            None => name.strip_prefix('#')?.parse().ok()?,
        }),
    };
    let mut parts = text.split('&');
    let mut out = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let (first, rest) = part
            .split_once(';')
            .and_then(|(name, rest)| Some((character(name)?, rest)))
            .unwrap_or(('&', part));
        out.push(first);
        out.push_str(rest);
    }
    out
}
