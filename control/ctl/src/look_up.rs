//! `ppswctl tables get`: looks up a key in the running tables.

use std::process::ExitCode;

use ppsw_base::units::counted;
use ppsw_proto::control as pb;
use serde_json::{Value, json};

use crate::{Failure, address::Admin};

/// Exit code 1 if there is no such entry.
pub(crate) async fn get(
    admin: &mut Admin,
    table: &str,
    key: &str,
    order: Option<&str>,
    as_json: bool,
) -> Result<ExitCode, Failure> {
    let search = order.unwrap_or_default().to_owned();
    let request = pb::GetRequest { table: table.to_owned(), key: key.to_owned(), search };
    let reply = admin.get(request).await?.into_inner();
    if order.is_some() && reply.tried.is_empty() {
        return Err(Failure::Refused("this node is too old for --search; upgrade it".to_owned()));
    }
    if as_json {
        let found = reply
            .found
            .iter()
            .map(|m| json!({ "how": m.how, "key": m.key, "value": m.value, "line": m.line }));
        let mut shown = json!({
            "version": reply.version, "generation": reply.generation,
            "entries": reply.entries, "found": Value::from_iter(found),
        });
        if order.is_some() {
            shown["tried"] = json!(reply.tried);
        }
        say!("{shown}");
    } else {
        for lookup in &reply.tried {
            say!("tried {lookup}");
        }
        for found in &reply.found {
            say!("{} {}: {}", found.how, found.key, found.value);
        }
    }
    if !reply.found.is_empty() {
        return Ok(ExitCode::SUCCESS);
    }
    note!(
        "ppswctl: {key:?} not found in {table}, which has {} in version {}",
        counted(reply.entries, "entry"),
        reply.version
    );
    Ok(ExitCode::FAILURE)
}
