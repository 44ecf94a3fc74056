//! Replaces one table, without compiling the policy or looking at other tables.

use std::sync::Arc;

use ppsw_base::Review;

use super::Configuration;
use crate::tables::{Parsed, TableError, Tables};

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

    fn with_parsed(&self, table: Parsed) -> Self {
        self.with_tables(self.tables().with([table]))
    }

    pub(super) fn with_tables(&self, tables: Tables) -> Self {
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
}
