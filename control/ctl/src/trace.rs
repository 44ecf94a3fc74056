//! `trace`: prints the lines of matching SMTP sessions as the nodes send and receive them.

use std::fmt;

use ppsw_base::units::{counted, millis};
use ppsw_interface::Pattern;
use ppsw_proto::control::{TraceLine, TracePage, TraceRequest, trace_line::Way};
use serde::Serialize;
use serde_json::Value;

use crate::{
    Failure,
    address::Admin,
    age::{clock, moment},
    args::Trace,
    non_empty, status,
};

pub(crate) async fn trace(admin: &mut Admin, filter: Trace, as_json: bool) -> Result<(), Failure> {
    if filter.duration.is_zero() || filter.count == Some(0) {
        return Err(Failure::Usage("--for and --count: expected more than 0".to_owned()));
    }

    // Node 0 stands for all nodes.
    let node = match &filter.node {
        Some(given) => status::find_node(&status::ask(admin).await?, given)?,
        None => 0,
    };

    let mut lines_left = filter.count;
    let mut pages = admin.trace(request(filter, node)).await?.into_inner();
    loop {
        let page = pages.message().await.map_err(|status| {
            Failure::Unreachable(format!("lost the connection to the node: {}", status.message()))
        })?;
        let Some(page) = page else {
            note!("ppswctl: the trace has ended");
            return Ok(());
        };
        for line in &page.lines {
            print_lost(page.node, line.lost, as_json);
            crate::print(&Line::new(line, page.node), as_json);
            lines_left = lines_left.map(|lines_left| lines_left - 1);
            if lines_left == Some(0) {
                return Ok(());
            }
        }
        print_lost(page.node, page.lost, as_json);
        print_tracing_state(&page);
    }
}

fn pattern_text(pattern: Option<Pattern>) -> String {
    pattern.map(|pattern| pattern.text().to_owned()).unwrap_or_default()
}

fn request(filter: Trace, node: u64) -> TraceRequest {
    TraceRequest {
        client: filter.client.unwrap_or_default(),
        sender: pattern_text(filter.sender),
        recipient: pattern_text(filter.recipient),
        host: filter.host.unwrap_or_default(),
        node,
        incoming: filter.incoming,
        outgoing: filter.outgoing,
        for_ms: millis(filter.duration),
    }
}

/// Reports on standard error whether a node is being traced. An empty page confirms that it is.
fn print_tracing_state(page: &TracePage) {
    if !page.trouble.is_empty() {
        note!("ppswctl: cannot trace node {}: {}", page.node, page.trouble);
    } else if page.lines.is_empty() && page.lost == 0 {
        note!("ppswctl: tracing node {}", page.node);
    }
}

fn print_lost(node: u64, lost: u64, as_json: bool) {
    if lost > 0 {
        crate::print(&Lost { node, lost }, as_json);
    }
}

/// The number of lines that a node has dropped because they were not read fast enough.
#[derive(Serialize)]
struct Lost {
    node: u64,
    lost: u64,
}

impl fmt::Display for Lost {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "node-{}: {} lost", self.node, counted(self.lost, "line"))
    }
}

/// A traced line, which is shown like `14:02:31.123 node-1 in 17 192.0.2.1 <- MAIL FROM:<a@b>`.
#[derive(Serialize)]
struct Line<'a> {
    time: Value,
    node: u64,
    /// Whether the session is incoming or outgoing.
    direction: &'static str,
    session: u64,
    peer: &'a str,
    host: Option<&'a str>,
    /// Whether the line was received or sent, or is a note.
    way: &'static str,
    text: &'a str,
    #[serde(skip)]
    time_ms: u64,
    /// The symbol that stands for `way` in the text output.
    #[serde(skip)]
    mark: &'static str,
}

impl<'a> Line<'a> {
    fn new(line: &'a TraceLine, node: u64) -> Self {
        let (way, mark) = match line.way() {
            Way::Note => ("note", "--"),
            Way::Heard => ("received", "<-"),
            Way::Said => ("sent", "->"),
        };
        Self {
            time: moment(line.time_ms),
            node,
            direction: if line.incoming { "in" } else { "out" },
            session: line.session,
            peer: &line.peer,
            host: non_empty(&line.host),
            way,
            text: &line.text,
            time_ms: line.time_ms,
            mark,
        }
    }
}

impl fmt::Display for Line<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { node, direction, session, peer, mark, text, .. } = self;
        let time = clock(self.time_ms);
        writeln!(f, "{time} node-{node} {direction} {session} {peer} {mark} {text}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_show_time_node_peer_and_text() {
        let line = TraceLine {
            time_ms: 1_764_424_951_123,
            session: 17,
            incoming: true,
            peer: "192.0.2.1".into(),
            way: Way::Heard.into(),
            text: "MAIL FROM:<a@b>".into(),
            ..TraceLine::default()
        };
        assert_eq!(
            Line::new(&line, 1).to_string(),
            "14:02:31.123 node-1 in 17 192.0.2.1 <- MAIL FROM:<a@b>\n"
        );
        let shown = serde_json::json!(Line::new(&line, 1));
        assert_eq!((&shown["direction"], &shown["way"]), (&"in".into(), &"received".into()));
        assert_eq!(shown["time"], "2025-11-29T14:02:31.123Z");
        assert!(shown["host"].is_null());
    }
}
