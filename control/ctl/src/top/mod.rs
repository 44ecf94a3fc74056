//! `top`: a live view of the cluster, refreshed every second. Without a terminal, it prints plain
//! snapshots instead.

mod screen;
mod snapshot;

use std::{
    io::{self, IsTerminal as _},
    time::Duration,
};

use ppsw_proto::control::{QueueFilter, QueueSummary, StatusRequest};
use ratatui::crossterm::event::{self, Event, KeyCode, KeyEventKind, KeyModifiers};
use tokio::{
    sync::mpsc,
    time::{Instant, sleep_until},
};

use self::{
    screen::Screen,
    snapshot::{Snapshot, View},
};
use crate::{
    Failure,
    address::{self, Admin, Cluster},
};

/// Interval between two refreshes.
const INTERVAL: Duration = Duration::from_secs(1);

/// Summaries of long queues are expensive, so the pause after one is this multiple of its duration.
const QUEUE_PAUSE_FACTOR: u32 = 20;

/// Unprocessed key presses to buffer.
const KEYS_MAX: usize = 16;

pub(crate) async fn top(
    cluster: &Cluster,
    count: Option<u32>,
    as_json: bool,
) -> Result<(), Failure> {
    let mut poller = Poller::new(address::connect(cluster).await?);
    if as_json || !io::stdout().is_terminal() || !io::stdin().is_terminal() {
        return print_snapshots(&mut poller, count.unwrap_or(1), as_json).await;
    }
    // Poll before switching the screen, so that an error stays visible.
    let view = poller.poll().await?;
    let mut terminal = ratatui::try_init()
        .map_err(|error| Failure::Usage(format!("cannot use this terminal: {error}")))?;
    let outcome = run_interactive(&mut poller, view, &mut terminal, count).await;
    ratatui::restore();
    outcome
}

/// Polls the cluster, and keeps the last snapshot to compute rates.
struct Poller {
    admin: Admin,
    last_snapshot: Option<Snapshot>,
    /// The latest summary of the queue, which is reused until `queue_due`.
    queue: QueueSummary,
    queue_due: Instant,
}

impl Poller {
    fn new(admin: Admin) -> Self {
        Self {
            admin,
            last_snapshot: None,
            queue: QueueSummary::default(),
            queue_due: Instant::now(),
        }
    }

    async fn poll(&mut self) -> Result<View, Failure> {
        let status = self.admin.status(StatusRequest {}).await?.into_inner();
        let start = Instant::now();
        if start >= self.queue_due {
            let request = crate::queue::request(QueueFilter::default());
            let queue = self.admin.summarise(request).await?;
            self.queue = queue.into_inner();
            self.queue_due = Instant::now() + QUEUE_PAUSE_FACTOR * start.elapsed();
        }
        let snapshot = Snapshot::new(start.into_std(), crate::age::now_ms(), status);
        let view = View::new(self.last_snapshot.as_ref(), &snapshot, self.queue.clone());
        self.last_snapshot = Some(snapshot);
        Ok(view)
    }
}

/// Prints snapshots. Rates need two polls, so the first snapshot comes after one interval.
async fn print_snapshots(poller: &mut Poller, count: u32, as_json: bool) -> Result<(), Failure> {
    let mut view = poller.poll().await?;
    let mut next_poll = Instant::now();
    for _ in 0..count {
        next_poll += INTERVAL;
        sleep_until(next_poll).await;
        view = poller.poll().await?;
        crate::print(&view.printout(), as_json);
    }
    Failure::if_unknown(&view.unknown_partition_reasons())
}

/// Runs the interactive screen until the user quits, or for `count` refreshes.
async fn run_interactive(
    poller: &mut Poller,
    view: View,
    terminal: &mut ratatui::DefaultTerminal,
    count: Option<u32>,
) -> Result<(), Failure> {
    let mut keys = spawn_key_reader();
    let mut screen = Screen::new(view);
    let mut refreshes_left = count;
    let mut next_refresh = Instant::now() + INTERVAL;
    loop {
        terminal
            .draw(|frame| screen.draw(frame))
            .map_err(|error| Failure::Usage(format!("cannot write to the terminal: {error}")))?;
        tokio::select! {
            key = keys.recv() => match key {
                Some(Key::Other(code)) => screen.press(code),
                Some(Key::Redraw) => {}
                Some(Key::Quit) | None => return Ok(()),
            },
            () = sleep_until(next_refresh) => {
                match refreshes_left.as_mut() {
                    Some(0 | 1) => return Failure::if_unknown(&screen.unknown_partition_reasons()),
                    Some(refreshes_left) => *refreshes_left -= 1,
                    None => {}
                }
                // Keep running if a node does not answer: the next poll may succeed.
                match poller.poll().await {
                    Ok(view) => screen.update(view),
                    Err(failure) => screen.show_error(failure.to_string()),
                }
                next_refresh = Instant::now() + INTERVAL;
            }
        }
    }
}

enum Key {
    Quit,
    Redraw,
    Other(KeyCode),
}

/// Reads key presses on a separate thread, which ends with the program.
fn spawn_key_reader() -> mpsc::Receiver<Key> {
    let (sender, receiver) = mpsc::channel(KEYS_MAX);
    std::thread::spawn(move || {
        loop {
            let key = match event::read() {
                Ok(Event::Key(key)) if key.kind == KeyEventKind::Release => continue,
                Ok(Event::Key(key)) => match key.code {
                    KeyCode::Char('q') | KeyCode::Esc => Key::Quit,
                    KeyCode::Char('c') if key.modifiers.contains(KeyModifiers::CONTROL) => {
                        Key::Quit
                    }
                    code => Key::Other(code),
                },
                Ok(_) => Key::Redraw,
                // The terminal is closed.
                Err(_) => Key::Quit,
            };
            if sender.blocking_send(key).is_err() {
                return;
            }
        }
    });
    receiver
}
