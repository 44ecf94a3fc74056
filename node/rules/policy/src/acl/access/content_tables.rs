//! The tables in which a `check` rule looks up the header fields and the lines of a message.

use ppsw_mail::message::Section;

use super::header_action::is_mime_field;
use crate::{
    language::{
        compiler::Compiler,
        source::{Setting, flag},
    },
    tables::Search,
};

/// The settings that together are one source of actions.
pub(super) const WORDS: [&str; 4] =
    ["header-checks", "mime-header-checks", "nested-header-checks", "body-checks"];

/// The tables for each of Postfix's classes of content. A class with `None` is not checked.
#[derive(Debug)]
pub(crate) struct ContentTables {
    /// The tables for the message's own header.
    pub(crate) primary: Option<Search>,
    /// The tables for the headers of parts, and for the MIME fields of all other headers.
    pub(crate) mime: Option<Search>,
    /// The tables for the headers of attached messages.
    pub(crate) nested: Option<Search>,
    /// The tables for the lines of the body.
    pub(crate) body: Option<Search>,
    /// Whether any header within the body is checked.
    part_headers: bool,
}

impl ContentTables {
    /// Compiles the settings in [`WORDS`]. MIME and nested headers use the tables of
    /// `header-checks`, unless they have a setting of their own.
    pub(super) fn compile(settings: &[&Setting<'_>], compiler: &mut Compiler<'_>) -> Self {
        let mut part_headers = true;
        // Each result is `None` if the setting is absent, and `Some(None)` if an empty value
        // switches its class off.
        let [primary, mime, nested, body] = WORDS.map(|word| {
            let mut occurrences = settings.iter().filter(|setting| setting.name == word);
            let setting = occurrences.next()?;
            if let Some(second) = occurrences.next() {
                compiler.errors.at(second.span, format!("{word:?} is given twice; merge the two"));
            }
            let is_primary = word == "header-checks";
            setting.only(if is_primary { &["part-headers"] } else { &[] }, &mut compiler.errors);
            if let Some(entry) = setting.option("part-headers") {
                part_headers = flag(entry, &mut compiler.errors);
            }
            let names = setting.text("the names of tables", &mut compiler.errors)?;
            let is_off = names.is_empty() && settings.len() > 1;
            Some(if is_off { None } else { compiler.patterns(names, setting.span) })
        });
        let primary = primary.flatten();
        Self {
            mime: mime.unwrap_or_else(|| primary.clone()),
            nested: nested.unwrap_or_else(|| primary.clone()),
            body: body.flatten(),
            primary,
            part_headers,
        }
    }

    /// Whether anything after the message's own header is checked.
    pub(crate) const fn reads_parts(&self) -> bool {
        self.body.is_some() || self.part_headers && (self.mime.is_some() || self.nested.is_some())
    }

    /// Returns the tables for the field or line `text`. `section` is `None` for a field of the
    /// message's own header.
    pub(crate) fn tables_for(&self, section: Option<Section>, text: &[u8]) -> Option<&Search> {
        match section {
            Some(Section::Body) => self.body.as_ref(),
            Some(_) if !self.part_headers => None,
            Some(Section::PartHeader) => self.mime.as_ref(),
            _ if is_mime_field(text) => self.mime.as_ref(),
            Some(Section::NestedHeader) => self.nested.as_ref(),
            None => self.primary.as_ref(),
        }
    }
}
