//! Loads the routes before a new key of another table becomes visible.
//!
//! A missing route refuses nothing, so it causes no refresh: the mail just takes the default route.
//! A new domain or user must therefore never be known before its route is. The source that has
//! printed the key waits for a run of the sources of routes, and leaves the key out if one fails.
//!
//! A table of routes waits only for those of earlier routers, so no two sources wait for each other.

use std::{collections::BTreeSet, time::Duration};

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

use super::{Sources, content, error::UpdateError};

/// Time for the run that is under way, and for a further one. It also ends the wait if a push has
/// reversed the order of two tables meanwhile.
const WAIT_MAX: Duration = Duration::from_secs(30 * 60);

const LEADERSHIP_POLL: Duration = Duration::from_millis(100);

impl Sources {
    /// Runs the sources of routes, if the new `text` of a table has new keys. With `is_forced`, they
    /// may fail.
    ///
    /// # Errors
    /// The text must not be used. If a source of routes has failed, the table has been updated
    /// without the new keys.
    pub(super) async fn load_routes_for(
        &self,
        source: &TableSourceConfig,
        runs: &SourceRuns,
        text: &str,
        is_forced: bool,
    ) -> Result<(), UpdateError> {
        let configuration = self.configuration.borrow().clone();
        let mut ahead = Vec::from_iter(runs.followers());
        ahead.retain(|other| goes_ahead(&configuration, other.table(), &source.table));
        if !source.refresh_on_miss || ahead.is_empty() {
            return Ok(());
        }
        let is_awaited = configuration.tables().awaited(&source.table).is_some();
        let (path, text) = (content::path(source), text.to_owned());
        let rest = blocking::run(move || without_new_keys(configuration.tables(), &path, &text));
        let Some(rest) = rest.await else { return Ok(()) };

        let results = join_all(ahead.iter().map(|other| timeout(WAIT_MAX, other.run_ahead())));
        let results = tokio::select! {
            results = results => results,
            // The text would be outdated by the time that this node leads again.
            () = self.until_deposed() => {
                let why = "this node no longer leads the control group";
                return Err(VersionError::Unable(why.to_owned()).into());
            }
        };
        let failed = ahead.iter().zip(results).find(|(_, result)| !matches!(result, Ok(true)));
        let Some((failed, _)) = failed.filter(|_| !is_forced) else { return Ok(()) };

        // A removed member must not stay because of another table. But an awaited table would count
        // as complete from now on.
        if !is_awaited {
            match self.replace(source, rest, false).await {
                Ok(_) | Err(VersionError::Refused { .. }) => {}
                Err(error) => return Err(error.into()),
            }
        }
        let (routes, table) = (failed.table().to_owned(), source.table.clone());
        Err(UpdateError::RoutesUnknown { routes, table })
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

/// Removes the keys that `present` lacks from the text of a map, which has one line for each entry.
/// Returns `None` if there are none.
fn without_new_keys(present: &Tables, path: &str, text: &str) -> Option<String> {
    let (name, _) = line::place(path)?;
    let new = Tables::from_files(&[(path.to_owned(), text.as_bytes().to_vec())].into()).ok()?;
    let added = new.entries(name).filter(|(key, ..)| present.get(name, key).is_none());
    let added: BTreeSet<usize> = added.map(|(.., number)| number).collect();
    if added.is_empty() {
        return None;
    }
    let lines = (1..).zip(text.split_inclusive('\n'));
    Some(lines.filter(|(number, _)| !added.contains(number)).map(|(_, line)| line).collect())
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
    fn only_new_keys_are_left_out() {
        let site = site();
        let rest = |text: &str| without_new_keys(site.tables(), "tables/known", text);
        let known = "Bücher.example b\n2001:db8::/32 b\n";
        assert_eq!(rest(known), None);
        assert_eq!(rest(&format!("new b\n{known}other b\n")).as_deref(), Some(known));
    }
}
