//! Loads the routes before a new key of another table becomes visible.
//!
//! A missing route refuses nothing, so it causes no refresh: the mail just takes the default route.
//! A new domain or user should therefore not be known before its route is. The source that has
//! printed the key waits for a run of the sources of routes.
//!
//! It goes on if they fail or hang, because the new key may be on a blocklist, and the same output
//! may remove a leaver from an alias. A table of routes waits only for those of earlier routers, so
//! no two sources wait for each other.

use std::{collections::HashSet, time::Duration};

use futures::future::join_all;
use ppsw_config::TableSourceConfig;
use ppsw_control::{source_runs::SourceRuns, versions::VersionError};
use ppsw_interface::Cluster as _;
use ppsw_policy::{
    Configuration,
    tables::{Tables, line},
};
use ppsw_sys::blocking;
use tokio::time::{sleep, timeout};

use super::{Sources, content};

/// The longest time for which the sources of routes can hold back another table.
const WAIT_MAX: Duration = Duration::from_secs(30);

const LEADERSHIP_POLL: Duration = Duration::from_millis(100);

impl Sources {
    /// Runs the sources of routes, if the new `text` of a table has new keys.
    ///
    /// # Errors
    /// Another node runs the sources now, and may have a newer text.
    pub(super) async fn load_routes_for(
        &self,
        source: &TableSourceConfig,
        runs: &SourceRuns,
        text: &str,
    ) -> Result<(), VersionError> {
        let configuration = self.configuration.borrow().clone();
        let mut ahead = Vec::from_iter(runs.followers());
        ahead.retain(|other| goes_ahead(&configuration, other.table(), &source.table));
        if !source.refresh_on_miss || ahead.is_empty() {
            return Ok(());
        }
        let (path, text) = (content::path(source), text.to_owned());
        if !blocking::run(move || has_new_keys(configuration.tables(), path, text)).await {
            return Ok(());
        }

        let routes = timeout(WAIT_MAX, join_all(ahead.iter().map(|other| other.run_ahead())));
        tokio::select! {
            result = routes => {
                if result.is_err() {
                    tracing::warn!(table = source.table, "new keys are loaded before their routes");
                }
                Ok(())
            }
            () = self.until_deposed() => {
                Err(VersionError::Unable("this node no longer leads the control group".to_owned()))
            }
        }
    }

    async fn until_deposed(&self) {
        while self.plane.leads_control() {
            sleep(LEADERSHIP_POLL).await;
        }
    }
}

/// Whether the source of `routes` must run before `table` gets a new key.
fn goes_ahead(configuration: &Configuration, routes: &str, table: &str) -> bool {
    let position = |name: &str| configuration.routes().first_router_with_hosts_in(name);
    // Mail already waits for the routes of an awaited table.
    configuration.tables().awaited(routes).is_none()
        && position(routes).is_some_and(|first| position(table).is_none_or(|own| first < own))
}

/// Whether the text of a table has a key or a pattern that `present` lacks.
fn has_new_keys(present: &Tables, path: String, text: String) -> bool {
    let Some(name) = line::place(&path).map(|(name, _)| name.to_owned()) else { return false };
    let Ok(new) = Tables::from_files(&[(path, text.into_bytes())].into()) else { return false };
    let known: HashSet<&str> = present.values(&name).map(|(key, ..)| key).collect();
    new.values(&name).any(|(key, ..)| !known.contains(key))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use ppsw_policy::POLICY;

    use super::*;

    fn site() -> Arc<Configuration> {
        let policy = r#"
            routers {
                manualroute "stores" route="{table:stores:{local_part}}" transport="smtp"
                nexthop "out" tables="transport" transport="smtp"
            }
            transports { smtp "smtp" }"#;
        let files = [
            (POLICY, policy),
            ("tables/stores", ""),
            ("tables/transport", ""),
            ("tables/known", "Bücher.example a\n2001:db8::/32 a\ngone a\n"),
            ("tables/known.pcre", "/^a@/ a\n"),
        ];
        let files = files.map(|(path, text)| (path.to_owned(), text.as_bytes().to_vec()));
        Configuration::from_files(&files.into()).unwrap()
    }

    #[test]
    fn no_two_sources_wait_for_each_other() {
        let site = site();
        let order = ["stores", "tables/transport", "known"];
        for (first, routes) in order.iter().enumerate() {
            for (second, table) in order.iter().enumerate() {
                assert_eq!(goes_ahead(&site, routes, table), first < second, "{routes} {table}");
            }
        }
    }

    #[test]
    fn only_new_keys_wait_for_the_routes() {
        let site = site();
        let waits = |path: &str, text: &str| has_new_keys(site.tables(), path.into(), text.into());
        let known = "Bücher.example b\n2001:db8::/32 b\n";
        assert!(!waits("tables/known", known));
        assert!(waits("tables/known", &format!("{known}new b\n")));
        assert!(!waits("tables/known.pcre", "/^a@/ b\n"));
        assert!(waits("tables/known.pcre", "/^b@/ a\n"));
    }
}
