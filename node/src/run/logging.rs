//! Writes the log of this process to standard error, at the levels in `PPSWD_LOG`.

use std::{
    fmt::{Debug, Write as _},
    io::{self, IsTerminal},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use ppsw_spool::group::is_about_a_silent_peer;
use tracing::{
    Event, Level, Metadata, Subscriber,
    field::{Field, Visit},
};
use tracing_subscriber::{
    EnvFilter, Layer, fmt,
    layer::{Context, SubscriberExt as _},
    registry,
    util::SubscriberInitExt as _,
};

use crate::sys::journal::{self, Priority};

/// Default of `PPSWD_LOG`.
const LEVELS: &str = "info,openraft=warn,h2=warn,hickory_server=warn";

/// Starts logging.
pub(super) fn start() {
    let levels = EnvFilter::try_from_env("PPSWD_LOG").unwrap_or_else(|_| EnvFilter::new(LEVELS));
    let repeated = Repeated::default();
    let shown = Arc::clone(&repeated.shown);
    let lines = fmt::layer()
        // Such errors would be printed in a way that panics if standard error is a file on a full disk.
        .log_internal_errors(false)
        .with_ansi(io::stderr().is_terminal())
        .with_writer(Stderr(Priority::Info));
    // Fails if called again, as in tests. The first subscriber stays then.
    let _ = registry().with(levels).with(repeated).with(lines).try_init();
    shown.store(tracing::enabled!(target: "openraft", Level::DEBUG), Ordering::Relaxed);
}

/// Writes messages with the priority of their level. Each message arrives in one piece.
struct Stderr(Priority);

impl fmt::MakeWriter<'_> for Stderr {
    type Writer = Self;

    fn make_writer(&self) -> Self {
        Self(self.0)
    }

    fn make_writer_for(&self, message: &Metadata<'_>) -> Self {
        Self(match *message.level() {
            Level::ERROR => Priority::Error,
            Level::WARN => Priority::Warning,
            Level::INFO => Priority::Info,
            _ => Priority::Debug,
        })
    }
}

impl io::Write for Stderr {
    fn write(&mut self, message: &[u8]) -> io::Result<usize> {
        journal::write(self.0, &String::from_utf8_lossy(message));
        Ok(message.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Omits openraft's warnings about each request that a silent peer does not answer, several a
/// second in each group. The spool logs once that the peer is lost, and once that it is back.
#[derive(Default)]
struct Repeated {
    /// Whether `PPSWD_LOG` asks for openraft's debug messages. If so, nothing is omitted.
    shown: Arc<AtomicBool>,
}

impl<S: Subscriber> Layer<S> for Repeated {
    fn event_enabled(&self, event: &Event<'_>, _: Context<'_, S>) -> bool {
        let module = event.metadata().target();
        if !module.starts_with("openraft") || self.shown.load(Ordering::Relaxed) {
            return true;
        }
        let mut text = Text::default();
        event.record(&mut text);
        !is_about_a_silent_peer(module, &text.0)
    }
}

/// The text of a message, without its fields.
#[derive(Default)]
struct Text(String);

impl Visit for Text {
    fn record_debug(&mut self, field: &Field, value: &dyn Debug) {
        if field.name() == "message" {
            // Writing to a string does not fail.
            let _ = write!(self.0, "{value:?}");
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Mutex;

    use super::*;

    /// Returns the log lines that `say` causes.
    fn written(repeated: Repeated, say: impl FnOnce()) -> String {
        let lines = Arc::new(Mutex::new(Vec::new()));
        let writer = Arc::clone(&lines);
        let layer = fmt::layer().with_ansi(false).with_writer(move || Lines(Arc::clone(&writer)));
        tracing::subscriber::with_default(registry().with(repeated).with(layer), say);
        String::from_utf8(lines.lock().unwrap().clone()).unwrap()
    }

    struct Lines(Arc<Mutex<Vec<u8>>>);

    impl io::Write for Lines {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            self.0.lock().unwrap().extend_from_slice(bytes);
            Ok(bytes.len())
        }
        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    fn openraft_says() {
        tracing::warn!(target: "openraft::core::heartbeat::failure_log",
            "id=1 target=2 heartbeat failed; until the target replies in time: {}", "refused");
        tracing::warn!(target: "openraft::replication",
            "ReplicationCore recv RPCError: {}, when:({}); sending error to RaftCore", "x", "y");
        tracing::warn!(target: "openraft::replication::stream_state", "returned empty");
        tracing::error!(target: "openraft::core::raft_core", "storage error");
        tracing::warn!("a heartbeat failed; not openraft's");
    }

    #[test]
    fn only_warnings_about_each_unanswered_request_are_left_out() {
        let text = written(Repeated::default(), openraft_says);
        assert_eq!(text.lines().count(), 3, "{text}");
        for stays in ["returned empty", "storage error", "not openraft's"] {
            assert!(text.contains(stays), "{text}");
        }
        let all = Repeated { shown: Arc::new(AtomicBool::new(true)) };
        assert_eq!(written(all, openraft_says).lines().count(), 5);
    }
}
