//! Translates `ldap:`, `mysql:` and `pgsql:` tables into a `[[table_source]]`.
//!
//! Postfix asks for one key at a time. Here, the query is turned into one that lists all keys.
//! Only forms for which both give the same answers are translated.

mod ldap;
mod query;
mod sql;

use self::query::{QueryError, Settings};
use super::{
    output::table_name,
    site::{Role, Site},
};
use crate::{
    read::{
        source,
        table::{Entry, Key, TableError},
    },
    report::Origin,
};

pub(super) const TYPES: [&str; 3] = ["ldap", "mysql", "pgsql"];

impl From<QueryError> for TableError {
    fn from(error: QueryError) -> Self {
        Self::Query(error.to_string())
    }
}

/// The value that the copy of a table stores for each key.
enum Values {
    /// Always `OK`, because only the keys count.
    Ignored,
    /// The result of the query, in the table's `result_format`.
    Unchanged,
    /// The result of the query, in a `result_format` that describes a route and is translated.
    Routes,
}

impl Values {
    /// Returns `None` if a table with this role cannot be filled by a query.
    const fn for_role(role: Role) -> Option<Self> {
        match role {
            Role::Members | Role::Hosts => Some(Self::Ignored),
            Role::Plain
            | Role::VirtualAliases
            | Role::LocalAliases
            | Role::Access
            | Role::EarlyAccess
            | Role::RelayHosts => Some(Self::Unchanged),
            Role::Transports => Some(Self::Routes),
            Role::Unenforced | Role::HeaderChecks | Role::TlsPolicy => None,
        }
    }
}

impl Site<'_> {
    /// Writes an empty table with its `[[table_source]]` as a comment, and returns its name.
    pub(super) fn directory_table(
        &mut self,
        kind: &str,
        path: &str,
        role: Role,
        origin: &Origin,
    ) -> Result<String, TableError> {
        let Some(values) = Values::for_role(role) else {
            return Err(TableError::Type(kind.to_owned()));
        };
        // For Postfix, only a name that begins with `/` or `.` is a file with the table's settings.
        if !path.starts_with(['/', '.']) {
            return Err(TableError::Type(kind.to_owned()));
        }

        let file = source::open(self.directory, path)?;
        let settings = Settings::read(&file.text);
        let export = match kind {
            "ldap" => ldap::export(&settings)?,
            "mysql" => sql::from_mysql(&settings, role.has_only_keys())?,
            _ => sql::from_postgresql(&settings, role.has_only_keys())?,
        };
        let format = match values {
            Values::Ignored => "OK".to_owned(),
            Values::Unchanged => settings.result_format().to_owned(),
            Values::Routes => self.format_of_routes(settings.result_format(), origin),
        };
        let source_options = export.section(&settings, &format)?;
        let table = self.add_empty_table(path, &source_options);

        let what = format!(
            "{kind}:{path} becomes a copy that is empty until it is loaded, and then up to five minutes old"
        );
        let password_advice = export.password_advice;
        let advice = format!(
            "Add the table_source in the comments of {table} to each node's ppswd.toml.{password_advice} \
             docs/guides/ldap.md lists the differences from a live lookup."
        );
        self.report.blocker(origin, &what, &advice);
        Ok(table_name(&table).to_owned())
    }

    /// Adds a table that has only its `[[table_source]]`, as a comment. Returns the table's path.
    fn add_empty_table(&mut self, settings_path: &str, source_options: &str) -> String {
        let stem = source::base_name(settings_path).trim_end_matches(".cf");
        let table = self.out.new_table("tables", stem, "");
        let name = table_name(&table);
        let section =
            format!("[[table_source]]\ntable = \"{name}\"\nevery = \"5m\"\n{source_options}");

        let head = "# This section of ppswd.toml fills the table (docs/guides/ldap.md).".to_owned();
        let lines = std::iter::once(head).chain(section.lines().map(|line| format!("#| {line}")));
        // No line comes from an entry of a Postfix table, hence `None`.
        self.out.tables.insert(table.clone(), lines.map(|line| (line, None)).collect());
        table
    }

    /// Defines the transports that the results are likely to name, and translates their format.
    fn format_of_routes(&mut self, format: &str, origin: &Origin) -> String {
        /// Stands for the result of the query while the format is translated.
        const RESULT: &str = "result.invalid";

        // A format such as `smtp:[%s]` names its transport.
        if !format.starts_with('%') {
            let route = self.route_value(format.replace("%s", RESULT), origin);
            return route.replace(RESULT, "%s");
        }

        // Otherwise the query may return any transport. Translating a dummy route for each SMTP or
        // LMTP client defines its transport as a side effect.
        for service in self.services {
            if service.kind == "unix" && service.is_client() {
                self.route_value(format!("{}:{RESULT}", service.name), origin);
            }
        }
        format.to_owned()
    }

    /// Translates a value of a transport table whose key is not known.
    fn route_value(&mut self, value: String, origin: &Origin) -> String {
        self.translate_route(&Entry { key: Key::Comment, value, origin: origin.clone() })
    }
}
