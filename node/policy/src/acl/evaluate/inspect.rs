//! Conditions and modifiers that concern the content of a message.
//!
//! The methods of `Evaluation` run for each message. The free functions analyse the rules without
//! running them, so that a session collects only the content that its ACL can ask for.

use std::sync::Arc;

use ppsw_mail::message::MimeScan;

use super::{Acls, Evaluation, Truth};
use crate::{
    acl::{
        access::source::Source,
        check::{Check, FilterResult},
        condition::{self, Condition, ListSubject, ScoreLimit},
        content::{Content, matching_attachment},
        decision::{Edit, STAGES, Stage, Verdict},
        rule::{Body, Control, Rule, Step, Test},
    },
    clients::ClientEvent,
    language::{
        filter::{Filter, Protocol},
        list::List,
        source::hundredths,
    },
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
                let fields = checks.fields(name);
                if *single && (fields.len() != 1 || checks.is_header_broken()) {
                    None
                } else {
                    let value = match text {
                        Some(regex) => fields.iter().find(|value| regex.is_match(value)),
                        None => fields.first(),
                    };
                    value.map(|value| format!("{name}: {value}"))
                }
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
            let Some(filter_result) = self.filter_result(filter).await else { return Truth::Later };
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
            let Some(filter_result) = self.filter_result(filter).await else { return Truth::No };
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

    /// Returns a spam score limit in hundredths of a point, or `None` if its template does not
    /// expand to a score for the current recipients.
    pub(super) fn score_limit(&mut self, limit: &ScoreLimit) -> Option<i32> {
        self.filter_results.clear();
        let text = match limit {
            ScoreLimit::Fixed(score) => return Some(*score),
            ScoreLimit::Text(text) => text.fill(self).unwrap_or_default(),
        };
        let score = text.trim().parse().ok().and_then(hundredths);
        if score.is_none() {
            self.filter_results = format!("the recipient's limit {text:?} is not a score");
        }
        score
    }

    /// Returns the result of a filter, and records its score and findings. Returns `None` if
    /// this stage has no message, which can happen in an auxiliary ACL.
    async fn filter_result(&mut self, filter: &Arc<Filter>) -> Option<FilterResult> {
        let checks = self.transaction.content_checks.clone();
        let Some(checks) = checks else {
            self.reason = Some(format!("{} has no message to check in this stage", filter.name));
            return None;
        };
        let mut filter_result = checks.filter_result(filter, &self.decision.edits).await;
        // The recipient's personal spam settings may soften the result.
        self.apply_choices(&mut filter_result);
        self.score = self.score.max(filter_result.score);
        self.decision.filtered |= filter_result.checked;
        if filter_result.found_malware {
            self.decision.bad_mail = Some(ClientEvent::Infected);
        } else if filter_result.found_spam {
            self.decision.bad_mail.get_or_insert(ClientEvent::Spam);
        }
        let separator = if self.filter_results.is_empty() { "" } else { "; " };
        self.filter_results += &format!("{separator}{}", filter_result.why);
        Some(filter_result)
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

/// Returns the content that the rules of the `data` stage need, or `None` if they neither read nor
/// change the message.
pub(crate) fn inspects_content(acls: Acls<'_>, acl: &str) -> Option<ContentNeeds> {
    let mut collector = NeedsCollector::default();
    let rules = reachable_rules(acls, acl, Stage::Data);
    for step in rules.iter().flat_map(|rule| &rule.steps) {
        match step {
            Step::AddHeader(..)
            | Step::RemoveHeader(_)
            | Step::ChangeHeader(_)
            | Step::PrefixSubject(_)
            | Step::Label(_)
            | Step::Hold(_)
            | Step::Redirect(_) => collector.uses_content = true,
            Step::Control(Control::AuthenticationResults) => {
                collector.uses_content = true;
                collector.needs.sender_authentication = true;
            }
            Step::Test(test) => collector.add(test),
            _ => {}
        }
    }

    for check in rules.iter().filter_map(|rule| rule.check.as_deref()) {
        // Any action may change the message.
        collector.uses_content = true;
        if let Source::Content(tables) = &check.source {
            collector.needs.raw_header = true;
            collector.needs.parts |= tables.reads_parts();
            collector.needs.body |= tables.body.is_some();
        }
    }

    // A sender on a user's allowlist counts only if the message is not forged.
    collector.needs.sender_authentication |= acls.definitions.offers_spam_page(acl)
        && collector.needs.filters.iter().any(|filter| gives_scores(filter));
    if collector.uses_content { Some(collector.needs) } else { None }
}

fn gives_scores(filter: &Filter) -> bool {
    matches!(filter.protocol, Protocol::Rspamd | Protocol::Spamd)
}

/// Whether any rule of the `rcpt` stage can assign personal settings to a recipient.
pub(crate) fn knows_settings(acls: Acls<'_>, acl: &str) -> bool {
    reachable_steps(acls, acl, Stage::Rcpt).any(|step| matches!(step, Step::Settings(_)))
}

/// Whether any rule of an ACL switches signing on or off.
pub(crate) fn switches_dkim(acls: Acls<'_>, acl: &str) -> bool {
    let mut steps = STAGES.iter().flat_map(|(_, stage)| reachable_steps(acls, acl, *stage));
    steps.any(|step| matches!(step, Step::Control(Control::Dkim(_))))
}

/// Returns the lists in which the rules of an ACL look for the client.
pub(crate) fn host_lists<'a>(acls: Acls<'a>, acl: &str) -> Vec<&'a List> {
    let rules = STAGES.iter().flat_map(|(_, stage)| reachable_rules(acls, acl, *stage));
    let mut lists = Vec::new();
    for test in rules.flat_map(Rule::all_tests) {
        if let Condition::InList(ListSubject::Client, list) = &test.condition {
            lists.push(list);
        }
    }
    lists
}

/// Returns the steps of all rules that may run in a stage, also in auxiliary ACLs.
fn reachable_steps<'a>(
    acls: Acls<'a>,
    acl: &str,
    stage: Stage,
) -> impl Iterator<Item = &'a Step> + use<'a> {
    reachable_rules(acls, acl, stage).into_iter().flat_map(|rule| &rule.steps)
}

/// Returns all rules that may run in a stage, also in auxiliary ACLs.
pub(crate) fn reachable_rules<'a>(acls: Acls<'a>, acl: &str, stage: Stage) -> Vec<&'a Rule> {
    let Some(Body::Stages(stages)) = acls.get(acl).map(|acl| &acl.body) else { return Vec::new() };
    let mut called_acls = Vec::new();
    let mut is_acl_visited = vec![false; acls.list.len()];
    let mut pending: Vec<&Rule> = stages.get(&stage).into_iter().flatten().collect();
    let mut reachable = Vec::new();
    while let Some(rule) = pending.pop() {
        for step in &rule.steps {
            if let Step::Test(test) = step {
                condition::collect_called_acls(test, &mut called_acls);
            }
        }
        called_acls.extend(rule.check.iter().flat_map(|check| &check.called_acls));
        reachable.push(rule);
        for index in called_acls.drain(..) {
            if is_acl_visited[index] {
                continue;
            }
            is_acl_visited[index] = true;
            if let Body::Rules(inner) = &acls.list[index].body {
                pending.extend(inner);
            }
        }
    }
    reachable
}

/// The facts that rules need about the content of a message.
#[derive(Clone, Debug, Default)]
pub struct ContentNeeds {
    /// The filters that the rules may call.
    pub filters: Vec<Arc<Filter>>,
    /// The types and names of the MIME parts.
    pub parts: bool,
    /// The header fields as written, including our `Received` field. If `parts` is set, this also
    /// covers the fields of each MIME part.
    pub raw_header: bool,
    /// The first lines of the body of each part.
    pub body: bool,
    /// The results of SPF, DKIM or DMARC.
    pub sender_authentication: bool,
}

/// Begins to read the parts of the message that has this header.
pub type PartReader = fn(&[u8]) -> MimeScan;

impl ContentNeeds {
    /// Returns the function that begins to read the parts of a message, if rules need them.
    #[must_use]
    pub fn part_reader(&self) -> Option<PartReader> {
        if !self.parts {
            return None;
        }
        let reader: PartReader = if self.body {
            MimeScan::with_bodies
        } else if self.raw_header {
            MimeScan::with_fields
        } else {
            MimeScan::new
        };
        Some(reader)
    }
}

/// Accumulates the needs of the rules that [`inspects_content`] visits.
#[derive(Default)]
struct NeedsCollector {
    /// Whether any rule reads or changes the message.
    uses_content: bool,
    needs: ContentNeeds,
}

impl NeedsCollector {
    fn add(&mut self, test: &Test) {
        match &test.condition {
            Condition::Checked(..) => {
                self.uses_content = true;
                self.needs.sender_authentication = true;
            }
            Condition::Content(content) => {
                self.uses_content = true;
                self.needs.parts |= content.needs_parts();
            }
            Condition::Passes(filters)
            | Condition::Malware(filters)
            | Condition::ScoreOver(_, filters) => {
                self.uses_content = true;
                for filter in filters {
                    let collected = &mut self.needs.filters;
                    if !collected.iter().any(|other| other.name == filter.name) {
                        collected.push(Arc::clone(filter));
                    }
                }
            }
            Condition::Any(tests) | Condition::All(tests) => {
                for test in tests {
                    self.add(test);
                }
            }
            _ => {}
        }
    }
}
