//! Counts the messages that a command would change, and asks the user to confirm.
//!
//! Mail keeps arriving while the user reads the question, and the command must leave that alone.
//! So the confirmed command names the messages and members that were counted
//! ([`Preview::into_confirmed`]). It needs no state on the nodes, and finds them under any leader.

use std::{
    collections::HashSet,
    fmt,
    io::{self, IsTerminal, Write as _},
    process::ExitCode,
    time::Duration,
};

use ppsw_base::{
    MessageId,
    units::{counted, format_duration},
};
use ppsw_control::listing::members_of;
use ppsw_interface::{Pattern, Verb};
use ppsw_mail::AddrSpec;
use ppsw_proto::control::{QueueFilter, QueueItem, QueueRecipient, QueueRequest};
use serde::Serialize;
use tokio::task::spawn_blocking;

use crate::{
    Failure,
    address::Admin,
    gaps::{Gaps, LeadersBefore},
};

/// A request is complete once it names this many members, which take about a megabyte.
const MEMBERS_PER_REQUEST: usize = 40_000;

/// Whether a user can be asked to confirm.
pub(crate) fn is_interactive() -> bool {
    io::stdin().is_terminal() && io::stdout().is_terminal()
}

/// Prints a text, and fails unless the user wants to continue.
pub(crate) async fn ask(text: &str) -> Result<(), Failure> {
    let question = format!("{text}Continue? [y/N] ");
    let prompt = spawn_blocking(move || {
        let mut out = io::stdout().lock();
        out.write_all(question.as_bytes())?;
        out.flush()?;
        let mut answer = String::new();
        io::stdin().read_line(&mut answer)?;
        io::Result::Ok(answer)
    });
    // A failure to read the answer counts as "no".
    let answer = prompt.await.map_err(io::Error::other).flatten().unwrap_or_default();
    if ["y", "yes"].contains(&answer.trim().to_lowercase().as_str()) {
        return Ok(());
    }
    Err(Failure::Refused("nothing was changed: you did not answer `y`".to_owned()))
}

/// The planned change.
#[derive(Clone, Copy)]
pub(crate) struct Plan<'a> {
    pub(crate) verb: &'a Verb,
    /// Duration of a standing rule; `None` to change the queued messages.
    pub(crate) standing: Option<Duration>,
}

/// The queued messages that a command would change.
pub(crate) struct Preview {
    /// The message and the checksum of each counted member. Nodes before 0.7.0 give no checksums.
    members: Vec<(MessageId, Option<u64>)>,
    messages: u64,
    recipients: u64,
    senders: HashSet<String>,
    /// Ids that are not in the queue.
    missing: Vec<String>,
    /// The nodes that did not answer.
    silent: Vec<u64>,
    /// The parts of the queue that the count does not cover.
    gaps: Gaps,
}

impl Preview {
    /// Counts the messages that match a filter.
    pub(crate) async fn new(
        admin: &mut Admin,
        leaders_before: &LeadersBefore,
        filter: &QueueFilter,
    ) -> Result<Self, Failure> {
        let mut preview = Self {
            members: Vec::new(),
            messages: 0,
            recipients: 0,
            senders: HashSet::new(),
            missing: filter.ids.clone(),
            silent: Vec::new(),
            gaps: Gaps::default(),
        };
        let recipient_filter = RecipientFilter::new(filter);
        let request = QueueRequest { filter: Some(filter.clone()), ..QueueRequest::default() };
        let mut pages = admin.queue(request).await?.into_inner();
        while let Some(page) = pages.message().await? {
            preview.silent.extend(page.silent);
            // Messages in partitions without a majority cannot be changed.
            for item in page.items.into_iter().filter(|item| !item.unconfirmed) {
                preview.missing.retain(|id| *id != item.id);
                preview.add(&recipient_filter, item);
            }
        }
        preview.gaps = leaders_before.gaps(admin, filter.node, &preview.silent).await;
        preview.gaps.warn();
        Ok(preview)
    }

    fn add(&mut self, recipient_filter: &RecipientFilter, item: QueueItem) {
        let recipients = item
            .recipients
            .iter()
            .flat_map(members_of)
            .filter(|it| it.selected.unwrap_or_else(|| recipient_filter.matches(it)))
            .count();
        if recipients > 0 {
            if let Ok(id) = item.id.parse() {
                self.members.extend(item.selected_members.iter().map(|it| (id, Some(*it))));
                self.members.extend(item.selected_members.is_empty().then_some((id, None)));
            }
            self.messages += 1;
            self.recipients += u64::try_from(recipients).unwrap_or(u64::MAX);
            self.senders.insert(item.sender);
        }
    }

    /// Formats the counts, as in `12 messages from 3 senders (15 recipients)`.
    fn totals(&self) -> String {
        let senders = u64::try_from(self.senders.len()).unwrap_or(u64::MAX);
        format!(
            "{} from {} ({})",
            counted(self.messages, "message"),
            counted(senders, "sender"),
            counted(self.recipients, "recipient")
        )
    }

    /// Describes the planned change. The `auxiliary` verb is "will", or "would" in a dry run.
    fn sentence(&self, plan: Plan<'_>, auxiliary: &str) -> String {
        let to = match plan.verb {
            Verb::Redirect { to } => format!(" to {to}"),
            _ => String::new(),
        };
        let past = plan.verb.past();
        let totals = self.totals();
        match plan.standing {
            None => format!("{totals} {auxiliary} be {past}{to}."),
            Some(duration) => format!(
                "For {}, each matching message {auxiliary} be {past}{to}, unless it is held. \
                 The queue now has {totals} that match.",
                format_duration(duration)
            ),
        }
    }

    /// Prints what would be changed, and returns the exit code that the change would probably have.
    pub(crate) fn print(&self, plan: Plan<'_>, as_json: bool) -> ExitCode {
        crate::print(&DryRun::new(self, plan), as_json);
        let is_complete = self.gaps.is_empty() && self.missing.is_empty();
        if is_complete { ExitCode::SUCCESS } else { ExitCode::FAILURE }
    }

    /// Asks the user to confirm, unless nothing would be changed.
    pub(crate) async fn confirm(&self, plan: Plan<'_>) -> Result<(), Failure> {
        if self.messages == 0 && plan.standing.is_none() {
            return Ok(());
        }
        ask(&format!("{} ", self.sentence(plan, "will"))).await
    }

    /// Returns the filters that together select what was counted and still matches, and the parts of
    /// the queue that were not counted. If nothing was counted, there is no filter.
    pub(crate) fn into_confirmed(mut self, filter: &QueueFilter) -> (Vec<QueueFilter>, Gaps) {
        // The ids stand for these conditions, which change with time and with the leaders.
        let blank = QueueFilter {
            ids: Vec::new(),
            node: 0,
            older_than_ms: None,
            younger_than_ms: None,
            ..filter.clone()
        };
        // A partition that has moved during the count is listed twice.
        self.members.sort_unstable();
        self.members.dedup();

        let mut filters = Vec::new();
        let mut rest = &self.members[..];
        while let Some((last, _)) = rest[..rest.len().min(MEMBERS_PER_REQUEST)].last() {
            // All members of a message go together, so that its sender gets only one bounce.
            let (part, later) = rest.split_at(rest.partition_point(|(id, _)| id <= last));
            let ids = part.chunk_by(|one, other| one.0 == other.0).map(|it| it[0].0.to_string());
            let members: Option<Vec<u64>> = part.iter().map(|(_, checksum)| *checksum).collect();
            let members = members.unwrap_or_default();
            filters.push(QueueFilter { ids: ids.collect(), members, ..blank.clone() });
            rest = later;
        }
        (filters, self.gaps)
    }
}

/// Selects recipients as the nodes before 0.7.0 do, which do not mark them.
struct RecipientFilter {
    recipient: Option<Pattern>,
    domain: Option<Pattern>,
    state: Option<String>,
}

impl RecipientFilter {
    fn new(filter: &QueueFilter) -> Self {
        Self {
            recipient: filter.recipient.as_deref().map(Pattern::new),
            domain: filter.domain.as_deref().map(Pattern::new),
            // `held` is a state of messages, not of recipients.
            state: filter.state.clone().filter(|state| PENDING_STATES.contains(&state.as_str())),
        }
    }

    fn matches(&self, recipient: &QueueRecipient) -> bool {
        let QueueRecipient { address, state, .. } = recipient;
        let domain = AddrSpec::new(address).domain();
        PENDING_STATES.contains(&state.as_str())
            && self.state.as_ref().is_none_or(|wanted| wanted == state)
            && self.recipient.as_ref().is_none_or(|pattern| pattern.matches(address))
            && self.domain.as_ref().is_none_or(|pattern| pattern.matches(domain))
    }
}

/// States of recipients that are still to be delivered.
const PENDING_STATES: [&str; 2] = ["new", "deferred"];

#[derive(Serialize)]
struct DryRun<'a> {
    dry_run: bool,
    would_be: &'static str,
    messages: u64,
    senders: usize,
    recipients: u64,
    missing: &'a [String],
    silent: &'a [u64],
    missing_partitions: &'a [u32],
    #[serde(skip)]
    gaps: &'a Gaps,
    #[serde(skip)]
    sentence: String,
}

impl<'a> DryRun<'a> {
    fn new(preview: &'a Preview, plan: Plan<'_>) -> Self {
        Self {
            dry_run: true,
            would_be: plan.verb.past(),
            messages: preview.messages,
            senders: preview.senders.len(),
            recipients: preview.recipients,
            missing: &preview.missing,
            silent: &preview.silent,
            missing_partitions: &preview.gaps.partitions,
            gaps: &preview.gaps,
            sentence: preview.sentence(plan, "would"),
        }
    }
}

impl fmt::Display for DryRun<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for id in self.missing {
            writeln!(f, "{}", self.gaps.not_found(id))?;
        }
        writeln!(f, "{}", self.sentence)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn preview(filter: &QueueFilter) -> Preview {
        let recipient = |address: &str, state: &str| QueueRecipient {
            address: address.to_owned(),
            state: state.to_owned(),
            ..QueueRecipient::default()
        };
        let item = |sender: &str, recipients: &[(&str, &str)]| QueueItem {
            sender: sender.to_owned(),
            recipients: recipients.iter().map(|(to, state)| recipient(to, state)).collect(),
            ..QueueItem::default()
        };
        let mut preview = Preview {
            members: Vec::new(),
            messages: 0,
            recipients: 0,
            senders: HashSet::new(),
            missing: Vec::new(),
            silent: Vec::new(),
            gaps: Gaps::default(),
        };
        let recipient_filter = RecipientFilter::new(filter);
        for item in [
            item("a@x", &[("b@Y.example", "new"), ("c@z.example", "deferred")]),
            item("a@x", &[("d@y.example", "deferred")]),
            item("", &[("e@y.example", "delivered"), ("f@z.example", "new")]),
        ] {
            preview.add(&recipient_filter, item);
        }
        preview
    }

    #[test]
    fn only_matching_recipients_are_counted() {
        let all = preview(&QueueFilter::default());
        assert_eq!(all.totals(), "3 messages from 2 senders (4 recipients)");
        let domain = Some("y.example".to_owned());
        let filter = QueueFilter { domain, ..QueueFilter::default() };
        assert_eq!(preview(&filter).totals(), "2 messages from 1 sender (2 recipients)");
        let new = QueueFilter { state: Some("new".to_owned()), ..filter };
        assert_eq!(preview(&new).totals(), "1 message from 1 sender (1 recipient)");
    }

    #[test]
    fn confirmation_describes_the_change() {
        let all = preview(&QueueFilter::default());
        let now = Plan { verb: &Verb::Drop, standing: None };
        let text = "3 messages from 2 senders (4 recipients) will be dropped.";
        assert_eq!(all.sentence(now, "will"), text);
        let redirect = Verb::Redirect { to: "g@y.example".to_owned() };
        let rule = Plan { verb: &redirect, standing: Some(Duration::from_secs(7_200)) };
        let text = all.sentence(rule, "would");
        assert!(text.starts_with("For 2h, each matching message would be redirected to g@y"));
    }

    #[test]
    fn confirmed_command_names_what_was_counted_and_never_everything() {
        let state = Some("held".to_owned());
        let filter = QueueFilter { state, node: 2, younger_than_ms: Some(9), ..<_>::default() };
        let confirmed = |members| Preview { members, ..preview(&filter) }.into_confirmed(&filter).0;
        assert!(confirmed(Vec::new()).is_empty());

        let [list, letter] = [1, 2].map(|second| MessageId { second, counter: 0, node: 1 });
        let mut members = vec![(letter, None)];
        members.extend((0..=MEMBERS_PER_REQUEST as u64).map(|checksum| (list, Some(checksum))));
        let filters = confirmed(members);
        assert_eq!(filters[0].ids, [list.to_string()]);
        assert_eq!(filters[0].members.len(), MEMBERS_PER_REQUEST + 1);
        let ids = vec![letter.to_string()];
        assert_eq!(filters[1..], [QueueFilter { ids, state: filter.state, ..<_>::default() }]);
    }
}
