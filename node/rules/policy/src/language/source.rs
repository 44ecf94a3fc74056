//! A view of KDL documents in which properties and child nodes are equivalent.
//!
//! Both `node name="value"` and `node { name "value" }` yield the same [`Setting`]. The functions
//! that read values report mistakes to [`Errors`] and return `None` or `false`, so that compilation
//! can go on. Their parameter `expected` describes a valid value for the error message.

use std::time::Duration;

use kdl::{KdlDocument, KdlEntry, KdlNode, KdlValue};
use miette::SourceSpan;
use ppsw_base::units::parse_size;
use ppsw_mail::message::date::parse_exim_time;

use super::{
    diagnostic::{Errors, Place},
    nesting::shallow,
};
use crate::files;

/// A statement, written as a node or as a property of one.
#[derive(Clone)]
pub(crate) struct Setting<'a> {
    pub(crate) name: &'a str,
    pub(crate) span: SourceSpan,
    /// The positional arguments of a node, or the single value of a property.
    pub(crate) values: Vec<&'a KdlEntry>,
    /// The `name=value` properties that qualify the statement.
    pub(crate) options: Vec<(&'a str, &'a KdlEntry)>,
    pub(crate) children: Option<&'a KdlDocument>,
}

/// Properties that belong to the property before them instead of the node, as in
/// `verify="recipient" callout="defer-ok"`. Each is listed with the properties that it can follow.
const QUALIFIERS: [(&str, &[&str]); 14] = [
    ("about", &["control"]),
    ("callout", &["verify"]),
    ("sender-retain", &["control"]),
    ("domain", &["control"]),
    ("rules", &["control"]),
    ("per", &["rate-over"]),
    ("on-behalf", &["author-is-user"]),
    ("threshold", &["dnslists"]),
    ("timeout", &["policy-service"]),
    ("default-action", &["policy-service"]),
    ("context", &["policy-service"]),
    ("mismatch", &["sender-logins"]),
    ("part-headers", &["header-checks"]),
    (
        "dotted",
        &[
            "client-access",
            "reverse-client-access",
            "helo-access",
            "sender-access",
            "sender-mx-access",
            "recipient-access",
            "recipient-mx-access",
        ],
    ),
];

impl<'a> Setting<'a> {
    /// Views a node itself as a statement. Its properties become the options.
    pub(crate) fn node(node: &'a KdlNode) -> Self {
        let options =
            node.entries().iter().filter_map(|entry| Some((entry.name()?.value(), entry)));
        Self {
            name: node.name().value(),
            span: node.name().span(),
            values: node.entries().iter().filter(|entry| entry.name().is_none()).collect(),
            options: options.collect(),
            children: node.children(),
        }
    }

    /// The statements inside a node: first its properties, then its children.
    pub(crate) fn inner(node: &'a KdlNode, errors: &mut Errors) -> Vec<Self> {
        let mut settings: Vec<Self> = Vec::new();
        for entry in node.entries() {
            let Some(name) = entry.name() else { continue };
            let span = name.span();
            let name = name.value();
            if settings.iter().any(|setting| setting.name == name) {
                let help = "write the second one as a line of the block: { … }";
                errors.help(span, format!("{name:?} is given twice in one line"), help);
                continue;
            }
            // KDL has no nested properties, so the position decides. Directly after
            // `verify="recipient"`, `callout="defer-ok"` becomes an option of that statement, just
            // as in the line `verify "recipient" callout="defer-ok"` of a block.
            if let Some(previous) = settings.last_mut()
                && qualifies(name, previous.name)
            {
                previous.options.push((name, entry));
            } else {
                settings.push(Self {
                    name,
                    span,
                    values: vec![entry],
                    options: Vec::new(),
                    children: None,
                });
            }
        }

        let children = node.children().into_iter().flat_map(KdlDocument::nodes);
        settings.extend(children.map(Self::node));
        settings
    }

    /// Position and text of the statement.
    pub(crate) fn place(&self, errors: &Errors) -> Place {
        let entries = self.values.iter().chain(self.options.iter().map(|(_, entry)| entry));
        let ends = entries.map(|entry| end_offset(entry.span()));
        errors.place(self.span, ends.max().unwrap_or_else(|| end_offset(self.span)))
    }

    /// Checks that the statement has only the options in `known`, and no block. Thus
    /// `only(&[], errors)` allows nothing but values.
    pub(crate) fn only(&self, known: &[&str], errors: &mut Errors) {
        for (name, entry) in &self.options {
            if !known.contains(name) {
                errors.unknown(entry.span(), "option", name, known.iter().copied());
            }
        }
        if self.children.is_some() {
            errors.at(self.span, format!("{:?} has no block", self.name));
        }
    }

    pub(crate) fn option(&self, name: &str) -> Option<&'a KdlEntry> {
        self.options.iter().find(|(n, _)| *n == name).map(|(_, entry)| *entry)
    }

    /// Returns the value of a statement that must have exactly one.
    pub(crate) fn value(&self, expected: &str, errors: &mut Errors) -> Option<&'a KdlEntry> {
        match self.values.as_slice() {
            [one] => Some(one),
            _ => {
                errors.at(self.span, format!("{:?} takes one value: {expected}", self.name));
                None
            }
        }
    }

    pub(crate) fn text(&self, expected: &str, errors: &mut Errors) -> Option<&'a str> {
        text(self.value(expected, errors)?, expected, errors)
    }

    /// Returns the value of a switch: `name` and `name #true` are true, `name #false` is false.
    pub(crate) fn flag(&self, errors: &mut Errors) -> bool {
        match self.values.as_slice() {
            [] => true,
            [one] => flag(one, errors),
            _ => {
                errors.at(self.span, format!("{:?} takes #true or #false", self.name));
                false
            }
        }
    }
}

/// Whether the property `name` is an option of the property before it.
fn qualifies(name: &str, previous: &str) -> bool {
    QUALIFIERS.iter().any(|(option, owners)| *option == name && owners.contains(&previous))
}

fn end_offset(span: SourceSpan) -> usize {
    span.offset() + span.len()
}

/// Position and text of a node without its block.
pub(crate) fn place(node: &KdlNode, errors: &Errors) -> Place {
    let ends = node.entries().iter().map(|entry| end_offset(entry.span()));
    errors.place(node.name().span(), ends.max().unwrap_or_else(|| end_offset(node.name().span())))
}

pub(crate) fn text<'a>(
    entry: &'a KdlEntry,
    expected: &str,
    errors: &mut Errors,
) -> Option<&'a str> {
    let text = entry.value().as_string();
    if text.is_none() {
        errors.at(entry.span(), format!("expected {expected}, in quotes"));
    }
    text
}

pub(crate) fn flag(entry: &KdlEntry, errors: &mut Errors) -> bool {
    entry.value().as_bool().unwrap_or_else(|| {
        errors.at(entry.span(), "expected #true or #false");
        false
    })
}

pub(crate) fn number(entry: &KdlEntry, max: u64, errors: &mut Errors) -> Option<u64> {
    let number = entry.value().as_integer().and_then(|n| u64::try_from(n).ok());
    let number = number.filter(|n| *n <= max);
    if number.is_none() {
        errors.at(entry.span(), format!("expected a number from 0 to {max}"));
    }
    number
}

pub(crate) fn size(entry: &KdlEntry, errors: &mut Errors) -> Option<u64> {
    let size = match entry.value() {
        KdlValue::Integer(n) => u64::try_from(*n).ok(),
        KdlValue::String(text) => parse_size(text),
        _ => None,
    };
    if size.is_none() {
        errors.at(entry.span(), "expected a size like 10K, \"100M\" or a number of bytes");
    }
    size
}

pub(crate) fn duration(entry: &KdlEntry, errors: &mut Errors) -> Option<Duration> {
    let duration = entry.value().as_string().and_then(parse_exim_time);
    if duration.is_none() {
        errors.at(entry.span(), "expected a time like \"30s\", \"15m\", \"24h\" or \"5d\"");
    }
    duration
}

/// Parses a load average and multiplies it by 100.
pub(crate) fn load(entry: &KdlEntry, errors: &mut Errors) -> Option<u32> {
    let value = entry.value();
    let load = value.as_float().or_else(|| {
        let whole = value.as_integer().and_then(|n| u32::try_from(n).ok());
        whole.map(f64::from)
    });
    let load = load.filter(|load| (0.0..=10_000.0).contains(load));
    if load.is_none() {
        errors.at(entry.span(), "expected a load average like 15 or 7.5");
    }
    // The range was checked above.
    load.map(|load| (load * 100.0).round() as u32)
}

/// Parses a spam score and multiplies it by 100.
pub(crate) fn score(entry: &KdlEntry, errors: &mut Errors) -> Option<i32> {
    let value = entry.value();
    let score = value.as_float().or_else(|| {
        let whole = value.as_integer().and_then(|n| i32::try_from(n).ok());
        whole.map(f64::from)
    });
    let score = score.and_then(hundredths);
    if score.is_none() {
        errors.at(entry.span(), "expected a score like 5, 7.5 or \"{setting:reject}\"");
    }
    score
}

/// Multiplies a score by 100. Returns `None` if it is beyond what any filter gives.
pub(crate) fn hundredths(score: f64) -> Option<i32> {
    let is_usual = (-100_000.0..=100_000.0).contains(&score);
    if is_usual { Some((score * 100.0).round() as i32) } else { None }
}

/// Whether a value is written without KDL's own quotation marks.
///
/// A leading `#` begins a raw string such as `#"text"#`, which counts as quoted. Typographic quotes
/// inside a quoted string are ordinary text, and must not be reported.
fn is_unquoted(entry: &KdlEntry) -> bool {
    let written = entry.format().map_or("", |format| &*format.value_repr);
    !written.starts_with(['"', '#'])
}

/// Finds names and texts in the quotation marks of a word processor. KDL treats these marks as
/// letters, so such a name matches nothing. Returns line numbers and errors.
pub(crate) fn typographic_quotes(source: &str) -> Vec<(usize, String)> {
    let mut faults = Vec::new();
    if source.is_ascii() {
        return faults;
    }
    // `shallow` refuses blocks that are nested too deeply for the parser.
    let Ok(text) = shallow(source) else { return faults };
    let Ok(document) = KdlDocument::parse_v2(&text) else { return faults };

    let mut pending_blocks = vec![&document];
    while let Some(document) = pending_blocks.pop() {
        for node in document.nodes() {
            pending_blocks.extend(node.children());
            for (text, span) in unquoted_texts_and_names(node) {
                faults.extend(quote_fault(source, text, span));
            }
        }
    }
    faults.sort_unstable();
    faults
}

/// Returns a line number and an error if `text`, at `span` of `source`, has a typographic quote.
fn quote_fault(source: &str, text: &str, span: SourceSpan) -> Option<(usize, String)> {
    let c = files::typographic_quote(text)?;
    let before = source.get(..span.offset()).unwrap_or(source);
    let what = format!("{text} has {c} in it; write texts in plain quotation marks: \"…\"");
    Some((before.matches('\n').count() + 1, what))
}

/// Returns the unquoted string values of a node, the names of its properties, and its own name.
fn unquoted_texts_and_names(node: &KdlNode) -> impl Iterator<Item = (&str, SourceSpan)> {
    let texts = node.entries().iter().filter(|entry| is_unquoted(entry));
    let texts = texts.filter_map(|entry| Some((entry.value().as_string()?, entry.span())));
    let names = node.entries().iter().filter_map(KdlEntry::name).chain([node.name()]);
    let names = names.map(|name| (name.value(), name.span()));
    texts.chain(names)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn typographic_quotes_are_found() {
        let source = "// “a”\ndomains \"“b”\" #\"“\"#\nacl “local” {\n  rcpt { accept domains=“a.example” }\n}\n";
        let found = typographic_quotes(source);
        let lines: Vec<usize> = found.iter().map(|(line, _)| *line).collect();
        assert_eq!(lines, [3, 4], "{found:?}");
        assert!(found[0].1.starts_with("“local” has “ in it"), "{found:?}");
    }

    #[test]
    fn sizes_and_times_are_parsed() {
        assert_eq!(parse_size("100M"), Some(104_857_600));
        assert_eq!(parse_size("10K"), Some(10_240));
        assert_eq!(parse_size("7"), Some(7));
        for bad in ["", "M", "1.5M", "-1", "99999999999999999999G", "1MB"] {
            assert_eq!(parse_size(bad), None, "{bad}");
        }
        assert_eq!(parse_exim_time("1h30m"), Some(Duration::from_secs(5_400)));
        assert_eq!(parse_exim_time("0s"), Some(Duration::ZERO));
        for bad in ["", "5", "h", "5x", "-5s", "99999999999999999w"] {
            assert_eq!(parse_exim_time(bad), None, "{bad}");
        }
    }
}
