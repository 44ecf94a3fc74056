//! Compares the messages that the cluster has accepted with those that the sink has stored.

use std::{collections::HashSet, fmt};

/// The header field that identifies a message of `--traffic`.
pub(super) const ID_FIELD: &str = "X-Demo-Id: ";

#[derive(Default)]
pub(super) struct Tally {
    /// Ids of the messages whose final dot got `250`.
    pub(super) accepted: HashSet<u64>,
    /// Number of messages that got another reply, or none.
    pub(super) failed: usize,
    /// Ids of the messages that the sink has stored.
    arrived: HashSet<u64>,
    /// The pairs of id and recipient. An alias may lead to several recipients, whose copies are not
    /// duplicates.
    copies: HashSet<(u64, String)>,
    duplicates: usize,
}

impl Tally {
    /// Counts a file of the sink. Only its header matters, because a bounce quotes the id too.
    pub(super) fn add_file(&mut self, text: &str) {
        let header = text.lines().take_while(|line| !line.is_empty());
        let id = header.clone().find_map(|line| line.strip_prefix(ID_FIELD)?.parse::<u64>().ok());
        let Some(id) = id else { return };
        self.arrived.insert(id);
        for recipient in header.filter_map(|line| line.strip_prefix("X-Sink-Recipient: ")) {
            if !self.copies.insert((id, recipient.to_owned())) {
                self.duplicates += 1;
            }
        }
    }
}

impl fmt::Display for Tally {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let accepted = self.accepted.len();
        let delivered = self.accepted.intersection(&self.arrived).count();
        write!(f, "accepted {accepted}, delivered {delivered}, waiting {}", accepted - delivered)?;
        if self.duplicates > 0 {
            write!(f, ", duplicates {}", self.duplicates)?;
        }
        if self.failed > 0 {
            write!(f, ", not accepted {}", self.failed)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nothing_makes_up_for_a_missing_message() {
        let mut tally = Tally { accepted: [1, 2].into(), failed: 1, ..Tally::default() };
        // An alias, a duplicate, and a message whose reply was lost.
        for (id, to) in [(1, "a"), (1, "b"), (1, "a"), (3, "a")] {
            tally.add_file(&format!("X-Sink-Recipient: <{to}@x>\r\n{ID_FIELD}{id}\r\n\r\n"));
        }
        tally.add_file(&format!("X-Sink-Recipient: <a@x>\r\n\r\nIt bounced:\r\n{ID_FIELD}2\r\n"));
        let expected = "accepted 2, delivered 1, waiting 1, duplicates 1, not accepted 1";
        assert_eq!(tally.to_string(), expected);
    }
}
