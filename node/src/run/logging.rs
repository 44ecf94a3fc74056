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
use ppsw_sys::journal::{self, Priority};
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

/// Default of `PPSWD_LOG`. The DNS client warns of each datagram that it ignores, such as a refusal
/// that omits the question.
const DEFAULT_LEVELS: &str =
    "info,openraft=warn,h2=warn,hickory_server=warn,hickory_net::udp=error";

/// Pairs of a module path up to version 0.5.0 and its path in 0.6.0.
const MOVED_IN_0_6: [(&str, &str); 12] = [
    ("ppsw_node::auth", "ppsw_signing"),
    ("ppsw_node::client", "ppsw_client"),
    ("ppsw_node::config", "ppsw_config"),
    ("ppsw_node::deliver", "ppsw_deliver"),
    ("ppsw_node::dns", "ppsw_dns"),
    ("ppsw_node::lists", "ppsw_list_server"),
    ("ppsw_node::manage", "ppsw_provision"),
    ("ppsw_node::observe", "ppsw_observe"),
    ("ppsw_node::shared", "ppsw_shared"),
    ("ppsw_node::smtp", "ppsw_smtp"),
    ("ppsw_node::sys", "ppsw_sys"),
    ("ppsw_node::tools", "ppsw_tools"),
];

/// Pairs of a module path in version 0.6.0 and its path today.
const MOVED_IN_0_7: [(&str, &str); 26] = [
    ("ppsw_deliver::attempt::planning", "ppsw_deliver::attempt::route"),
    ("ppsw_deliver::attempt::record", "ppsw_deliver::attempt::commit"),
    ("ppsw_list_server::expiry", "ppsw_deliver::operations::hold_expiry"),
    ("ppsw_manage", "ppsw_web"),
    ("ppsw_observe::agent_check", "ppsw_status::agent_check"),
    ("ppsw_observe::http", "ppsw_status"),
    ("ppsw_policy::configuration::review", "ppsw_policy::configuration::check::review"),
    ("ppsw_provision::certificates", "ppsw_acme"),
    ("ppsw_provision::command", "ppsw_sys::command"),
    ("ppsw_provision::dns", "ppsw_dns_check"),
    ("ppsw_provision::domains", "ppsw_table_sources::domains"),
    ("ppsw_provision::table_sources", "ppsw_table_sources::commands"),
    ("ppsw_provision::web", "ppsw_node::run::pages"),
    ("ppsw_search", "ppsw_log_search"),
    ("ppsw_shared", "ppsw_soft_state"),
    ("ppsw_signing", "ppsw_sign_and_verify"),
    ("ppsw_signing::secrets", "ppsw_node::run::secrets"),
    ("ppsw_signing::sign::records", "ppsw_dns_check::new_keys"),
    ("ppsw_sys::contain::suspects", "ppsw_deliver::suspects"),
    ("ppsw_tools::container", "ppsw_setup::container"),
    ("ppsw_tools::dev", "ppsw_demo"),
    ("ppsw_tools::explode", "ppsw_sendmail::explode"),
    ("ppsw_tools::runner", "ppsw_node::runner"),
    ("ppsw_tools::salvage", "ppsw_node::salvage"),
    ("ppsw_tools::sendmail", "ppsw_sendmail"),
    ("ppsw_tools::setup", "ppsw_setup"),
];

/// Reads the value of `PPSWD_LOG`, which may still use the module paths of earlier versions.
fn parse_filter(levels: &str) -> Option<EnvFilter> {
    // Targets match by prefix, and the resolver's level is not meant for `ppsw_dns_check`.
    let levels = with_new_paths(levels, &MOVED_IN_0_6).replace("ppsw_dns=", "ppsw_dns::=");
    EnvFilter::try_new(with_new_paths(&levels, &MOVED_IN_0_7)).ok()
}

/// Adds directives by which the level for a former module also applies to its successor.
fn with_new_paths(levels: &str, moved: &[(&str, &str)]) -> String {
    // These are the directives that a crate inherits from a prefix of its former module path, each
    // with the length of that prefix.
    let mut inherited = Vec::new();
    let mut directives = Vec::new();
    for directive in levels.split(',') {
        let end = directive.find(['=', '[']).unwrap_or(directive.len());
        let (target, level) = directive.split_at(end);
        for (module, crate_name) in moved {
            if let Some(suffix) = directive.strip_prefix(module) {
                directives.push(format!("{crate_name}{suffix}"));
            } else if !crate_name.starts_with(target) && module.starts_with(target) {
                // A target such as `ppsw_node` covered the module, but does not cover the crate.
                inherited.push((target.len(), format!("{crate_name}{level}")));
            }
        }
        directives.push(directive.to_owned());
    }

    // The last directive for a crate counts, so those for the shortest prefixes come first.
    inherited.sort_by_key(|(length, _)| *length);
    let inherited = inherited.into_iter().map(|(_, directive)| directive);
    Vec::from_iter(inherited.chain(directives)).join(",")
}

/// Starts logging.
pub(super) fn start() {
    let configured = std::env::var("PPSWD_LOG").ok().and_then(|levels| parse_filter(&levels));
    let levels = configured.unwrap_or_else(|| EnvFilter::new(DEFAULT_LEVELS));
    let silent_peers = SilentPeerFilter::default();
    let shows_all = Arc::clone(&silent_peers.shows_all);
    let lines = fmt::layer()
        // Errors of the logger itself would be printed in a way that panics if standard error is a
        // file on a full disk.
        .log_internal_errors(false)
        .with_ansi(io::stderr().is_terminal())
        .with_writer(Stderr(Priority::Info));
    // Fails if called again, as in tests. The first subscriber stays then.
    let _ = registry().with(levels).with(silent_peers).with(lines).try_init();
    // The level of openraft can only be queried once the subscriber is installed.
    shows_all.store(tracing::enabled!(target: "openraft", Level::DEBUG), Ordering::Relaxed);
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
struct SilentPeerFilter {
    /// Whether `PPSWD_LOG` asks for openraft's debug messages. If so, nothing is omitted.
    shows_all: Arc<AtomicBool>,
}

impl<S: Subscriber> Layer<S> for SilentPeerFilter {
    fn event_enabled(&self, event: &Event<'_>, _: Context<'_, S>) -> bool {
        let module = event.metadata().target();
        if !module.starts_with("openraft") || self.shows_all.load(Ordering::Relaxed) {
            return true;
        }
        let mut text = MessageText::default();
        event.record(&mut text);
        !is_about_a_silent_peer(module, &text.0)
    }
}

/// The text of a message, without its fields.
#[derive(Default)]
struct MessageText(String);

impl Visit for MessageText {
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
    fn written(silent_peers: SilentPeerFilter, say: impl FnOnce()) -> String {
        let lines = Arc::new(Mutex::new(Vec::new()));
        let writer = Arc::clone(&lines);
        let layer = fmt::layer().with_ansi(false).with_writer(move || Lines(Arc::clone(&writer)));
        tracing::subscriber::with_default(registry().with(silent_peers).with(layer), say);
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

    /// Returns whether these levels show the debug messages of delivery and those of the SMTP server.
    fn shows_debug(levels: &str) -> [bool; 2] {
        tracing::subscriber::with_default(registry().with(parse_filter(levels).unwrap()), || {
            [
                tracing::enabled!(target: "ppsw_deliver::attempt", Level::DEBUG),
                tracing::enabled!(target: "ppsw_smtp::session", Level::DEBUG),
            ]
        })
    }

    #[test]
    fn level_for_a_former_module_applies_to_its_crate() {
        assert_eq!(shows_debug("info"), [false, false]);
        assert_eq!(shows_debug("info,ppsw_node=debug"), [true, true]);
        assert_eq!(shows_debug("info,ppsw_node::deliver=debug"), [true, false]);
        assert_eq!(shows_debug("info,ppsw_node::smtp::session=debug"), [false, true]);
        assert_eq!(shows_debug("info,ppsw_node::smtp::proxy=debug"), [false, false]);
        assert_eq!(shows_debug("ppsw_node::smtp=info,ppsw_node=debug"), [true, false]);
        assert_eq!(shows_debug("ppsw_smtp=info,ppsw_node=debug"), [true, false]);
    }

    #[test]
    fn level_follows_a_module_through_two_moves() {
        let shows_acme = |levels| {
            let subscriber = registry().with(parse_filter(levels).unwrap());
            let is_enabled = || tracing::enabled!(target: "ppsw_acme::renewal", Level::DEBUG);
            tracing::subscriber::with_default(subscriber, is_enabled)
        };
        assert!(shows_acme("info,ppsw_provision::certificates::renewal=debug"));
        assert!(shows_acme("info,ppsw_provision=debug"));
        assert!(shows_acme("info,ppsw_node::manage=debug"));
        assert!(!shows_acme("info,ppsw_provision::dns=debug"));
    }

    #[test]
    fn level_of_the_resolver_does_not_silence_the_dns_checks() {
        let subscriber = registry().with(parse_filter("info,ppsw_dns=off").unwrap());
        tracing::subscriber::with_default(subscriber, || {
            assert!(!tracing::enabled!(target: "ppsw_dns::resolver", Level::WARN));
            assert!(tracing::enabled!(target: "ppsw_dns_check::daily", Level::WARN));
        });
    }

    #[test]
    fn last_level_for_the_longest_prefix_of_a_former_module_counts() {
        assert_eq!(shows_debug("ppsw_node=off,ppsw_node=debug"), [true, true]);
        assert_eq!(shows_debug("ppsw_node=debug,ppsw_node=off"), [false, false]);
        assert_eq!(shows_debug("ppsw_node::d=debug,ppsw_node=off"), [true, false]);
        assert_eq!(shows_debug("ppsw_n=debug"), [true, true]);
    }

    #[test]
    fn only_warnings_about_each_unanswered_request_are_left_out() {
        let text = written(SilentPeerFilter::default(), openraft_says);
        assert_eq!(text.lines().count(), 3, "{text}");
        for stays in ["returned empty", "storage error", "not openraft's"] {
            assert!(text.contains(stays), "{text}");
        }
        let all = SilentPeerFilter { shows_all: Arc::new(AtomicBool::new(true)) };
        assert_eq!(written(all, openraft_says).lines().count(), 5);
    }
}
