//! Adds up what the nodes report about the busiest senders.

use std::collections::BTreeMap;

use ppsw_proto::control as pb;

use super::overview::Reports;

/// How many senders of each kind are shown.
const SHOWN_MAX: usize = 10;

/// Returns the busiest senders of the cluster.
pub(crate) fn busy_senders(reports: &Reports) -> pb::BusySenders {
    let busy: Vec<&pb::BusySenders> = reports.values().filter_map(|r| r.busy.as_ref()).collect();
    pb::BusySenders {
        users: busiest(busy.iter().flat_map(|node| &node.users)),
        senders: busiest(busy.iter().flat_map(|node| &node.senders)),
        clients: busiest(busy.iter().flat_map(|node| &node.clients)),
    }
}

/// Adds up the recipients of each name, and returns the names with the most.
fn busiest<'a>(senders: impl Iterator<Item = &'a pb::BusySender>) -> Vec<pb::BusySender> {
    let mut sums = BTreeMap::<&str, u64>::new();
    for sender in senders {
        *sums.entry(&sender.name).or_default() += sender.recipients;
    }

    let mut ranking: Vec<_> = sums
        .into_iter()
        .map(|(name, recipients)| pb::BusySender { name: name.to_owned(), recipients })
        .collect();
    // The sort is stable, so senders with equal counts stay in the order of their names.
    ranking.sort_by_key(|sender| std::cmp::Reverse(sender.recipients));
    ranking.truncate(SHOWN_MAX);
    ranking
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reports_of_all_nodes_are_added_up() {
        let report = |users: &[(&str, u64)]| {
            let users = users
                .iter()
                .map(|(name, recipients)| pb::BusySender {
                    name: (*name).to_owned(),
                    recipients: *recipients,
                })
                .collect();
            let busy = Some(pb::BusySenders { users, ..pb::BusySenders::default() });
            pb::NodeReport { busy, ..pb::NodeReport::default() }
        };
        // An older node reports nothing.
        let reports = [
            (1, report(&[("anna", 5), ("bo", 4)])),
            (2, report(&[("cy", 5), ("bo", 3)])),
            (3, pb::NodeReport::default()),
        ];
        let busy = busy_senders(&reports.into());
        let users: Vec<_> = busy.users.iter().map(|u| (u.name.as_str(), u.recipients)).collect();
        assert_eq!(users, [("bo", 7), ("anna", 5), ("cy", 5)]);
        assert!(busy.senders.is_empty());
    }
}
