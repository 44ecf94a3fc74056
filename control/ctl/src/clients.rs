//! `clients`: what clients have sent, and their reputation.

use std::fmt;

use comfy_table::{CellAlignment, Table, presets};
use ppsw_proto::control::{
    ClientPeriod, ClientRecord, ForgetClientsRequest, ListClientsReply, ListClientsRequest,
};
use serde::Serialize;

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
    let report = Clients { clients: clients.iter().map(Client::new).collect(), found };
    crate::print(&report, as_json);
    Ok(())
}

pub(crate) async fn forget(
    admin: &mut Admin,
    network: String,
    as_json: bool,
) -> Result<(), Failure> {
    let reply = admin.forget_clients(ForgetClientsRequest { network }).await?.into_inner();
    crate::print(&Forgotten { client: reply.network }, as_json);
    Ok(())
}

#[derive(Serialize)]
#[serde(transparent)]
struct Clients {
    clients: Vec<Client>,
    /// The number of matches before `--limit` was applied.
    #[serde(skip)]
    found: u64,
}

impl fmt::Display for Clients {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut table = Table::new();
        table.load_style(presets::UTF8_BORDERS_ONLY);
        let text_columns = ["client network", "sender domain", "reputation"];
        let count_columns = ["accepted", "refused", "spam", "infected", "unknown users"];
        table.set_header(text_columns.into_iter().chain(count_columns));
        for index in text_columns.len()..text_columns.len() + count_columns.len() {
            if let Some(column) = table.column_mut(index) {
                column.set_cell_alignment(CellAlignment::Right);
            }
        }

        for client in &self.clients {
            let domain = match client.domain.as_deref() {
                None => "all",
                Some("") => "<>",
                Some(domain) => domain,
            };
            let numbers = [
                client.accepted,
                client.refused,
                client.spam,
                client.infected,
                client.unknown_users,
            ];
            let texts = [client.client.clone(), domain.to_owned(), client.reputation.clone()];
            table.add_row(texts.into_iter().chain(numbers.map(|number| number.to_string())));
        }

        writeln!(f, "{table}")?;
        if self.found > self.clients.len() as u64 {
            writeln!(f, "{} of {}; --limit shows more", self.clients.len(), self.found)?;
        }
        Ok(())
    }
}

#[derive(Serialize)]
struct Client {
    client: String,
    /// The sender domain. It is `None` for the total of all domains, and empty for bounces.
    domain: Option<String>,
    reputation: String,
    accepted: u32,
    refused: u32,
    spam: u32,
    infected: u32,
    unknown_users: u32,
}

impl Client {
    fn new(client: &ClientRecord) -> Self {
        let activity = client.acts.clone().unwrap_or_default();
        let counts = activity.counts.unwrap_or_default();
        Self {
            client: activity.network,
            domain: activity.domain,
            reputation: client.reputation.clone(),
            accepted: counts.accepted,
            refused: counts.refused,
            spam: counts.spam,
            infected: counts.infected,
            unknown_users: counts.unknown_users,
        }
    }
}

#[derive(Serialize)]
struct Forgotten {
    client: String,
}

impl fmt::Display for Forgotten {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(
            f,
            "{} has no reputation any more; this reaches all nodes in a few seconds",
            self.client
        )
    }
}
