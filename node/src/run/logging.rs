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
    Event, Level, Subscriber,
    field::{Field, Visit},
};
use tracing_subscriber::{
    EnvFilter, Layer, fmt,
    layer::{Context, SubscriberExt as _},
    registry,
    util::SubscriberInitExt as _,
};

/// Default of `PPSWD_LOG`.
const LEVELS: &str = "info,openraft=warn,h2=warn,hickory_server=warn";

/// Starts logging.
pub(super) fn start() {
    let levels = EnvFilter::try_from_env("PPSWD_LOG").unwrap_or_else(|_| EnvFilter::new(LEVELS));
    let repeated = Repeated::default();
    let shown = Arc::clone(&repeated.shown);
    let lines = fmt::layer()
        // Standard error may be a file on a full disk. Lines that cannot be written are lost,
        // without further errors.
        .log_internal_errors(false)
        .with_ansi(io::stderr().is_terminal())
        .with_writer(io::stderr);
    // Fails if called again, as in tests. The first subscriber stays then.
    let _ = registry().with(levels).with(repeated).with(lines).try_init();
    shown.store(tracing::enabled!(target: "openraft", Level::DEBUG), Ordering::Relaxed);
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
