//! Reads the reply of a moderator.

use crate::notice::{HELD_OPENING, REQUEST_OPENING};

/// The beginnings of lines after which a reply has only a signature or the quoted notice.
const SIGNATURE_OR_QUOTE_PREFIXES: [&str; 6] =
    [">", "-----", "_____", "From:", "Von:", "Sent from my "];

/// The Latin, full-width and Arabic question marks.
const QUESTION_MARKS: [char; 3] = ['?', '\u{ff1f}', '\u{61f}'];

/// The punctuation that sets a reason apart from the word "reject".
const REASON_MARKS: [char; 6] = [':', '.', '!', '-', '\u{2013}', '\u{2014}'];

/// The decision in a reply.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Instruction {
    Approve,
    /// With the reason for the author, which may be empty or have several lines.
    Reject(String),
    Discard,
}

impl Instruction {
    /// Reads the decision in the first word of a reply, if there is one.
    ///
    /// A reply that begins with a quotation has none, because mail programs wrap quotations in ways
    /// that look like the moderator's own words. Nor has a reply whose first line is a question,
    /// unless the question is the reason for a rejection.
    #[must_use]
    pub fn read(text: &str) -> Option<Self> {
        let text =
            text.trim_start_matches(|c: char| !c.is_alphanumeric() && !matches!(c, '>' | '|'));
        let word_end = text.find(|c: char| !c.is_alphanumeric()).unwrap_or(text.len());
        let (word, rest) = text.split_at(word_end);
        let word = word.to_lowercase();

        let first_line = before_notice(rest).lines().next();
        let is_question = first_line.is_some_and(|line| line.contains(QUESTION_MARKS));
        if word.starts_with("reject") && (introduces_reason(rest) || !is_question) {
            Some(Self::Reject(reason(rest)))
        } else if is_question {
            None
        } else if word.starts_with("approve") {
            Some(Self::Approve)
        } else if word.starts_with("discard") {
            Some(Self::Discard)
        } else {
            None
        }
    }
}

/// Whether the text after "reject" begins a reason, as in "reject: why here?" but not "reject!?".
fn introduces_reason(text: &str) -> bool {
    let punctuation = text.trim_start_matches([' ', '\t', '*', '"']);
    let after_punctuation =
        text.trim_start_matches(|c: char| !c.is_alphanumeric() && !QUESTION_MARKS.contains(&c));
    punctuation.starts_with(REASON_MARKS) && !after_punctuation.starts_with(QUESTION_MARKS)
}

fn begins_signature_or_quotation(line: &str) -> bool {
    line == "--" || SIGNATURE_OR_QUOTE_PREFIXES.iter().any(|start| line.starts_with(start))
}

/// Cuts a text where the quoted notice begins. In HTML, nothing else may mark it.
fn before_notice(text: &str) -> &str {
    let starts = [HELD_OPENING, REQUEST_OPENING].into_iter().filter_map(|words| text.find(words));
    &text[..starts.min().unwrap_or(text.len())]
}

/// Returns the moderator's own words from the text after the decision.
fn reason(text: &str) -> String {
    let own_words = before_notice(text);
    let has_quoted_notice = own_words.len() < text.len();
    let lines: Vec<&str> = own_words.lines().map(str::trim).collect();
    let end = lines.iter().position(|line| begins_signature_or_quotation(line));
    let precedes_quotation = end.map_or(has_quoted_notice, |end| lines[end].starts_with('>'));

    let own_words = lines[..end.unwrap_or(lines.len())].join("\n");
    let mut own_words = own_words.trim_end();
    if precedes_quotation && own_words.ends_with(':') {
        // An attribution such as "On Friday, the list wrote:" is removed. It may span several
        // lines.
        let before = own_words.rsplit_once("\n\n").or_else(|| own_words.rsplit_once('\n'));
        own_words = before.map_or("", |(before, _)| before);
    }
    own_words
        .trim_start_matches(|c: char| c.is_whitespace() || ":,.!-*\"".contains(c))
        .trim_end()
        .to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_moderators_own_first_word_decides() {
        for (text, expected) in [
            ("\u{feff}\r\n *Approved*, thanks\r\n> reject", Some(Instruction::Approve)),
            ("DISCARD", Some(Instruction::Discard)),
            ("> > Approved minutes\r\n\r\nreject", None),
            ("On Friday, the list wrote:\r\n> Reply with\r\napprove", None),
            ("Do not approve", None),
            ("", None),
        ] {
            assert_eq!(Instruction::read(text), expected, "{text}");
        }
    }

    #[test]
    fn question_does_not_decide() {
        let rejected = |reason: &str| Some(Instruction::Reject(reason.to_owned()));
        for (text, expected) in [
            ("approve?  Ben, what do you think", None),
            ("\r\nApprove this? I do not think we should.", None),
            ("Approve: yes or no\u{ff1f}", None),
            ("discard?", None),
            ("Reject this? It looks fine.", None),
            ("reject...?", None),
            ("Reject: why not ask the office?", rejected("why not ask the office?")),
            ("reject\r\nWhy here?", rejected("Why here?")),
            ("approve\r\n> Subject: Tea?", Some(Instruction::Approve)),
            (
                "approve A post to tea needs your approval. Subject: Tea?",
                Some(Instruction::Approve),
            ),
        ] {
            assert_eq!(Instruction::read(text), expected, "{text}");
        }
    }

    #[test]
    fn reason_ends_before_the_signature_or_quotation() {
        for (text, reason) in [
            ("reject", ""),
            ("reject:\r\n> A post to", ""),
            (
                "Reject: too dry.\r\nTry again.\r\n\r\nAnna\r\n-- \r\nSecretary",
                "too dry.\nTry again.\n\nAnna",
            ),
            (
                "reject\r\n\r\nToo dry.\r\n\r\nOn Friday, tea\r\nwrote:\r\n\r\n> A post to",
                "Too dry.",
            ),
            ("reject too dry\r\n________\r\nFrom: tea", "too dry"),
            ("reject too dry\nA post to tea needs your approval", "too dry"),
            ("reject staff only\nA request to join tea needs your approval", "staff only"),
        ] {
            assert_eq!(
                Instruction::read(text),
                Some(Instruction::Reject(reason.to_owned())),
                "{text}"
            );
        }
    }
}
