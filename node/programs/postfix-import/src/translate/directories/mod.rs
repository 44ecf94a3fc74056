//! Translates `ldap:`, `mysql:`, `pgsql:` and `sqlite:` tables into a `[[table_source]]`.
//!
//! Postfix asks for one key at a time. Here, the query is turned into one that lists all keys.
//! Only forms for which both give the same answers are translated, apart from a few usual ones
//! whose difference the report names.

mod error;
mod ldap;
mod query;
mod sql;

use self::{
    error::QueryError,
    query::{Export, Purpose, Settings},
};
use super::{
    output::table_name,
    site::{Role, Site},
};
use crate::{
    read::{
        source,
        table::{Entry, Key, TableError, type_and_name},
    },
    report::Origin,
};

pub(super) const TYPES: [&str; 4] = ["ldap", "mysql", "pgsql", "sqlite"];

const SENDER_LOGINS: &str = "smtpd_sender_login_maps";

const CATCH_ALL_ADVICE: &str = "Its keys have the form @domain, and are tried last. \
    Postfix could prefer this table to an earlier one's entry for @domain, or for the address without its suffix.";

const NEW_USER_ADVICE: &str = "If a domain has a catch-all, that gets the mail of a new address until the next run, \
    so let your provisioning script run `ppswctl tables refresh`.";

const TRANSPORT_ADVICE: &str = "Values such as `virtual` and `dovecot` are not translated, and mail for their keys waits. \
    Make the command leave out those rows, or print a transport of the policy.";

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
        spec: &str,
        role: Role,
        parameter: &str,
        origin: &Origin,
    ) -> Result<String, TableError> {
        let (kind, path) = type_and_name(spec);
        let (settings, mut export) = self.export_of(spec, role)?;
        let format = match Values::for_role(role).ok_or(QueryError::Values)? {
            Values::Ignored => "OK".to_owned(),
            Values::Unchanged => settings.result_format().to_owned(),
            Values::Routes => self.format_of_routes(settings.result_format(), origin),
        };
        let mut source_options = export.section(&settings, &format, self.purpose(role))?;
        if export.finds_whole_domains() && !role.has_only_keys() {
            export.advice.extend(self.review_catch_alls(spec, role, parameter)?);
        }
        if self.can_refuse_on_miss(spec, role, parameter) {
            source_options.insert_str(0, "refresh_on_miss = true\n");
        }
        let table = self.add_empty_table(path, &source_options);

        let what = format!(
            "{parameter}: {kind}:{path} becomes a copy that is empty until it is loaded, and then up to five minutes old"
        );
        let mut advice = vec![format!(
            "Add the table_source in the comments of {table} to each node's ppswd.toml."
        )];
        advice.append(&mut export.advice);
        if role == Role::VirtualAliases {
            advice.push(NEW_USER_ADVICE.to_owned());
        } else if role == Role::Transports && format.starts_with('%') {
            advice.push(TRANSPORT_ADVICE.to_owned());
        }
        advice.push("docs/guides/ldap.md lists the differences from a live lookup.".to_owned());
        self.report.blocker(origin, &what, &advice.join(" "));
        Ok(table_name(&table).to_owned())
    }

    /// Reads the settings of a table, and inverts its query.
    fn export_of(&self, spec: &str, role: Role) -> Result<(Settings, Export), TableError> {
        let (kind, path) = type_and_name(spec);
        // For Postfix, only a name that begins with `/` or `.` is a file with the table's settings.
        if !TYPES.contains(&kind) || !path.starts_with(['/', '.']) {
            return Err(TableError::Type(kind.to_owned()));
        }
        let settings = Settings::read(&source::open(self.directory, path)?.text);
        let purpose = self.purpose(role);
        let export = match kind {
            "ldap" => ldap::export(&settings, purpose)?,
            "mysql" => sql::from_mysql(&settings, purpose)?,
            "sqlite" => sql::from_sqlite(&settings, purpose)?,
            _ => sql::from_postgresql(&settings, purpose)?,
        };
        Ok((settings, export))
    }

    fn purpose(&self, role: Role) -> Purpose {
        Purpose {
            keys_only: role.has_only_keys(),
            has_catch_alls: matches!(
                role,
                Role::Members | Role::Plain | Role::VirtualAliases | Role::RelayHosts
            ),
            has_plus_suffixes: self.main.text("recipient_delimiter") == "+",
        }
    }

    /// Compares a table for whole domains with the others of its parameter. Postfix finds its
    /// entries with the first key of a search, but the policy only with the last. Returns the advice
    /// about the difference that remains, if there is one.
    fn review_catch_alls(
        &self,
        spec: &str,
        role: Role,
        parameter: &str,
    ) -> Result<Option<String>, QueryError> {
        let specs = self.main.words(parameter);
        for later in specs.iter().skip_while(|other| *other != spec).skip(1) {
            if !self.export_of(later, role).is_ok_and(|(_, export)| export.finds_whole_domains()) {
                return Err(QueryError::HidesTables);
            }
        }
        Ok((specs != [spec]).then(|| CATCH_ALL_ADVICE.to_owned()))
    }

    /// Whether mail can fail for good because the table lacks a key. In the other tables, a
    /// miss is the normal case.
    fn can_refuse_on_miss(&self, spec: &str, role: Role, parameter: &str) -> bool {
        match role {
            Role::Members | Role::VirtualAliases | Role::LocalAliases => true,
            Role::Hosts => parameter == "mynetworks",
            // A new domain or user must not arrive without its route.
            Role::Transports => self.main.has_word("transport_maps", spec),
            // The parameters with this role share one copy, which the first of them asks for.
            Role::Plain => parameter == SENDER_LOGINS || self.main.has_word(SENDER_LOGINS, spec),
            _ => false,
        }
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
