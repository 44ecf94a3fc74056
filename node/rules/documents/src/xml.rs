//! Reads XML with `quick-xml`. It builds no tree and expands no declared entities, so time and
//! memory are linear.

use std::borrow::Cow;

use quick_xml::{
    escape::unescape,
    events::{BytesStart, Event as Token},
};

use crate::DocumentError;

/// Maximum nesting, because the library remembers all open elements. Workbooks need about ten.
const DEPTH_MAX: usize = 64;

/// A piece of a document. Names have no prefix, and an empty element also has an end.
pub enum Event<'r, 'a> {
    Start(&'r str, Attributes<'a>),
    End(&'r str),
    Text(Cow<'r, str>),
    Other,
}

pub struct Attributes<'a>(BytesStart<'a>);

impl Attributes<'_> {
    pub fn get(&self, wanted: &str) -> Option<String> {
        let mut all = self.0.attributes();
        // The check for duplicates would store every name.
        all.with_checks(false);
        for attribute in all.map_while(Result::ok) {
            if attribute.key.local_name().into_inner() == wanted {
                return Some(unescaped(&attribute.value));
            }
        }
        None
    }

    pub fn number(&self, wanted: &str) -> Option<usize> {
        self.get(wanted)?.parse().ok()
    }

    pub fn is_set(&self, wanted: &str) -> bool {
        matches!(self.get(wanted).as_deref(), Some("1" | "true"))
    }
}

pub struct Reader<'a> {
    tokens: quick_xml::Reader<&'a [u8]>,
    /// The last token, from which the returned [`Event`] borrows.
    current: Token<'a>,
    depth: usize,
}

impl<'a> Reader<'a> {
    pub fn new(document: &'a str) -> Self {
        let mut tokens = quick_xml::Reader::from_str(document);
        let config = tokens.config_mut();
        config.expand_empty_elements = true;
        // Be lenient: many DMARC reports are written from templates, without an XML library.
        config.allow_dangling_amp = true;
        config.check_end_names = false;
        Self { tokens, current: Token::Eof, depth: 0 }
    }

    /// Returns the next piece, or `None` at the end.
    pub fn read(&mut self) -> Result<Option<Event<'_, 'a>>, DocumentError> {
        let token = self.tokens.read_event();
        self.current =
            token.map_err(|_| DocumentError::Damaged("its XML is invalid or incomplete"))?;
        Ok(Some(match &self.current {
            Token::Start(_) if self.depth == DEPTH_MAX => {
                return Err(DocumentError::Damaged("its XML is nested too deeply"));
            }
            Token::Start(tag) => {
                self.depth += 1;
                Event::Start(tag.local_name().into_inner(), Attributes(tag.clone()))
            }
            Token::End(tag) => {
                self.depth = self.depth.saturating_sub(1);
                Event::End(tag.local_name().into_inner())
            }
            Token::Text(text) => Event::Text(Cow::Borrowed(text)),
            Token::CData(text) => Event::Text(Cow::Borrowed(text)),
            Token::GeneralRef(name) => Event::Text(unescaped(&["&", name, ";"].concat()).into()),
            Token::Eof => return Ok(None),
            _ => Event::Other,
        }))
    }

    /// Skips to the next element with this name.
    pub fn find(&mut self, wanted: &str) -> Result<Option<Attributes<'a>>, DocumentError> {
        loop {
            match self.read()? {
                Some(Event::Start(name, found)) if name == wanted => return Ok(Some(found)),
                Some(_) => {}
                None => return Ok(None),
            }
        }
    }
}

/// Replaces references to characters. A text with an unknown reference stays as it is.
fn unescaped(text: &str) -> String {
    unescape(text).unwrap_or(Cow::Borrowed(text)).into_owned()
}
