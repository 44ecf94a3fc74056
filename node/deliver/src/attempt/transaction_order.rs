//! The order in which the transactions of one message begin. A message to a list can have tens of thousands, each of which
//! needs memory while it waits.
//!
//! So only a limited number begin at once. They are grouped by destination, and the groups take
//! turns. A transaction is identified by the index of its delivery in the plan.

use std::collections::{HashMap, VecDeque};

use super::plan::Delivery;
use crate::scheduling::destinations::Position;

/// Transactions of a message that run or wait at the same time.
const RUNNING_MAX: usize = 1_000;

/// The same for one destination: those that it may have at once, and as many that wait for them. So a slow destination does not
/// hold up the others.
const RUNNING_PER_DESTINATION_MAX: usize = 40;

/// Transactions by destination. The destinations take turns.
pub(crate) struct TransactionOrder {
    groups: Vec<DestinationGroup>,
    /// By number of the transaction: its group.
    group_of: Vec<usize>,
    /// Groups that may begin another transaction.
    ready: VecDeque<usize>,
    running: usize,
}

#[derive(Default)]
struct DestinationGroup {
    /// The transactions that have not begun.
    waiting: VecDeque<usize>,
    running: usize,
    /// It is in [`TransactionOrder::ready`].
    is_ready: bool,
    /// One of its transactions has been left to wait for its turn.
    has_waiting: bool,
}

impl TransactionOrder {
    pub(crate) fn new(deliveries: &[Delivery]) -> Self {
        let mut known = HashMap::new();
        let mut order =
            Self { groups: Vec::new(), group_of: Vec::new(), ready: VecDeque::new(), running: 0 };
        for (number, delivery) in deliveries.iter().enumerate() {
            let to = &delivery.destination;
            let hosts: Vec<_> = to.hosts.iter().map(|host| (&host.name, host.port)).collect();
            let group = *known.entry((&to.transport, hosts)).or_insert(order.groups.len());
            if group == order.groups.len() {
                order.groups.push(DestinationGroup::default());
            }
            order.groups[group].waiting.push_back(number);
            order.group_of.push(group);
        }
        for group in 0..order.groups.len() {
            order.enqueue_if_ready(group);
        }
        order
    }

    /// Puts a group in the queue if it may begin another transaction.
    fn enqueue_if_ready(&mut self, number: usize) {
        let group = &mut self.groups[number];
        let may_begin = group.running < RUNNING_PER_DESTINATION_MAX && !group.waiting.is_empty();
        if may_begin && !group.is_ready {
            group.is_ready = true;
            self.ready.push_back(number);
        }
    }

    /// Like [`Self::next`], with the position of the transaction.
    pub(crate) fn next_with_position(&mut self) -> Option<(usize, Position)> {
        let number = self.next()?;
        let group = &self.groups[self.group_of[number]];
        Some((
            number,
            Position { following: group.waiting.len(), follows_waiting: group.has_waiting },
        ))
    }

    /// Notes that a transaction has been left to wait for its turn.
    pub(crate) fn note_waiting(&mut self, number: usize) {
        self.groups[self.group_of[number]].has_waiting = true;
    }

    /// Returns the next transaction to begin. `None`: wait until one ends.
    fn next(&mut self) -> Option<usize> {
        if self.running >= RUNNING_MAX {
            return None;
        }
        let number = self.ready.pop_front()?;
        let group = &mut self.groups[number];
        group.is_ready = false;
        let begun = group.waiting.pop_front()?;
        group.running += 1;
        self.running += 1;
        self.enqueue_if_ready(number);
        Some(begun)
    }

    /// Makes room for another transaction.
    pub(crate) fn note_end(&mut self, number: usize) {
        let Some(group) = self.group_of.get(number).copied() else { return };
        self.groups[group].running -= 1;
        self.running -= 1;
        self.enqueue_if_ready(group);
    }
}

#[cfg(test)]
mod tests {
    use ppsw_policy::route::{ClientOptions, Destination, Host, Protocol, Tls};

    use super::*;

    fn delivery(host: &str) -> Delivery {
        let host = Host {
            name: host.to_owned(),
            addresses: Vec::new(),
            port: 25,
            preference: 0,
            mx: true,
            demands: Default::default(),
        };
        let destination = Destination {
            router: String::new(),
            transport: String::new(),
            protocol: Protocol::Smtp,
            hosts: vec![host],
            strip_nul: false,
            tls: Tls::May,
            client: ClientOptions::default(),
            program: None,
        };
        Delivery {
            destination,
            return_path: String::new(),
            addresses: Vec::new(),
            ret: None,
            final_dot: <_>::default(),
        }
    }

    #[test]
    fn destinations_take_turns() {
        let hosts = ["slow"; 100].into_iter().chain(["fast"; 50]);
        let deliveries: Vec<Delivery> = hosts.map(delivery).collect();
        let mut turns = TransactionOrder::new(&deliveries);
        let begun: Vec<usize> = std::iter::from_fn(|| turns.next()).collect();
        assert_eq!(begun.len(), 2 * RUNNING_PER_DESTINATION_MAX);
        assert_eq!(begun[..4], [0, 100, 1, 101]);
        turns.note_end(100);
        assert_eq!(
            (turns.next(), turns.next()),
            (Some(140), None),
            "the next one of the fast host"
        );
        for number in begun.into_iter().filter(|number| *number != 100).chain([140]) {
            turns.note_end(number);
        }
        let mut left = 0;
        while let Some(number) = turns.next() {
            turns.note_end(number);
            left += 1;
        }
        assert_eq!(left, 150 - 81);
    }

    #[test]
    fn message_to_thousands_of_domains_begins_with_some() {
        let deliveries: Vec<Delivery> =
            (0..3_000).map(|number| delivery(&number.to_string())).collect();
        let mut turns = TransactionOrder::new(&deliveries);
        assert_eq!(std::iter::from_fn(|| turns.next()).count(), RUNNING_MAX);
        turns.note_end(5);
        assert_eq!(turns.next(), Some(RUNNING_MAX));
    }
}
