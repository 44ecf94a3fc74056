//! `lists list`.

use comfy_table::{Table, presets};
use ppsw_proto::control::ListMailingListsRequest;
use serde_json::{Value, json};

use crate::{Failure, address::Admin};

pub(crate) async fn list(admin: &mut Admin, as_json: bool) -> Result<(), Failure> {
    let lists = admin.list_mailing_lists(ListMailingListsRequest {}).await?.into_inner().lists;
    if as_json {
        let rows = lists.iter().map(|list| {
            json!({
                "list": list.name,
                "members": list.members,
                "moderators": list.moderators,
                "managers": list.managers,
            })
        });
        say!("{}", Value::from_iter(rows));
        return Ok(());
    }
    let mut table = Table::new();
    table.load_style(presets::UTF8_BORDERS_ONLY);
    table.set_header(["list", "members", "moderators", "managers"]);
    for list in lists {
        table.add_row([
            list.name,
            list.members.to_string(),
            list.moderators.to_string(),
            list.managers.to_string(),
        ]);
    }
    say!("{table}");
    Ok(())
}
