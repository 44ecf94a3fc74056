//! Records the lookups of routers for route traces, and for finding accounts.
//!
//! [`Notes`] collects lines of text for a trace, and [`Lookups`] adds DNS queries to them. [`Keys`]
//! collects the table entries that name an address. Routers hold only shared references to these
//! recorders, which is why they contain mutexes.

use std::{net::IpAddr, sync::Mutex};

use ppsw_base::MutexExt as _;
use ppsw_mail::AddrSpec;

use crate::dns::{Dns, DnsError, Mx};

/// Maximum number of lookups of one router in a route trace.
const ROUTE_NOTES_MAX: usize = 64;

/// The lookups of one router, in order.
#[derive(Debug, Default)]
pub(crate) struct Notes(Mutex<Vec<String>>);

impl Notes {
    /// Appends a note, unless it repeats the previous one or the limit has been reached.
    pub(super) fn add(&self, note: String) {
        let mut notes = self.0.locked();
        if notes.len() < ROUTE_NOTES_MAX && notes.last() != Some(&note) {
            notes.push(note);
        }
    }

    pub(super) fn take(&self) -> Vec<String> {
        std::mem::take(&mut *self.0.locked())
    }
}

/// An entry that names an address. `table` is the empty string for an item of a list.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct TableKey {
    table: String,
    pub(super) key: String,
}

/// The entries in which routers find an address, and on request all tables in which they look.
#[derive(Debug, Default)]
pub(crate) struct Keys {
    found: Mutex<Vec<TableKey>>,
    tables: Option<Mutex<Vec<String>>>,
}

impl Keys {
    /// Creates a recorder that also collects the names of the tables that are searched.
    pub(crate) fn with_tables() -> Self {
        Self { tables: Some(Mutex::default()), ..Self::default() }
    }

    pub(super) fn add_table(&self, table: &str) {
        if let Some(tables) = &self.tables {
            tables.locked().push(table.to_owned());
        }
    }

    /// Records a table entry if it names `local@domain`. The key may omit the domain and the end of
    /// the local part, such as `+tag`. An entry for the domain as a whole does not count.
    pub(super) fn add(&self, table: &str, key: &str, local: &str, domain: &str) {
        let (name, key_domain) = AddrSpec::new(key).parts_or(domain);
        let is_prefix_of_local =
            local.get(..name.len()).is_some_and(|it| it.eq_ignore_ascii_case(name));
        if is_prefix_of_local && !name.is_empty() && key_domain == domain && key != domain {
            let key = key.to_ascii_lowercase();
            self.found.locked().push(TableKey { table: table.to_owned(), key });
        }
    }

    /// Removes and returns the entries that were noted so far.
    pub(super) fn take_found(&self) -> Vec<TableKey> {
        std::mem::take(&mut *self.found.locked())
    }

    pub(crate) fn tables(&self) -> Vec<String> {
        self.tables.as_ref().map(|tables| tables.locked().clone()).unwrap_or_default()
    }
}

/// Where the addresses of a host come from: the DNS, or also `/etc/hosts`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Source {
    Dns,
    /// `/etc/hosts` is used if the DNS lookup fails.
    DnsFirst,
    /// The DNS is asked only if `/etc/hosts` does not list the host.
    FileFirst,
}

/// Whether the search list of `/etc/resolv.conf` applies to the name of a host.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Naming {
    /// The administrator has written all of the name, and may have left out its domain.
    MayBeShort,
    /// The name is taken as it is. If one from mail or from the DNS were completed, strangers could
    /// reach internal hosts, and a wildcard would attract the mail for domains that do not exist.
    Complete,
}

/// Returns the addresses of a server that the administrator has named, as a route would find them.
///
/// # Errors
/// The name has no address, or the DNS does not answer.
pub async fn service_addresses(dns: &dyn Dns, host: &str) -> Result<Vec<IpAddr>, DnsError> {
    Lookups { dns, notes: None }.host(host, Source::DnsFirst, Naming::MayBeShort).await
}

/// Makes DNS queries and records them.
#[derive(Clone, Copy)]
pub(super) struct Lookups<'a> {
    pub(super) dns: &'a dyn Dns,
    pub(super) notes: Option<&'a Notes>,
}

impl Lookups<'_> {
    pub(super) async fn mx(&self, domain: &str) -> Result<Vec<Mx>, DnsError> {
        let found = self.dns.mx(domain).await;
        self.record_query("MX", domain, &found, &|mx: &Mx| {
            format!("{} {}", mx.preference, if mx.host.is_empty() { "." } else { &mx.host })
        });
        found
    }

    /// Returns the addresses of a host. Unlike in the C library, the search list always comes last,
    /// so that it cannot capture a name that has addresses of its own.
    pub(super) async fn host(
        &self,
        host: &str,
        source: Source,
        naming: Naming,
    ) -> Result<Vec<IpAddr>, DnsError> {
        match self.host_as_written(host, source).await {
            Err(denial @ (DnsError::NoName | DnsError::NoRecord))
                if naming == Naming::MayBeShort =>
            {
                // Boxed, so that the future of every lookup does not grow.
                Box::pin(self.completed_host(host)).await.unwrap_or(Err(denial))
            }
            // Many resolvers fail for a name without dots, for which other programs never ask.
            Err(failure) if naming == Naming::MayBeShort && !host.contains('.') => {
                let completed = Box::pin(self.completed_host(host)).await;
                completed.and_then(Result::ok).ok_or(failure)
            }
            answer => answer,
        }
    }

    /// Returns the first answer for a completion that is no denial. A temporary failure ends the
    /// search, because a later name may belong to another host.
    async fn completed_host(&self, host: &str) -> Option<Result<Vec<IpAddr>, DnsError>> {
        for name in self.dns.completions(host) {
            match self.addresses(&name).await {
                Err(DnsError::NoName | DnsError::NoRecord) => {}
                answer => return Some(answer),
            }
        }
        None
    }

    async fn host_as_written(&self, host: &str, source: Source) -> Result<Vec<IpAddr>, DnsError> {
        match source {
            Source::Dns => self.addresses(host).await,
            Source::DnsFirst => self
                .addresses(host)
                .await
                .or_else(|error| self.hosts_file_addresses(host).ok_or(error)),
            Source::FileFirst => match self.hosts_file_addresses(host) {
                Some(addresses) => Ok(addresses),
                None => self.addresses(host).await,
            },
        }
    }

    /// Returns the addresses that `/etc/hosts` lists for a host, if there are any.
    fn hosts_file_addresses(&self, host: &str) -> Option<Vec<IpAddr>> {
        let addresses = self.dns.in_hosts_file(host);
        if addresses.is_empty() {
            return None;
        }
        if let Some(notes) = self.notes {
            let shown: Vec<String> = addresses.iter().map(IpAddr::to_string).collect();
            notes.add(format!("/etc/hosts: {host}: {}", shown.join(", ")));
        }
        Some(addresses)
    }

    pub(super) async fn addresses(&self, host: &str) -> Result<Vec<IpAddr>, DnsError> {
        let found = self.dns.addresses(host).await;
        self.record_query("A", host, &found, &|address: &IpAddr| address.to_string());
        found
    }

    /// Records the result of a query for the record type `kind`, if a trace was requested.
    fn record_query<T>(
        &self,
        kind: &str,
        name: &str,
        found: &Result<Vec<T>, DnsError>,
        show: &dyn Fn(&T) -> String,
    ) {
        let Some(notes) = self.notes else { return };
        let found = match found {
            Ok(found) => found.iter().map(show).collect::<Vec<_>>().join(", "),
            Err(error) => error.to_string(),
        };
        notes.add(format!("DNS: {kind} {name}: {found}"));
    }
}
