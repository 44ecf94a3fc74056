//! `queue summary|list|show|cat`.

use comfy_table::{Table, presets};
use ppsw_base::units::counted;
use ppsw_control::{
    Pattern,
    listing::{address, item_json, item_lines, scheduler_state},
    report::QueueGroups,
    slowed::Slowed,
    state,
};
use ppsw_proto::control::{
    BrowseRequest, CatRequest, QueueFilter, QueueItem, QueueRequest, QueueSummary, StatusRequest,
    browse_request,
};
use serde_json::{Value, json};

use crate::{
    Failure,
    address::Admin,
    age::{Age, now_ms, rfc3339, span},
    args::{Filter, Grouping},
    gaps::{Gaps, LeadersBefore},
    mail_log, status,
};

/// A list is requested again when a partition has changed its leader meanwhile, up to this many times.
const TRIES: u32 = 3;

pub(crate) async fn summary(
    admin: &mut Admin,
    filter: Filter,
    as_json: bool,
) -> Result<(), Failure> {
    let mut tries = 0;
    let (summary, gaps) = loop {
        tries += 1;
        let (before, filter) = prepare(admin, filter.clone()).await?;
        let node = filter.node;
        let summary = admin.summarise(request(filter)).await?.into_inner();
        let gaps = before.gaps(admin, node, &summary.silent).await;
        if !gaps.passing || tries == TRIES {
            break (summary, gaps);
        }
    };
    let slowed = Slowed::all(&admin.status(StatusRequest {}).await?.into_inner());
    if as_json {
        let mut json = summary_json(&summary, &gaps.partitions);
        json["slowed"] = slowed.iter().map(slowed_json).collect();
        say!("{json}");
        return gaps.check();
    }
    let mut table = Table::new();
    table.load_style(presets::UTF8_BORDERS_ONLY);
    table.set_header(["domain", "recipients", "deferred", "oldest", "next retry", "last error"]);
    let now = now_ms();
    for domain in &summary.domains {
        table.add_row([
            domain.domain.clone(),
            domain.recipients.to_string(),
            domain.deferred.to_string(),
            span(now.saturating_sub(domain.oldest_ms)),
            match domain.next_retry_ms {
                0 => "-".to_owned(),
                due if due <= now => "now".to_owned(),
                due => span(due - now),
            },
            domain.last_error.clone(),
        ]);
    }
    say!("{table}");
    let unconfirmed = match summary.unconfirmed {
        0 => String::new(),
        1 => "; 1 message is unconfirmed".to_owned(),
        messages => format!("; {messages} messages are unconfirmed"),
    };
    say!(
        "{}, {}, {} bytes{unconfirmed}",
        counted(summary.messages, "message"),
        counted(summary.recipients, "recipient"),
        summary.bytes
    );
    for one in &slowed {
        say!("{}", slowed_lines(one));
    }
    gaps.check()
}

fn slowed_lines(slowed: &Slowed) -> String {
    let queue = match (slowed.0.waiting, slowed.empty_in()) {
        (0, _) => "Nothing is waiting".to_owned(),
        (waiting, None) => format!("Its queue of {} is not moving", counted(waiting, "message")),
        (waiting, Some(time)) => format!(
            "Its queue of {} will be empty in about {}",
            counted(waiting, "message"),
            span(time.as_secs().max(1).saturating_mul(1_000))
        ),
    };
    let (name, limits, reason) = (&slowed.0.name, slowed.limits(), slowed.reason());
    format!("\n{name} is slowed to {limits}. {queue}.\n    Reason: {reason}")
}

fn slowed_json(slowed: &Slowed) -> Value {
    let Slowed(one) = slowed;
    json!({
        "destination": one.name,
        "reply": (!one.reply.is_empty()).then_some(&one.reply),
        "connections": (one.connections > 0).then_some(one.connections),
        "messages_per_hour": (one.allowed_per_hour > 0).then_some(one.allowed_per_hour),
        "waiting": one.waiting,
        "empty_in_seconds": slowed.empty_in().map(|time| time.as_secs()),
    })
}

pub(crate) async fn groups(
    admin: &mut Admin,
    by: Grouping,
    filter: Filter,
    as_json: bool,
) -> Result<(), Failure> {
    let (before, filter) = prepare(admin, filter).await?;
    let mut request = BrowseRequest { filter: Some(filter), ..<_>::default() };
    request.set_grouping(match by {
        Grouping::Destination => browse_request::Grouping::Destination,
        Grouping::Sender => browse_request::Grouping::Sender,
        Grouping::Reason => browse_request::Grouping::Reason,
    });
    let report = QueueGroups::from(admin.browse(request).await?.into_inner());
    crate::print(&report, as_json);
    if !report.missing_partitions.is_empty() {
        // This knows why they are missing, unless that is over already.
        before.gaps(admin, 0, &[]).await.check()?;
    }
    let missing =
        report.missing_partitions.iter().map(|id| format!("partition {id} was not searched"));
    Failure::if_unknown(&missing.collect::<Vec<_>>())
}

pub(crate) async fn list(admin: &mut Admin, filter: Filter, as_json: bool) -> Result<(), Failure> {
    let recipient = filter.recipient.clone();
    let (items, gaps) = fetch(admin, filter).await?;
    if as_json {
        say!("{}", Value::from_iter(items.iter().map(item_json)));
        return gaps.check();
    }
    let now = now_ms();
    for item in &items {
        say!("{}", item_lines(item, now, recipient.as_ref()));
    }
    gaps.check()
}

pub(crate) async fn show(admin: &mut Admin, id: &str, as_json: bool) -> Result<(), Failure> {
    let filter = Filter { ids: vec![id.to_owned()], ..Filter::default() };
    let (items, gaps) = fetch(admin, filter).await?;
    let Some(item) = items.first() else {
        if mail_log::show_end(admin, id, as_json).await {
            return gaps.check();
        }
        return Err(match gaps.check() {
            Err(Failure::Incomplete(why)) => Failure::Unknown(format!(
                "no message {id} in the partitions that are known.\n{why}"
            )),
            _ => Failure::Refused(format!("no message {id} in the queue")),
        });
    };
    if as_json {
        say!("{}", item_json(item));
        return gaps.check();
    }
    let text = |ms| rfc3339(ms).as_str().unwrap_or("-").to_owned();
    let origin = item.origin.clone().unwrap_or_default();
    let unconfirmed = if item.unconfirmed { " (unconfirmed)" } else { "" };
    say!(
        "{}: {} on node {}, partition {}{unconfirmed}",
        item.id,
        item.state,
        item.node,
        item.partition
    );
    // An older node gives a reason only for locked users.
    let reason = if item.reason.is_empty() { &item.lock } else { &item.reason };
    if !reason.is_empty() {
        say!("  held       {}", reason);
    }
    say!("  sender     <{}>", item.sender);
    if !item.sent_by.is_empty() {
        say!("  sent by    {}", item.sent_by);
    }
    if !item.author.is_empty() {
        let signature = if item.signs { "may be signed" } else { "is not signed" };
        say!("  author     {} ({signature})", item.author);
    }
    if !origin.authenticated.is_empty() {
        say!("  user       {}", origin.authenticated);
    }
    if !origin.client.is_empty() {
        say!(
            "  client     {}",
            format!("{} {}", address(&origin.client), origin.client_name).trim()
        );
    }
    say!("  size       {} bytes", item.size);
    say!(
        "  received   {} from {} [{}] by {}",
        text(item.received_ms),
        origin.helo,
        origin.client,
        origin.personality
    );
    if let Some(state) = scheduler_state(item) {
        say!("  scheduler  {state}");
    }
    say!("  next retry {}", text(item.next_retry_ms));
    say!("  given up   {}", text(item.given_up_ms));
    for recipient in &item.recipients {
        say!("  {} {}, {} attempts", recipient.address, recipient.state, recipient.attempts);
        if !recipient.last_error.is_empty() {
            say!("      {}", recipient.last_error);
        }
    }
    gaps.check()
}

/// Prints the raw bytes of a message, even with `--json`: they may be in any character set.
pub(crate) async fn cat(admin: &mut Admin, id: String) -> Result<(), Failure> {
    let request = CatRequest { id, unconfirmed: true, ..CatRequest::default() };
    let mut chunks = admin.cat(request).await?.into_inner();
    let mut warned = false;
    while let Some(chunk) = chunks.message().await? {
        if chunk.unconfirmed && !warned {
            warned = true;
            note!(
                "ppswctl: this message is unconfirmed, because its partition has no majority; it may have been delivered"
            );
        }
        crate::write_bytes(&chunk.content);
    }
    Ok(())
}

/// Lists messages, including unconfirmed ones.
async fn fetch(admin: &mut Admin, filter: Filter) -> Result<(Vec<QueueItem>, Gaps), Failure> {
    let mut tries = 0;
    loop {
        tries += 1;
        let (before, filter) = prepare(admin, filter.clone()).await?;
        let node = filter.node;
        let mut pages = admin.queue(request(filter)).await?.into_inner();
        let (mut items, mut silent) = (Vec::new(), Vec::new());
        while let Some(page) = pages.message().await? {
            silent.extend(page.silent);
            items.extend(page.items);
        }
        let gaps = before.gaps(admin, node, &silent).await;
        if gaps.passing && tries < TRIES {
            continue;
        }
        // Oldest first: ids sort by time. If a partition loses its leader meanwhile, its messages are listed twice.
        items.sort_by(|a, b| a.id.cmp(&b.id).then(a.unconfirmed.cmp(&b.unconfirmed)));
        items.dedup_by(|a, b| a.id == b.id);
        return Ok((items, gaps));
    }
}

pub(crate) fn request(filter: QueueFilter) -> QueueRequest {
    QueueRequest { filter: Some(filter), unconfirmed: true, ..QueueRequest::default() }
}

/// Converts a filter for the nodes, and notes the current leaders.
pub(crate) async fn prepare(
    admin: &mut Admin,
    filter: Filter,
) -> Result<(LeadersBefore, QueueFilter), Failure> {
    let status = status::ask(admin).await?;
    let node = match &filter.node {
        Some(given) => status::find_node(&status, given)?,
        None => 0,
    };
    let ms = |d: std::time::Duration| u64::try_from(d.as_millis()).unwrap_or(u64::MAX);
    let (older_than_ms, younger_than_ms) = match filter.age {
        Some(Age::Older(age)) => (Some(ms(age)).filter(|age| *age > 0), None),
        Some(Age::Younger(age)) => (None, Some(ms(age))),
        None => (None, None),
    };
    let text = |pattern: Option<Pattern>| pattern.map(|pattern| pattern.text().to_owned());
    let filter = QueueFilter {
        sender: text(filter.sender),
        recipient: text(filter.recipient),
        domain: text(filter.domain),
        user: text(filter.user),
        client: text(filter.client),
        state: filter.state,
        cause: filter.cause.map(|cause| cause.to_string()),
        received_until_ms: None,
        older_than_ms,
        younger_than_ms,
        node,
        ids: filter.ids,
    };
    // An older node would ignore the condition, and not refuse it.
    let settings = status.settings.unwrap_or_default();
    state::understood(&filter, &settings).map_err(Failure::Refused)?;
    Ok((LeadersBefore::new(status), filter))
}

/// `missing`: the partitions whose messages may be missing.
pub(crate) fn summary_json(summary: &QueueSummary, missing: &[u32]) -> Value {
    let domains = summary.domains.iter().map(|d| {
        json!({
            "domain": d.domain,
            "recipients": d.recipients,
            "deferred": d.deferred,
            "oldest": rfc3339(d.oldest_ms),
            "bounces": d.bounces,
            "next_retry": rfc3339(d.next_retry_ms),
            "last_error": (!d.last_error.is_empty()).then_some(&d.last_error),
        })
    });
    json!({
        "messages": summary.messages,
        "recipients": summary.recipients,
        "bytes": summary.bytes,
        "oldest": rfc3339(summary.oldest_ms),
        "domains": Value::from_iter(domains),
        "held": summary.held,
        "deferred": summary.deferred,
        "bounces": summary.bounces,
        "ages": summary.ages.iter().map(|age| json!({
            "from_seconds": age.from_ms / 1000,
            "messages": age.messages,
        })).collect::<Value>(),
        "silent": summary.silent,
        "missing_partitions": missing,
        "unconfirmed": summary.unconfirmed,
    })
}
