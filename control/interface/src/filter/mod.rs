//! Filters with which operators and standing rules select queued messages and their recipients.
//!
//! A filter is parsed in two stages. [`read`] checks what an operator has typed, and normalises it
//! for other nodes and for storage. [`Filter::from_normalised`] then compiles that form.
//!
//! All conditions must hold. Some are about the message, such as its sender or its age. Others are
//! about a [`Member`], which is a final address that still waits, and one member must fulfil them
//! all. Listings, totals, actions and standing rules use the same [`Filter::members`].
//!
//! A member is selected by its own address, and by that of the recipient that leads to it. Its
//! [`Cause`] says why it waits, for example that it is held, or the status code of its last error.

use std::{collections::BTreeSet, sync::Arc};

use ppsw_base::{
    MessageId, Owner, PartitionId, UnixMs,
    levels::{CONSOLE_LEVEL, MEMBERS_LEVEL, NO_USER_LEVEL, QUEUE_FILTER_LEVEL},
};
use ppsw_mail::AddrSpec;
use ppsw_proto::control as pb;
use ppsw_spool::queue::{
    Class, Member, MessageState, QueuedMessage, RecipientState, Recipients, Selected,
};
use tonic::Status;

use super::Locks;

mod cause;
mod client;
mod conditions;
mod pattern;
mod remembered;

pub use cause::Cause;
use client::Client;
pub use client::network;
pub use pattern::Pattern;
pub use pattern::comparable;
pub use remembered::{Selection, Selections, member_checksum};

/// How much of an invalid condition is quoted in an error.
const SHOWN_BYTES: usize = 80;

/// A parsed filter. Missing conditions match everything.
#[derive(Debug, Default)]
pub struct Filter {
    sender: Option<Pattern>,
    recipient: Option<Pattern>,
    domain: Option<Pattern>,
    /// Like `domain`, but the recipient that leads to a member does not count.
    final_domain: Option<Pattern>,
    /// `recipient` and `domain` match only the address of a member's recipient.
    only_recipients: bool,
    user: Option<Pattern>,
    client: Option<Client>,
    state: Option<StateCondition>,
    cause: Option<Cause>,
    /// Latest time of reception.
    received_until: Option<UnixMs>,
    /// Earliest time of reception.
    received_from: Option<UnixMs>,
    ids: BTreeSet<MessageId>,
    /// The recipients that an operator has seen and confirmed. If it is set, no others match, so an
    /// action cannot affect mail that has only begun to match since the operator looked.
    within: Option<Arc<Selection>>,
    /// Like `within`, if the operator has sent their checksums. If there are none, any member may match.
    confirmed: BTreeSet<u64>,
    /// Mail of these users counts as held.
    locks: Locks,
    /// The cause `held` also selects the spam that an operator holds.
    takes_held_spam: bool,
    now: UnixMs,
}

/// The value of `--state`, which names a state of either a message or a recipient.
#[derive(Debug)]
enum StateCondition {
    Message(MessageState),
    Recipient(RecipientState),
}

impl StateCondition {
    /// Parses the value of `--state`. An empty text means that there is no condition.
    fn parse(text: &str) -> Result<Option<Self>, Status> {
        let condition = match text {
            "" => return Ok(None),
            "queued" => Self::Message(MessageState::Queued),
            "held" => Self::Message(MessageState::Held),
            "new" => Self::Recipient(RecipientState::New),
            "deferred" => Self::Recipient(RecipientState::Deferred),
            "delivered" => Self::Recipient(RecipientState::Delivered),
            "failed" => Self::Recipient(RecipientState::Failed),
            other => return Err(Status::invalid_argument(unknown_state(other))),
        };
        Ok(Some(condition))
    }
}

impl Filter {
    /// Parses the conditions of an operator.
    ///
    /// # Errors
    /// If a condition is empty, malformed, or cannot match anything.
    pub fn new(filter: Option<pb::QueueFilter>, now: UnixMs) -> Result<Self, Status> {
        Self::from_normalised(read(filter)?, now)
    }

    /// Compiles conditions that [`read`] has normalised. The patterns are not validated again, so
    /// that stored rules keep their meaning.
    ///
    /// # Errors
    /// If this version does not know the state or the format of the ids.
    pub fn from_normalised(filter: pb::QueueFilter, now: UnixMs) -> Result<Self, Status> {
        let state = StateCondition::parse(filter.state.as_deref().unwrap_or_default())?;
        let cause = filter.cause.as_deref().map(str::parse).transpose();
        let cause = cause.map_err(|why| Status::invalid_argument(format!("--cause: {why}")))?;
        let received_until = latest_reception(&filter, now);
        let ids = filter.ids.iter().map(|text| parse_id(text));

        Ok(Self {
            sender: stored_pattern(filter.sender),
            recipient: stored_pattern(filter.recipient),
            domain: stored_pattern(filter.domain),
            final_domain: stored_pattern(filter.final_domain),
            only_recipients: false,
            user: stored_pattern(filter.user),
            client: filter.client.filter(|text| !text.is_empty()).map(|text| Client::new(&text)),
            state,
            cause,
            received_until,
            received_from: time_ago(now, filter.younger_than_ms),
            ids: ids.collect::<Result<_, Status>>()?,
            within: None,
            confirmed: filter.members.into_iter().collect(),
            locks: Locks::default(),
            takes_held_spam: false,
            now,
        })
    }

    /// Treats mail of these users as held.
    #[must_use]
    pub fn with_locks(self, locks: Locks) -> Self {
        Self { locks, ..self }
    }

    /// Adapts the filter to a release that ends only an operator's hold, and so lets no spam in.
    #[must_use]
    pub fn with_held_spam(self) -> Self {
        Self { takes_held_spam: true, ..self }
    }

    /// Keeps `recipient` and `domain` from matching the addresses behind aliases and lists.
    #[must_use]
    pub fn with_only_recipients(self) -> Self {
        // A program that names a final domain knows these addresses.
        Self { only_recipients: self.final_domain.is_none(), ..self }
    }

    /// Limits the filter to the recipients that an operator has confirmed.
    #[must_use]
    pub fn within(self, within: Option<Arc<Selection>>) -> Self {
        Self { within, ..self }
    }

    /// Whether the filter can be applied to a partition. A selection covers only the partitions
    /// that this node led when it was made.
    pub fn can_search(&self, partition: PartitionId) -> bool {
        self.within.as_ref().is_none_or(|selection| selection.partitions.contains(&partition))
    }

    /// Whether the filter can be decided for a whole [`Class`] at once. The messages of a class
    /// differ only in their ids, times, clients and the local parts of their recipients.
    pub fn is_about_classes(&self) -> bool {
        self.recipient.is_none()
            && !self.only_recipients
            && self.client.is_none()
            && self.received_until.is_none()
            && self.received_from.is_none()
            && self.ids.is_empty()
            && self.within.is_none()
            && self.confirmed.is_empty()
    }

    pub const fn names_sender(&self) -> bool {
        self.sender.is_some()
    }

    /// Returns the members of a class that match, with their causes and counts. This is
    /// only correct if [`Self::is_about_classes`].
    pub fn recipients_in<'a>(
        &'a self,
        class: &'a Class,
    ) -> impl Iterator<Item = (&'a Recipients, Cause, u64)> {
        let is_locked = self.locks.of(&class.user, self.now).is_some();
        let is_held = class.is_held || is_locked;
        let sender_matches = self.matches_sender(&class.sender, &class.user);
        let all = class.recipients.iter().filter(move |_| sender_matches);
        all.filter_map(move |(recipients, count)| {
            let cause = Cause::in_class(class, recipients, is_locked);
            let matches = self.matches_in_class(recipients, cause, is_held || recipients.is_held);
            if matches { Some((recipients, cause, *count)) } else { None }
        })
    }

    /// Checks the conditions for the state, the domain and the cause against recipients of a class.
    fn matches_in_class(&self, recipients: &Recipients, cause: Cause, is_held: bool) -> bool {
        let mut domains = std::iter::once(&recipients.domain).chain(&recipients.alias_domain);
        self.matches_state(recipients.state, is_held)
            && domains.any(|domain| self.matches_domain(domain))
            && self.final_domain.as_ref().is_none_or(|pattern| pattern.matches(&recipients.domain))
            && self.cause.is_none_or(|wanted| wanted == cause)
    }

    fn matches_state(&self, state: RecipientState, is_held: bool) -> bool {
        match &self.state {
            Some(StateCondition::Message(wanted)) => is_held == (*wanted == MessageState::Held),
            Some(StateCondition::Recipient(wanted)) => state == *wanted,
            None => true,
        }
    }

    fn matches_domain(&self, domain: &str) -> bool {
        self.domain.as_ref().is_none_or(|pattern| pattern.matches(domain))
    }

    /// Checks the conditions for the sender and the login. `user` is empty if there was no login.
    fn matches_sender(&self, sender: &str, user: &str) -> bool {
        let user_matches = self.user.as_ref().is_none_or(|pattern| matches_user(pattern, user));
        user_matches && self.sender.as_ref().is_none_or(|pattern| pattern.matches(sender))
    }

    /// Returns the ids to which the filter is limited. If there are none, any message may match.
    pub fn ids(&self) -> Vec<MessageId> {
        self.ids.iter().copied().collect()
    }

    /// Whether a listing shows a message. The states of finished recipients select no member, so
    /// they serve only for listings.
    pub fn matches(&self, message: &QueuedMessage) -> bool {
        let Some(StateCondition::Recipient(
            state @ (RecipientState::Delivered | RecipientState::Failed),
        )) = self.state
        else {
            return self.members(message).next().is_some();
        };
        let mut finished = message.recipients.iter().filter(|entry| entry.state == state);
        self.matches_envelope(message)
            && finished.any(|entry| self.matches_names(&[&entry.recipient.address], &[]))
    }

    fn matches_envelope(&self, message: &QueuedMessage) -> bool {
        let envelope = &message.envelope;
        (self.ids.is_empty() || self.ids.contains(&message.id))
            && self.matches_sender(&envelope.sender, &envelope.origin.authenticated)
            && self.client.as_ref().is_none_or(|client| client.matches(&envelope.origin))
            && self.received_until.is_none_or(|at| envelope.received <= at)
            && self.received_from.is_none_or(|at| envelope.received >= at)
    }

    /// Returns the members of a message that match.
    pub fn members<'a>(&'a self, message: &'a QueuedMessage) -> impl Iterator<Item = Member<'a>> {
        let members = self.matches_envelope(message).then(|| message.members());
        members.into_iter().flatten().filter(|member| self.matches_member(message, member))
    }

    /// Whether a member would match, if the queue knew it.
    pub fn would_select(&self, message: &QueuedMessage, member: &Member<'_>) -> bool {
        self.matches_envelope(message) && self.matches_member(message, member)
    }

    /// Returns those matching members for an action that are `wanted`. A recipient is selected as a
    /// whole if its own name has selected all its members.
    pub fn select(
        &self,
        message: &QueuedMessage,
        wanted: impl Fn(&Member<'_>) -> bool,
    ) -> Vec<Selected> {
        let members = Vec::from_iter(self.members(message).filter(wanted));
        let by_recipient = members.chunk_by(|one, other| one.recipient == other.recipient);
        let selected = by_recipient.map(|members| {
            let first = &members[0];
            let is_whole = members.len() == first.entry.waits.len().max(1)
                && self.matches_names(
                    &[&first.entry.recipient.address],
                    &self.lists_of(message, first),
                );
            let keys = || members.iter().map(|member| member.key.to_owned()).collect();
            Selected { recipient: first.recipient, members: (!is_whole).then(keys) }
        });
        selected.collect()
    }

    fn is_locked(&self, message: &QueuedMessage) -> bool {
        self.locks.of(&message.envelope.origin.authenticated, self.now).is_some()
    }

    /// Returns why a member waits.
    pub fn cause(&self, message: &QueuedMessage, member: &Member<'_>) -> Cause {
        Cause::of(message, member, self.is_locked(message))
    }

    fn matches_member(&self, message: &QueuedMessage, member: &Member<'_>) -> bool {
        let is_held = || {
            member.schedule.is_held
                || message.state == MessageState::Held
                || self.is_locked(message)
        };
        let names = [member.address(), &member.entry.recipient.address];
        let names = if self.only_recipients { &names[1..] } else { &names };
        self.matches_names(names, &self.lists_of(message, member))
            && (self.state.is_none() || self.matches_state(member.state, is_held()))
            && self.within.as_ref().is_none_or(|selection| selection.has(message.id, member))
            && (self.confirmed.is_empty()
                || remembered::is_among(&self.confirmed, message.id, member))
            && self.cause.is_none_or(|wanted| match self.cause(message, member) {
                Cause::Spam if self.takes_held_spam => member.schedule.is_held,
                cause => cause == wanted,
            })
    }

    /// Checks the conditions for the recipient and the domain. `lists` count only for the former,
    /// so that an order for our own domain spares the outside members of a list. The first of `names`
    /// is the final address.
    fn matches_names(&self, names: &[&str], lists: &[&str]) -> bool {
        let mut addresses = names.iter().chain(lists);
        self.recipient.as_ref().is_none_or(|pattern| addresses.any(|it| pattern.matches(it)))
            && names.iter().any(|name| self.matches_domain(AddrSpec::new(name).domain()))
            && self.final_domain.as_ref().is_none_or(|pattern| {
                names.first().is_some_and(|name| pattern.matches(AddrSpec::new(name).domain()))
            })
    }

    /// Returns the addresses that were expanded to a member, if the filter names a single one.
    fn lists_of<'a>(&self, message: &'a QueuedMessage, member: &Member<'_>) -> Vec<&'a str> {
        let names_one = self.recipient.as_ref().is_some_and(|it| !it.text().starts_with('*'));
        if names_one && !self.only_recipients && member.entry.recipient.owner != Owner::Redirected {
            message.ancestors(member.recipient)
        } else {
            Vec::new()
        }
    }
}

/// Matches a login. Mail without one matches only [`Pattern::NOBODY`], and not even `*`.
fn matches_user(pattern: &Pattern, user: &str) -> bool {
    let wants_no_login = pattern.text() == Pattern::NOBODY;
    user.is_empty() == wants_no_login && pattern.matches(user)
}

fn stored_pattern(text: Option<String>) -> Option<Pattern> {
    text.filter(|text| !text.is_empty()).map(|text| Pattern::new(&text))
}

/// Returns the stricter of the two limits that a minimum age and an explicit time set.
fn latest_reception(filter: &pb::QueueFilter, now: UnixMs) -> Option<UnixMs> {
    let by_age = time_ago(now, filter.older_than_ms);
    let explicit = filter.received_until_ms.map(UnixMs);
    match (by_age, explicit) {
        (Some(by_age), Some(explicit)) => Some(by_age.min(explicit)),
        _ => by_age.or(explicit),
    }
}

/// Turns an age into a time of reception. An age of 0 means that there is no condition.
fn time_ago(now: UnixMs, age_ms: Option<u64>) -> Option<UnixMs> {
    let age_ms = age_ms.filter(|ms| *ms > 0)?;
    Some(UnixMs(now.0.saturating_sub(age_ms)))
}

fn parse_id(text: &str) -> Result<MessageId, Status> {
    text.parse().map_err(|_| {
        Status::invalid_argument(format!(
            "expected a message id like 1vN3kq-000001-02, not `{text}`"
        ))
    })
}

/// Parses the conditions of an operator into a form that nodes of all versions understand.
///
/// # Errors
/// If a condition is empty or cannot match anything.
/// An empty condition is not treated as a missing one, because a script with an unset variable
/// could then drop everybody's mail.
pub fn read(filter: Option<pb::QueueFilter>) -> Result<pb::QueueFilter, Status> {
    let filter = filter.unwrap_or_default();
    let sender = parse_option("sender", filter.sender, Pattern::sender)?;
    let recipient = parse_option("recipient", filter.recipient, Pattern::recipient)?;
    let domain = parse_option("domain", filter.domain, Pattern::domain)?;
    let final_domain = parse_option("final-domain", filter.final_domain, Pattern::domain)?;
    let user = parse_option("user", filter.user, Pattern::user_or_nobody)?;
    let client = parse_option("client", filter.client, Pattern::client)?;

    if filter.state.as_deref() == Some("") {
        return Err(Status::invalid_argument(unknown_state("")));
    }
    if let Some(recipient) = &recipient
        && let Some(domain) = &domain
    {
        check_in_domain(recipient.text(), domain)?;
    }
    if let Some(younger) = filter.younger_than_ms {
        check_ages(filter.older_than_ms.unwrap_or(0), younger)?;
    }

    Ok(pb::QueueFilter {
        sender: sender.map(Pattern::into_text),
        recipient: recipient.map(Pattern::into_text),
        domain: domain.map(Pattern::into_text),
        final_domain: final_domain.map(Pattern::into_text),
        user: user.map(Pattern::into_text),
        client: client.map(Pattern::into_text),
        // 0 matches every message.
        older_than_ms: filter.older_than_ms.filter(|ms| *ms > 0),
        ..filter
    })
}

/// Refuses a recipient that contradicts the condition for the domain.
fn check_in_domain(recipient: &str, domain: &Pattern) -> Result<(), Status> {
    if recipient.contains('*') || domain.matches(AddrSpec::new(recipient).domain()) {
        return Ok(());
    }
    Err(Status::invalid_argument(format!(
        "--recipient {recipient} is not in --domain {}, and both are about one recipient: leave \
         one of them out",
        domain.text()
    )))
}

/// Refuses an empty range of ages, which are in milliseconds.
fn check_ages(older: u64, younger: u64) -> Result<(), Status> {
    if younger == 0 {
        return Err(Status::invalid_argument("no message is younger than now: expected --age -5m"));
    }
    if older >= younger {
        return Err(Status::invalid_argument(format!(
            "no message is older than {older} ms and younger than {younger} ms: expected it the \
             other way round"
        )));
    }
    Ok(())
}

/// Returns the feature level that all nodes need for a filter. Older ones would ignore its new
/// conditions, and act on more messages than are meant.
pub fn level_for(filter: &pb::QueueFilter) -> u32 {
    // The conditions are tested from the newest feature level to the oldest. Each level includes
    // the earlier ones, so the first condition that is present decides.
    if filter.final_domain.is_some() {
        return MEMBERS_LEVEL;
    }
    if filter.user.as_deref() == Some(Pattern::NOBODY) {
        return NO_USER_LEVEL;
    }
    if filter.cause.is_some() || filter.received_until_ms.is_some() {
        return CONSOLE_LEVEL;
    }
    let has_user_or_client = filter.user.is_some() || filter.client.is_some();
    if has_user_or_client { QUEUE_FILTER_LEVEL } else { 0 }
}

/// Parses the value of a command-line option, if it is given. An error names the option.
fn parse_option(
    option: &str,
    text: Option<String>,
    parse: fn(&str) -> Result<Pattern, String>,
) -> Result<Option<Pattern>, Status> {
    let Some(text) = text else { return Ok(None) };
    match parse(&text) {
        Ok(pattern) => Ok(Some(pattern)),
        Err(why) => {
            let shown = &text[..text.floor_char_boundary(SHOWN_BYTES)];
            Err(Status::invalid_argument(format!("--{option} `{shown}`: {why}")))
        }
    }
}

fn unknown_state(state: &str) -> String {
    format!("expected --state queued, held, new, deferred, delivered or failed, not `{state}`")
}

#[cfg(test)]
mod tests {

    use ppsw_spool::queue::Wait;
    use ppsw_spool::queue::example::message;
    use prost::Message as _;

    use super::*;

    fn from(user: &str, client: &str) -> QueuedMessage {
        let mut mail = message("s@x", &[("bo@a.test", RecipientState::New)], 9_000);
        let origin = &mut mail.envelope.origin;
        (origin.authenticated, origin.client) = (user.to_owned(), client.to_owned());
        mail
    }

    #[test]
    fn filters_match_user_and_client() {
        let (anna, nobody) = (from("Anna", "192.0.2.7:99"), from("", "192.0.2.8:99"));
        let matches = |change: fn(&mut pb::QueueFilter)| {
            [&anna, &nobody].map(|mail| filter(change).matches(mail))
        };
        assert_eq!(matches(|f| f.user = some("anna")), [true, false]);
        assert_eq!(matches(|f| f.user = some("*")), [true, false], "any user, and not none");
        assert_eq!(matches(|f| f.user = some("<>")), [false, true]);
        assert_eq!(matches(|f| f.client = some("192.0.2.8")), [false, true]);
        assert_eq!(matches(|f| f.client = some("192.0.2.0/24")), [true, true]);
        let user = pb::QueueFilter { user: some("anna"), ..Default::default() };
        assert_eq!(level_for(&user), QUEUE_FILTER_LEVEL);
        assert_eq!(level_for(&pb::QueueFilter::default()), 0);
    }

    #[test]
    fn mail_of_locked_users_is_held() {
        let lock = pb::UserLock { user: "anna".to_owned(), ..pb::UserLock::default() };
        let held = |mail: &QueuedMessage, locks: Locks| {
            filter(|f| f.state = some("held")).with_locks(locks).matches(mail)
        };
        let locks = Locks::new(vec![lock]);
        assert!(held(&from("Anna", ""), locks.clone()) && !held(&from("bo", ""), locks));
        assert!(!held(&from("Anna", ""), Locks::default()));
    }

    fn some(text: &str) -> Option<String> {
        Some(text.to_owned())
    }

    fn filter(change: impl FnOnce(&mut pb::QueueFilter)) -> Filter {
        let mut filter = pb::QueueFilter::default();
        change(&mut filter);
        Filter::new(Some(filter), UnixMs(10_000)).unwrap()
    }

    fn numbers(filter: &Filter, mail: &QueuedMessage) -> Vec<u32> {
        filter.select(mail, |_| true).iter().map(|it| it.recipient).collect()
    }

    #[test]
    fn members_are_selected_by_their_address_or_by_their_alias() {
        let mut mail = message("s@x", &[("team@a.test", RecipientState::Deferred)], 9_000);
        let held = Wait { attempts: 1, is_held: true, ..Wait::default() };
        mail.recipients[0].waits =
            [("u@b.test".to_owned(), held), ("v@c.test via copy".to_owned(), Wait::default())]
                .into();
        let selected = |change: fn(&mut pb::QueueFilter)| {
            let selected = filter(change).select(&mail, |_| true);
            Vec::from_iter(selected.into_iter().map(|it| it.members.unwrap_or_default().concat()))
        };
        assert_eq!(selected(|f| f.domain = some("b.test")), ["u@b.test"]);
        assert_eq!(selected(|f| f.recipient = some("v@c.test")), ["v@c.test via copy"]);
        assert_eq!(selected(|f| f.state = some("held")), ["u@b.test"]);
        assert_eq!(selected(|f| f.cause = some("new")), ["v@c.test via copy"]);
        assert_eq!(selected(|f| f.final_domain = some("b.test")), ["u@b.test"]);
        assert!(selected(|f| f.final_domain = some("a.test")).is_empty());
        // The recipient is selected as a whole.
        assert_eq!(selected(|f| f.recipient = some("team@a.test")), [""]);
        assert_eq!(selected(|f| f.domain = some("a.test")), [""]);
        assert!(!filter(|f| (f.state, f.domain) = (some("held"), some("c.test"))).matches(&mail));
    }

    #[test]
    fn confirmation_covers_a_member_and_what_it_turns_out_to_lead_to() {
        let to = [("team@a.test", RecipientState::New), ("bo@a.test", RecipientState::New)];
        let mut mail = message("s@x", &to, 9_000);
        let team = member_checksum(mail.id, &mail.members().next().unwrap());
        let confirmed = filter(|f| f.members = vec![team]);
        assert_eq!(numbers(&confirmed, &mail), [0]);
        assert!(!confirmed.matches(&message("s@x", &to, 9_001)), "another message");
        "u@b.test".clone_into(&mut mail.recipients[0].final_address);
        assert_eq!(numbers(&confirmed, &mail), [0]);
        "redirected@a.test".clone_into(&mut mail.recipients[0].recipient.address);
        assert!(!confirmed.matches(&mail));
    }

    #[test]
    fn filters_match_addresses_and_patterns() {
        let mail = message(
            "Anna@Example.org",
            &[("bo@a.test", RecipientState::New), ("cy@b.test", RecipientState::Deferred)],
            9_000,
        );
        assert!(filter(|_| ()).matches(&mail));
        assert!(filter(|f| f.sender = some("anna@example.org")).matches(&mail));
        assert!(filter(|f| f.sender = some("*@example.*")).matches(&mail));
        assert!(filter(|f| f.domain = some("B.test")).matches(&mail));
        assert!(filter(|f| f.state = some("deferred")).matches(&mail));
        assert!(!filter(|f| f.state = some("held")).matches(&mail));
        assert!(filter(|f| f.older_than_ms = Some(1_000)).matches(&mail));
        assert!(!filter(|f| f.older_than_ms = Some(1_001)).matches(&mail));
        assert!(!filter(|f| f.younger_than_ms = Some(500)).matches(&mail));
        assert!(filter(|f| f.sender = some("<anna@EXAMPLE.org>")).matches(&mail));
        assert!(filter(|f| f.sender = some("@example.org")).matches(&mail));
        // Both conditions must match the same recipient.
        let both = filter(|f| {
            f.recipient = some("bo@*");
            f.domain = some("b.test");
        });
        assert!(!both.matches(&mail));
        assert_eq!(numbers(&filter(|f| f.domain = some("b.test")), &mail), [1]);
        assert_eq!(numbers(&filter(|f| f.state = some("new")), &mail), [0]);
        assert_eq!(numbers(&filter(|f| f.state = some("queued")), &mail), [0, 1]);
        assert_eq!(numbers(&filter(|f| f.domain = some("c.test")), &mail), [0; 0]);
        let ids = filter(|f| f.ids = vec![mail.id.to_string()]);
        assert!(ids.matches(&mail));
        let null = message("", &[("bo@a.test", RecipientState::New)], 1);
        assert!(filter(|f| f.sender = some("<>")).matches(&null));
    }

    #[test]
    fn impossible_conditions_are_refused() {
        let none = pb::QueueFilter::default;
        for (bad, why) in [
            (pb::QueueFilter { state: some("stuck"), ..none() }, "expected --state"),
            (pb::QueueFilter { state: some(""), ..none() }, "expected --state"),
            (pb::QueueFilter { ids: vec!["x".to_owned()], ..none() }, "expected a message id"),
            (pb::QueueFilter { sender: some(""), ..none() }, "--sender ``: it is empty; expected"),
            (pb::QueueFilter { sender: some("anna"), ..none() }, "--sender `anna`: it has no @"),
            (pb::QueueFilter { recipient: some("<>"), ..none() }, "--recipient `<>`: it is empty"),
            (pb::QueueFilter { domain: some("a@b"), ..none() }, "--domain `a@b`: it is an address"),
            (pb::QueueFilter { younger_than_ms: Some(0), ..none() }, "no message is younger"),
            (
                pb::QueueFilter { older_than_ms: Some(9), younger_than_ms: Some(9), ..none() },
                "the other way round",
            ),
            (
                pb::QueueFilter { recipient: some("a@b.test"), domain: some("c.test"), ..none() },
                "--recipient a@b.test is not in --domain c.test",
            ),
        ] {
            // Another condition must not hide the mistake.
            let bad = pb::QueueFilter { node: 1, ..bad };
            let error = Filter::new(Some(bad), UnixMs(0)).unwrap_err();
            assert!(error.message().contains(why), "{error}");
        }
    }

    #[test]
    fn empty_conditions_differ_from_missing_ones() {
        let domain = some("a.test");
        let old = pb::QueueFilter { domain: domain.clone(), ..Default::default() };
        let bytes = old.encode_to_vec();
        // Older versions, which cannot distinguish the two, write it like this.
        assert_eq!(bytes, b"\x1a\x06a.test");
        let empty = pb::QueueFilter { sender: some(""), domain, ..Default::default() };
        let heard = pb::QueueFilter::decode(&*empty.encode_to_vec()).unwrap();
        assert!(Filter::new(Some(heard), UnixMs(0)).is_err());
        assert!(Filter::new(Some(pb::QueueFilter::decode(&*bytes).unwrap()), UnixMs(0)).is_ok());
    }
}
