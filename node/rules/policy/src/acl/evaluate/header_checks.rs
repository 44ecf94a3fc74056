//! Looks up the header fields and the lines of a message in tables of patterns.
//!
//! This corresponds to Postfix's `header_checks` and `body_checks`. Each field or line is a lookup
//! key, and the matching entry gives an action that keeps it, changes it, or ends the checks.

use std::{collections::HashMap, ops::ControlFlow};

use ppsw_mail::{
    message::{Section, fields, verbatim_field},
    smtp::codes::{Class, Codes},
};
use tokio::task::yield_now;

use super::Evaluation;
use crate::{
    acl::{
        access::{
            action::{Effect, Refusal, RefusalText},
            content_tables::ContentTables,
            header_action::{HeaderAction, as_key, key_for_log},
        },
        check::Checks,
        decision::{Edit, Verdict},
        field_change::FieldChange,
        rule::Rule,
    },
    language::{
        filled::{Filled, Span},
        template::entry,
    },
    tables::Search,
};

/// Fields or lines that are checked before other sessions get their turn.
const LOOKUPS_BETWEEN_YIELDS: usize = 100;

/// A text that is looked up.
#[derive(Clone, Copy)]
enum LookupItem<'a> {
    Field(&'a [u8]),
    Line(&'a [u8]),
}

/// The result of the action for one field.
enum ItemOutcome {
    Keep,
    /// These bytes take the place of the field.
    Change(Vec<u8>),
    /// No further field is checked.
    End(Option<Verdict>),
}

impl Evaluation<'_> {
    /// Checks the header and then the MIME parts. Returns `None` if no action gives a verdict.
    pub(super) async fn content_checks(
        &mut self,
        rule: &Rule,
        tables: &ContentTables,
    ) -> Option<Verdict> {
        // An auxiliary ACL may run in a stage without a message.
        let checks = self.transaction.content_checks.clone()?;
        match self.check_header(rule, tables, &*checks).await {
            ControlFlow::Break(verdict) => verdict,
            ControlFlow::Continue(()) => self.check_parts(rule, tables, &*checks).await,
        }
    }

    /// Checks our own `Received` field (`trace`), and then the header as it arrived. Returns
    /// `Break` if an action ends the checks, which one such as `PASS` does without a verdict.
    async fn check_header(
        &mut self,
        rule: &Rule,
        tables: &ContentTables,
        checks: &dyn Checks,
    ) -> ControlFlow<Option<Verdict>> {
        let (trace, header) = checks.raw_header();
        let mut replacements = HashMap::new();
        let mut flow = ControlFlow::Continue(());
        'headers: for (is_trace, header) in [(true, trace), (false, header)] {
            for field in fields(header) {
                let Some(search) = tables.tables_for(None, field.bytes) else { continue };
                match self.check_item(rule, search, LookupItem::Field(field.bytes)).await {
                    ItemOutcome::Keep => {}
                    ItemOutcome::Change(new) if is_trace => self.add_edit(Edit::ReplaceTrace(new)),
                    ItemOutcome::Change(new) => {
                        replacements.insert(field.bytes.to_vec(), new);
                    }
                    ItemOutcome::End(verdict) => {
                        flow = ControlFlow::Break(verdict);
                        break 'headers;
                    }
                }
            }
        }
        if !replacements.is_empty() {
            self.add_edit(Edit::ChangeFields(FieldChange::Exact(replacements)));
        }
        flow
    }

    /// Checks the headers of the MIME parts, and the first lines of their bodies.
    async fn check_parts(
        &mut self,
        rule: &Rule,
        tables: &ContentTables,
        checks: &dyn Checks,
    ) -> Option<Verdict> {
        let excerpts = checks.parts().excerpts.as_ref()?;
        if !tables.reads_parts() {
            return None;
        }
        for (section, text) in &excerpts.list {
            for item in lookup_items(*section, text) {
                let (LookupItem::Field(bytes) | LookupItem::Line(bytes)) = item;
                let Some(search) = tables.tables_for(Some(*section), bytes) else { continue };
                // The body is stored already, so changes do not apply.
                if let ItemOutcome::End(verdict) = self.check_item(rule, search, item).await {
                    return verdict;
                }
            }
        }
        if excerpts.is_incomplete {
            return self
                .apply_effect(Effect::Hold(""), "too many MIME parts for the header checks");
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
        let written_fields: Vec<_> = self.decision.edits.iter().filter_map(written_field).collect();
        let mut replacements = HashMap::new();
        let mut verdict = None;
        for field in written_fields {
            match self.check_item(rule, search, LookupItem::Field(&field)).await {
                ItemOutcome::Keep => {}
                ItemOutcome::Change(new) => {
                    replacements.insert(field, new);
                }
                ItemOutcome::End(end) => {
                    verdict = end;
                    break;
                }
            }
        }

        // These fields exist only as pending edits, so a change replaces the edit.
        for edit in std::mem::take(&mut self.decision.edits) {
            match written_field(&edit).and_then(|field| replacements.get(&field)) {
                Some(new) => self.decision.edits.extend(replacement_edits(&edit, new)),
                None => self.decision.edits.push(edit),
            }
        }
        verdict
    }

    /// Looks up one field or line, and carries out the action of the matching entry.
    async fn check_item(
        &mut self,
        rule: &Rule,
        search: &Search,
        item: LookupItem<'_>,
    ) -> ItemOutcome {
        self.check_state.lookup_count += 1;
        if self.check_state.lookup_count.is_multiple_of(LOOKUPS_BETWEEN_YIELDS) {
            yield_now().await;
        }
        let key = match item {
            LookupItem::Field(field) => as_key(field).into(),
            LookupItem::Line(line) => String::from_utf8_lossy(line),
        };
        let tables = &self.acls.definitions.tables;
        let Some(hit) = tables.search(search, &key) else { return ItemOutcome::Keep };
        let found = &hit.found;
        self.explain_effect(|| {
            format!("{}, line {}: {} {}", hit.table, found.line, found.key, found.value)
        });
        let action = entry(&hit, Filled::of_value(&key).span());
        self.act_on_item(rule, action.span(), item, &key)
    }

    /// Carries out the action for one field or line. `key` is its text, which the log quotes.
    fn act_on_item(
        &mut self,
        rule: &Rule,
        action: Span<'_>,
        item: LookupItem<'_>,
        key: &str,
    ) -> ItemOutcome {
        let (kind, bytes, action) = match item {
            LookupItem::Field(field) => ("header", field, HeaderAction::parse(action)),
            LookupItem::Line(line) => ("body", line, HeaderAction::parse_for_body(action)),
        };
        let cause = format!("{kind} {}", key_for_log(key));
        match action {
            Ok(HeaderAction::Dunno) => ItemOutcome::Keep,
            Ok(HeaderAction::Pass) => ItemOutcome::End(None),
            Ok(HeaderAction::Reject(wording)) => {
                let refusal = content_refusal(rule, wording);
                self.log(&format!("REJECT for {cause}"));
                match self.reject(rule, refusal) {
                    Some(verdict) => ItemOutcome::End(Some(verdict)),
                    None => ItemOutcome::Keep,
                }
            }
            Ok(HeaderAction::Effect(effect)) => match self.apply_effect(effect, &cause) {
                Some(verdict) => ItemOutcome::End(Some(verdict)),
                // A redirection ends the checks, although it gives no verdict.
                None if matches!(effect, Effect::Redirect(_)) => ItemOutcome::End(None),
                None => ItemOutcome::Keep,
            },
            Ok(change) => {
                if let HeaderAction::Strip(note) = change {
                    self.apply_effect(Effect::Log(note), &format!("STRIP for {cause}"));
                }
                change.replacement(bytes).map_or(ItemOutcome::Keep, ItemOutcome::Change)
            }
            // The message is not deferred: its own text may be part of the action, so a retry would
            // fail in the same way.
            Err(bad) => {
                self.log(&format!("invalid action for {cause}: {bad}"));
                ItemOutcome::Keep
            }
        }
    }
}

/// Builds the reply for `REJECT`, which is temporary if its text has a status code of class 4.
fn content_refusal(rule: &Rule, wording: RefusalText<'_>) -> Refusal {
    let text = wording.or("Message content rejected").to_owned();
    let codes = Codes { reply: None, enhanced: wording.status };
    match codes.class() {
        Some(Class::Later) => Refusal::new(451, "4.7.1", text).with(codes),
        _ => Refusal::new(550, "5.7.1", text).with(codes).with(rule.codes),
    }
}

fn lookup_items(section: Section, text: &[u8]) -> Vec<LookupItem<'_>> {
    match section {
        Section::Body => text.split(|byte| *byte == b'\n').map(LookupItem::Line).collect(),
        _ => fields(text).map(|field| LookupItem::Field(field.bytes)).collect(),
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
fn replacement_edits(edit: &Edit, new: &[u8]) -> Vec<Edit> {
    let mut edits = Vec::new();
    for field in fields(new) {
        let mut halves = field.bytes.trim_ascii_end().splitn(2, |byte| *byte == b':');
        let name = String::from_utf8_lossy(halves.next().unwrap_or_default()).into_owned();
        let value = halves.next().unwrap_or_default().to_vec();

        // By default, the field is appended to the header. If `edit` changes an existing field,
        // the last new field replaces that one, and keeps its position if the names agree.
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
