//! `lists list`: prints the mailing lists with their numbers of members, moderators and managers.

use std::fmt;

use comfy_table::{Table, presets};
use ppsw_proto::control::{ListMailingListsRequest, MailingList};
use serde::Serialize;

use crate::{Failure, address::Admin};

pub(crate) async fn list(admin: &mut Admin, as_json: bool) -> Result<(), Failure> {
    let lists = admin.list_mailing_lists(ListMailingListsRequest {}).await?.into_inner().lists;
    crate::print(&Lists(lists.iter().map(List::new).collect()), as_json);
    Ok(())
}

#[derive(Serialize)]
struct Lists<'a>(Vec<List<'a>>);

impl fmt::Display for Lists<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut table = Table::new();
        table.load_style(presets::UTF8_BORDERS_ONLY);
        table.set_header(["list", "members", "moderators", "managers"]);
        for list in &self.0 {
            table.add_row([
                list.list.to_owned(),
                list.members.to_string(),
                list.moderators.to_string(),
                list.managers.to_string(),
            ]);
        }
        writeln!(f, "{table}")
    }
}

#[derive(Serialize)]
struct List<'a> {
    list: &'a str,
    members: u64,
    moderators: u64,
    managers: u64,
}

impl<'a> List<'a> {
    fn new(list: &'a MailingList) -> Self {
        Self {
            list: &list.name,
            members: list.members,
            moderators: list.moderators,
            managers: list.managers,
        }
    }
}
