//! Translates `ldap:`, `mysql:` and `pgsql:` tables into a `[[table_source]]`.
//!
//! Postfix asks for one key at a time. Here, the query is turned into one that lists all keys.
//! Only forms for which both give the same answers are translated.

mod ldap;
mod query;
mod sql;

use self::query::{Export, Settings};
use super::{
    output::table_name,
    site::{Role, Site},
};
use crate::{
    read::{
        source,
        table::{Entry, Key, NoTable},
    },
    report::Origin,
};

pub(super) const TYPES: [&str; 3] = ["ldap", "mysql", "pgsql"];

impl Site<'_> {
    /// Writes an empty table whose comments have its source, and returns its name.
    pub(super) fn directory_table(
        &mut self,
        kind: &str,
        path: &str,
        role: Role,
        origin: &Origin,
    ) -> Result<String, NoTable> {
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
        if !is_list && !keeps_values || !path.starts_with(['/', '.']) {
            return Err(NoTable::Type(kind.to_owned()));
        }
        let file = source::open(self.directory, path)?;
        let settings = Settings::read(&file.text);
        let export = match kind {
            "ldap" => ldap::export(&settings),
            "mysql" => sql::from_mysql(&settings, is_list),
            _ => sql::from_postgresql(&settings, is_list),
        };
        let export = export.map_err(NoTable::Query)?;
        let format = match role {
            _ if is_list => "OK".to_owned(),
            Role::Transports => self.format_of_routes(settings.result_format(), origin),
            _ => settings.result_format().to_owned(),
        };
        let section = export.section(&settings, &format).map_err(NoTable::Query)?;
        let table =
            self.out.new_table("tables", source::last_name(path).trim_end_matches(".cf"), "");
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
        const RESULT: &str = "result.invalid";
        let entry = |value| Entry { key: Key::Comment, value, origin: origin.clone() };
        if !format.starts_with('%') {
            return self.route(&entry(format.replace("%s", RESULT))).replace(RESULT, "%s");
        }
        for service in self.services {
            if service.kind == "unix" && matches!(service.program.as_str(), "smtp" | "lmtp") {
                self.route(&entry(format!("{}:{RESULT}", service.name)));
            }
        }
        format.to_owned()
    }
}
