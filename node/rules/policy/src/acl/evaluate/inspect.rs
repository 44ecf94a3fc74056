//! Conditions and modifiers that concern the content of a message.
//!
//! An auxiliary ACL may run in a stage that has no message. Conditions that look for something
//! then find nothing, whereas `passes` defers, because no filter has approved the message.

use std::sync::Arc;

use regex::Regex;

use super::{Evaluation, Truth};
use crate::{
    acl::{
        check::{Check, Checks, FilterResult},
        condition::ScoreLimit,
        content::{Content, matching_attachment},
        decision::{Edit, Stage, Verdict},
    },
    clients::ClientEvent,
    language::{filter::Filter, source::hundredths},
};

/// Longest text of a message that a reply quotes.
const REASON_CHARS_MAX: usize = 200;

impl Evaluation<'_> {
    /// Whether a check such as SPF or DMARC has one of the results in `words`.
    pub(super) async fn evaluate_check(&mut self, check: Check, words: &[&'static str]) -> Truth {
        // An auxiliary ACL may run in a stage without a message.
        let Some(checks) = self.transaction.content_checks.clone() else { return Truth::No };
        let finding = checks.finding(check).await;
        self.reason = if finding.why.is_empty() { None } else { Some(finding.why) };
        Truth::of(words.iter().any(|word| finding.result_keywords.contains(word)))
    }

    /// Whether a condition on the header or the parts holds. The reason says what was found.
    pub(super) fn content_matches(&mut self, content: &Content) -> Truth {
        let Some(checks) = self.transaction.content_checks.clone() else { return Truth::No };
        let found = match content {
            Content::Header { name, text, single } => {
                matching_field(&*checks, name, text.as_ref(), *single)
            }
            Content::Attachments(globs) => matching_attachment(checks.parts(), globs),
            Content::BrokenMime => checks.parts().fault.map(str::to_owned),
        };
        let truth = Truth::of(found.is_some());
        self.reason = found.map(|found| found.chars().take(REASON_CHARS_MAX).collect());
        truth
    }

    /// Whether all filters accept the message. Otherwise, the reason and the codes are those of the
    /// first one that refuses.
    pub(super) async fn passes_filters(&mut self, filters: &[Arc<Filter>]) -> Truth {
        self.filter_results.clear();
        for filter in filters {
            let Some(filter_result) = self.run_filter(filter).await else { return Truth::Later };
            match filter_result.verdict {
                Verdict::Accept => {}
                Verdict::Discard => self.add_edit(Edit::Discard),
                Verdict::Deny(text) | Verdict::Drop(text) => {
                    self.reason = Some(text);
                    self.codes = filter_result.codes;
                    return Truth::No;
                }
                Verdict::Defer(text) => {
                    self.reason = Some(text);
                    self.codes = filter_result.codes;
                    return Truth::Later;
                }
            }
            for edit in filter_result.edits {
                self.add_edit(edit);
            }
        }
        self.reason = Some(self.filter_results.clone());
        Truth::Yes
    }

    /// Whether the result of any filter satisfies `property`. If none does, but a filter has
    /// deferred the message without checking it, the result is `Later`.
    pub(super) async fn any_filter_has(
        &mut self,
        filters: &[Arc<Filter>],
        property: impl Fn(&FilterResult) -> bool + Send,
    ) -> Truth {
        self.filter_results.clear();
        let mut truth = Truth::No;
        for filter in filters {
            let Some(filter_result) = self.run_filter(filter).await else { return Truth::No };
            if property(&filter_result) {
                self.reason = Some(filter_result.why);
                return Truth::Yes;
            }
            if !filter_result.checked {
                if matches!(filter_result.verdict, Verdict::Defer(_)) {
                    truth = Truth::Later;
                }
                // A message that must not pass unchecked is held.
                for edit in filter_result.edits {
                    self.add_edit(edit);
                }
            }
        }
        self.reason = Some(self.filter_results.clone());
        truth
    }

    /// Whether any filter gives a spam score above the limit. An invalid limit is never exceeded.
    pub(super) async fn evaluate_score_over(
        &mut self,
        limit: &ScoreLimit,
        filters: &[Arc<Filter>],
    ) -> Truth {
        let limit = match self.score_limit(limit) {
            Ok(limit) => limit,
            Err(explanation) => {
                self.filter_results = explanation;
                return Truth::No;
            }
        };
        let truth = self.any_filter_has(filters, |result| result.score > Some(limit)).await;
        if truth == Truth::Yes {
            self.decision.bad_mail.get_or_insert(ClientEvent::Spam);
        }
        truth
    }

    /// Returns a spam score limit in hundredths of a point, or an explanation if its template does
    /// not expand to a score for the current recipients.
    fn score_limit(&self, limit: &ScoreLimit) -> Result<i32, String> {
        let text = match limit {
            ScoreLimit::Fixed(score) => return Ok(*score),
            ScoreLimit::Text(text) => text.fill(self).unwrap_or_default(),
        };
        let score = text.trim().parse().ok().and_then(hundredths);
        score.ok_or_else(|| format!("the recipient's limit {text:?} is not a score"))
    }

    /// Returns the result of a filter, and records its score and findings. Returns `None` if
    /// this stage has no message, which can happen in an auxiliary ACL.
    async fn run_filter(&mut self, filter: &Arc<Filter>) -> Option<FilterResult> {
        let checks = self.transaction.content_checks.clone();
        let Some(checks) = checks else {
            self.reason = Some(format!("{} has no message to check in this stage", filter.name));
            return None;
        };
        let mut filter_result = checks.filter_result(filter, &self.decision.edits).await;
        // The recipient's personal spam settings may soften the result.
        self.apply_choices(&mut filter_result);
        self.record_filter_findings(&filter_result);
        Some(filter_result)
    }

    fn record_filter_findings(&mut self, filter_result: &FilterResult) {
        self.score = self.score.max(filter_result.score);
        self.decision.filtered |= filter_result.checked;
        if filter_result.found_malware {
            self.decision.bad_mail = Some(ClientEvent::Infected);
        } else if filter_result.found_spam {
            self.decision.bad_mail.get_or_insert(ClientEvent::Spam);
        }
        let separator = if self.filter_results.is_empty() { "" } else { "; " };
        self.filter_results += &format!("{separator}{}", filter_result.why);
    }

    /// Records a change to the message, but only in the `data` stage. A change that takes the
    /// message from a recipient is withheld if it depends on an unavailable client name.
    pub(super) fn add_edit(&mut self, edit: Edit) {
        let loses_recipient = edit.diverts() || matches!(edit, Edit::RemoveRecipient(_));
        if self.stage == Stage::Data && !(loses_recipient && self.must_withhold_action()) {
            self.decision.edits.push(edit);
        }
    }
}

/// Returns the first field with this name that matches the pattern, if one is given.
fn matching_field(
    checks: &dyn Checks,
    name: &str,
    pattern: Option<&Regex>,
    must_be_single: bool,
) -> Option<String> {
    let fields = checks.fields(name);
    // A broken header may hide further fields with this name.
    if must_be_single && (fields.len() != 1 || checks.is_header_broken()) {
        return None;
    }
    let value = match pattern {
        Some(regex) => fields.iter().find(|value| regex.is_match(value))?,
        None => fields.first()?,
    };
    Some(format!("{name}: {value}"))
}
