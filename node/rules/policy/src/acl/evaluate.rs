//! Runs the rules of an ACL.
//!
//! The personality of a connection names its ACL, which has a list of rules for each [`Stage`] of a
//! session. The rules run in order until one gives a [`Verdict`].
//!
//! A rule has a verb and a sequence of steps. A *condition* is tested, and ends the sequence unless
//! it holds. A *modifier* takes effect as soon as it is reached, even if a later condition fails.
//! The verb then turns the [`Truth`] of the conditions into a verdict, or leads to the next rule.
//! An [`Evaluation`] collects the verdict and all effects in a [`Decision`].
//!
//! To follow a command through this file, start at [`decide`], which runs a stage. It calls
//! `evaluate_rules`, which reaches `evaluate_rule` for the verb and `run_steps` for the steps. The
//! [`Facts`] at the end supply placeholders such as `{sender}`. Conditions are evaluated in
//! [`conditions`], and [`calls`] runs *auxiliary* ACLs, which have no stages and are called by
//! rules.
//!
//! Many branches concern a client whose host name is unknown because of a temporary DNS failure.
//! Rules that might not have run if the name were known are speculative. [`client_name`] explains
//! this, and [`waiver`] has the exception for the site's own clients. [`sources`] deals with the
//! keys that are missing from a table with a source.

mod access;
mod accounts;
mod actions;
mod analysis;
mod authors;
mod calls;
mod client_name;
mod clients;
mod conditions;
mod delegation;
mod expect;
mod header_checks;
mod inspect;
mod milters;
mod offline;
mod rates;
mod refusal;
mod restrictions;
mod sources;
mod verify;
mod waiver;
mod why;

pub use analysis::{ContentNeeds, PartReader};
pub(crate) use analysis::{
    host_lists, inspects_content, knows_settings, reachable_rules, switches_dkim,
};
pub(crate) use expect::prefetch_rates;
pub(crate) use milters::session_milters;

use std::{borrow::Cow, net::IpAddr, time::Duration};

use futures::{FutureExt, future::BoxFuture};
use ppsw_mail::{
    AddrSpec, canonical,
    local_part::without_needless_quotes,
    message::date::parse_exim_time,
    smtp::codes::{Class, Codes},
};

use super::{
    connection::{Connection, Transaction},
    context::Context,
    decision::{Decision, Edit, Stage, Submission, Verdict},
    explanation::{Explanation, Notes},
    field_change::FieldChange,
    rate_key::RateKey,
    rule::{Acl, Body, Control, Rule, Step, Test, Verb},
};
use crate::{
    language::{
        definitions::Definitions,
        filled::Filled,
        guard::Statement,
        list::{List, Subject, World},
        personality::Personality,
        slots::Domain,
        template::{Facts, Placeholder, Template},
    },
    rate::Rate,
    tables::{Misses, Tables},
};

/// Maximum delay that rules may add to one command, far below the 5 minutes that clients wait (RFC
/// 5321 §4.5.3.2).
const POLICY_DELAY_MAX: Duration = Duration::from_secs(60);

/// Maximum number of log lines of one evaluation.
const POLICY_LOG_LINES_MAX: usize = 32;

/// The result of a condition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Truth {
    Yes,
    No,
    /// Temporary failure: the command is deferred, except in `warn` rules.
    Later,
    /// It depends on the client's name, which is not available. Other conditions may still decide.
    NeedsName,
}

impl Truth {
    fn of(truth: bool) -> Self {
        if truth { Self::Yes } else { Self::No }
    }

    fn negated(self) -> Self {
        match self {
            Self::Yes => Self::No,
            Self::No => Self::Yes,
            Self::Later | Self::NeedsName => self,
        }
    }
}

/// The result of the steps of one rule.
struct StepsOutcome {
    truth: Truth,
    /// The step `endpass` was reached, so a condition that has failed refuses the command.
    endpass: bool,
}

/// The ACLs of a policy and the definitions that they use.
#[derive(Clone, Copy)]
pub(crate) struct Acls<'a> {
    pub(crate) list: &'a [Acl],
    pub(crate) definitions: &'a Definitions,
}

impl<'a> Acls<'a> {
    pub(crate) fn get(self, name: &str) -> Option<&'a Acl> {
        self.list.iter().find(|acl| acl.name == name)
    }
}

/// One run of the rules of a stage.
pub(super) struct Evaluation<'a> {
    acls: Acls<'a>,
    personality: &'a Personality,
    stage: Stage,
    connection: &'a mut Connection,
    transaction: &'a Transaction,
    context: Context<'a>,
    decision: Decision,
    /// The reason why the last verification, DNS list or auxiliary ACL refused.
    reason: Option<String>,
    /// The codes that belong to `reason`. After a refusal, the codes of the reply.
    codes: Codes,
    /// The DNS list that matched, and its TXT record.
    dns_list_hit: Option<(String, String)>,
    /// Opinions of the filters of the last condition, for explanations.
    filter_results: String,
    /// The highest spam score that a filter has given, in hundredths of a point.
    score: Option<i32>,
    /// A filter has found a virus, or may have.
    suspects_virus: bool,
    /// The recipient always accepts this sender, so spam scores do not count.
    is_accepted_sender: bool,
    /// The current rule is a `warn` rule, or is called by one, so it cannot defer.
    is_in_warn_rule: bool,
    /// The current rule, as the relay guard names it.
    statement: Statement,
    /// How many calls of auxiliary ACLs enclose the current rule.
    depth: usize,
    check_state: calls::CheckState,
    /// The rates and counter names that this run has charged, if it may be one of several.
    counters: Vec<(Rate, String)>,
    /// Notes for an explanation, if one was requested.
    explanation_notes: Option<Notes>,
}

/// Runs the rules that the connection's personality has for a stage.
pub(crate) async fn run(
    acls: Acls<'_>,
    stage: Stage,
    connection: &mut Connection,
    transaction: &Transaction,
    context: Context<'_>,
) -> Decision {
    let personality = acls.definitions.personality(connection.ends());
    let (decision, _notes) =
        decide(acls, personality, stage, connection, transaction, context, None).await;
    decision
}

/// Like [`run`], but also reports each rule that was tried.
pub(crate) async fn explain(
    acls: Acls<'_>,
    stage: Stage,
    connection: &mut Connection,
    transaction: &Transaction,
    context: Context<'_>,
) -> (Decision, Explanation) {
    let personality = acls.definitions.personality(connection.ends());
    let notes = Some(Notes::default());
    let (decision, notes) =
        decide(acls, personality, stage, connection, transaction, context, notes).await;
    let rules = notes.map(|notes| notes.rules).unwrap_or_default();
    (decision, Explanation { stage, acl: personality.acl.clone(), rules })
}

/// Runs the rules of a stage, and then applies the user's own choices to what they accept. If
/// `notes` are given, they are returned with the rules that were tried.
async fn decide(
    acls: Acls<'_>,
    personality: &Personality,
    stage: Stage,
    connection: &mut Connection,
    transaction: &Transaction,
    context: Context<'_>,
    notes: Option<Notes>,
) -> (Decision, Option<Notes>) {
    let rules = match acls.get(&personality.acl).map(|acl| &acl.body) {
        Some(Body::Stages(stages)) => stages.get(&stage),
        // Loading the policy refuses such personalities. If one gets here, nothing is accepted.
        Some(Body::Rules(_)) | None => return (default_refusal(), notes),
    };
    // A user's choices are the settings on the recipient's spam page, and the limits of the
    // application password with which the sender has logged in.
    let has_user_choices = accounts::may_apply(acls, personality, stage, connection, transaction);
    // During a DNS failure, a submission client may pass the early stages without a host name,
    // because it could otherwise never reach `AUTH`. If it then sends `MAIL` without having logged
    // in, it gets the deferral that it was spared.
    let must_still_authenticate = connection.must_still_authenticate
        && stage == Stage::Mail
        && connection.authenticated.is_none();
    let has_work = rules.is_some() || has_user_choices || must_still_authenticate;
    // The decision is already known if there is nothing to evaluate, or if an earlier stage has
    // chosen to discard the message.
    if let Some(decision) = calls::begin_stage(stage, has_work, &mut connection.pending_actions) {
        return (decision, notes);
    }

    let mut evaluation = Evaluation {
        explanation_notes: notes,
        ..Evaluation::new(acls, personality, stage, connection, transaction, context)
    };
    evaluation.resume_pending_actions();
    // Boxed, so that other mail does not pay for the size of these futures.
    if has_user_choices && stage == Stage::Data {
        evaluation.is_accepted_sender = Box::pin(evaluation.accepts_sender()).await;
    }
    let verdict = match rules {
        _ if must_still_authenticate => Some(evaluation.defer_for_client_name()),
        Some(rules) if acls.definitions.tables.has_sources() => {
            Box::pin(evaluation.stage_with_sources(rules)).await
        }
        Some(rules) => evaluation.evaluate_rules(rules).await,
        // A stage without rules accepts, except that recipients need a rule that accepts them.
        None if stage == Stage::Rcpt => None,
        None => Some(Verdict::Accept),
    };
    let mut verdict = evaluation.stage_verdict(verdict);
    if has_user_choices && verdict == Verdict::Accept && !context.is_simulation {
        verdict = Box::pin(evaluation.personal_verdict()).await;
    }
    evaluation.finish(verdict)
}

fn default_refusal() -> Decision {
    Decision { verdict: Verdict::Deny(refusal::PROHIBITED.to_owned()), ..Decision::default() }
}

impl<'a> Evaluation<'a> {
    pub(super) fn new(
        acls: Acls<'a>,
        personality: &'a Personality,
        stage: Stage,
        connection: &'a mut Connection,
        transaction: &'a Transaction,
        context: Context<'a>,
    ) -> Self {
        Self {
            acls,
            personality,
            stage,
            connection,
            transaction,
            context,
            decision: Decision::default(),
            reason: None,
            codes: Codes::default(),
            dns_list_hit: None,
            filter_results: String::new(),
            score: None,
            suspects_virus: false,
            counters: Vec::new(),
            is_accepted_sender: false,
            is_in_warn_rule: false,
            statement: Statement::default(),
            depth: 0,
            check_state: calls::CheckState::default(),
            explanation_notes: None,
        }
    }
}

impl Evaluation<'_> {
    /// Completes the decision, and returns it with the notes for an explanation.
    fn finish(self, verdict: Verdict) -> (Decision, Option<Notes>) {
        let mut decision = self.decision;
        decision.score = self.score;
        decision.suspects_virus = self.suspects_virus;
        // The `data` rules may run once for each group of recipients with the same settings. The
        // delays of these runs must not add up, or the client could time out on every attempt.
        if let Some(earlier) = &self.transaction.earlier_acl_runs {
            decision.delay = earlier.remaining_delay(decision.delay);
        }
        if !matches!(verdict, Verdict::Accept | Verdict::Discard) {
            decision.codes = self.codes;
        }
        decision.verdict = verdict;
        (decision, self.explanation_notes)
    }

    /// Returns the verdict of the first rule that decides, if any does.
    fn evaluate_rules<'b>(&'b mut self, rules: &'b [Rule]) -> BoxFuture<'b, Option<Verdict>> {
        async move {
            let mut earlier_misses = Misses::default();
            for rule in rules {
                let outer_notes = self.begin_note();
                let was_in_warn_rule = self.is_in_warn_rule;
                self.is_in_warn_rule |= rule.verb == Verb::Warn;
                let statement = Statement { line: rule.place.line, is_open: rule.is_open };
                let caller = std::mem::replace(&mut self.statement, statement);
                let verdict = if self.tables().has_sources() {
                    Box::pin(self.rule_with_sources(rule, &mut earlier_misses)).await
                } else if self.lacks_client_name() {
                    // Boxed, so that other clients do not pay for the size of this future.
                    Box::pin(self.rule_without_name(rule)).await
                } else {
                    self.evaluate_rule(rule).await
                };
                self.is_in_warn_rule = was_in_warn_rule;
                self.statement = caller;
                if self.depth == 0 && verdict == Some(Verdict::Accept) {
                    self.decision.accepted_by = statement;
                }
                self.track_no_name_assumption(rule);
                self.note_rule(outer_notes, rule, verdict.as_ref());
                self.record_rule(rule, verdict.as_ref());
                if verdict.is_some() {
                    return verdict;
                }
            }
            earlier_misses.pass_on();
            None
        }
        .boxed()
    }

    /// Returns the verdict of one rule, or `None` if the next rule must run.
    async fn evaluate_rule(&mut self, rule: &Rule) -> Option<Verdict> {
        self.reason = None;
        self.codes = Codes::default();
        self.check_state.closes_connection = false;

        let StepsOutcome { truth, endpass } = self.run_steps(rule).await;
        // An ACL that one of the conditions called has discarded the message. No truth value can
        // express that, so it arrives as a flag and overrides this rule's verb.
        if self.check_state.discards {
            return Some(Verdict::Discard);
        }
        match (rule.verb, truth) {
            // Boxed, so that other rules do not pay for the size of this future.
            (Verb::Check, Truth::Yes) => Box::pin(self.evaluate_check_rule(rule)).await,
            (Verb::Warn, _) | (Verb::Require, Truth::Yes) => None,
            (_, Truth::NeedsName) => Box::pin(self.verdict_without_name(rule)).await,
            (_, Truth::Later) => Some(Verdict::Defer(self.refusal_text(None, Class::Later))),
            (Verb::Accept, Truth::Yes) => {
                if self.stage == Stage::Connect && self.depth == 0 {
                    self.decision.banner = rule.message.as_ref().map(|text| text.fill_reply(self));
                }
                Some(Verdict::Accept)
            }
            (Verb::Discard, Truth::Yes) => Some(self.discard()),
            (Verb::Accept | Verb::Discard, Truth::No) if endpass => {
                Some(Verdict::Deny(self.refusal_text(Some(rule), Class::Never)))
            }
            (Verb::Deny, Truth::Yes) | (Verb::Require, Truth::No) => {
                Some(Verdict::Deny(self.refusal_text(Some(rule), Class::Never)))
            }
            (Verb::Drop, Truth::Yes) => {
                Some(Verdict::Drop(self.refusal_text(Some(rule), Class::Never)))
            }
            (Verb::Defer, Truth::Yes) => {
                Some(Verdict::Defer(self.refusal_text(Some(rule), Class::Later)))
            }
            (_, Truth::No) => None,
        }
    }

    /// Tests the conditions of a rule and applies its modifiers, until a step ends the sequence.
    async fn run_steps(&mut self, rule: &Rule) -> StepsOutcome {
        let mut endpass = false;
        let mut needs_name = false;
        let mut truth = Truth::Yes;
        let mut misses = Misses::default();
        for step in &rule.steps {
            match step {
                Step::Test(test) if self.tables().has_sources() => {
                    truth = Box::pin(self.test_with_sources(rule, test, &mut misses)).await;
                }
                Step::Test(test) if self.has_fast_path(test) => {
                    truth =
                        Truth::of(self.evaluate_simple_condition(&test.condition) != test.negated);
                }
                Step::Test(test) => truth = self.evaluate_test(test).await,
                // No modifier may take effect while an earlier condition is undecided.
                _ if needs_name => break,
                Step::Endpass => endpass = true,
                step => self.apply_modifier(rule, step),
            }
            // A condition that needs the missing name does not end the loop. If a later condition
            // is false, the rule fails whatever the name is, and we avoid a needless deferral.
            needs_name |= truth == Truth::NeedsName;
            if matches!(truth, Truth::No | Truth::Later) || self.check_state.discards {
                break;
            }
        }
        if needs_name && truth == Truth::Yes {
            truth = Truth::NeedsName;
        }
        misses.pass_on();
        StepsOutcome { truth, endpass }
    }

    /// Whether a test can do without `evaluate_test`, which allocates. An explanation cannot,
    /// because only that method takes notes.
    fn has_fast_path(&self, test: &Test) -> bool {
        self.explanation_notes.is_none() && self.is_simple(test)
    }

    /// Whether `evaluate_simple_condition` gives the result of a test.
    fn is_simple(&self, test: &Test) -> bool {
        !self.lacks_client_name() && test.is_plain && self.guessed_fact(test).is_none()
    }

    fn apply_modifier(&mut self, rule: &Rule, step: &Step) {
        self.note_effect(step);
        match step {
            Step::Test(_) | Step::Endpass => {}
            Step::Set(name, value) => {
                let key = RateKey::of_value(value, self);
                let value = value.fill_variable(self);
                self.connection.variables.set(name.to_string(), value, key);
                self.mark_state_if_speculative();
            }
            Step::Log(text) => {
                let text = text.fill_reply(self);
                if self.decision.log.len() < POLICY_LOG_LINES_MAX {
                    self.decision.log.push(text);
                }
            }
            // The rule has run without the client's host name, and might not have matched with it.
            Step::LockUser(_) if self.check_state.waiver.is_used => {}
            // An earlier rule might have accepted, if its table were loaded.
            Step::LockUser(_) if self.check_state.has_skipped_rule => {}
            Step::LockUser(reason) => self.decision.lock_user = Some(reason.fill_reply(self)),
            Step::Delay(delay) => {
                let text = delay.fill_reply(self);
                let delay = parse_exim_time(&text).unwrap_or_default();
                let sum = self.decision.delay.saturating_add(delay);
                self.decision.delay = sum.min(POLICY_DELAY_MAX);
            }
            Step::AddHeader(name, value) => {
                let name = name.to_string();
                let value =
                    crate::language::slots::field_text(&name, value.fill_variable(self).span());
                self.add_edit(Edit::AddField { name, value });
            }
            Step::RemoveHeader(name) => {
                self.add_edit(Edit::RemoveFields { name: name.to_string() });
            }
            Step::ChangeHeader(pattern) => {
                self.add_edit(Edit::ChangeFields(FieldChange::Matching(pattern.clone())));
            }
            Step::PrefixSubject(tag) => {
                self.add_edit(Edit::ChangeFields(FieldChange::PrefixSubject(tag.fill_reply(self))));
            }
            Step::Label(label) => self.schedule_edit(&Edit::Label(label.to_string())),
            Step::Hold(reason) => {
                let reason = reason.fill_reply(self);
                let score = self.score;
                let is_spam = self.is_about_spam(rule);
                self.add_edit(Edit::Hold { reason, score, recheck: None, is_spam });
            }
            Step::Redirect(address) => {
                let edit = self.new_recipient(address.lenient_value(self), Edit::Redirect);
                self.add_edit(edit);
            }
            Step::Settings(text) => {
                self.decision.recipient_settings = text.lenient_value(self).unwrap_or_default();
                self.mark_state_if_speculative();
            }
            Step::Control(control) => self.apply_control(rule, step, control),
        }
    }

    /// Applies the modifier `control`, which is `step` of `rule`.
    fn apply_control(&mut self, rule: &Rule, step: &Step, control: &Control) {
        match control {
            Control::AuthenticationResults => self.add_edit(Edit::AuthenticationResults),
            Control::External => self.connection.is_external = true,
            Control::Dkim(on) => self.switch_dkim(rule, step, *on),
            Control::Rewrite(set) => self.decision.rewriting = set.clone(),
            Control::Strict(withdrawn) => {
                for tolerance in withdrawn {
                    self.connection.strictness.withdraw(*tolerance);
                }
            }
            Control::EnforceSyncOff => self.decision.enforce_sync_off = true,
            Control::PipeliningOff => self.decision.pipelining_off = true,
            Control::Submission { sender_retain, domain } => {
                let domain = domain.as_ref().map(|domain| self.submission_domain(domain));
                let sender_retain = *sender_retain;
                self.decision.submission = Some(Submission { sender_retain, domain });
            }
        }
    }

    /// Fills in the domain of `control="submission"`. The default is `qualify_domain`.
    fn submission_domain(&self, template: &Template<Domain>) -> String {
        match template.value(self) {
            Some(Ok(Domain(domain))) if !domain.is_empty() => domain,
            _ => self.acls.definitions.options.qualify_domain.clone(),
        }
    }

    fn evaluate_test<'b>(&'b mut self, test: &'b Test) -> BoxFuture<'b, Truth> {
        async move {
            let outer_notes = self.begin_note();
            // An offline evaluation has to guess the facts that it does not know.
            let truth = match self.guessed_fact(test) {
                Some(fact) => Box::pin(self.guess(&test.condition, fact)).await,
                None => self.evaluate_condition(&test.condition).await,
            };
            let truth = if test.negated { truth.negated() } else { truth };
            self.note_condition(outer_notes, test, truth);
            truth
        }
        .boxed()
    }

    fn client_subject(&self) -> Subject<'_> {
        let connection = &*self.connection;
        let name = connection.client_name.as_deref();
        Subject::Host(connection.client.ip(), name, Some(connection.server.ip()))
    }

    fn is_in_list(&self, list: &List, subject: Subject<'_>) -> bool {
        list.holds(subject, &self.template_context())
    }

    fn template_context(&self) -> World<'_> {
        self.acls.definitions.world(self)
    }

    /// Whether the table `addrparams` switches on a flag for an address.
    fn address_has_flag(&self, address: IpAddr, name: &str) -> bool {
        self.acls.definitions.personalities.has_flag(address, name)
    }

    /// Returns the local part and the domain of the recipient that is being decided.
    fn recipient(&self) -> Option<(&str, &str)> {
        let recipient = self.transaction.recipient.as_deref()?;
        match AddrSpec::new(recipient).parts() {
            Some(parts) => Some(parts),
            // Only the address `postmaster` may lack a domain (RFC 5321 §4.1.1.3).
            None => Some((recipient, &self.acls.definitions.options.qualify_domain)),
        }
    }
}

impl Facts for Evaluation<'_> {
    fn placeholder(&self, field: Placeholder) -> Cow<'_, str> {
        let connection = &*self.connection;
        let (sender_local, sender_domain) = AddrSpec::new(&self.transaction.sender).parts_or("");
        let (local, domain) = self.recipient().unwrap_or(("", ""));
        match field {
            Placeholder::Domain => canonical(domain),
            Placeholder::LocalPart => without_needless_quotes(local),
            Placeholder::Address => {
                let address = self.transaction.recipient.as_deref().unwrap_or("");
                AddrSpec::new(address).without_needless_quotes()
            }
            Placeholder::Prefix | Placeholder::Suffix => Cow::Borrowed(""),
            Placeholder::QualifyDomain => (&*self.acls.definitions.options.qualify_domain).into(),
            Placeholder::Sender => {
                AddrSpec::new(&self.transaction.sender).without_needless_quotes()
            }
            Placeholder::SenderDomain => canonical(sender_domain),
            Placeholder::SenderLocalPart => without_needless_quotes(sender_local),
            Placeholder::Helo => connection.helo.as_deref().unwrap_or("").into(),
            Placeholder::Client => connection.client.ip().to_canonical().to_string().into(),
            Placeholder::ClientName => connection.client_name.as_deref().unwrap_or("").into(),
            Placeholder::Server => connection.server.ip().to_canonical().to_string().into(),
            Placeholder::User => connection.authenticated.as_deref().unwrap_or("").into(),
            Placeholder::Author => self.author().into(),
            Placeholder::AuthorDomain => AddrSpec::new(self.author()).canonical_domain(),
            Placeholder::TlsPeer => {
                connection.verified_certificate().map_or("", |own| &own.subject).into()
            }
            Placeholder::Name => (&*self.personality.name).into(),
            Placeholder::Reason => self.reason.as_deref().unwrap_or("").into(),
            Placeholder::DnsList => self.dns_list_hit.as_ref().map_or("", |(zone, _)| zone).into(),
            Placeholder::DnsText => self.dns_list_hit.as_ref().map_or("", |(_, text)| text).into(),
        }
    }

    fn variable(&self, name: &str) -> Option<&Filled> {
        self.connection.variables.value(name)
    }

    fn parameter(&self, name: &str) -> Option<&str> {
        self.acls.definitions.personalities.parameter(self.connection.server.ip(), name)
    }

    fn setting(&self, name: &str) -> Option<&Filled> {
        self.transaction.settings.value(name)
    }

    fn tables(&self) -> &Tables {
        &self.acls.definitions.tables
    }

    /// Notes whether a table lookup has found the recipient itself.
    ///
    /// A local part such as `user%b` may be a route to another domain, or just the name of a
    /// mailbox. The caller tells them apart by whether the policy lists it.
    fn found_entry(&self, key: &str) {
        if let Some(listing) = self.context.listing
            && let Some((local, domain)) = self.recipient()
        {
            listing.note(key, local, domain, false);
        }
    }
}
