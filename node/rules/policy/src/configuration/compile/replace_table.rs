//! Replaces one table, without compiling the policy or looking at other tables.

use std::sync::Arc;

use ppsw_base::Review;

use crate::{
    configuration::Configuration,
    tables::{Parsed, TableError, Tables},
};

impl Configuration {
    /// Returns a configuration in which a table of a domain or list has another content.
    ///
    /// # Errors
    /// The errors in the content. For [`Review::New`], also the entries that mail delivery cannot use.
    pub fn with_table(
        &self,
        path: &str,
        content: &[u8],
        review: &Review,
    ) -> Result<Arc<Self>, Vec<TableError>> {
        let edited = self.with_parsed(Parsed::of(path, content)?);
        let faults = match review {
            Review::New(_) => edited.routes().faults_of(path),
            Review::Stored | Review::Done => Vec::new(),
        };
        if faults.is_empty() { Ok(Arc::new(edited)) } else { Err(faults) }
    }

    /// Returns the first lines for which this content of any table would be refused.
    #[must_use]
    pub fn table_faults(&self, path: &str, content: &[u8]) -> Vec<TableError> {
        let edited = match Parsed::of(path, content) {
            Ok(parsed) => self.with_parsed(parsed),
            Err(errors) => return errors,
        };
        let mut faults = edited.routes().faults_of(path);
        faults.extend(edited.action_faults(&|file| file == path));
        faults
    }

    /// Whether the values of the map at `path` are the recipients of its keys' mail. A router may
    /// compute the table's name from the address, so this needs a `key` as an example.
    #[must_use]
    pub fn has_recipients(&self, path: &str, key: &str) -> bool {
        self.with_sample(path, key).is_some_and(|it| it.routes().has_recipients(path))
    }

    /// Like [`Self::has_recipients`], for any values from which a `redirect` or `manualroute` router
    /// makes its addresses or routes.
    #[must_use]
    pub fn obeys_defer(&self, path: &str, key: &str) -> bool {
        self.with_sample(path, key).is_some_and(|it| it.routes().obeys_defer(path))
    }

    fn with_sample(&self, path: &str, key: &str) -> Option<Self> {
        let sample = Parsed::of(path, format!("{key} : value").as_bytes());
        Some(self.with_parsed(sample.ok()?))
    }

    /// Whether the values of a table have the form `TRANSPORT:NEXTHOP`.
    #[must_use]
    pub fn has_transports(&self, table: &str) -> bool {
        self.routes().has_transports(table)
    }

    fn with_parsed(&self, table: Parsed) -> Self {
        self.with_tables(self.tables().with([table]))
    }

    pub(in crate::configuration) fn with_tables(&self, tables: Tables) -> Self {
        Self {
            definitions: self.definitions.with_tables(tables),
            acls: Arc::clone(&self.acls),
            defines_local: self.defines_local,
            routing: Arc::clone(&self.routing),
            rewrites: Arc::clone(&self.rewrites),
            retry: Arc::clone(&self.retry),
            needs: Arc::clone(&self.needs),
            doubts: Arc::clone(&self.doubts),
            warnings: Arc::clone(&self.warnings),
            notes: Arc::clone(&self.notes),
            table_uses: Arc::clone(&self.table_uses),
            relay_hosts: <_>::default(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_table_is_replaced_and_checked() {
        let path = "lists/p/members";
        let files = [("policy.kdl", ""), (path, "a@x.example\n"), ("tables/t", "k v\n")];
        let files = files.map(|(path, text)| (path.to_owned(), text.as_bytes().to_vec()));
        let old = Configuration::from_files(&files.into()).unwrap();
        let review = Review::New([path.to_owned()].into());
        let new = old.with_table(path, b"b@x.example\n", &review).unwrap();
        assert_eq!(new.tables().lines(path).unwrap(), ["b@x.example"]);
        assert_eq!(old.tables().lines(path).unwrap(), ["a@x.example"]);
        assert_eq!(new.tables().get("t", "k"), Some("v"));
        assert_eq!(old.with_table(path, b"\na@x;b@x\n", &review).unwrap_err()[0].line, 2);
    }

    #[tokio::test]
    async fn entry_with_unknown_recipients_defers_its_mail() {
        use crate::{
            dns::FixedDns,
            route::{MessageContext, RouteResult, route},
        };

        let policy = r#"routers {
            redirect "exim" to="{table:exim:{local_part}}"
            aliases "postfix" tables="postfix"
            manualroute "whole" route="{table:whole:{local_part}}" transport="smtp" pass-on-timeout=#true
            manualroute "part" route="{table:part:{local_part}}.x.example:26" transport="smtp"
            redirect "domain" to="{local_part}@{table:home:{local_part}}"
            redirect "local" to="other@x.example, x.{table:name:{local_part}}@y.example"
        }
        transports { smtp "smtp" }"#;
        let files = [
            ("policy.kdl", policy),
            ("tables/exim", "a :defer:\n"),
            ("tables/postfix", "b@x.example :defer:\n"),
            ("tables/whole", "c :defer:\n"),
            ("tables/part", "d :defer:\n"),
            ("tables/home", "e :defer:\ng @x.example\nh ben@x.example\n"),
            ("tables/name", "f :defer:\n"),
        ];
        let files = files.map(|(path, text)| (path.to_owned(), text.as_bytes().to_vec())).into();
        assert_eq!(crate::configuration::check::review::faults_of(&files), []);
        let configuration = Configuration::from_files(&files).unwrap();
        let context = MessageContext::default();
        for address in ('a'..='h').map(|local| format!("{local}@x.example")) {
            let found =
                route(configuration.routes(), &FixedDns::default(), &context, &address).await;
            assert!(matches!(found[0].result, RouteResult::Defer(_)), "{found:?}");
        }
        for (table, expected) in [("exim", true), ("postfix", true), ("other", false)] {
            assert_eq!(configuration.has_recipients(&format!("tables/{table}"), "k"), expected);
        }
    }
}
