//! The order in which the transactions of one message begin. A message to a list can have tens of
//! thousands, each of which needs memory while it waits.
//!
//! So only a limited number begin at once. They are grouped by destination, and the groups take
//! turns. A transaction is identified by the index of its delivery in the plan.

use std::collections::{HashMap, VecDeque};

use super::plan::Delivery;
use crate::scheduling::destinations::Position;

/// The most transactions of a message that may have begun and not yet ended.
const RUNNING_MAX: usize = 1_000;

/// The most such transactions for one destination, including those that wait for a slot there. This
/// keeps a slow destination from holding up the others.
const RUNNING_PER_DESTINATION_MAX: usize = 40;

/// Transactions by destination. The destinations take turns.
pub(crate) struct TransactionOrder {
    groups: Vec<DestinationGroup>,
    /// For each transaction, the index of its group in `groups`.
    group_of: Vec<usize>,
    /// Groups that may begin another transaction.
    ready_groups: VecDeque<usize>,
    running_count: usize,
}

#[derive(Default)]
struct DestinationGroup {
    /// The transactions that have not begun.
    not_begun: VecDeque<usize>,
    running_count: usize,
    /// Whether the group is in [`TransactionOrder::ready_groups`].
    is_ready: bool,
    /// One of its transactions has ended unsent, because the destination had no free slot.
    has_left_waiting: bool,
}

impl TransactionOrder {
    pub(crate) fn new(deliveries: &[Delivery]) -> Self {
        let mut group_by_destination = HashMap::new();
        let mut order = Self {
            groups: Vec::new(),
            group_of: Vec::new(),
            ready_groups: VecDeque::new(),
            running_count: 0,
        };
        for (transaction, delivery) in deliveries.iter().enumerate() {
            let destination = &delivery.destination;
            let hosts: Vec<_> =
                destination.hosts.iter().map(|host| (&host.name, host.port)).collect();
            let group = *group_by_destination
                .entry((&destination.transport, hosts))
                .or_insert(order.groups.len());
            if group == order.groups.len() {
                order.groups.push(DestinationGroup::default());
            }
            order.groups[group].not_begun.push_back(transaction);
            order.group_of.push(group);
        }
        for group in 0..order.groups.len() {
            order.enqueue_if_ready(group);
        }
        order
    }

    /// Puts a group in the queue if it may begin another transaction.
    fn enqueue_if_ready(&mut self, group_index: usize) {
        let group = &mut self.groups[group_index];
        let may_begin =
            group.running_count < RUNNING_PER_DESTINATION_MAX && !group.not_begun.is_empty();
        if may_begin && !group.is_ready {
            group.is_ready = true;
            self.ready_groups.push_back(group_index);
        }
    }

    /// Like [`Self::next`], with the position of the transaction.
    pub(crate) fn next_with_position(&mut self) -> Option<(usize, Position)> {
        let transaction = self.next()?;
        let group = &self.groups[self.group_of[transaction]];
        Some((
            transaction,
            Position { following: group.not_begun.len(), follows_waiting: group.has_left_waiting },
        ))
    }

    /// Notes that a transaction has ended unsent, because its destination had no free slot.
    pub(crate) fn note_left_waiting(&mut self, transaction: usize) {
        self.groups[self.group_of[transaction]].has_left_waiting = true;
    }

    /// Returns the next transaction to begin. `None`: wait until one ends.
    fn next(&mut self) -> Option<usize> {
        if self.running_count >= RUNNING_MAX {
            return None;
        }
        let group_index = self.ready_groups.pop_front()?;
        let group = &mut self.groups[group_index];
        group.is_ready = false;
        let transaction = group.not_begun.pop_front()?;
        group.running_count += 1;
        self.running_count += 1;
        self.enqueue_if_ready(group_index);
        Some(transaction)
    }

    /// Makes room for another transaction.
    pub(crate) fn note_end(&mut self, transaction: usize) {
        let Some(group) = self.group_of.get(transaction).copied() else { return };
        self.groups[group].running_count -= 1;
        self.running_count -= 1;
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
            has_fixed_route: false,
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
