//! Translates `ldap:`, `mysql:` and `pgsql:` tables into a `[[table_source]]`.
//!
//! Postfix asks for one key at a time. Here, the query is turned into one that lists all keys.
//! Only forms for which both give the same answers are translated.

mod ldap;
mod query;
mod sql;

use self::query::{Export, QueryError, Settings};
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

impl Site<'_> {
    /// Writes an empty table with its `[[table_source]]` as a comment, and returns its name.
    pub(super) fn directory_table(
        &mut self,
        kind: &str,
        path: &str,
        role: Role,
        origin: &Origin,
    ) -> Result<String, TableError> {
        let is_list = matches!(role, Role::Members | Role::Hosts);
        let keeps_values = matches!(
            role,
            Role::Plain
                | Role::VirtualAliases
                | Role::LocalAliases
                | Role::Access
                | Role::EarlyAccess
                | Role::RelayHosts
                | Role::Transports
        );
        // For Postfix, only a name that begins with `/` or `.` is a file with the table's settings.
        if !is_list && !keeps_values || !path.starts_with(['/', '.']) {
            return Err(TableError::Type(kind.to_owned()));
        }

        let file = source::open(self.directory, path)?;
        let settings = Settings::read(&file.text);
        let export = match kind {
            "ldap" => ldap::export(&settings)?,
            "mysql" => sql::from_mysql(&settings, is_list)?,
            _ => sql::from_postgresql(&settings, is_list)?,
        };
        let format = match role {
            _ if is_list => "OK".to_owned(),
            Role::Transports => self.format_of_routes(settings.result_format(), origin),
            _ => settings.result_format().to_owned(),
        };
        let section = export.section(&settings, &format)?;

        let table =
            self.out.new_table("tables", source::base_name(path).trim_end_matches(".cf"), "");
        let name = table_name(&table).to_owned();
        let section = format!("[[table_source]]\ntable = \"{name}\"\nevery = \"5m\"\n{section}");
        let head = "# This section of ppswd.toml fills the table (docs/guides/ldap.md).".to_owned();
        let lines = std::iter::once(head).chain(section.lines().map(|line| format!("#| {line}")));
        self.out.tables.insert(table.clone(), lines.map(|line| (line, None)).collect());

        let what = format!(
            "{kind}:{path} becomes a copy that is empty until it is loaded, and then up to five minutes old"
        );
        let Export { password_advice, .. } = export;
        let advice = format!(
            "Add the table_source in the comments of {table} to each node's ppswd.toml.{password_advice} \
             docs/guides/ldap.md lists the differences from a live lookup."
        );
        self.report.blocker(origin, &what, &advice);
        Ok(name)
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
