//! Looks up each header field of a message in the tables of `header-checks`.

use std::collections::HashMap;

use ppsw_mail::{
    message::{fields, verbatim_field},
    smtp::codes::{Class, Codes},
};
use tokio::task::yield_now;

use super::Evaluation;
use crate::{
    acl::{
        access::{
            action::{Effect, Field, Refusal},
            header_action::HeaderAction,
        },
        decision::{Edit, Verdict},
        field_change::FieldChange,
        rule::Rule,
    },
    tables::Search,
};

/// Fields that are checked before other sessions get their turn. Real messages have fewer.
const FIELDS_AT_ONCE: usize = 100;

/// Characters of a field that the log quotes.
const QUOTED_CHARS_MAX: usize = 200;

/// The part of a message that a field is in.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Origin {
    /// Our own `Received` field.
    Trace,
    Header,
    /// The header of a MIME part or an attached message, which is stored already.
    Body,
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
    pub(super) async fn header_checks(
        &mut self,
        rule: &Rule,
        search: &Search,
        reads_parts: bool,
    ) -> Option<Verdict> {
        // An auxiliary ACL may run in a stage without a message.
        let checks = self.transaction.checks.clone()?;
        let parts = checks.parts().fields.as_ref().filter(|_| reads_parts);
        let (trace, header) = checks.raw_header();
        let of_parts = parts.map_or(&[][..], |parts| &parts.text);
        let tables = &self.acls.definitions.tables;
        let (mut changes, mut ended) = (HashMap::new(), None);
        let headers = [(Origin::Trace, trace), (Origin::Header, header), (Origin::Body, of_parts)];
        'headers: for (origin, header) in headers {
            for (number, field) in (1..).zip(fields(header)) {
                if number % FIELDS_AT_ONCE == 0 {
                    yield_now().await;
                }
                let text = as_key(field.bytes);
                let Some(hit) = tables.search(search, &text) else { continue };
                let (table, found) = (hit.table, &hit.found);
                self.note(|| {
                    format!("{table}, line {}: {} {}", found.line, found.key, found.value)
                });
                match (self.act_on_field(rule, &found.value, field.bytes, &text), origin) {
                    (Outcome::Keep, _) | (Outcome::Change(_), Origin::Body) => {}
                    (Outcome::Change(new), Origin::Trace) => self.edit(Edit::ReplaceTrace(new)),
                    (Outcome::Change(new), Origin::Header) => {
                        changes.insert(field.bytes.to_vec(), new);
                    }
                    (Outcome::End(verdict), _) => {
                        ended = Some(verdict);
                        break 'headers;
                    }
                }
            }
        }
        if !changes.is_empty() {
            self.edit(Edit::ChangeFields(FieldChange::Exact(changes)));
        }
        if ended.is_none() && parts.is_some_and(|parts| parts.is_incomplete) {
            return self.effect(Effect::Hold(""), "too many MIME parts for the header checks");
        }
        ended.flatten()
    }

    fn act_on_field(&mut self, rule: &Rule, action: &str, field: &[u8], text: &str) -> Outcome {
        let quoted: String = text.chars().take(QUOTED_CHARS_MAX).collect();
        let cause = format!("header {}", quoted.replace('\n', " "));
        let bytes = |new: Field<'_>| verbatim_field(new.name, new.value.as_bytes());
        match HeaderAction::parse(action) {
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
            Ok(HeaderAction::Ignore) => Outcome::Change(Vec::new()),
            Ok(HeaderAction::Strip(note)) => {
                self.effect(Effect::Log(note), &format!("STRIP for {cause}"));
                Outcome::Change(Vec::new())
            }
            Ok(HeaderAction::Replace(new)) => Outcome::Change(bytes(new)),
            Ok(HeaderAction::Prepend(new)) => Outcome::Change([&bytes(new), field].concat()),
            // The text of the message is part of the action, so a retry would fail in the same way.
            Err(bad) => {
                self.log(&format!("invalid action for {cause}: {bad}"));
                Outcome::Keep
            }
        }
    }
}

/// Returns a field as patterns see it: with LF between its lines, and no blank before the colon.
fn as_key(field: &[u8]) -> String {
    let text = String::from_utf8_lossy(field).replace("\r\n", "\n");
    let text = text.strip_suffix('\n').unwrap_or(&text);
    match text.split_once(':') {
        Some((name, value)) => format!("{}:{value}", name.trim_end()),
        None => text.to_owned(),
    }
}
