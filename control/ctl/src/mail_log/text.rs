//! Tells the stories of messages to people.

use std::collections::BTreeSet;

use ppsw_mail::message::clean;
use ppsw_policy::lists::TRANSPORT as LIST_TRANSPORT;
use ppsw_search::{
    MessageHistory, State,
    story::{answer, timeline},
};

/// Lines for one message. A list has thousands.
const LINES_MAX: usize = 30;

pub(crate) fn print(history: &MessageHistory) {
    say!("{} <{}>", history.id, clean(&history.sender));
    let nodes: BTreeSet<u64> = history.events.iter().map(|event| event.node).collect();
    let mut lines = timeline(history, LIST_TRANSPORT).into_iter().map(|(event, text)| {
        let node = match event.node {
            _ if nodes.len() == 1 => String::new(),
            0 => "replica ".to_owned(),
            node => format!("node-{node} "),
        };
        format!("  {} {node}{}", short(&event.time), clean(&text))
    });
    lines.by_ref().take(LINES_MAX).for_each(|line| say!("{line}"));
    let more = lines.count();
    if more > 0 {
        say!("  and {more} more events; --json shows the end of each recipient");
    }
}

/// Prints how a message ended.
pub(crate) fn print_end(history: &MessageHistory) {
    say!("{}: finished", history.id);
    say!("  sender     <{}>", clean(&history.sender));
    say!("  received   {}", history.received);
    for recipient in &history.recipients {
        let end = &recipient.end;
        let what = match end.state {
            State::Delivered => "delivered to",
            State::Replaced => "accepted for",
            _ => "bounced for",
        };
        let answer = answer(&end.host, &end.reply);
        say!("  {}", clean(&format!("{what} {} at {}{answer}", recipient.address, end.time)));
    }
}

/// `2026-11-23 20:00:00`
pub(super) fn short(time: &str) -> String {
    time.chars().take(19).collect::<String>().replace('T', " ")
}
