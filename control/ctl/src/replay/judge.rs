//! Decides whether a policy would change the result of a record.
//!
//! A log omits many *facts* that rules can ask about, such as the answer of a DNS list, so the
//! simulator has to *guess* them. The first evaluation uses harmless defaults. If its result
//! differs from the log, other combinations of guesses are tried. If one of them reproduces the
//! log, the record is said to depend on that fact. Only a difference that remains is a change.
//!
//! Suppose the log shows a client that was "blocked using" a DNS list. By default no client is
//! listed, so the policy accepts it. With the opposite guess, a policy that asks such a list
//! refuses it, and the record depends on DNS lists. A policy that asks none accepts the client
//! under every guess, and that is reported as a change.
//!
//! The simulator holds the state of the search. `begin` says which facts may vary, `advance`
//! selects the next combination, and `changed` lists the facts that did not have their defaults in
//! the last evaluation, in the order in which the rules asked about them.

use ppsw_mail::{AddrSpec, smtp::reply::Reply};
use ppsw_policy::{
    Enhanced, Stage,
    offline::{Envelope, Fate, Recipient, SimulationResult, Simulator, Unknown, Unknowns},
    route::Target,
};

use super::{
    compare::{self, Change, ChangeKind, Comparison},
    reason,
    record::{Accepted, Body, DeliveryEnd, Handling, Logged, Record, Refused},
};

/// The most combinations of guesses that one search tries. Each guess that makes a rule refuse
/// needs another evaluation.
const EVALUATIONS_MAX: usize = 48;

/// Most recipients of a message that are also evaluated one by one.
const SEPARATE_RECIPIENTS_MAX: usize = 20;

/// The allowance that is subtracted from a logged size for the headers that the server has added.
const ADDED_HEADER_BYTES: u64 = 4_096;

/// Stands for the sender if the client was refused before it gave one.
const PLACEHOLDER_SENDER: &str = "sender@assumed.example";

/// Shortest reply of a rule by which its refusal is recognized in a log.
const REPLY_BYTES_MIN: usize = 8;

/// Facts that decide which rules apply to a client.
const CLIENT_FACTS: [Unknown; 4] =
    [Unknown::User, Unknown::Tls, Unknown::Helo, Unknown::ClientName];

/// Facts that may be guessed for every record.
const ALWAYS_UNKNOWN: [Unknown; 6] = [
    Unknown::History,
    Unknown::DnsList,
    Unknown::PolicyService,
    Unknown::Server,
    Unknown::Service,
    Unknown::Dns,
];

/// The result for the recipients of a record.
#[derive(Debug, Default)]
pub(super) struct Judgement {
    pub(super) recipients: usize,
    /// The logged deliveries that were compared.
    pub(super) deliveries: usize,
    /// The envelope, in words. Only set if the report may need it.
    pub(super) origin: String,
    pub(super) comparison: Comparison,
    /// A fact that the log omits and that may explain its result, so that no change is reported.
    pub(super) depends_on: Option<Unknown>,
}

/// The result of replaying one message or refusal.
enum Replay {
    /// The policy gives the logged result.
    Unchanged,
    /// The differences that no guess removes, and the deliveries that depend on MX records.
    Compared(Comparison),
    /// A fact that the log omits may explain the difference.
    DependsOn(Unknown),
}

/// Runs a logged message or refusal through the simulator's policy, and compares the results.
pub(super) async fn judge(simulator: &Simulator, record: Record) -> Judgement {
    let Logged { mut envelope, unknown, result } = match record.body {
        Body::Replayable(logged) => *logged,
        Body::Unreplayable(fact) => {
            return Judgement { recipients: 1, depends_on: Some(fact), ..Judgement::default() };
        }
    };

    let unknown = unknown
        .and(Unknowns::of(&ALWAYS_UNKNOWN))
        .with(Unknown::Helo, envelope.helo.is_none())
        .with(Unknown::Size, envelope.size.is_none());
    let replay = match &result {
        Ok(accepted) => {
            judge_message(simulator, &mut envelope, unknown.with(Unknown::Content, true), accepted)
                .await
        }
        Err(refused) => judge_refusal(simulator, &mut envelope, unknown, refused).await,
    };
    let (comparison, depends_on) = match replay {
        Replay::Unchanged => (Comparison::default(), None),
        Replay::Compared(comparison) => (comparison, None),
        Replay::DependsOn(fact) => (Comparison::default(), Some(fact)),
    };

    let origin = if comparison.is_empty() { String::new() } else { describe_origin(&envelope) };
    let logged_deliveries = result.iter().flat_map(|accepted| &accepted.deliveries);
    let comparable = logged_deliveries
        .filter(|((_, address), end)| address.is_some() || **end == DeliveryEnd::Discarded);
    let deliveries = if depends_on.is_none() { comparable.count() } else { 0 };
    Judgement { recipients: envelope.recipients.len(), deliveries, origin, comparison, depends_on }
}

/// Replays an accepted message.
async fn judge_message(
    simulator: &Simulator,
    envelope: &mut Envelope,
    unknown: Unknowns,
    logged: &Accepted,
) -> Replay {
    let guesses = simulator.guesses();
    envelope.size = envelope.size.map(|size| size.saturating_sub(ADDED_HEADER_BYTES));
    guesses.begin(unknown);
    let mut outcome = simulator.run(envelope).await;
    let needs_rerun = remove_all_copies(simulator, envelope, &outcome).await;
    if needs_rerun {
        guesses.begin(unknown);
        outcome = simulator.run(envelope).await;
    }
    let comparison = compare::compare(envelope, logged, &outcome);
    if comparison.changes.is_empty() {
        return Replay::Compared(comparison);
    }
    let default_run = Run { outcome, comparison, facts_asked: guesses.facts_asked() };
    try_other_guesses(simulator, envelope, logged, default_run).await
}

/// One evaluation of a message, whose result differs from the log.
struct Run {
    outcome: SimulationResult,
    comparison: Comparison,
    /// The number of unknown facts that the rules asked about.
    facts_asked: u32,
}

/// Searches for guesses that reproduce the log. If there are none, the run that comes closest
/// decides. `closest` begins as the run with the default guesses.
async fn try_other_guesses(
    simulator: &Simulator,
    envelope: &Envelope,
    logged: &Accepted,
    mut closest: Run,
) -> Replay {
    let guesses = simulator.guesses();
    for _ in 1..EVALUATIONS_MAX {
        if !guesses.advance() {
            break;
        }
        let outcome = simulator.run(envelope).await;
        let comparison = compare::compare(envelope, logged, &outcome);
        if comparison.changes.is_empty() {
            // Several guesses may have changed, but the report names only one. The last is the
            // closest to the rule that has decided.
            return guesses.changed().pop().map_or(Replay::Unchanged, Replay::DependsOn);
        }
        let latest = Run { outcome, comparison, facts_asked: guesses.facts_asked() };
        if is_closer_to_log(&latest, &closest, simulator) {
            closest = latest;
        }
    }

    let Run { outcome, mut comparison, .. } = closest;
    if let Some(fact) = explaining_fact(&comparison.changes, envelope, logged, &outcome) {
        return Replay::DependsOn(fact);
    }
    name_routers(simulator, &outcome, &mut comparison.changes).await;
    Replay::Compared(comparison)
}

/// Whether the `latest` run, whose guesses `simulator` still holds, beats the `closest` so far.
fn is_closer_to_log(latest: &Run, closest: &Run, simulator: &Simulator) -> bool {
    // Break a tie in favour of the run that got further through the same rules, and so asked for
    // more facts.
    let is_further = latest.facts_asked > closest.facts_asked
        && !may_select_other_rules(&simulator.guesses().changed());
    let is_tie = latest.comparison.distance() == closest.comparison.distance();
    latest.comparison.distance() < closest.comparison.distance() || (is_tie && is_further)
}

/// Whether the guesses have sent the client to another server address or port. Another ACL may
/// apply there, so a larger number of questions does not show that the run has got further.
fn may_select_other_rules(changed: &[Unknown]) -> bool {
    changed.iter().any(|fact| matches!(fact, Unknown::Server | Unknown::Service))
}

/// Fills in the responsible router as the cause of each change that is due to routing.
async fn name_routers(simulator: &Simulator, outcome: &SimulationResult, changes: &mut [Change]) {
    for change in changes {
        if let Some(address) = change.routed_address.take()
            && let Some(router) = simulator.router_of(outcome, &address).await
        {
            change.cause = format!("policy.kdl:{}: router {}", router.place.line, router.name);
        }
    }
}

/// Returns a fact that no guess can reproduce, but that would explain all the `changes`.
fn explaining_fact(
    changes: &[Change],
    envelope: &Envelope,
    logged: &Accepted,
    outcome: &SimulationResult,
) -> Option<Unknown> {
    // The message may have been held or discarded because of its content.
    let by_content =
        logged.is_unexplained && logged.handling != Handling::Queued && outcome.inspects_content;
    if by_content
        && changes
            .iter()
            .all(|change| matches!(change.kind, ChangeKind::Released | ChangeKind::Kept))
    {
        return Some(Unknown::Content);
    }

    // Postfix logs a sender that SRS has replaced by an address of its own domain.
    let local = AddrSpec::new(&envelope.sender).local();
    let is_srs = ["SRS0=", "SRS1="].iter().any(|tag| local.starts_with(tag));
    if is_srs
        && changes
            .iter()
            .all(|change| matches!(change.kind, ChangeKind::Refused | ChangeKind::Sender))
    {
        return Some(Unknown::Envelope);
    }
    None
}

/// Like [`remove_copies`], but also finds the copies of a message that is refused after RCPT.
/// Returns whether the envelope must be evaluated again.
async fn remove_all_copies(
    simulator: &Simulator,
    envelope: &mut Envelope,
    outcome: &SimulationResult,
) -> bool {
    let had_copies = remove_copies(envelope, outcome);
    let is_refused_late = outcome
        .recipients
        .iter()
        .any(|recipient| matches!(recipient.fate, Fate::Refused(stage, _) if stage > Stage::Rcpt));
    if !is_refused_late || !(2..=SEPARATE_RECIPIENTS_MAX).contains(&envelope.recipients.len()) {
        return had_copies;
    }

    // The outcome of a refused message shows no copies. Yet the copies, which we have replayed as
    // if the client had given them, may be the very reason for the refusal. So run each recipient
    // alone to see which of the others it produces. These runs restart the guesses, which is why
    // the caller must evaluate the envelope again even if nothing is removed.
    for recipient in envelope.recipients.clone() {
        let alone = Envelope { recipients: vec![recipient], ..envelope.clone() };
        let outcome_alone = run_with_acceptable_content(simulator, &alone).await;
        remove_copies(envelope, &outcome_alone);
    }
    true
}

/// Removes the recipients that the policy itself adds to the others, and returns whether there
/// were any. Postfix logs such copies like recipients that the client gave.
///
/// With `always_bcc`, for example, every message has a delivery to the archive. If that address
/// were replayed in an RCPT command, the policy might refuse it, although no client ever sent it.
/// If all recipients look like copies, none is removed, because the client must have given one.
fn remove_copies(envelope: &mut Envelope, outcome: &SimulationResult) -> bool {
    if outcome.added.is_empty() && outcome.targets().all(|target| target.copy.is_none()) {
        return false;
    }
    let given: Vec<String> =
        envelope.recipients.iter().filter(|address| !is_copy(address, outcome)).cloned().collect();
    let has_copies = !given.is_empty() && given.len() < envelope.recipients.len();
    if has_copies {
        envelope.recipients = given;
    }
    has_copies
}

/// Whether the policy adds `address` to the message, or copies another recipient's mail to it.
fn is_copy(address: &str, outcome: &SimulationResult) -> bool {
    let address = AddrSpec::new(address);
    if outcome.added.iter().any(|added| address.is_same(&added.address)) {
        return true;
    }
    let others = outcome.recipients.iter().filter(|other| !address.is_same(&other.address));
    others.flat_map(Recipient::targets).any(|target| is_copy_to(target, address))
}

/// Whether `target` is a copy that was sent to `address`, which may be an alias on the way to it.
fn is_copy_to(target: &Target, address: AddrSpec<'_>) -> bool {
    // The first parent is the recipient whose mail was copied.
    let mut aliases = target.parents.iter().skip(1);
    target.copy.is_some()
        && (address.is_same(&target.address) || aliases.any(|alias| address.is_same(alias)))
}

/// Whether a reply code and the logged refusal are both permanent, or both temporary.
const fn is_same_class(code: u16, logged: &Refused) -> bool {
    (code >= 500) == logged.is_permanent
}

/// Invents the addresses that a refused client never got to send, because the policy may refuse
/// the same client in a later stage.
fn complete_envelope(envelope: &mut Envelope, refused_at: Stage, qualify_domain: &str) {
    if refused_at < Stage::Mail {
        PLACEHOLDER_SENDER.clone_into(&mut envelope.sender);
    }
    if envelope.recipients.is_empty() {
        envelope.recipients.push(format!("postmaster@{qualify_domain}"));
    }
    // `faulty_name` is the name whose DNS lookup the logged refusal blames. It is empty if the
    // refused address had no domain, and then the domain that the policy would append takes its
    // place.
    if let Some(name) = envelope.faulty_name.as_mut().filter(|name| name.is_empty()) {
        qualify_domain.clone_into(name);
    }
}

/// Replays a refusal, first with the default guesses and then with others.
async fn judge_refusal(
    simulator: &Simulator,
    envelope: &mut Envelope,
    unknown: Unknowns,
    logged: &Refused,
) -> Replay {
    complete_envelope(envelope, logged.stage, &simulator.configuration().options().qualify_domain);

    let guesses = simulator.guesses();
    guesses.begin(unknown);
    let is_refused_by_default = match simulator.refusal(envelope).await {
        // This later refusal may be due to the invented addresses.
        Some((stage, _)) if logged.stage < Stage::Rcpt && stage > logged.stage => {
            return Replay::DependsOn(Unknown::Envelope);
        }
        Some((_, reply)) if is_same_class(reply.code(), logged) => return Replay::Unchanged,
        refusal => refusal.is_some(),
    };

    for _ in 1..EVALUATIONS_MAX {
        if !guesses.advance() {
            break;
        }
        let Some((_, reply)) = simulator.refusal(envelope).await else { continue };
        let changed = guesses.changed();
        if !is_same_class(reply.code(), logged) {
            continue;
        }

        // Some guess makes nearly any policy refuse, so it counts only if the log points to it.
        if let Some(fact) = changed.iter().rfind(|fact| logged.possible_causes.has(**fact)) {
            return Replay::DependsOn(*fact);
        }
        // The logged text points to none of these facts, but two other signs are good enough. If it
        // contains the rule's own reply, we have found the rule that refused. Or the defaults were
        // refused too, only with 4xx for 5xx or the reverse, and another guess about the client,
        // such as a login, has corrected that.
        if is_quoted_in_log(&reply, logged)
            || (is_refused_by_default && is_explained_by_client(&changed, &reply, logged))
        {
            return changed.last().copied().map_or(Replay::Unchanged, Replay::DependsOn);
        }
    }

    compare_refusal(simulator, envelope, logged).await
}

fn is_quoted_in_log(reply: &Reply, logged: &Refused) -> bool {
    reply.text().len() >= REPLY_BYTES_MIN && logged.text.contains(reply.text())
}

/// Whether only guesses about the client have changed, and the status code of `reply` does not
/// contradict the log. The default guesses may then have hit another rule than the real client did.
fn is_explained_by_client(changed: &[Unknown], reply: &Reply, logged: &Refused) -> bool {
    let logged_status = Enhanced::find(&logged.text);
    changed.iter().all(|fact| CLIENT_FACTS.contains(fact))
        && (logged_status.is_none() || logged_status == Enhanced::find(&reply.summary()))
}

/// Finds out what the policy does instead of a refusal that no guess has reproduced.
async fn compare_refusal(simulator: &Simulator, envelope: &Envelope, logged: &Refused) -> Replay {
    let outcome = run_with_acceptable_content(simulator, envelope).await;
    let Some(recipient) = outcome.recipients.first() else { return Replay::Unchanged };
    let (kind, cause) = match &recipient.fate {
        Fate::Refused(_, reply) if is_same_class(reply.code(), logged) => return Replay::Unchanged,
        Fate::Refused(..) => (ChangeKind::OtherRefusal, recipient.cause()),
        _ => {
            let reason = reason::mask_addresses(&logged.text, envelope);
            (ChangeKind::Admitted, format!("nothing refuses this any more: {reason}"))
        }
    };
    let verb = if logged.is_permanent { "rejected" } else { "deferred" };
    let was = format!("{verb}: {}", logged.text);
    let address = envelope.recipients.first().cloned().unwrap_or_default();
    let change = Change {
        kind,
        cause,
        recipient: address,
        was,
        now: compare::describe_simulated(recipient, &outcome),
        routed_address: None,
    };
    Replay::Compared(Comparison { changes: vec![change], ..Comparison::default() })
}

/// Returns the outcome for a content that the rules accept, if there is any.
async fn run_with_acceptable_content(
    simulator: &Simulator,
    envelope: &Envelope,
) -> SimulationResult {
    simulator.guesses().begin(Unknowns::of(&[Unknown::Content]));
    let mut outcome = simulator.run(envelope).await;
    for _ in 1..EVALUATIONS_MAX {
        let is_refused =
            outcome.recipients.iter().any(|recipient| matches!(recipient.fate, Fate::Refused(..)));
        if !is_refused || !simulator.guesses().advance() {
            break;
        }
        outcome = simulator.run(envelope).await;
    }
    outcome
}

fn describe_origin(envelope: &Envelope) -> String {
    let user =
        envelope.client.user.as_ref().map(|user| format!(", user {user}")).unwrap_or_default();
    format!("[{}]{user}: <{}>", envelope.client.address, envelope.sender)
}
