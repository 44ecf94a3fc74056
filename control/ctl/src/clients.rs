//! `clients`: what clients have sent, and their reputation.

use comfy_table::{CellAlignment, Table, presets};
use ppsw_proto::control::{
    ClientPeriod, ClientRecord, ForgetClientsRequest, ListClientsReply, ListClientsRequest,
};
use serde_json::{Value, json};

use crate::{
    Failure,
    address::Admin,
    args::{ClientFilter, Period},
};

pub(crate) async fn list(
    admin: &mut Admin,
    filter: ClientFilter,
    as_json: bool,
) -> Result<(), Failure> {
    let ClientFilter { client, domain, period, limit } = filter;
    let period = match period {
        Period::Hour => ClientPeriod::Hour,
        Period::Day => ClientPeriod::Day,
        Period::Month => ClientPeriod::Month,
    };
    let request = ListClientsRequest {
        network: client.unwrap_or_default(),
        domain: domain.unwrap_or_default(),
        period: period.into(),
        limit,
    };
    let ListClientsReply { clients, found } = admin.list_clients(request).await?.into_inner();
    if as_json {
        say!("{}", clients.iter().map(to_json).collect::<Value>());
        return Ok(());
    }
    let mut table = Table::new();
    table.load_style(presets::UTF8_BORDERS_ONLY);
    let header = ["client network", "sender domain", "reputation"];
    let numbers = ["accepted", "refused", "spam", "infected", "unknown users"];
    table.set_header(header.into_iter().chain(numbers));
    for number in header.len()..header.len() + numbers.len() {
        if let Some(column) = table.column_mut(number) {
            column.set_cell_alignment(CellAlignment::Right);
        }
    }
    for client in &clients {
        let acts = client.acts.clone().unwrap_or_default();
        let counts = acts.counts.unwrap_or_default();
        let domain = match acts.domain.as_deref() {
            None => "all",
            Some("") => "<>",
            Some(domain) => domain,
        };
        let numbers =
            [counts.accepted, counts.refused, counts.spam, counts.infected, counts.unknown_users];
        let texts = [acts.network.clone(), domain.to_owned(), client.reputation.clone()];
        table.add_row(texts.into_iter().chain(numbers.map(|number| number.to_string())));
    }
    say!("{table}");
    if found > clients.len() as u64 {
        say!("{} of {found}; --limit shows more", clients.len());
    }
    Ok(())
}

pub(crate) async fn forget(
    admin: &mut Admin,
    network: String,
    as_json: bool,
) -> Result<(), Failure> {
    let reply = admin.forget_clients(ForgetClientsRequest { network }).await?.into_inner();
    if as_json {
        say!("{}", json!({ "client": reply.network }));
    } else {
        say!(
            "{} has no reputation any more; this reaches all nodes in a few seconds",
            reply.network
        );
    }
    Ok(())
}

fn to_json(client: &ClientRecord) -> Value {
    let acts = client.acts.clone().unwrap_or_default();
    let counts = acts.counts.unwrap_or_default();
    json!({
        "client": acts.network,
        "domain": acts.domain,
        "reputation": client.reputation,
        "accepted": counts.accepted,
        "refused": counts.refused,
        "spam": counts.spam,
        "infected": counts.infected,
        "unknown_users": counts.unknown_users,
    })
}
