//! Shows and ends grace periods. A grace period gives the operator time to undo a mistake.

use std::fmt;

use ppsw_control::{report::Time, state::node_names};
use ppsw_proto::control::{ConfirmRequest, StandingRule};
use serde::Serialize;

use crate::{Failure, address::Admin, non_empty};

/// The advice after a push of a policy without the option.
pub(crate) const SUGGESTION: &str = "add `grace_period \"1h\"` to policy.kdl, so that a wrong change \
                                     defers mail instead of bouncing it";

/// The grace period of one change.
#[derive(Serialize)]
pub(crate) struct Grace {
    /// The number of the standing rule, or 0 if the period comes from the option `grace_period`.
    rule: u64,
    version: u64,
    /// The version that was active before, or 0 if the nodes used their own directories.
    baseline: u64,
    /// The table that was replaced without a push.
    #[serde(skip_serializing_if = "Option::is_none")]
    table: Option<String>,
    since: Time,
    until: Time,
}

impl Grace {
    pub(crate) fn new(rule: &StandingRule) -> Self {
        let grace = rule.grace.clone().unwrap_or_default();
        Self {
            rule: rule.id,
            version: grace.version,
            baseline: grace.baseline,
            table: non_empty(&grace.table).map(str::to_owned),
            since: Time(rule.since_ms),
            until: Time(rule.until_ms),
        }
    }

    fn change(&self) -> String {
        match &self.table {
            Some(table) => format!("the change of {table}"),
            None => format!("version {}", self.version),
        }
    }
}

impl fmt::Display for Grace {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let undo = match self.baseline {
            _ if self.table.is_some() => "setting the earlier content again".to_owned(),
            0 => "a corrected push".to_owned(),
            version => format!("`ppswctl tables rollback {version} --reason WHY`"),
        };
        // Nodes before 0.7.0 have only the periods that are rules, and cannot confirm.
        let end = match self.rule {
            0 => "policy confirm".to_owned(),
            rule => format!("queue cancel {rule}"),
        };
        writeln!(
            f,
            "failures that {} causes are deferred until {}: if they are a mistake, {undo} saves the \
             mail; otherwise `ppswctl {end}` lets it fail now",
            self.change(),
            self.until
        )?;
        if self.table.as_ref().is_some_and(|table| table.starts_with("lists/")) {
            writeln!(f, "the list already distributes and rejects posts by the new content")?;
        }
        Ok(())
    }
}

/// Runs `policy confirm`.
pub(crate) async fn confirm(admin: &mut Admin, as_json: bool) -> Result<(), Failure> {
    let reply = admin.confirm(ConfirmRequest {}).await?.into_inner();
    let ended = reply.ended.iter().map(Grace::new).collect();
    crate::print(&Confirmed { ended, behind: reply.behind }, as_json);
    Ok(())
}

#[derive(Serialize)]
struct Confirmed {
    ended: Vec<Grace>,
    /// The nodes that may still defer the mail.
    behind: Vec<u64>,
}

impl fmt::Display for Confirmed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let changes = match self.ended.as_slice() {
            [] => return writeln!(f, "nothing to do: no change is in its grace period"),
            [only] => only.change(),
            all => format!("{} changes", all.len()),
        };
        writeln!(f, "confirmed {changes}: failures are permanent from now on")?;
        if !self.behind.is_empty() {
            writeln!(f, "{} will follow as soon as possible", node_names(&self.behind))?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn advice_fits_the_change() {
        let text = |rule, table: Option<&str>| {
            let table = table.map(str::to_owned);
            Grace { rule, version: 1, baseline: 2, table, since: Time(1), until: Time(2) }
                .to_string()
        };
        let push = text(7, None);
        assert!(
            push.contains("if they are a mistake, `ppswctl tables rollback 2 --reason WHY`"),
            "{push}"
        );
        assert!(push.contains("otherwise `ppswctl queue cancel 7`"), "{push}");
        let table = text(0, Some("blocked"));
        assert!(table.contains("the change of blocked") && !table.contains("rollback"), "{table}");
        assert!(table.contains("otherwise `ppswctl policy confirm`"), "{table}");
    }
}
