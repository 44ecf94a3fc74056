//! Takes notes for an [`Explanation`](super::super::Explanation). This never changes a decision.

use super::{
    super::{
        explanation::{AskedCondition, Notes, TriedRule},
        rule::{Control, Rule, Step, Test},
    },
    Evaluation, Truth,
    actions::usable_address,
};
use crate::{acl::decision::Verdict, language::template::bounded};

impl Evaluation<'_> {
    /// Begins notes for the next rule or condition. Returns the notes of the enclosing one, which
    /// the caller passes to `note_rule` or `note_condition`.
    pub(super) fn begin_note(&mut self) -> Option<Notes> {
        self.explanation_notes.as_mut().map(std::mem::take)
    }

    /// Finishes the notes of a rule and adds them to `outer_notes`, which become current again.
    pub(super) fn note_rule(
        &mut self,
        outer_notes: Option<Notes>,
        rule: &Rule,
        verdict: Option<&Verdict>,
    ) {
        let Some(mut outer_notes) = outer_notes else { return };
        let inner_notes = self.explanation_notes.take().unwrap_or_default();
        outer_notes.rules.push(TriedRule {
            place: rule.place.clone(),
            conditions: inner_notes.conditions,
            effects: inner_notes.effects,
            verdict: verdict.map(Verdict::name),
        });
        self.explanation_notes = Some(outer_notes);
    }

    /// Finishes the notes of a test and adds them to `outer_notes`, which become current again.
    pub(super) fn note_condition(&mut self, outer_notes: Option<Notes>, test: &Test, truth: Truth) {
        let Some(mut outer_notes) = outer_notes else { return };
        let inner_notes = self.explanation_notes.take().unwrap_or_default();
        let answer = match truth {
            Truth::Yes => "yes",
            Truth::No => "no",
            Truth::Later | Truth::NeedsName => "later",
        };
        // The lookups for the explanation must not count as those of the condition.
        let tables = &self.acls.definitions.tables;
        let (why, _) = tables.watch(|| self.explain_condition(&test.condition));
        outer_notes.conditions.push(AskedCondition {
            text: test.text.clone(),
            answer,
            why: bounded(&why),
            conditions: inner_notes.conditions,
            rules: inner_notes.rules,
        });
        self.explanation_notes = Some(outer_notes);
    }

    /// Adds a description of a modifier to the current notes, if an explanation is wanted.
    pub(super) fn note_effect(&mut self, step: &Step) {
        if self.explanation_notes.is_none() {
            return;
        }
        let effect = match step {
            Step::Test(_) | Step::Endpass => return,
            Step::Set(name, value) => format!("set {name} to {:?}", value.fill_reply(self)),
            Step::LockUser(reason) => format!("lock the user: {:?}", reason.fill_reply(self)),
            Step::Log(text) => format!("log {:?}", text.fill_reply(self)),
            Step::Delay(delay) => format!("delay {}", delay.fill_reply(self)),
            Step::AddHeader(name, value) => format!(
                "add {name}: {}",
                crate::language::slots::field_text(name, value.fill_variable(self).span())
            ),
            Step::RemoveHeader(name) => format!("remove {name}"),
            Step::ChangeHeader(pattern) => pattern.describe(),
            Step::PrefixSubject(tag) => format!("prefix the subject with {}", tag.fill_reply(self)),
            Step::Label(label) => format!("label {label:?}"),
            Step::Hold(reason) => format!("hold {:?}", reason.fill_reply(self)),
            Step::Settings(text) => {
                format!("settings \"{}\"", text.lenient_value(self).unwrap_or_default())
            }
            Step::Redirect(address) => match usable_address(address.lenient_value(self)) {
                Ok(new) => format!("redirect to {}", new.text("")),
                Err(unusable) => format!("hold, because {unusable}"),
            },
            Step::Control(Control::AuthenticationResults) => {
                "control authentication-results".to_owned()
            }
            Step::Control(Control::External) => "control external".to_owned(),
            Step::Control(Control::Dkim(true)) => "control dkim on".to_owned(),
            Step::Control(Control::Dkim(false)) => "control dkim off".to_owned(),
            Step::Control(Control::Rewrite(set)) => {
                format!("control client-rewriting {:?}", set.name())
            }
            Step::Control(Control::Strict(_)) => "control strict".to_owned(),
            Step::Control(Control::EnforceSyncOff) => "control enforce-sync off".to_owned(),
            Step::Control(Control::PipeliningOff) => "control pipelining off".to_owned(),
            Step::Control(Control::Submission { .. }) => "control submission".to_owned(),
        };
        if let Some(notes) = &mut self.explanation_notes {
            notes.effects.push(effect);
        }
    }
}
