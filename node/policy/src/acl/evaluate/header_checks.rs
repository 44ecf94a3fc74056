//! Looks up the header fields and the lines of a message in tables of patterns.

use std::collections::HashMap;

use ppsw_mail::{
    message::{Section, fields, verbatim_field},
    smtp::codes::{Class, Codes},
};
use tokio::task::yield_now;

use super::Evaluation;
use crate::{
    acl::{
        access::{
            action::{Effect, Refusal},
            content_tables::ContentTables,
            header_action::{HeaderAction, as_key, quoted},
        },
        decision::{Edit, Verdict},
        field_change::FieldChange,
        rule::Rule,
    },
    tables::Search,
};

/// Fields or lines that are checked before other sessions get their turn.
const LOOKUPS_AT_ONCE: usize = 100;

/// A text that is looked up.
#[derive(Clone, Copy)]
enum Item<'a> {
    Field(&'a [u8]),
    Line(&'a [u8]),
}

/// The result of the action for one field.
enum Outcome {
    Keep,
    /// These bytes take the place of the field.
    Change(Vec<u8>),
    /// No further field is checked.
    End(Option<Verdict>),
}

impl Evaluation<'_> {
    pub(super) async fn content_checks(
        &mut self,
        rule: &Rule,
        tables: &ContentTables,
    ) -> Option<Verdict> {
        // An auxiliary ACL may run in a stage without a message.
        let checks = self.transaction.checks.clone()?;
        let (trace, header) = checks.raw_header();
        let mut changes = HashMap::new();
        let mut ended = None;
        'headers: for (is_trace, header) in [(true, trace), (false, header)] {
            for field in fields(header) {
                let Some(search) = tables.of(None, field.bytes) else { continue };
                match self.look_up(rule, search, Item::Field(field.bytes)).await {
                    Outcome::Keep => {}
                    Outcome::Change(new) if is_trace => self.edit(Edit::ReplaceTrace(new)),
                    Outcome::Change(new) => {
                        changes.insert(field.bytes.to_vec(), new);
                    }
                    Outcome::End(verdict) => {
                        ended = Some(verdict);
                        break 'headers;
                    }
                }
            }
        }
        if !changes.is_empty() {
            self.edit(Edit::ChangeFields(FieldChange::Exact(changes)));
        }
        if let Some(verdict) = ended {
            return verdict;
        }
        let excerpts = checks.parts().excerpts.as_ref().filter(|_| tables.reads_parts())?;
        for (section, text) in &excerpts.list {
            for item in items(*section, text) {
                let (Item::Field(bytes) | Item::Line(bytes)) = item;
                let Some(search) = tables.of(Some(*section), bytes) else { continue };
                // The body is stored already, so changes do not apply.
                if let Outcome::End(verdict) = self.look_up(rule, search, item).await {
                    return verdict;
                }
            }
        }
        if excerpts.is_incomplete {
            return self.effect(Effect::Hold(""), "too many MIME parts for the header checks");
        }
        None
    }

    /// Looks up the fields that filters have added or changed so far. A field that the message came
    /// with is not among them, whatever it says.
    pub(super) async fn milter_header_checks(
        &mut self,
        rule: &Rule,
        search: &Search,
    ) -> Option<Verdict> {
        let written: Vec<_> = self.decision.edits.iter().filter_map(written_field).collect();
        let mut changes = HashMap::new();
        let mut verdict = None;
        for field in written {
            match self.look_up(rule, search, Item::Field(&field)).await {
                Outcome::Keep => {}
                Outcome::Change(new) => {
                    changes.insert(field, new);
                }
                Outcome::End(end) => {
                    verdict = end;
                    break;
                }
            }
        }
        for edit in std::mem::take(&mut self.decision.edits) {
            match written_field(&edit).and_then(|field| changes.get(&field)) {
                Some(new) => self.decision.edits.extend(redone(&edit, new)),
                None => self.decision.edits.push(edit),
            }
        }
        verdict
    }

    async fn look_up(&mut self, rule: &Rule, search: &Search, item: Item<'_>) -> Outcome {
        self.checking.lookups += 1;
        if self.checking.lookups.is_multiple_of(LOOKUPS_AT_ONCE) {
            yield_now().await;
        }
        let key = match item {
            Item::Field(field) => as_key(field).into(),
            Item::Line(line) => String::from_utf8_lossy(line),
        };
        let tables = &self.acls.definitions.tables;
        let Some(hit) = tables.search(search, &key) else { return Outcome::Keep };
        let found = &hit.found;
        self.note(|| format!("{}, line {}: {} {}", hit.table, found.line, found.key, found.value));
        self.act_on_item(rule, &found.value, item, &key)
    }

    fn act_on_item(&mut self, rule: &Rule, action: &str, item: Item<'_>, key: &str) -> Outcome {
        let (kind, bytes, action) = match item {
            Item::Field(field) => ("header", field, HeaderAction::parse(action)),
            Item::Line(line) => ("body", line, HeaderAction::parse_for_body(action)),
        };
        let cause = format!("{kind} {}", quoted(key));
        match action {
            Ok(HeaderAction::Dunno) => Outcome::Keep,
            Ok(HeaderAction::Pass) => Outcome::End(None),
            Ok(HeaderAction::Reject(wording)) => {
                let text = wording.or("Message content rejected").to_owned();
                let codes = Codes { reply: None, enhanced: wording.status };
                let refusal = match codes.class() {
                    Some(Class::Later) => Refusal::new(451, "4.7.1", text).with(codes),
                    _ => Refusal::new(550, "5.7.1", text).with(codes).with(rule.codes),
                };
                self.log(&format!("REJECT for {cause}"));
                self.reject(rule, refusal).map_or(Outcome::Keep, |end| Outcome::End(Some(end)))
            }
            Ok(HeaderAction::Effect(effect)) => match self.effect(effect, &cause) {
                None if !matches!(effect, Effect::Redirect(_)) => Outcome::Keep,
                verdict => Outcome::End(verdict),
            },
            Ok(change) => {
                if let HeaderAction::Strip(note) = change {
                    self.effect(Effect::Log(note), &format!("STRIP for {cause}"));
                }
                change.replacement(bytes).map_or(Outcome::Keep, Outcome::Change)
            }
            // The text of the message is part of the action, so a retry would fail in the same way.
            Err(bad) => {
                self.log(&format!("invalid action for {cause}: {bad}"));
                Outcome::Keep
            }
        }
    }
}

fn items(section: Section, text: &[u8]) -> Vec<Item<'_>> {
    match section {
        Section::Body => text.split(|byte| *byte == b'\n').map(Item::Line).collect(),
        _ => fields(text).map(|field| Item::Field(field.bytes)).collect(),
    }
}

/// Returns the field that an edit of a filter writes.
fn written_field(edit: &Edit) -> Option<Vec<u8>> {
    match edit {
        Edit::InsertField { name, value, .. }
        | Edit::ChangeField { name, value: Some(value), .. } => Some(verbatim_field(name, value)),
        _ => None,
    }
}

/// Returns the edits that write other fields in the place of the one that `edit` writes.
fn redone(edit: &Edit, new: &[u8]) -> Vec<Edit> {
    let mut edits = Vec::new();
    for field in fields(new) {
        let mut halves = field.bytes.trim_ascii_end().splitn(2, |byte| *byte == b':');
        let name = String::from_utf8_lossy(halves.next().unwrap_or_default()).into_owned();
        let value = halves.next().unwrap_or_default().to_vec();
        let mut at = usize::MAX;
        match edit {
            Edit::InsertField { at: first, .. } => at = first.saturating_add(edits.len()),
            Edit::ChangeField { name: old, number, .. } if field.range.end == new.len() => {
                let number = *number;
                if old.eq_ignore_ascii_case(&name) {
                    edits.push(Edit::ChangeField { name, number, value: Some(value) });
                    continue;
                }
                edits.push(Edit::ChangeField { name: old.clone(), number, value: None });
            }
            _ => {}
        }
        edits.push(Edit::InsertField { at, name, value });
    }
    edits
}
