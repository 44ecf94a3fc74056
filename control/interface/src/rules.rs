//! Standing rules and locked users, compiled for use by a node.
//!
//! A standing rule is an operator's instruction that stays in force for some time, so that it also
//! applies to mail that arrives later.

use ppsw_base::{Owner, UnixMs};
use ppsw_proto::control as pb;
use ppsw_spool::queue::{Member, QueuedMessage, Selected};

use super::{
    action::{QueueAction, Verb},
    filter::{Filter, Pattern, comparable},
    locks::Locks,
};

/// The standing rules and user locks that are in force.
#[derive(Debug, Default)]
pub struct ActiveRules {
    /// The standing rules, oldest first.
    rules: Vec<Rule>,
    pub locks: Locks,
}

#[derive(Debug)]
struct Rule {
    id: u64,
    until: UnixMs,
    kind: RuleKind,
}

#[derive(Debug)]
enum RuleKind {
    /// Applies a queue verb to the matching messages.
    Order { filter: Box<Filter>, wanted: QueueAction },
    /// Pauses deliveries to a domain or host.
    Suspend { destination: Pattern, text: String },
    /// Refuses a share of the sessions of a personality, which is an SMTP service such as `mx`.
    Shed { personality: String, percent: u8 },
    /// Turns permanent failures into temporary ones.
    SoftBounce,
}

/// The action that a rule demands for a message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Order {
    /// Number of the rule.
    pub rule: u64,
    pub wanted: QueueAction,
    pub selected: Vec<Selected>,
}

/// Why mail for a destination has to wait.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Suspension {
    /// Number of the rule.
    pub rule: u64,
    /// The number of the rule, the operator and the reason, for people.
    pub text: String,
    pub until: UnixMs,
}

impl ActiveRules {
    /// Compiles rules. Ignores those of newer versions that this program does not understand.
    pub fn new(rules: impl Iterator<Item = pb::StandingRule>) -> Self {
        Self { rules: rules.filter_map(Rule::new).collect(), locks: Locks::default() }
    }

    /// Adds locked users.
    #[must_use]
    pub fn with_locks(self, locks: Locks) -> Self {
        Self { locks, ..self }
    }

    fn in_force(&self, now: UnixMs) -> impl Iterator<Item = &Rule> {
        self.rules.iter().filter(move |rule| now < rule.until)
    }

    /// Returns the numbers of the rules that suspend a destination.
    #[must_use]
    pub fn suspending(&self, now: UnixMs) -> Vec<u64> {
        self.in_force(now)
            .filter(|rule| matches!(rule.kind, RuleKind::Suspend { .. }))
            .map(|rule| rule.id)
            .collect()
    }

    /// Returns the numbers of the rules that apply a verb to messages.
    #[must_use]
    pub fn ordering(&self, now: UnixMs) -> Vec<u64> {
        let orders = self.in_force(now).filter(|rule| matches!(rule.kind, RuleKind::Order { .. }));
        orders.map(|rule| rule.id).collect()
    }

    /// Whether a rule would apply to a member, if the queue knew it.
    #[must_use]
    pub fn would_apply(&self, message: &QueuedMessage, member: &Member<'_>, now: UnixMs) -> bool {
        self.in_force(now).any(|rule| {
            matches!(&rule.kind, RuleKind::Order { filter, wanted }
                if filter.would_select(message, member) && is_subject(filter, wanted, message, member))
        })
    }

    /// Returns the action that the oldest matching rule demands for a message.
    #[must_use]
    pub fn about(&self, message: &QueuedMessage, now: UnixMs) -> Option<Order> {
        self.in_force(now).find_map(|rule| rule.order_for(message))
    }

    /// Returns the percentage of sessions to refuse for a personality, which is the highest of all
    /// rules.
    #[must_use]
    pub fn shed_percent(&self, personality: &str, now: UnixMs) -> u8 {
        let percentages = self.in_force(now).filter_map(|rule| match &rule.kind {
            RuleKind::Shed { personality: shed, percent } if shed == personality => Some(*percent),
            _ => None,
        });
        percentages.max().unwrap_or(0)
    }

    /// Returns the end of soft bounce, if it is in force.
    #[must_use]
    pub fn soft_bounce_until(&self, now: UnixMs) -> Option<UnixMs> {
        let rule = self.in_force(now).find(|rule| matches!(rule.kind, RuleKind::SoftBounce))?;
        Some(rule.until)
    }

    /// Returns the rule that suspends a domain, or one of its hosts by name or address.
    #[must_use]
    pub fn suspended<'a>(
        &self,
        domain: &str,
        hosts: impl Iterator<Item = &'a str> + Clone,
        now: UnixMs,
    ) -> Option<Suspension> {
        for rule in self.in_force(now) {
            let RuleKind::Suspend { destination, text } = &rule.kind else { continue };
            let matches = destination.matches(domain)
                || hosts.clone().any(|host| destination.matches(host.trim_end_matches('.')));
            if matches {
                return Some(Suspension { rule: rule.id, text: text.clone(), until: rule.until });
            }
        }
        None
    }
}

impl Rule {
    /// Compiles a stored rule. Returns `None` if it is invalid, or is of no [`RuleKind`].
    fn new(rule: pb::StandingRule) -> Option<Self> {
        let shed = rule.shed.and_then(|shed| {
            let percent = u8::try_from(shed.percent).ok().filter(|percent| *percent <= 100)?;
            Some(RuleKind::Shed { personality: shed.personality, percent })
        });
        let kind = if let Some(shed) = shed {
            shed
        } else if rule.soft_bounce {
            RuleKind::SoftBounce
        } else if let Some(order) = rule.order {
            RuleKind::Order {
                // Only a newer version can have made a rule that retries or releases.
                wanted: QueueAction::new(&order).ok().filter(|it| {
                    !it.verb.makes_due()
                        && !matches!(it.verb, Verb::ReleaseCopy | Verb::ReleaseCopyTo { .. })
                })?,
                // Standing rules have no conditions for the age, so the time does not matter.
                filter: Filter::from_normalised(order.filter.unwrap_or_default(), UnixMs(0))
                    .ok()?
                    .into(),
            }
        } else if rule.destination.is_empty() {
            return None;
        } else {
            RuleKind::Suspend {
                destination: Pattern::new(&rule.destination),
                text: format!("suspended by rule {} of {}: {}", rule.id, rule.by, rule.reason),
            }
        };
        Some(Self { id: rule.id, until: UnixMs(rule.until_ms), kind })
    }

    /// Returns what this rule demands for a message, if it applies to any member.
    fn order_for(&self, message: &QueuedMessage) -> Option<Order> {
        let RuleKind::Order { filter, wanted } = &self.kind else { return None };
        let selected = filter.select(message, |member| is_subject(filter, wanted, message, member));
        (!selected.is_empty()).then(|| Order { rule: self.id, wanted: wanted.clone(), selected })
    }
}

/// Whether a rule acts on a member that its filter selects. Held mail waits for its release.
fn is_subject(
    filter: &Filter,
    wanted: &QueueAction,
    message: &QueuedMessage,
    member: &Member<'_>,
) -> bool {
    let Verb::Redirect { to } = &wanted.verb else { return !member.schedule.is_held };
    let recipient = &member.entry.recipient;
    let to = comparable(to);
    // Following the aliases behind a new address could lead back to the rule, without end.
    let is_followed = recipient.owner != Owner::Redirected
        || filter.would_select(message, &Member { key: "", ..*member });
    is_followed
        && !member.schedule.is_held
        && comparable(&recipient.address) != to
        && comparable(member.address()) != to
}

#[cfg(test)]
mod tests {
    use ppsw_spool::queue::RecipientState::{Delivered, New};

    use super::*;
    use ppsw_spool::queue::example::message;

    const NOW: UnixMs = UnixMs(10);

    fn order(id: u64, until_ms: u64, verb: pb::QueueVerb, domain: &str) -> pb::StandingRule {
        let filter = pb::QueueFilter { domain: Some(domain.to_owned()), ..Default::default() };
        let order = pb::OperateRequest {
            filter: Some(filter),
            verb: verb.into(),
            reason: "a test".to_owned(),
            to: "anna@there.example".to_owned(),
            by: "root".to_owned(),
            ..pb::OperateRequest::default()
        };
        pb::StandingRule { id, until_ms, order: Some(order), ..Default::default() }
    }

    fn suspend(id: u64, until_ms: u64, destination: &str) -> pb::StandingRule {
        pb::StandingRule {
            id,
            until_ms,
            destination: destination.to_owned(),
            by: "root".to_owned(),
            reason: "it floods".to_owned(),
            ..Default::default()
        }
    }

    #[test]
    fn first_matching_rule_decides() {
        let rules = [
            order(1, 10, pb::QueueVerb::Drop, "a.test"),
            order(2, 11, pb::QueueVerb::Redirect, "*.test"),
            order(3, 11, pb::QueueVerb::Hold, "a.test"),
            order(4, 11, pb::QueueVerb::Hold, "there.example"),
        ];
        let active_rules = ActiveRules::new(rules.into_iter());
        let about = |to: &[(&str, _)]| {
            let order = active_rules.about(&message("s@x", to, 1), NOW)?;
            Some((order.rule, Vec::from_iter(order.selected.iter().map(|it| it.recipient))))
        };
        assert_eq!(about(&[("bo@a.test", New), ("cy@c.example", New)]), Some((2, vec![0])));
        assert_eq!(about(&[("bo@a.test", Delivered), ("cy@b.test", New)]), Some((2, vec![1])));
        assert_eq!(about(&[("bo@c.example", New)]), None);
        // A redirected message is not redirected again.
        assert_eq!(about(&[("Anna@there.example", New)]), Some((4, vec![0])));
        assert_eq!(about(&[("bo@a.test", Delivered)]), None);
        assert!(active_rules.suspending(NOW).is_empty());
    }

    #[test]
    fn stored_conditions_keep_their_meaning() {
        let with = |sender: Option<&str>| {
            let mut rule = order(1, 11, pb::QueueVerb::Hold, "a.test");
            let filter = rule.order.as_mut().and_then(|order| order.filter.as_mut());
            filter.unwrap().sender = sender.map(str::to_owned);
            ActiveRules::new([rule].into_iter())
        };
        let held = |active_rules: &ActiveRules, from: &str| {
            active_rules.about(&message(from, &[("bo@a.test", New)], 1), NOW).is_some()
        };
        assert!(held(&with(None), "s@x") && held(&with(None), ""));
        assert!(held(&with(Some("S@x")), "s@X") && !held(&with(Some("s@x")), "t@x"));
        // These never matched, and a new version must not change that.
        assert!(!held(&with(Some("<s@x>")), "s@x") && !held(&with(Some("@x")), "s@x"));
    }

    #[test]
    fn highest_percentage_is_shed() {
        let shed = |id, until_ms, personality: &str, percent| pb::StandingRule {
            id,
            until_ms,
            shed: Some(pb::Shed { personality: personality.to_owned(), percent }),
            ..Default::default()
        };
        let rules = [
            shed(1, 10, "mx", 90),
            shed(2, 11, "mx", 20),
            shed(3, 11, "mx", 40),
            shed(4, 11, "smart", 101),
        ];
        let active_rules = ActiveRules::new(rules.into_iter());
        let percent = |personality| active_rules.shed_percent(personality, NOW);
        assert_eq!((percent("mx"), percent("smart"), percent("submit")), (40, 0, 0));
    }

    #[test]
    fn destinations_are_domains_or_hosts() {
        let rules = [suspend(7, 11, "*.floods.example"), suspend(8, 11, "mx.there.example")];
        let active_rules = ActiveRules::new(rules.into_iter());
        let suspended = |domain: &str, hosts: &[&str]| {
            active_rules.suspended(domain, hosts.iter().copied(), NOW).map(|s| s.text)
        };
        let text = suspended("a.Floods.example", &[]).unwrap();
        assert_eq!(text, "suspended by rule 7 of root: it floods");
        assert!(suspended("b.example", &["mx2.example.", "mx.there.example."]).is_some());
        assert!(suspended("floods.example", &["mx2.example"]).is_none());
        assert_eq!(active_rules.suspending(NOW), [7, 8]);
        assert!(active_rules.suspended("a.floods.example", [].into_iter(), UnixMs(11)).is_none());
    }
}
