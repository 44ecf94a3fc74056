//! Draws the screen of `top`, and keeps its sort order and scroll position.
//!
//! The control group has the number 0, and all other Raft groups are partitions of the queue.

use ppsw_base::units::counted;
use ppsw_proto::control::{DomainSummary, GroupStatus, NodeStatus};
use ratatui::{
    Frame,
    crossterm::event::KeyCode,
    layout::{Constraint, Layout},
    style::{Color, Modifier, Style},
    text::{Line, Span},
    widgets::{Block, Borders, Paragraph, Row, Table},
};

use super::snapshot::View;

/// Maximum rows for nodes and for groups; the queue gets the rest of the screen.
const ROWS_MAX: usize = 12;

/// Sort order of destinations.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Order {
    Recipients,
    Deferred,
    Oldest,
    Name,
}

impl Order {
    const fn label(self) -> &'static str {
        match self {
            Self::Recipients => "recipients",
            Self::Deferred => "deferred",
            Self::Oldest => "oldest",
            Self::Name => "name",
        }
    }

    const fn next(self) -> Self {
        match self {
            Self::Recipients => Self::Deferred,
            Self::Deferred => Self::Oldest,
            Self::Oldest => Self::Name,
            Self::Name => Self::Recipients,
        }
    }

    const fn previous(self) -> Self {
        match self {
            Self::Recipients => Self::Name,
            Self::Deferred => Self::Recipients,
            Self::Oldest => Self::Deferred,
            Self::Name => Self::Oldest,
        }
    }
}

pub(super) struct Screen {
    view: View,
    order: Order,
    /// Number of destinations scrolled past.
    scroll_offset: usize,
    error: Option<String>,
}

impl Screen {
    pub(super) fn new(view: View) -> Self {
        let mut screen = Self { view, order: Order::Recipients, scroll_offset: 0, error: None };
        screen.sort();
        screen
    }

    pub(super) fn update(&mut self, view: View) {
        self.view = view;
        self.error = None;
        self.sort();
    }

    /// Returns a line for each partition whose queue is unknown, because it has no leader.
    pub(super) fn unknown_partition_reasons(&self) -> Vec<String> {
        self.view.unknown_partition_reasons()
    }

    /// Shows the error of a failed poll below the last view.
    pub(super) fn show_error(&mut self, text: String) {
        self.error = Some(text);
    }

    pub(super) fn press(&mut self, key: KeyCode) {
        match key {
            KeyCode::Right | KeyCode::Char('s') => self.order = self.order.next(),
            KeyCode::Left => self.order = self.order.previous(),
            KeyCode::Down => self.scroll_offset += 1,
            KeyCode::Up => self.scroll_offset = self.scroll_offset.saturating_sub(1),
            KeyCode::Home => self.scroll_offset = 0,
            _ => {}
        }
        self.sort();
    }

    /// Sorts the destinations, and keeps the scroll position within the list.
    fn sort(&mut self) {
        let order = self.order;
        let domains = &mut self.view.queue.domains;
        domains.sort_by(|a, b| {
            let by_column = match order {
                Order::Recipients => b.recipients.cmp(&a.recipients),
                Order::Deferred => b.deferred.cmp(&a.deferred),
                Order::Oldest => a.oldest_ms.cmp(&b.oldest_ms),
                Order::Name => std::cmp::Ordering::Equal,
            };
            by_column.then_with(|| a.domain.cmp(&b.domain))
        });
        self.scroll_offset = self.scroll_offset.min(domains.len().saturating_sub(1));
    }

    pub(super) fn draw(&self, frame: &mut Frame<'_>) {
        let nodes = &self.view.status.nodes;
        let groups: Vec<&GroupStatus> = self.view.groups().collect();
        let sender_count = self.view.busiest_senders().count();
        let [summary_area, nodes_area, groups_area, queue_area, senders_area, footer_area] =
            Layout::vertical([
                Constraint::Length(1),
                Constraint::Length(table_height(nodes.len())),
                Constraint::Length(table_height(groups.len())),
                Constraint::Min(3),
                Constraint::Length(if sender_count > 0 { table_height(sender_count) } else { 0 }),
                Constraint::Length(1),
            ])
            .areas(frame.area());

        frame.render_widget(self.summary_line(), summary_area);
        frame.render_widget(self.node_table(), nodes_area);
        frame.render_widget(group_table(&groups), groups_area);
        frame.render_widget(self.destination_table(), queue_area);
        if sender_count > 0 {
            frame.render_widget(self.sender_table(), senders_area);
        }
        frame.render_widget(self.footer(), footer_area);
    }

    fn summary_line(&self) -> Paragraph<'_> {
        let queue = &self.view.queue;
        let unknown = match self.view.unknown_partition_reasons().len() {
            0 => String::new(),
            1 => ", 1 partition unknown".to_owned(),
            partitions => format!(", {partitions} partitions unknown"),
        };
        let text = format!(
            "{}: {}, {}, {} held, oldest {}",
            self.view.status.cluster,
            counted(queue.messages, "message"),
            counted(queue.recipients, "recipient"),
            queue.held,
            self.view.age(queue.oldest_ms)
        );
        let unknown = Span::styled(unknown, Style::new().fg(Color::Red));
        let line = Line::from(vec![Span::raw(text), unknown]);
        Paragraph::new(line.style(Modifier::BOLD))
    }

    fn footer(&self) -> Paragraph<'_> {
        match &self.error {
            Some(error) => Paragraph::new(error.as_str()).style(Style::new().fg(Color::Red)),
            None => Paragraph::new("q quit   left/right sort   up/down scroll")
                .style(Style::new().add_modifier(Modifier::DIM)),
        }
    }

    fn node_table(&self) -> Table<'_> {
        let rows = self.view.status.nodes.iter().take(ROWS_MAX).map(|node| self.node_row(node));
        let widths = [
            Constraint::Fill(2),
            Constraint::Length(9),
            Constraint::Length(9),
            Constraint::Length(10),
            Constraint::Length(9),
            Constraint::Length(8),
        ];
        let columns = ["node", "state", " accept/s", " deliver/s", "  defer/s", "  fail/s"];
        with_title(Table::new(rows, widths).header(header(&columns)), "nodes".to_owned())
    }

    fn node_row(&self, node: &NodeStatus) -> Row<'static> {
        let member = node.member.clone().unwrap_or_default();
        let colour = match node.state.as_str() {
            "up" => Color::Green,
            "down" => Color::Red,
            _ => Color::Yellow,
        };
        let rates = self.view.rates.get(&member.id);
        Row::new([
            Span::raw(format!("{} {}", member.id, member.known_as())),
            Span::styled(node.state.clone(), Style::new().fg(colour)),
            rate_cell(rates.map(|rates| rates.accepted), 9),
            rate_cell(rates.map(|rates| rates.delivered), 10),
            rate_cell(rates.map(|rates| rates.deferred), 9),
            rate_cell(rates.map(|rates| rates.failed), 8),
        ])
    }

    fn sender_table(&self) -> Table<'_> {
        let rows = self.view.busiest_senders().map(|(kind, sender)| {
            Row::new([kind.to_owned(), sender.name.clone(), format!("{:>10}", sender.recipients)])
        });
        let widths = [Constraint::Length(7), Constraint::Fill(1), Constraint::Length(10)];
        let columns = ["by", "name", "recipients"];
        with_title(
            Table::new(rows, widths).header(header(&columns)),
            "mail in the last hour".to_owned(),
        )
    }

    fn destination_table(&self) -> Table<'_> {
        let rows = self.view.queue.domains.iter().skip(self.scroll_offset).map(|domain| {
            let DomainSummary { domain: name, recipients, deferred, oldest_ms, .. } = domain;
            Row::new([
                name.clone(),
                format!("{recipients:>10}"),
                format!("{deferred:>9}"),
                format!("{:>9}", self.view.age(*oldest_ms)),
            ])
        });
        let widths = [
            Constraint::Fill(1),
            Constraint::Length(10),
            Constraint::Length(9),
            Constraint::Length(9),
        ];
        let columns = ["destination", "recipients", " deferred", "   oldest"];
        let title = format!("queue by {}", self.order.label());
        with_title(Table::new(rows, widths).header(header(&columns)), title)
    }
}

/// Returns the height of a table, including its title and its header.
fn table_height(rows: usize) -> u16 {
    u16::try_from(rows.min(ROWS_MAX) + 2).unwrap_or(u16::MAX)
}

fn rate_cell(rate: Option<f64>, width: usize) -> Span<'static> {
    match rate {
        Some(rate) => Span::raw(format!("{rate:>width$.1}")),
        None => Span::raw(format!("{:>width$}", "-")),
    }
}

fn group_row(group: &GroupStatus) -> Row<'static> {
    let name = if group.id == 0 { "control".to_owned() } else { format!("partition {}", group.id) };
    let leader = if group.leader == 0 {
        Span::styled("none", Style::new().fg(Color::Red))
    } else {
        Span::raw(format!("node {}", group.leader))
    };
    let voters: Vec<String> = group.voters.iter().map(u64::to_string).collect();
    Row::new([
        Span::raw(name),
        leader,
        Span::raw(voters.join(" ")),
        Span::raw(format!("{:>6}", group.term)),
        Span::raw(format!("{:>9}", group.messages)),
    ])
}

fn group_table(groups: &[&GroupStatus]) -> Table<'static> {
    let rows = groups.iter().copied().take(ROWS_MAX).map(group_row);
    let widths = [
        Constraint::Fill(1),
        Constraint::Length(9),
        Constraint::Length(12),
        Constraint::Length(6),
        Constraint::Length(9),
    ];
    let columns = ["group", "leader", "voters", "  term", " messages"];
    with_title(Table::new(rows, widths).header(header(&columns)), "groups".to_owned())
}

fn header(names: &[&'static str]) -> Row<'static> {
    Row::new(names.to_vec()).style(Style::new().add_modifier(Modifier::BOLD))
}

/// Adds a title line above a table, and no borders at the sides, so that text can be copied.
fn with_title(table: Table<'_>, title: String) -> Table<'_> {
    table.block(Block::new().borders(Borders::TOP).title(title))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use ppsw_base::{Clock as _, SystemClock};
    use ppsw_proto::control::{
        BusySender, BusySenders, Member, NodeReport, QueueSummary, StatusReply, Totals,
    };
    use ratatui::{Terminal, backend::TestBackend};

    use super::{
        super::snapshot::{Rates, Snapshot},
        *,
    };

    const NOW: u64 = 1_795_944_269_000;

    fn status(accepted: u64, started_ms: u64) -> StatusReply {
        let node = |id: u64, state: &str, report| NodeStatus {
            member: Some(Member { id, name: format!("relay{id}"), ..Member::default() }),
            state: state.to_owned(),
            report,
            ..NodeStatus::default()
        };
        let totals = Totals { accepted, delivered: accepted / 2, deferred: 1, failed: 0 };
        let report = NodeReport { started_ms, totals: Some(totals), ..NodeReport::default() };
        let group = |id, leader| GroupStatus {
            id,
            leader,
            voters: vec![1, 2],
            term: 7,
            messages: 3,
            ..GroupStatus::default()
        };
        StatusReply {
            cluster: "cam".to_owned(),
            nodes: vec![node(1, "up", Some(report)), node(2, "down", None)],
            control: Some(group(0, 1)),
            partitions: vec![group(1, 1), group(2, 0)],
            ..StatusReply::default()
        }
    }

    fn view() -> View {
        let (start, two) = (SystemClock.instant(), Duration::from_secs(2));
        let domain = |name: &str, recipients, deferred, minutes: u64| DomainSummary {
            domain: name.to_owned(),
            recipients,
            deferred,
            oldest_ms: NOW - minutes * 60_000,
            ..DomainSummary::default()
        };
        let queue = QueueSummary {
            messages: 6,
            recipients: 6,
            held: 1,
            oldest_ms: NOW - 3_600_000,
            domains: vec![domain("big.example", 5, 0, 1), domain("old.example\u{7}", 1, 1, 60)],
            ..QueueSummary::default()
        };
        let before = Snapshot::new(start, NOW - 2_000, status(100, 5));
        View::new(Some(&before), &Snapshot::new(start + two, NOW, status(200, 5)), queue)
    }

    fn drawn(screen: &Screen) -> String {
        let mut terminal = Terminal::new(TestBackend::new(72, 17)).unwrap();
        terminal.draw(|frame| screen.draw(frame)).unwrap();
        let buffer = terminal.backend().buffer();
        let lines = buffer.content.chunks(72).map(|cells| {
            let line: String = cells.iter().map(ratatui::buffer::Cell::symbol).collect();
            line.trim_end().to_owned()
        });
        lines.collect::<Vec<_>>().join("\n")
    }

    const GOLDEN: &str = include_str!("screen.golden");

    #[test]
    fn screen_matches_golden_file() {
        let mut screen = Screen::new(view());
        assert_eq!(drawn(&screen), GOLDEN.trim_end(), "\n{}", drawn(&screen));
        let first = |screen: &Screen| screen.view.queue.domains[0].domain.clone();
        screen.press(KeyCode::Right);
        assert_eq!(first(&screen), "old.example\u{7}");
        assert!(drawn(&screen).contains("queue by deferred"));
        screen.press(KeyCode::Left);
        assert_eq!(first(&screen), "big.example");
        for _ in 0..9 {
            screen.press(KeyCode::Down);
        }
        let scrolled = drawn(&screen);
        assert!(
            !scrolled.contains("big.example") && scrolled.contains("old.example"),
            "{scrolled}"
        );
        screen.show_error("no node answered".to_owned());
        assert!(drawn(&screen).ends_with("no node answered"));
    }

    #[test]
    fn busiest_senders_are_shown() {
        let mut view = view();
        let anna = BusySender { name: "anna".to_owned(), recipients: 2_000 };
        view.status.busy = Some(BusySenders { users: vec![anna], ..BusySenders::default() });
        assert!(
            view.printout().to_string().ends_with("user anna: 2000 recipients in the last hour\n")
        );
        assert_eq!(serde_json::json!(view.printout())["busy"]["users"][0]["recipients"], 2_000);
        let drawn = drawn(&Screen::new(view));
        assert!(
            drawn.contains("mail in the last hour") && drawn.contains("user    anna"),
            "{drawn}"
        );
    }

    #[test]
    fn rates_need_two_polls_of_the_same_process() {
        let wanted = Rates { accepted: 50.0, delivered: 25.0, deferred: 0.0, failed: 0.0 };
        assert_eq!(view().rates.into_iter().collect::<Vec<_>>(), [(1, wanted)]);
        let (start, second) = (SystemClock.instant(), Duration::from_secs(1));
        let before = Snapshot::new(start, NOW, status(100, 5));
        let again = Snapshot::new(start + second, NOW, status(3, 6));
        let view = View::new(Some(&before), &again, QueueSummary::default());
        assert!(view.rates.is_empty(), "the process was restarted in between");
        let json = serde_json::json!(view.printout());
        assert!(json["nodes"][0]["per_second"].is_null(), "{json}");
        assert_eq!(json["partitions"][1]["leader"], serde_json::Value::Null);
        assert!(
            view.printout().to_string().contains("partition 2: no leader"),
            "{}",
            view.printout()
        );
    }
}
