//! Reads the reply of a moderator.

use crate::notice::HELD_OPENING;

/// The beginnings of lines after which a reply has only a signature or the quoted notice.
const ENDINGS: [&str; 6] = [">", "-----", "_____", "From:", "Von:", "Sent from my "];

/// The decision in a reply.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Instruction {
    Approve,
    /// With the reason for the author, which may be empty or have several lines.
    Reject(String),
    Discard,
}

impl Instruction {
    /// Reads the first word of a text. `None`: it is no decision. A reply that begins with a quotation
    /// has none, because mail programs wrap quotations in ways that look like the moderator's own words.
    #[must_use]
    pub fn read(text: &str) -> Option<Self> {
        let text =
            text.trim_start_matches(|c: char| !c.is_alphanumeric() && !matches!(c, '>' | '|'));
        let (word, rest) =
            text.split_at(text.find(|c: char| !c.is_alphanumeric()).unwrap_or(text.len()));
        match word.to_lowercase() {
            word if word.starts_with("approve") => Some(Self::Approve),
            word if word.starts_with("reject") => Some(Self::Reject(reason(rest))),
            word if word.starts_with("discard") => Some(Self::Discard),
            _ => None,
        }
    }
}

/// Returns the moderator's own words from the text after the decision.
fn reason(text: &str) -> String {
    // In HTML, nothing may mark the quoted notice.
    let (own, is_cut) = text.split_once(HELD_OPENING).map_or((text, false), |(own, _)| (own, true));
    let all: Vec<&str> = own.lines().map(str::trim).collect();
    let ends = |line: &&str| *line == "--" || ENDINGS.iter().any(|start| line.starts_with(start));
    let end = all.iter().position(ends);
    let is_quoted = end.map_or(is_cut, |end| all[end].starts_with('>'));
    let own = all[..end.unwrap_or(all.len())].join("\n");
    let mut own = own.trim_end();
    if is_quoted && own.ends_with(':') {
        // "On Friday, the list wrote:" may be wrapped.
        let before = own.rsplit_once("\n\n").or_else(|| own.rsplit_once('\n'));
        own = before.map_or("", |(before, _)| before);
    }
    own.trim_start_matches(|c: char| c.is_whitespace() || ":,.!-*\"".contains(c))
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
        ] {
            assert_eq!(
                Instruction::read(text),
                Some(Instruction::Reject(reason.to_owned())),
                "{text}"
            );
        }
    }
}
