//! Analyses the rules of an ACL without running them, so that a session collects only the content
//! and the facts that they can ask for.

use std::sync::Arc;

use ppsw_mail::message::MimeScan;

use super::Acls;
use crate::{
    acl::{
        access::source::Source,
        condition::{self, Condition, ListSubject},
        decision::{STAGES, Stage},
        rule::{Body, Control, Rule, Step, Test},
    },
    language::{
        filter::{Filter, Protocol},
        list::List,
    },
};

/// Returns the content that the rules of the `data` stage need, or `None` if they neither read nor
/// change the message.
pub(crate) fn inspects_content(acls: Acls<'_>, acl: &str) -> Option<ContentNeeds> {
    let mut collector = NeedsCollector::default();
    let rules = reachable_rules(acls, acl, Stage::Data);
    for step in rules.iter().flat_map(|rule| &rule.steps) {
        collector.add_step(step);
    }

    for check in rules.iter().filter_map(|rule| rule.check.as_deref()) {
        collector.add_check_source(&check.source);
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
    fn add_step(&mut self, step: &Step) {
        match step {
            Step::AddHeader(..)
            | Step::RemoveHeader(_)
            | Step::ChangeHeader(_)
            | Step::PrefixSubject(_)
            | Step::Label(_)
            | Step::Hold(_)
            | Step::Redirect(_) => self.uses_content = true,
            Step::Control(Control::AuthenticationResults) => {
                self.uses_content = true;
                self.needs.sender_authentication = true;
            }
            Step::Test(test) => self.add_test(test),
            _ => {}
        }
    }

    fn add_check_source(&mut self, source: &Source) {
        // Any action may change the message.
        self.uses_content = true;
        if let Source::Content(tables) = source {
            self.needs.raw_header = true;
            self.needs.parts |= tables.reads_parts();
            self.needs.body |= tables.body.is_some();
        }
    }

    fn add_test(&mut self, test: &Test) {
        match &test.condition {
            Condition::Checked(..) => {
                self.uses_content = true;
                self.needs.sender_authentication = true;
            }
            Condition::AuthorIsUser { on_behalf: true } => {
                self.uses_content = true;
                self.needs.parts = true;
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
                    self.add_test(test);
                }
            }
            _ => {}
        }
    }
}
