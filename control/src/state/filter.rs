//! Filters with which operators and standing rules select queued messages and their recipients.
//!
//! A filter is parsed in two stages. [`read`] checks what an operator has typed, and normalises it
//! for other nodes and for storage. [`Filter::from_normalised`] then compiles that form.
//!
//! All conditions must hold. Some are about the message, such as its sender or its age. Others are
//! about a recipient, and a message matches if one recipient fulfils them. Listings use
//! [`Filter::matches`], whereas actions use [`Filter::open_recipients`] to affect only the
//! recipients that match.
//!
//! A recipient is *open* until it has been delivered or has failed. Its [`Cause`] says why it still
//! waits, for example that it is held, or the status code of its last error.

use std::{collections::BTreeSet, sync::Arc};

use ppsw_base::{
    MessageId, PartitionId, UnixMs,
    levels::{CONSOLE_LEVEL, NO_USER_LEVEL, QUEUE_FILTER_LEVEL},
};
use ppsw_mail::AddrSpec;
use ppsw_proto::control as pb;
use ppsw_spool::queue::{
    Class, MessageState, QueuedMessage, RecipientEntry, RecipientState, Recipients,
};
use tonic::Status;

use super::{Locks, require_level};

mod cause;
mod client;
mod conditions;
mod pattern;
mod remembered;

pub use cause::Cause;
use client::Client;
pub use pattern::Pattern;
pub(crate) use pattern::comparable;
pub(crate) use remembered::{Selection, Selections};

/// How much of an invalid condition is quoted in an error.
const SHOWN_BYTES: usize = 80;

/// A parsed filter. Missing conditions match everything.
#[derive(Debug, Default)]
pub(crate) struct Filter {
    sender: Option<Pattern>,
    recipient: Option<Pattern>,
    domain: Option<Pattern>,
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
    /// Mail of these users counts as held.
    locks: Locks,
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
    pub(crate) fn new(filter: Option<pb::QueueFilter>, now: UnixMs) -> Result<Self, Status> {
        Self::from_normalised(read(filter)?, now)
    }

    /// Compiles conditions that [`read`] has normalised. The patterns are not validated again, so
    /// that stored rules keep their meaning.
    ///
    /// # Errors
    /// If this version does not know the state or the format of the ids.
    pub(crate) fn from_normalised(filter: pb::QueueFilter, now: UnixMs) -> Result<Self, Status> {
        let state = StateCondition::parse(filter.state.as_deref().unwrap_or_default())?;
        let cause = filter.cause.as_deref().map(str::parse).transpose();
        let cause = cause.map_err(|why| Status::invalid_argument(format!("--cause: {why}")))?;
        let received_until = latest_reception(&filter, now);
        let ids = filter.ids.iter().map(|text| parse_id(text));

        Ok(Self {
            sender: stored_pattern(filter.sender),
            recipient: stored_pattern(filter.recipient),
            domain: stored_pattern(filter.domain),
            user: stored_pattern(filter.user),
            client: filter.client.filter(|text| !text.is_empty()).map(|text| Client::new(&text)),
            state,
            cause,
            received_until,
            received_from: time_ago(now, filter.younger_than_ms),
            ids: ids.collect::<Result<_, Status>>()?,
            within: None,
            locks: Locks::default(),
            now,
        })
    }

    /// Treats mail of these users as held.
    #[must_use]
    pub(crate) fn with_locks(self, locks: Locks) -> Self {
        Self { locks, ..self }
    }

    /// Limits the filter to the recipients that an operator has confirmed.
    #[must_use]
    pub(crate) fn within(self, within: Option<Arc<Selection>>) -> Self {
        Self { within, ..self }
    }

    /// Whether the filter can be applied to a partition. A selection covers only the partitions
    /// that this node led when it was made.
    pub(crate) fn can_search(&self, partition: PartitionId) -> bool {
        self.within.as_ref().is_none_or(|selection| selection.partitions.contains(&partition))
    }

    /// Whether the filter can be decided for a whole [`Class`] at once. The messages of a class
    /// differ only in their ids, times, clients and the local parts of their recipients.
    pub(crate) fn is_about_classes(&self) -> bool {
        self.recipient.is_none()
            && self.client.is_none()
            && self.received_until.is_none()
            && self.received_from.is_none()
            && self.ids.is_empty()
            && self.within.is_none()
    }

    pub(crate) const fn names_sender(&self) -> bool {
        self.sender.is_some()
    }

    /// Returns the open recipients of a class that match, with their causes and counts. This is
    /// only correct if [`Self::is_about_classes`].
    pub(crate) fn recipients_in<'a>(
        &'a self,
        class: &'a Class,
    ) -> impl Iterator<Item = (&'a Recipients, Cause, u64)> {
        let is_locked = self.locks.of(&class.user, self.now).is_some();
        let is_held = class.is_held || is_locked;
        let sender_matches = self.matches_sender(&class.sender, &class.user);
        let all = class.recipients.iter().filter(move |_| sender_matches);
        all.filter_map(move |(recipients, count)| {
            let cause = Cause::in_class(class, recipients, is_locked);
            let matches = self.matches_in_class(recipients, cause, is_held);
            if matches { Some((recipients, cause, *count)) } else { None }
        })
    }

    /// Checks the conditions for the state, the domain and the cause against recipients of a class.
    fn matches_in_class(&self, recipients: &Recipients, cause: Cause, is_held: bool) -> bool {
        let state_matches = match &self.state {
            Some(StateCondition::Message(state)) => is_held == (*state == MessageState::Held),
            Some(StateCondition::Recipient(state)) => recipients.state == *state,
            None => true,
        };
        state_matches
            && self.domain.as_ref().is_none_or(|pattern| pattern.matches(&recipients.domain))
            && self.cause.is_none_or(|wanted| wanted == cause)
    }

    /// Checks the conditions for the sender and the login. `user` is empty if there was no login.
    fn matches_sender(&self, sender: &str, user: &str) -> bool {
        let user_matches = self.user.as_ref().is_none_or(|pattern| matches_user(pattern, user));
        user_matches && self.sender.as_ref().is_none_or(|pattern| pattern.matches(sender))
    }

    /// Returns the ids to which the filter is limited. If there are none, any message may match.
    pub(crate) fn ids(&self) -> Vec<MessageId> {
        self.ids.iter().copied().collect()
    }

    /// Whether a message matches. Its finished recipients count too.
    ///
    /// The state is checked apart from the other conditions on recipients. For example,
    /// `--state deferred --domain a.test` matches if one recipient is deferred and another is at
    /// `a.test`. [`Self::open_recipients`] is stricter, and requires both of the same recipient.
    pub(crate) fn matches(&self, message: &QueuedMessage) -> bool {
        let envelope = &message.envelope;
        let id_matches = self.ids.is_empty() || self.ids.contains(&message.id);
        id_matches
            && self.matches_sender(&envelope.sender, &envelope.origin.authenticated)
            && self.client.as_ref().is_none_or(|client| client.matches(&envelope.origin))
            && self.received_until.is_none_or(|at| envelope.received <= at)
            && self.received_from.is_none_or(|at| envelope.received >= at)
            && self.matches_state(message)
            && self.matches_any_recipient(message)
    }

    fn matches_state(&self, message: &QueuedMessage) -> bool {
        match &self.state {
            None => true,
            Some(StateCondition::Message(state)) => self.state_of(message) == *state,
            Some(StateCondition::Recipient(state)) => {
                message.recipients.iter().any(|recipient| recipient.state == *state)
            }
        }
    }

    fn matches_any_recipient(&self, message: &QueuedMessage) -> bool {
        let has_no_condition = self.recipient.is_none()
            && self.domain.is_none()
            && self.cause.is_none()
            && self.within.is_none();
        has_no_condition
            || message.recipients.iter().any(|recipient| self.matches_recipient(message, recipient))
    }

    /// Returns the state that operators see, in which the mail of a locked user is held.
    fn state_of(&self, message: &QueuedMessage) -> MessageState {
        match self.locks.of(&message.envelope.origin.authenticated, self.now) {
            Some(_) => MessageState::Held,
            None => message.state,
        }
    }

    /// Returns the numbers of a message's unfinished recipients that match, if there are any.
    pub(crate) fn open_recipients(&self, message: &QueuedMessage) -> Option<Vec<u32>> {
        if !self.matches(message) {
            return None;
        }

        let mut numbers = Vec::new();
        for (number, recipient) in (0_u32..).zip(&message.recipients) {
            let state_matches = match &self.state {
                Some(StateCondition::Recipient(state)) => recipient.state == *state,
                _ => true,
            };
            if recipient.is_open() && state_matches && self.matches_recipient(message, recipient) {
                numbers.push(number);
            }
        }
        if numbers.is_empty() { None } else { Some(numbers) }
    }

    /// Returns why an open recipient waits.
    pub(crate) fn cause(&self, message: &QueuedMessage, recipient: &RecipientEntry) -> Cause {
        let lock = self.locks.of(&message.envelope.origin.authenticated, self.now);
        Cause::of(message, recipient, lock.is_some())
    }

    /// Checks the address, the domain, the selection and the cause against one recipient. A
    /// finished recipient is not waiting for anything, so it matches no cause.
    fn matches_recipient(&self, message: &QueuedMessage, entry: &RecipientEntry) -> bool {
        let address = &entry.recipient.address;
        self.recipient.as_ref().is_none_or(|pattern| pattern.matches(address))
            && self.within.as_ref().is_none_or(|selection| selection.has(message.id, entry))
            && self
                .domain
                .as_ref()
                .is_none_or(|pattern| pattern.matches(AddrSpec::new(address).domain()))
            && self.cause.is_none_or(|cause| entry.is_open() && self.cause(message, entry) == cause)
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
pub(crate) fn read(filter: Option<pb::QueueFilter>) -> Result<pb::QueueFilter, Status> {
    let filter = filter.unwrap_or_default();
    let sender = parse_option("sender", filter.sender, Pattern::sender)?;
    let recipient = parse_option("recipient", filter.recipient, Pattern::recipient)?;
    let domain = parse_option("domain", filter.domain, Pattern::domain)?;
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

/// Checks that every node knows all conditions of a filter. An older node would ignore newer
/// conditions, and act on more messages than are meant.
///
/// # Errors
/// The step that the operator must take first.
pub fn check_filter_supported(
    filter: &pb::QueueFilter,
    settings: &pb::Settings,
) -> Result<(), String> {
    // The conditions are tested from the newest feature level to the oldest. Each level includes
    // the earlier ones, so the first condition that is present decides.
    if filter.user.as_deref() == Some(Pattern::NOBODY) {
        return require_level(settings, NO_USER_LEVEL);
    }
    if filter.cause.is_some() || filter.received_until_ms.is_some() {
        return require_level(settings, CONSOLE_LEVEL);
    }
    let has_user_or_client = filter.user.is_some() || filter.client.is_some();
    if has_user_or_client { require_level(settings, QUEUE_FILTER_LEVEL) } else { Ok(()) }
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
pub(crate) mod tests {
    use ppsw_base::{Envelope, Recipient};
    use ppsw_spool::queue::Body;
    use prost::Message as _;

    use super::*;

    pub(crate) fn message(
        sender: &str,
        to: &[(&str, RecipientState)],
        received: u64,
    ) -> QueuedMessage {
        let recipients = to
            .iter()
            .map(|(address, state)| RecipientEntry {
                recipient: Recipient { address: (*address).to_owned(), ..Recipient::default() },
                state: *state,
                attempts: 0,
                last_error: String::new(),
                reason: ppsw_base::Reason::Other,
                obstacle: None,
                next_due: UnixMs(received + 5),
                paused_until: UnixMs(0),
                done: BTreeSet::new(),
                expansion: None,
                failed: <_>::default(),
                waits: <_>::default(),
            })
            .collect();
        QueuedMessage {
            id: MessageId { second: received, counter: 0, node: 1 },
            envelope: Envelope {
                sender: sender.to_owned(),
                received: UnixMs(received),
                ..Envelope::default()
            },
            state: MessageState::Queued,
            recipients,
            expansions: Vec::new(),
            body: Body::Inline { index: 0 },
            size: 100,
            warned: false,
            not_before: UnixMs(0),
        }
    }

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
        let level = |feature_level| pb::Settings { feature_level, ..Default::default() };
        assert!(
            check_filter_supported(&user, &level(0)).is_err()
                && check_filter_supported(&user, &level(1)).is_ok()
        );
        assert!(check_filter_supported(&pb::QueueFilter::default(), &level(0)).is_ok());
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
        assert_eq!(filter(|f| f.domain = some("b.test")).open_recipients(&mail), Some(vec![1]));
        assert_eq!(filter(|f| f.state = some("new")).open_recipients(&mail), Some(vec![0]));
        assert_eq!(filter(|f| f.state = some("queued")).open_recipients(&mail), Some(vec![0, 1]));
        assert_eq!(filter(|f| f.domain = some("c.test")).open_recipients(&mail), None);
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
