//! Answers `ppswctl tables get`.

use ppsw_policy::tables::{Order, Search, TableMatch, Tables};
use ppsw_proto::control as pb;

/// Looks up a key in one table, or searches several if `order` is not empty. `None` if a table or
/// the order does not exist.
pub(super) fn look_up(
    tables: &Tables,
    table_names: &str,
    key: &str,
    order: &str,
) -> Option<pb::GetReply> {
    let mut reply = pb::GetReply::default();
    if order.is_empty() {
        reply.found.extend(tables.find(table_names, key)?.into_iter().map(to_protobuf));
        reply.entries = tables.len(table_names) as u64;
        reply.awaited = tables.awaited(table_names).is_some();
        return Some(reply);
    }

    let search = Search::new(Order::named(order)?, table_names);
    if search.tables.is_empty() || !search.tables.iter().all(|name| tables.has(name)) {
        return None;
    }
    let hit = tables.search_with(&search, key, |table, key, _| {
        reply.tried.push(format!("{table}: {key}"));
    });
    reply.found.extend(hit.map(|hit| to_protobuf(hit.found)));
    reply.entries = search.tables.iter().map(|name| tables.len(name) as u64).sum();
    reply.awaited = search.tables.iter().any(|name| tables.awaited(name).is_some());
    Some(reply)
}

fn to_protobuf(found: TableMatch<'_>) -> pb::get_reply::Match {
    pb::get_reply::Match {
        how: found.how.to_owned(),
        key: found.key.to_owned(),
        value: found.value.into_owned(),
        line: found.line,
    }
}
