//! Standing rules: `queue … --standing`, `queue rules|cancel`, `suspend`, `resume` and `shed`.
//!
//! A standing rule stays in force for some time, so it also applies to mail that arrives later.

use std::{fmt, time::Duration};

use comfy_table::{Table, presets};
use ppsw_base::units::{counted, millis};
use ppsw_control::report::Time;
use ppsw_interface::Pattern;
use ppsw_proto::control::{
    AddStandingRequest, CancelStandingRequest, ListStandingRequest, OperateRequest, QueueFilter,
    QueueVerb, Shed, StandingRule,
};
use serde::Serialize;

use crate::{Failure, address::Admin, non_empty};

/// Adds a rule that applies the queue operation `order` to all matching mail for `duration`.
pub(crate) async fn add(
    admin: &mut Admin,
    order: OperateRequest,
    duration: Duration,
    as_json: bool,
) -> Result<(), Failure> {
    let order = Some(order);
    let request = AddStandingRequest {
        order,
        duration_ms: millis(duration),
        ..AddStandingRequest::default()
    };
    let rule = admin.add_standing(request).await?.into_inner();
    print_new_rule(rule, as_json);
    Ok(())
}

/// Adds a rule that stops deliveries to the matching destinations for `duration`.
pub(crate) async fn suspend(
    admin: &mut Admin,
    destination: &Pattern,
    duration: Duration,
    reason: String,
    as_json: bool,
) -> Result<(), Failure> {
    let duration_ms = millis(duration);
    let destination = destination.text().to_owned();
    let request =
        AddStandingRequest { destination, reason, duration_ms, ..AddStandingRequest::default() };
    let rule = admin.add_standing(request).await?.into_inner();
    print_new_rule(rule, as_json);
    Ok(())
}

pub(crate) async fn list(admin: &mut Admin, as_json: bool) -> Result<(), Failure> {
    let rules = admin.list_standing(ListStandingRequest {}).await?.into_inner().rules;
    print_rules(&rules, as_json);
    Ok(())
}

/// Sheds load by turning away a percentage of the sessions of a personality, which is one of the
/// mail services that the policy defines, such as `mx`.
pub(crate) async fn shed(
    admin: &mut Admin,
    personality: String,
    percent: u32,
    duration: Duration,
    reason: String,
    as_json: bool,
) -> Result<(), Failure> {
    let shed = Some(Shed { personality, percent });
    let duration_ms = millis(duration);
    let request = AddStandingRequest { shed, reason, duration_ms, ..AddStandingRequest::default() };
    let rule = admin.add_standing(request).await?.into_inner();
    print_rules(&[rule], as_json);
    Ok(())
}

pub(crate) async fn list_shed(admin: &mut Admin, as_json: bool) -> Result<(), Failure> {
    let mut rules = admin.list_standing(ListStandingRequest {}).await?.into_inner().rules;
    rules.retain(|rule| rule.shed.is_some());
    print_rules(&rules, as_json);
    Ok(())
}

pub(crate) async fn stop_shedding(
    admin: &mut Admin,
    personality: String,
    as_json: bool,
) -> Result<(), Failure> {
    let request = CancelStandingRequest { personality, ..CancelStandingRequest::default() };
    let rules = admin.cancel_standing(request).await?.into_inner().rules;
    if !as_json {
        crate::print(&"These rules no longer apply:\n", false);
    }
    print_rules(&rules, as_json);
    Ok(())
}

/// Cancels rules by number or by suspended destination, and prints them.
pub(crate) async fn cancel(
    admin: &mut Admin,
    ids: Vec<u64>,
    destination: &str,
    as_json: bool,
) -> Result<(), Failure> {
    let destination = destination.to_owned();
    let request = CancelStandingRequest { ids, destination, ..CancelStandingRequest::default() };
    let rules = admin.cancel_standing(request).await?.into_inner().rules;
    print_rules(&rules, as_json);
    Ok(())
}

/// Prints a rule that stops deliveries, and warns of those that it may not have stopped.
fn print_new_rule(rule: StandingRule, as_json: bool) {
    if rule.under_way > 0 {
        note!("ppswctl: {}", describe_unstoppable(rule.under_way.into()));
    }
    for partition in &rule.unconfirmed_partitions {
        note!(
            "ppswctl: partition {partition} has no leader that confirms the rule, so a few more of its messages may leave"
        );
    }
    for node in &rule.uncounted_nodes {
        note!(
            "ppswctl: the drained node {node} did not answer, so it is unknown whether it still has deliveries that cannot be stopped; `ppswctl drain {node}` lists them"
        );
    }
    print_rules(&[rule], as_json);
}

/// Describes the deliveries that a command could not stop.
pub(crate) fn describe_unstoppable(under_way: u64) -> String {
    let transactions = counted(under_way, "transaction");
    format!("{transactions} had already sent the whole message, and could not be stopped")
}

fn print_rules(rules: &[StandingRule], as_json: bool) {
    crate::print(&Rules(rules.iter().map(Rule::new).collect()), as_json);
}

#[derive(Serialize)]
struct Rules<'a>(Vec<Rule<'a>>);

impl fmt::Display for Rules<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut table = Table::new();
        table.load_style(presets::UTF8_BORDERS_ONLY);
        table.set_header(["rule", "action", "applies to", "until", "by", "reason"]);
        for rule in &self.0 {
            table.add_row([
                rule.id.to_string(),
                rule.verb.clone(),
                rule.scope.clone(),
                rule.until.to_string(),
                rule.by.to_owned(),
                rule.reason.to_owned(),
            ]);
        }
        writeln!(f, "{table}")
    }
}

/// The printed form of a standing rule. Fields that do not apply to its kind are `None`.
#[derive(Serialize)]
struct Rule<'a> {
    id: u64,
    verb: String,
    destination: Option<&'a str>,
    personality: Option<&'a str>,
    percent: Option<u32>,
    sender: Option<String>,
    recipient: Option<String>,
    domain: Option<String>,
    user: Option<String>,
    client: Option<String>,
    /// The address to which the rule redirects mail.
    to: Option<&'a str>,
    since: Time,
    until: Time,
    by: &'a str,
    reason: &'a str,
    #[serde(skip)]
    scope: String,
}

impl<'a> Rule<'a> {
    fn new(rule: &'a StandingRule) -> Self {
        let order = rule.order.as_ref();
        let filter = order.and_then(|order| order.filter.clone()).unwrap_or_default();
        Self {
            id: rule.id,
            verb: describe_verb(rule),
            destination: non_empty(&rule.destination),
            personality: rule.shed.as_ref().map(|shed| shed.personality.as_str()),
            percent: rule.shed.as_ref().map(|shed| shed.percent),
            sender: filter.sender,
            recipient: filter.recipient,
            domain: filter.domain,
            user: filter.user,
            client: filter.client,
            to: order.and_then(|order| non_empty(&order.to)),
            since: Time(rule.since_ms),
            until: Time(rule.until_ms),
            by: &rule.by,
            reason: &rule.reason,
            scope: describe_scope(rule),
        }
    }
}

/// Names the action of a rule. The kind of a rule follows from which of its fields are set.
fn describe_verb(rule: &StandingRule) -> String {
    let verb = match rule.order.as_ref().map(OperateRequest::verb) {
        None if rule.shed.is_some() => "shed",
        None if rule.soft_bounce => "soft-bounce",
        // A push of a policy creates this rule, which defers the failures that it causes.
        None if rule.grace.is_some() => "push-grace",
        None => "suspend",
        Some(QueueVerb::Hold) => "hold",
        Some(QueueVerb::Bounce) => "bounce",
        Some(QueueVerb::Drop) => "drop",
        Some(QueueVerb::Redirect) => "redirect",
        Some(_) => "(unknown)",
    };
    verb.to_owned()
}

/// Returns the scope of a rule, written as on the command line.
fn describe_scope(rule: &StandingRule) -> String {
    if let Some(shed) = &rule.shed {
        return format!("{} {}%", shed.personality, shed.percent);
    }
    if let Some(grace) = &rule.grace {
        return format!("failures due to version {}", grace.version);
    }
    if rule.soft_bounce {
        return "all mail".to_owned();
    }
    let Some(order) = &rule.order else { return rule.destination.clone() };
    let QueueFilter { sender, recipient, domain, user, client, .. } =
        order.filter.clone().unwrap_or_default();
    let conditions = [
        ("--sender", sender),
        ("--recipient", recipient),
        ("--domain", domain),
        ("--user", user),
        ("--client", client),
    ];
    let given = conditions.into_iter().filter_map(|(name, value)| Some((name, value?)));
    let text: Vec<String> = given.map(|(name, value)| format!("{name} {value}")).collect();
    let scope = if text.is_empty() { "--all".to_owned() } else { text.join(" ") };
    if order.to.is_empty() { scope } else { format!("{scope} --to {}", order.to) }
}
