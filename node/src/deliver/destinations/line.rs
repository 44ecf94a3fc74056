//! The transactions that wait for one destination. Messages take turns, so a personal message does
//! not wait behind a list post. Pure.

use std::collections::VecDeque;

use ppsw_spool::queue::MessageId;

#[derive(Debug)]
pub(super) struct Line<T> {
    messages: VecDeque<Waiting<T>>,
    transactions: usize,
}

#[derive(Debug)]
struct Waiting<T> {
    id: MessageId,
    /// Never empty.
    tickets: VecDeque<T>,
    /// Further transactions of the message, which have not joined the line yet.
    behind: usize,
}

impl<T> Line<T> {
    pub(super) const fn new() -> Self {
        Self { messages: VecDeque::new(), transactions: 0 }
    }

    /// Returns false if `messages_max` other messages are waiting.
    pub(super) fn join(
        &mut self,
        id: MessageId,
        ticket: T,
        behind: usize,
        messages_max: usize,
    ) -> bool {
        let has_room = self.messages.len() < messages_max;
        match self.messages.iter_mut().find(|waiting| waiting.id == id) {
            Some(waiting) => {
                waiting.tickets.push_back(ticket);
                waiting.behind = behind;
            }
            None if has_room => {
                self.messages.push_back(Waiting { id, tickets: [ticket].into(), behind })
            }
            None => return false,
        }
        self.transactions += 1;
        true
    }

    pub(super) fn first(&self) -> Option<&T> {
        self.messages.front()?.tickets.front()
    }

    /// Removes a ticket. If it was the first, its message goes to the end of the line.
    pub(super) fn leave(&mut self, id: MessageId, is_ticket: impl Fn(&T) -> bool) {
        let Some(place) = self.messages.iter().position(|waiting| waiting.id == id) else { return };
        let tickets = &mut self.messages[place].tickets;
        let Some(number) = tickets.iter().position(is_ticket) else { return };
        tickets.remove(number);
        self.transactions -= 1;
        if tickets.is_empty() {
            self.messages.remove(place);
        } else if (place, number) == (0, 0) {
            self.messages.rotate_left(1);
        }
    }

    pub(super) fn has(&self, id: MessageId) -> bool {
        self.messages.iter().any(|waiting| waiting.id == id)
    }

    pub(super) fn messages(&self) -> usize {
        self.messages.len()
    }

    pub(super) const fn transactions(&self) -> usize {
        self.transactions
    }

    /// Counts the transactions in the line, and those that will follow them.
    pub(super) fn backlog(&self) -> usize {
        self.transactions + self.messages.iter().map(|waiting| waiting.behind).sum::<usize>()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_take_turns() {
        let id = |counter| MessageId { second: 1, counter, node: 1 };
        let mut line = Line::new();
        for (message, ticket) in [(1, "post 1"), (1, "post 2"), (1, "post 3"), (2, "letter")] {
            assert!(line.join(id(message), (id(message), ticket), 100, 2));
        }
        assert!(!line.join(id(3), (id(3), "too late"), 0, 2));
        assert_eq!((line.messages(), line.transactions(), line.backlog()), (2, 4, 204));
        let served = std::iter::from_fn(|| {
            let first = *line.first()?;
            line.leave(first.0, |ticket| *ticket == first);
            Some(first.1)
        });
        assert_eq!(Vec::from_iter(served), ["post 1", "letter", "post 2", "post 3"]);
    }
}
