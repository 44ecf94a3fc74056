//! Reads and changes a user's record, which holds their forwarding, spam choices and passwords.

use ppsw_control::versions::NewLines;
use ppsw_policy::{
    accounts::{Account, Record},
    tables::line::{self, Kind},
};

use crate::{cluster::WriteError, document::Document, error::PageError, site::Site};

/// How often a change is tried if the same record changes meanwhile.
const ATTEMPTS_MAX: usize = 5;

/// The largest record has room for some hundred senders. Every node keeps all records in memory.
const RECORD_BYTES_MAX: usize = 16 << 10;

/// Returns the record by which this node currently handles the user's mail.
pub(crate) fn read(site: &Site, account: &Account) -> Record {
    account.record(site.cluster.configuration().tables()).unwrap_or_default()
}

/// Applies a change to the newest record, and returns when all nodes use it. `by` is for the
/// cluster's audit trail.
pub(crate) async fn change(
    site: &Site,
    account: &Account,
    by: &str,
    change: impl Fn(&mut Record) -> Result<(), PageError> + Send,
) -> Result<(), PageError> {
    let path = account.table();
    let key = account.key();
    for _ in 0..ATTEMPTS_MAX {
        // With this stamp, the write fails with `Changed` if the record changes after it was read.
        let seen = site.cluster.stamp();
        let text = site.cluster.read(&path).await.map_err(PageError::Unavailable)?;
        let old_table =
            Document::parse(Kind::Map, &String::from_utf8_lossy(&text.unwrap_or_default()));

        let mut record = Record::read(old_table.get(&key).map_or("", |line| line::split(line).1));
        change(&mut record)?;
        let value = record.to_value();
        if value.len() > RECORD_BYTES_MAX {
            let text = "Your settings have become too large. Remove some senders or application passwords.";
            return Err(PageError::Form(text.to_owned()));
        }

        let mut new_table = old_table.clone();
        let line = if value.is_empty() { None } else { Some(format!("{key}: {value}")) };
        new_table.set(&key, line.as_deref());
        let edit = old_table.edit(&new_table, path.clone());
        if edit.lines.is_empty() {
            return Ok(());
        }

        let reason = "changed the settings of a user".to_owned();
        let lines = NewLines { tables: vec![edit], seen, by: by.to_owned(), reason };
        match site.cluster.write(lines).await {
            Err(WriteError::Changed) => {}
            written => return Ok(written?),
        }
    }
    Err(WriteError::Changed.into())
}
