//! Removes private data from the last errors of recipients, and finds the most frequent error.

use ppsw_base::Reason;
use ppsw_mail::AddrSpec;

/// Characters of an error in a summary. The reason is at the beginning of most replies.
const ERROR_CHARS: usize = 160;

/// How many different errors of a domain are counted at once. With four, an error is never missed
/// if more than a quarter of the recipients have it.
const COUNTED_MAX: usize = 4;

/// Stands for an address or name that was left out.
const HIDDEN: &str = "***";

/// Finds the most frequent error in bounded memory (the algorithm "Space-Saving").
///
/// It holds a few errors with their counts. When it is full, a new error replaces the rarest one
/// and inherits its count, so counts can be too high.
#[derive(Debug, Default)]
pub(super) struct FrequentErrors(Vec<CountedError>);

#[derive(Debug, Default)]
struct CountedError {
    error: String,
    recipients: u64,
}

impl FrequentErrors {
    /// Adds `recipients` to the count of an error. With 0 recipients, the error is only a fallback
    /// and never displaces another one.
    pub(super) fn add(&mut self, error: String, recipients: u64) {
        if error.is_empty() {
            return;
        }
        if let Some(known) = self.0.iter_mut().find(|known| known.error == error) {
            known.recipients += recipients;
        } else if self.0.len() < COUNTED_MAX {
            self.0.push(CountedError { error, recipients });
        } else if recipients > 0
            && let Some(rarest) = self.0.iter_mut().min_by_key(|known| known.recipients)
        {
            rarest.error = error;
            rarest.recipients += recipients;
        }
    }

    /// Returns the most frequent error and about how many recipients have it. The last wins a tie.
    pub(super) fn most_frequent(self) -> (String, u64) {
        let top = self.0.into_iter().max_by_key(|known| known.recipients).unwrap_or_default();
        (top.error, top.recipients)
    }
}

/// Shortens the last error of a recipient. Leaves out mail addresses, and what operators wrote.
pub(super) fn public_error(reason: Reason, last_error: &str, recipient: &str) -> String {
    let error = match reason {
        Reason::Suspended { .. } => return "suspended by a queue rule".to_owned(),
        Reason::Grace { .. } => return "waits for the grace period of a change".to_owned(),
        Reason::Locked => return "the user who sent it is locked".to_owned(),
        Reason::Other
        | Reason::Reply { .. }
        | Reason::Local { .. }
        | Reason::Unreached { .. }
        | Reason::Unanswered => without_addresses(last_error, recipient),
    };
    match error.char_indices().nth(ERROR_CHARS) {
        Some((end, _)) => format!("{}…", &error[..end]),
        None => error,
    }
}

/// Hides mail addresses, single words in angle brackets, and the local part of the recipient.
pub(super) fn without_addresses(text: &str, recipient: &str) -> String {
    let local_part = trim_punctuation(AddrSpec::new(recipient).local());

    let mut shown = String::with_capacity(text.len());
    let mut follows_bracket = false;
    for Token { word, separator } in tokens(text) {
        let is_bracketed = follows_bracket && separator == ">";
        let must_hide = !word.is_empty() && (is_bracketed || reveals_address(word, local_part));
        shown.push_str(if must_hide { HIDDEN } else { word });
        shown.push_str(separator);
        follows_bracket = separator == "<";
    }
    shown
}

/// A word and the separator that ends it. Either may be empty.
struct Token<'a> {
    word: &'a str,
    separator: &'a str,
}

/// Splits a text into words. A quoted local part may contain spaces, so quoted text stays in one
/// piece if there is such an address.
fn tokens(text: &str) -> impl Iterator<Item = Token<'_>> {
    let has_quoted_address = text.contains("\"@");
    let mut in_quotes = false;
    let chunks = text.split_inclusive(move |c: char| {
        if has_quoted_address && c == '"' {
            in_quotes = !in_quotes;
        }
        !in_quotes && is_separator(c)
    });
    chunks.map(|chunk| {
        let (word, separator) = chunk.split_at(chunk.trim_end_matches(is_separator).len());
        Token { word, separator }
    })
}

/// Whether a word contains an `@`, even in URL or xtext encoding, or is the given local part.
fn reveals_address(word: &str, local_part: &str) -> bool {
    if ["@", "%40", "+40"].iter().any(|at| word.contains(at)) {
        return true;
    }
    !local_part.is_empty()
        && word.split('=').any(|part| trim_punctuation(part).eq_ignore_ascii_case(local_part))
}

/// Characters that cannot be in an address, unless they are quoted.
fn is_separator(c: char) -> bool {
    c.is_whitespace() || matches!(c, '<' | '>' | '(' | ')' | '[' | ']' | ',' | ';' | ':')
}

/// Removes the punctuation around a word.
fn trim_punctuation(word: &str) -> &str {
    word.trim_matches(|c: char| !c.is_alphanumeric())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_contain_no_addresses() {
        for (error, expected) in [
            ("connect to mx.b.test [192.0.2.1]:25: refused", None),
            ("after RCPT TO:<bo@b.test>: 452 full", Some("after RCPT TO:<***>: 452 full")),
            ("452 4.2.2 <as123> is over quota", Some("452 4.2.2 <***> is over quota")),
            ("452 mailbox of Bo.Li is full", Some("452 mailbox of *** is full")),
            ("452 user=bo.li, size < 100", Some("452 ***, size < 100")),
            ("451 \"an na\"@b.test, o'neil@b.test: later", Some("451 ***, ***: later")),
            ("550 see https://b.test/?id=an%40b.test;ip=::1", Some("550 see https:***;ip=::1")),
            ("", None),
        ] {
            assert_eq!(
                public_error(Reason::Other, error, "bo.li@a.test"),
                expected.unwrap_or(error)
            );
        }
        let long = public_error(Reason::Other, &"é ".repeat(500), "");
        assert_eq!(long.chars().count(), ERROR_CHARS + 1);
    }

    #[test]
    fn errors_contain_no_reasons_of_operators() {
        let shown = |reason| public_error(reason, "anna asked", "x@a.test");
        assert_eq!(shown(Reason::Locked), "the user who sent it is locked");
        assert_eq!(shown(Reason::Suspended { rule: 7 }), "suspended by a queue rule");
    }

    #[test]
    fn most_frequent_error_is_found() {
        let mut errors = FrequentErrors::default();
        errors.add("bounce".to_owned(), 0);
        for number in 0..1_000 {
            errors.add(format!("451 try again, id {number}"), 1);
            errors.add("refused".to_owned(), 1);
        }
        let (error, recipients) = errors.most_frequent();
        assert!(error == "refused" && recipients >= 1_000, "{error}: {recipients}");
        let mut bounces = FrequentErrors::default();
        bounces.add("bounce".to_owned(), 0);
        assert_eq!(bounces.most_frequent().0, "bounce");
        assert_eq!(FrequentErrors::default().most_frequent().0, "");
    }
}
