//! Follows the `search`, `domain` and `options ndots` lines of `/etc/resolv.conf`, with which the
//! short name of a service is completed.

use std::{
    path::{Path, PathBuf},
    sync::Mutex,
    time::Instant,
};

use hickory_resolver::proto::rr::domain::usage::{INVALID, ONION};
use ppsw_base::MutexExt as _;
use ppsw_sys::files;

use super::{
    name,
    resolv_conf::{FILE_BYTES_MAX, REREAD_INTERVAL},
};

/// As many domains as Kubernetes allows.
const DOMAINS_MAX: usize = 32;

pub(super) struct SearchList {
    path: PathBuf,
    /// The content, and when the file was read.
    cached: Mutex<(Settings, Option<Instant>)>,
}

#[derive(Default)]
struct Settings {
    domains: Vec<String>,
    ndots: usize,
}

impl SearchList {
    pub(super) fn new(path: &Path) -> Self {
        Self { path: path.to_owned(), cached: Mutex::default() }
    }

    /// Returns the names that a host may stand for, in the order in which they are tried.
    pub(super) fn completions(&self, host: &str, now: Instant) -> Vec<String> {
        let (settings, read_at) = &mut *self.cached.locked();
        if read_at.is_none_or(|read_at| now >= read_at + REREAD_INTERVAL) {
            *read_at = Some(now);
            // The file is missing or empty while a program replaces it. Without the former list,
            // mail might bounce.
            if let Ok(bytes) = files::read(&self.path, FILE_BYTES_MAX)
                && !bytes.is_empty()
            {
                *settings = Settings::parse(&String::from_utf8_lossy(&bytes));
            }
        }
        settings.completions(host)
    }
}

impl Settings {
    /// As in the C library, the last `search` or `domain` line counts.
    fn parse(text: &str) -> Self {
        let mut settings = Self::default();
        for line in text.lines() {
            let mut words = line.split(['#', ';']).next().unwrap_or(line).split_ascii_whitespace();
            match words.next() {
                Some("search") => settings.domains = parse_domains(words),
                Some("domain") => settings.domains = parse_domains(words.take(1)),
                Some("options") => {
                    let mut values = words.filter_map(|it| it.strip_prefix("ndots:")?.parse().ok());
                    settings.ndots = values.next_back().unwrap_or(settings.ndots);
                }
                _ => {}
            }
        }
        settings
    }

    /// Like musl, takes a name with `ndots` dots for complete. Otherwise, a wildcard in a search
    /// domain would attract the mail for every host that has ceased to exist.
    fn completions(&self, host: &str) -> Vec<String> {
        // Docker sets `ndots:0`, and glibc still completes a name without dots then.
        let is_short = host.matches('.').count() < self.ndots.max(1) && !host.ends_with('.');
        let may_exist =
            name::parse(host).is_some_and(|name| !INVALID.zone_of(&name) && !ONION.zone_of(&name));
        if !is_short || !may_exist {
            return Vec::new();
        }
        self.domains.iter().map(|domain| format!("{host}.{domain}")).collect()
    }
}

/// Omits words that are no names, such as the `.` with which systemd marks an empty list.
fn parse_domains<'a>(words: impl Iterator<Item = &'a str>) -> Vec<String> {
    words.filter_map(name::parse).map(|name| name::text(&name)).take(DOMAINS_MAX).collect()
}

#[cfg(test)]
mod tests {
    use ppsw_base::{Clock as _, SystemClock};

    use super::*;

    #[test]
    fn only_short_names_are_completed() {
        let pod = "search mail.svc Svc.\r\nnameserver ::1\noptions rotate ndots:2 # ndots:9\n";
        for (file, host, expected) in [
            (pod, "store", "store.mail.svc store.svc"),
            (pod, "store.mail", "store.mail.mail.svc store.mail.svc"),
            (pod, "store.example.org", ""),
            (pod, "store.", ""),
            (pod, "store.invalid", ""),
            ("search a", "store.mail", ""),
            ("search a\noptions ndots:0", "store", "store.a"),
            ("search a\noptions ndots:x", "store", "store.a"),
            ("search a b\ndomain c d", "store", "store.c"),
            ("domain c\nsearch a..b d ; e", "store", "store.d"),
            ("search .\n#search a", "store", ""),
        ] {
            assert_eq!(
                Settings::parse(file).completions(host).join(" "),
                expected,
                "{file} {host}"
            );
        }
        let long = Settings::parse(&format!("search{}", " a".repeat(99)));
        assert_eq!(long.completions("store").len(), DOMAINS_MAX);
    }

    #[test]
    fn list_follows_the_file_unless_that_is_empty() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("resolv.conf");
        let list = SearchList::new(&path);
        let mut now = SystemClock.instant();
        for (text, expected) in [("search a", "store.a"), ("", "store.a"), ("nameserver ::1", "")] {
            files::replace(&path, text.as_bytes()).unwrap();
            now += REREAD_INTERVAL;
            assert_eq!(list.completions("store", now).concat(), expected);
        }
    }
}
