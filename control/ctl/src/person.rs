//! `user show|rename|remove|restore`: shows and changes what the cluster stores about a person.

use std::fmt;

use ppsw_proto::control::{
    ChangeUserReply, ChangeUserRequest, ShowUserRequest, change_user_request::Change,
};
use serde::Serialize;
use serde_json::{Value, json};

use crate::{Failure, address::Admin, args::UserChange};

pub(crate) async fn show(admin: &mut Admin, user: String, as_json: bool) -> Result<(), Failure> {
    let reply = admin.show_user(ShowUserRequest { user }).await?.into_inner();
    let person: Value = serde_json::from_str(&reply.json)
        .map_err(|error| Failure::Refused(format!("cannot read the node's answer: {error}")))?;
    crate::print(&Person(&person), as_json);
    let missing = outline(&person["missing"]);
    if !missing.is_empty() {
        return Err(Failure::Incomplete(format!("the report lacks:\n{}", missing.join("\n"))));
    }
    Ok(())
}

pub(crate) async fn change(
    admin: &mut Admin,
    change: Change,
    UserChange { reason, dry_run }: UserChange,
    as_json: bool,
) -> Result<(), Failure> {
    let request =
        ChangeUserRequest { reason: reason.unwrap_or_default(), dry_run, change: Some(change) };
    let ChangeUserReply { changed, remaining } = admin.change_user(request).await?.into_inner();
    crate::print(&Changes { dry_run, changed, remaining }, as_json);
    Ok(())
}

/// The report about a person. It is untyped JSON, because the node decides which fields there are.
#[derive(Serialize)]
struct Person<'a>(&'a Value);

impl fmt::Display for Person<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{}", outline(self.0).join("\n"))
    }
}

#[derive(Serialize)]
struct Changes {
    dry_run: bool,
    changed: Vec<String>,
    /// The steps that the operator still has to take.
    remaining: Vec<String>,
}

impl fmt::Display for Changes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { dry_run, changed, remaining } = self;
        if changed.is_empty() {
            writeln!(f, "There is nothing to change.")?;
        }
        let heading = if *dry_run { "Without --dry-run, this would be done" } else { "Done" };
        for part in [json!({ heading: changed }), json!({ "Left for you": remaining })] {
            for line in outline(&part) {
                writeln!(f, "{line}")?;
            }
        }
        Ok(())
    }
}

fn indented(line: String) -> String {
    format!("  {line}")
}

/// Formats a value as indented lines, without its empty parts.
fn outline(value: &Value) -> Vec<String> {
    let mut lines = Vec::new();
    match value {
        Value::Null => {}
        Value::Bool(is_on) => lines.push(if *is_on { "yes" } else { "no" }.to_owned()),
        Value::Number(number) => lines.push(number.to_string()),
        // Users have written some of these texts, which must not control the terminal.
        Value::String(text) => lines.push(text.replace(char::is_control, " ")),
        Value::Array(items) => {
            for item in items {
                let mut inner = outline(item).into_iter();
                lines.extend(inner.next().map(|first| format!("- {first}")));
                lines.extend(inner.map(indented));
            }
        }
        Value::Object(fields) => {
            for (name, field) in fields {
                let name = name.replace('_', " ");
                let inner = outline(field);
                if !field.is_array() && !field.is_object() {
                    lines.extend(inner.iter().map(|text| format!("{name}: {text}")));
                } else if !inner.is_empty() {
                    lines.push(format!("{name}:"));
                    lines.extend(inner.into_iter().map(indented));
                }
            }
        }
    }
    lines
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn outline_omits_empty_parts_and_control_characters() {
        let value = json!({ "a_b": [{ "c": "x\u{1b}y", "d": true }], "e": { "f": [], "g": null } });
        assert_eq!(outline(&value), ["a b:", "  - c: x y", "    d: yes"]);
    }
}
