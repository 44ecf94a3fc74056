//! Formats the history of a message as text.

use std::{collections::BTreeSet, fmt};

use ppsw_log_search::{
    MessageHistory, State,
    story::{answer, timeline},
};
use ppsw_mail::message::clean;
use ppsw_policy::lists::TRANSPORT as LIST_TRANSPORT;

/// The most events that are shown for one message. A message to a mailing list can have thousands.
const LINES_MAX: usize = 30;

/// Writes one line per event. The lines name their nodes only if several nodes were involved.
pub(super) fn write_history(f: &mut fmt::Formatter<'_>, history: &MessageHistory) -> fmt::Result {
    writeln!(f, "{} <{}>", history.id, clean(&history.sender))?;
    let nodes: BTreeSet<u64> = history.events.iter().map(|event| event.node).collect();
    let mut lines = timeline(history, LIST_TRANSPORT).into_iter().map(|(event, text)| {
        let node = match event.node {
            _ if nodes.len() == 1 => String::new(),
            0 => "replica ".to_owned(),
            node => format!("node-{node} "),
        };
        format!("  {} {node}{}", short_time(&event.time), clean(&text))
    });
    for line in lines.by_ref().take(LINES_MAX) {
        writeln!(f, "{line}")?;
    }
    let omitted = lines.count();
    if omitted > 0 {
        writeln!(f, "  and {omitted} more events; --json shows the end of each recipient")?;
    }
    Ok(())
}

/// Writes how a message ended.
pub(super) fn write_end(f: &mut fmt::Formatter<'_>, history: &MessageHistory) -> fmt::Result {
    writeln!(f, "{}: finished", history.id)?;
    writeln!(f, "  sender     <{}>", clean(&history.sender))?;
    writeln!(f, "  received   {}", history.received)?;
    for recipient in &history.recipients {
        let end = &recipient.end;
        let outcome = match end.state {
            State::Delivered => "delivered to",
            State::Replaced => "accepted for",
            _ => "bounced for",
        };
        let answer = answer(&end.host, &end.reply);
        writeln!(
            f,
            "  {}",
            clean(&format!("{outcome} {} at {}{answer}", recipient.address, end.time))
        )?;
    }
    Ok(())
}

/// Shortens an RFC 3339 time to the form `2026-11-23 20:00:00`.
pub(super) fn short_time(time: &str) -> String {
    let whole_seconds: String = time.chars().take("YYYY-MM-DDThh:mm:ss".len()).collect();
    whole_seconds.replace('T', " ")
}
