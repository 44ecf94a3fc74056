//! Checks that the values in `ppswd.toml` are within their limits, and fit together.

use std::{net::SocketAddr, time::Duration};

use ppsw_base::units::format_duration;
use ppsw_observe::otlp;

use super::{
    NodeConfig, SourceConfig, TableSourceConfig,
    https::HttpsError,
    manage::ManageError,
    sockets::Overlaps,
    source::{HOST_NAME_BYTES_MAX, SourceError},
    table_source::TableSourceError,
};

/// Maximum number of networks in `proxy_from` of one listener. Each connection is compared with all
/// of them.
const PROXY_NETWORKS_MAX: usize = 64;

/// Maximum number of `source` sections. Each connection to another server is compared with all of
/// them.
const SOURCES_MAX: usize = 100;

/// Maximum of `threads`. No machine has more CPUs, so a higher value is a typing error.
const THREADS_MAX: usize = 1024;

/// Maximum of `drain_notice`. With a longer one, a drain does not fit into the time that a service
/// manager allows.
const DRAIN_NOTICE_MAX: Duration = Duration::from_secs(60);

/// Minimum of `log_max_bytes`. A lower value is probably a number without its unit.
const LOG_BYTES_MIN: u64 = 1 << 20;

/// Minimum of `scrub_period`. At its rate, a scrub reads about 30 GB in an hour.
const SCRUB_PERIOD_MIN: Duration = Duration::from_secs(3600);

/// Maximum of `scrub_period`. With a longer one, a second disk may be damaged before anybody
/// notices the first.
const SCRUB_PERIOD_MAX: Duration = Duration::from_secs(366 * 24 * 3600);

/// Minimum of `segment_bytes`.
const SEGMENT_BYTES_MIN: u64 = 8 * 1024 * 1024;

/// A setting that has the right type, but a value that the node cannot use.
#[derive(Debug, thiserror::Error)]
pub(super) enum InvalidSetting {
    #[error("name {0:?}: expected a host name (letters, digits, `.`, `-`)")]
    Name(String),
    #[error("source: expected at most {SOURCES_MAX} entries, found {0}")]
    TooManySources(usize),
    #[error("threads = {0}: expected 1 to {THREADS_MAX}")]
    Threads(usize),
    #[error(
        "log_max_bytes = {0}: expected at least {LOG_BYTES_MIN}; write a size such as \"4G\", or \
         remove the setting if another program rotates the logs"
    )]
    LogMaxBytes(u64),
    #[error(
        "drain_notice = \"{}\": expected at most \"{}\"",
        format_duration(*.0),
        format_duration(DRAIN_NOTICE_MAX)
    )]
    DrainNotice(Duration),
    #[error("segment_bytes = {0}: expected at least {SEGMENT_BYTES_MIN}")]
    SegmentBytes(u64),
    #[error("local_smtp = \"{0}\": expected the address of a listener without proxy_from")]
    LocalSmtp(SocketAddr),
    #[error(
        "proxy_from of {listener}: expected at most {PROXY_NETWORKS_MAX} networks, found {found}"
    )]
    TooManyProxies { listener: SocketAddr, found: usize },
    #[error(
        "scrub_period = \"{}\": expected \"{}\" to \"{}\", or \"0s\" to disable scrubs",
        format_duration(*.0),
        format_duration(SCRUB_PERIOD_MIN),
        format_duration(SCRUB_PERIOD_MAX)
    )]
    ScrubPeriod(Duration),
    #[error("log_floor = {found}: expected at least {minimum}, four times segment_bytes")]
    LogFloor { found: u64, minimum: u64 },
    #[error("acme_dns_command: expected the full path of a program")]
    AcmeDnsCommand,
    #[error(transparent)]
    Overlaps(#[from] Overlaps),
    #[error(transparent)]
    Otlp(#[from] otlp::AddressError),
    #[error(transparent)]
    Source(#[from] SourceError),
    #[error(transparent)]
    Https(#[from] HttpsError),
    #[error(transparent)]
    Manage(#[from] ManageError),
    #[error(transparent)]
    TableSource(#[from] TableSourceError),
}

impl NodeConfig {
    /// Returns the first invalid setting as an error.
    pub(super) fn check(&self) -> Result<(), InvalidSetting> {
        if !is_node_name(&self.name) {
            return Err(InvalidSetting::Name(self.name.clone()));
        }
        if self.source.len() > SOURCES_MAX {
            return Err(InvalidSetting::TooManySources(self.source.len()));
        }
        self.source.iter().try_for_each(SourceConfig::check)?;
        if let Some(collector) = &self.otlp {
            otlp::check(collector)?;
        }

        self.check_limits()?;
        self.check_listeners()?;
        self.check_log_maintenance()?;
        if let Some(command) = &self.acme_dns_command
            && !command.first().is_some_and(|program| program.starts_with('/'))
        {
            return Err(InvalidSetting::AcmeDnsCommand);
        }

        self.https_domains.check()?;
        self.manage.check(self.http)?;
        self.table_source.iter().try_for_each(TableSourceConfig::check)?;
        Ok(self.check_overlaps()?)
    }

    fn check_limits(&self) -> Result<(), InvalidSetting> {
        if let Some(threads) = self.threads
            && !(1..=THREADS_MAX).contains(&threads)
        {
            return Err(InvalidSetting::Threads(threads));
        }
        if let Some(bytes) = self.log_max_bytes
            && bytes < LOG_BYTES_MIN
        {
            return Err(InvalidSetting::LogMaxBytes(bytes));
        }
        if self.drain_notice > DRAIN_NOTICE_MAX {
            return Err(InvalidSetting::DrainNotice(self.drain_notice));
        }
        if self.segment_bytes < SEGMENT_BYTES_MIN {
            return Err(InvalidSetting::SegmentBytes(self.segment_bytes));
        }
        Ok(())
    }

    fn check_listeners(&self) -> Result<(), InvalidSetting> {
        if let Some(local) = self.local_smtp
            && !self.listener.iter().any(|it| it.accepts(local) && it.proxy_from.is_empty())
        {
            return Err(InvalidSetting::LocalSmtp(local));
        }

        for listener in &self.listener {
            let found = listener.proxy_from.len();
            if found > PROXY_NETWORKS_MAX {
                return Err(InvalidSetting::TooManyProxies { listener: listener.address, found });
            }
        }
        Ok(())
    }

    /// Checks the settings for the scrubs and the compaction of the spool's log.
    fn check_log_maintenance(&self) -> Result<(), InvalidSetting> {
        if let Some(period) = self.scrub_period()
            && !(SCRUB_PERIOD_MIN..=SCRUB_PERIOD_MAX).contains(&period)
        {
            return Err(InvalidSetting::ScrubPeriod(period));
        }

        // New segments, and those that wait for a checkpoint, must not trigger rewrites.
        let minimum = self.segment_bytes.saturating_mul(4);
        if self.log_floor < minimum {
            return Err(InvalidSetting::LogFloor { found: self.log_floor, minimum });
        }
        Ok(())
    }
}

fn is_node_name(name: &str) -> bool {
    !name.is_empty()
        && name.len() <= HOST_NAME_BYTES_MAX
        && name.bytes().all(|b| b.is_ascii_alphanumeric() || b".-_".contains(&b))
}
