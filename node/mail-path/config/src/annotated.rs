//! Generates the annotated configuration for `ppswd config`, and the man page ppswd.toml(5).
//!
//! Only the examples are written here. Everything else is derived from the types, so that it cannot
//! go out of date:
//!
//! * Names and descriptions are the fields and their doc comments (see [`Documented`]).
//! * A setting is required if [`EXAMPLE`] cannot be parsed without it.
//! * The defaults are found by parsing only the required settings, and serializing the result.

use std::fmt::Write as _;

use clap_mangen::roff::{Roff, bold, roman};
use serde::{Serialize, de::DeserializeOwned};
use toml::{Table, Value};

use super::{
    HttpsConfig, ListenerConfig, ManageConfig, NodeConfig, SourceConfig, TableSourceConfig,
    documented::Documented,
};

/// Example values for all settings without a default. The directories are those of the Debian package.
const EXAMPLE: &str = r#"
name = "ppsw-1.example.org"
site = "north"
data = "/var/lib/ppswd"
log = "/var/log/ppswd"
log_max_bytes = "4G"
log_stdout = "json"
config = "/etc/ppswd/config"
certificates = "/etc/ppswd/certs"
control = "192.0.2.1:2590"
peers = ["192.0.2.2:2590", "ppsw-3.example.org:2590"]
http = "192.0.2.1:2580"
agent = "192.0.2.1:2570"
acme_http = "192.0.2.1:80"
mta_sts_https = "192.0.2.1:443"
dns = ["192.0.2.53:53"]
local_smtp = "127.0.0.1:25"
pipe_users = ["sympa"]
sts_ca_file = "/etc/ppswd/sts-ca.pem"
acme_dns_command = ["/usr/local/sbin/acme-dns"]
https_proxy = "http://proxy.example.org:3128"
https_proxy_login_file = "/etc/ppswd/proxy-login"
no_proxy = ["example.org", "10.0.0.0/8"]
https_ca_file = "/etc/ssl/certs/ca-certificates.crt"
threads = 8
retry = "F,2h,15m; G,16h,30m,1.5; F,5d,8h"
otlp = "http://127.0.0.1:4317"
dev_sink = { lmtp = "127.10.0.1:2424", smtp = "127.10.0.1:2525" }

[[listener]]
service = "smtp"
address = "192.0.2.1:3525"
proxy_from = ["192.0.2.101/32", "192.0.2.102/32"]

[[listener]]
service = "submission"
address = "192.0.2.1:3587"
proxy_from = ["192.0.2.101/32", "192.0.2.102/32"]

[[listener]]
service = "submissions"
address = "192.0.2.1:3465"
proxy_from = ["192.0.2.101/32", "192.0.2.102/32"]

[[source]]
personality = "*"
name = "main"
address = "192.0.2.10"
public_address = "198.51.100.10"
helo_name = "out.example.org"

[[table_source]]
table = "users/stores"
command = ["/usr/bin/ldapsearch", "-x", "-LLL", "-E", "pr=500/noprompt", "-H", "ldaps://ldap.example.org", "-b", "dc=example,dc=org", "uid", "mailHost"]
every = "1h"
refresh_on_miss = true
ldif_key = "uid"
ldif_value = "mailHost"

[[table_source]]
table = "virtual"
command = ["/usr/bin/psql", "--dbname=mail", "--command", "COPY aliases (address, target) TO STDOUT"]
every = "5m"
entries = ["{1} {2}"]
key_domains = ["example.org"]
allow_empty = true

[manage]
address = "192.0.2.1:443"
url = "https://mail.example.org"
user_domains = ["example.org"]
oidc_issuer = "https://login.example.org"
oidc_client_id = "ppswitch"
oidc_secret_file = "/etc/ppswd/oidc-secret"
oidc_ca_file = "/etc/ppswd/oidc-ca.pem"
front_field = "X-Remote-User"
front_key_file = "/etc/ppswd/front-key"
auth_key_file = "/etc/ppswd/auth-key"
"#;

const HEAD: &str = "Configuration of a ppswitch node, with all settings. `ppswd config` prints this file.\n\
                    `ppswd check --config FILE` reports all errors in a configuration.\n\
                    Relative paths are relative to the directory of this file.\n\
                    \n\
                    Settings without a leading `#` are examples: replace their values.\n\
                    Settings with a `#` show the default, or an example if there is no default.\n";

/// The comment above a setting that has no default.
const NO_DEFAULT_COMMENT: &str = "# Not set by default.\n";

/// One setting.
struct Setting {
    name: &'static str,
    /// The doc comment of its field.
    description: &'static str,
    /// Default or example, in TOML.
    value: String,
    kind: Kind,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    /// Must be set; the value is an example.
    Required,
    /// The value is the default.
    Default,
    /// Not set by default; the value is an example.
    Optional,
}

/// A section: `[name]` or `[[name]]`.
struct Section {
    name: &'static str,
    description: &'static str,
    form: Form,
    settings: Vec<Setting>,
    /// Further examples of the same section.
    further_examples: Vec<Table>,
    /// The settings that only further examples have, because they conflict with the first.
    alternatives: Table,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Form {
    /// One table, in which every setting has a default.
    Table,
    /// An array of tables, empty by default.
    List,
    /// An array of tables that should not be empty, so the examples are not commented out.
    RequiredList,
}

/// Generates a complete `ppswd.toml` with the description of each setting.
///
/// # Errors
/// Fails only if the examples do not match the types.
pub fn annotated() -> Result<String, toml::de::Error> {
    let (settings, sections) = settings_and_sections()?;
    let mut text = String::new();
    push_comment(&mut text, HEAD);
    for setting in &settings {
        text.push('\n');
        push_comment(&mut text, setting.description);
        if setting.kind == Kind::Optional {
            text.push_str(NO_DEFAULT_COMMENT);
        }
        let prefix = if setting.kind == Kind::Required { "" } else { "#" };
        push_line(&mut text, &format!("{prefix}{} = {}", setting.name, setting.value));
    }
    for section in &sections {
        text.push('\n');
        section.write(&mut text);
    }
    Ok(text)
}

/// Generates the man page ppswd.toml(5) in roff.
///
/// # Errors
/// As [`annotated`].
pub fn page() -> Result<Vec<u8>, toml::de::Error> {
    let (settings, sections) = settings_and_sections()?;
    let mut page = Roff::new();
    page.control("TH", ["ppswd.toml", "5", "", "ppswitch", ""]);
    page.control("SH", ["NAME"]);
    page.text([roman("ppswd.toml - configuration of a node of a ppswitch cluster")]);
    page.control("SH", ["DESCRIPTION"]);
    page.text([roman(NodeConfig::ABOUT.trim())]);
    page.text([roman("The file is in TOML. Relative paths are relative to its directory.")]);
    page.text([roman(
        "ppswd config prints an annotated file with all settings, ppswd check reports all errors in a file.",
    )]);

    page.control("SH", ["SETTINGS"]);
    for setting in &settings {
        setting.write_man_entry(&mut page);
    }
    for section in &sections {
        page.control("SS", [section.heading().as_str()]);
        page.text([roman(plain_paragraph(section.description))]);
        if section.form != Form::Table {
            page.text([roman("May be repeated.")]);
        }
        for setting in &section.settings {
            setting.write_man_entry(&mut page);
        }
    }

    page.control("SH", ["SEE ALSO"]);
    page.text([bold("ppswd"), roman("(1), "), bold("ppswctl"), roman("(1)")]);
    Ok(page.render().into_bytes())
}

impl Section {
    /// Describes the section `name`, with the values that `example` has for it.
    fn new(
        name: &'static str,
        description: &'static str,
        form: Form,
        example: &Table,
    ) -> Result<Self, toml::de::Error> {
        let mut tables = match example.get(name) {
            Some(Value::Array(all)) => all.iter().filter_map(Value::as_table).cloned().collect(),
            Some(Value::Table(table)) => vec![table.clone()],
            _ => Vec::new(),
        };

        // The first example borrows the settings that only later ones have, so all have values.
        let mut first_example = if tables.is_empty() { Table::new() } else { tables.remove(0) };
        let mut alternatives: Table = tables.iter().flat_map(Table::clone).collect();
        alternatives.retain(|name, _| !first_example.contains_key(name));
        first_example.extend(alternatives.clone());

        let settings = section_settings(name, &first_example)?;
        Ok(Self { name, description, form, settings, further_examples: tables, alternatives })
    }

    fn heading(&self) -> String {
        match self.form {
            Form::Table => format!("[{}]", self.name),
            Form::List | Form::RequiredList => format!("[[{}]]", self.name),
        }
    }

    fn is_alternative(&self, setting: &Setting) -> bool {
        self.alternatives.contains_key(setting.name)
    }

    /// Appends the section to the annotated file, followed by its further examples.
    fn write(&self, text: &mut String) {
        push_comment(text, self.description);
        // An uncommented heading without settings is valid: all defaults apply.
        let heading =
            if self.form == Form::List { format!("#{}", self.heading()) } else { self.heading() };
        push_line(text, &heading);
        self.write_first_example(text);
        for table in &self.further_examples {
            push_line(text, &format!("\n{heading}"));
            self.write_further_example(table, text);
        }
    }

    fn write_first_example(&self, text: &mut String) {
        let prefix = self.setting_prefix();
        for setting in self.settings.iter().filter(|setting| !self.is_alternative(setting)) {
            push_comment(text, setting.description);
            if self.form == Form::Table && setting.kind == Kind::Optional {
                text.push_str(NO_DEFAULT_COMMENT);
            }
            push_line(text, &format!("{prefix}{} = {}", setting.name, setting.value));
        }
    }

    /// Appends the settings of `table`, and describes only those that the first example lacks.
    fn write_further_example(&self, table: &Table, text: &mut String) {
        let prefix = self.setting_prefix();
        for setting in &self.settings {
            let Some(value) = table.get(setting.name) else { continue };
            if self.is_alternative(setting) {
                push_comment(text, setting.description);
            }
            push_line(text, &format!("{prefix}{} = {value}", setting.name));
        }
    }

    /// Returns `#` if the settings of the section are commented out.
    const fn setting_prefix(&self) -> &'static str {
        match self.form {
            Form::RequiredList => "",
            Form::Table | Form::List => "#",
        }
    }
}

impl Setting {
    fn write_man_entry(&self, page: &mut Roff) {
        page.control("TP", []);
        page.text([bold(self.name)]);
        page.text([roman(plain_paragraph(self.description))]);
        let label = match self.kind {
            Kind::Required => "Required. Example:",
            Kind::Default => "Default:",
            Kind::Optional => "Not set by default. Example:",
        };
        page.text([roman(format!("{label} ")), bold(self.value.as_str()), roman(".")]);
    }
}

/// All settings at the top level, and all sections.
fn settings_and_sections() -> Result<(Vec<Setting>, Vec<Section>), toml::de::Error> {
    let example: Table = EXAMPLE.parse()?;
    let mut top_level = settings::<NodeConfig>(&example, &defaults::<NodeConfig>(&example)?);
    let mut sections = Vec::new();
    let section_forms = [
        ("listener", Form::RequiredList),
        ("source", Form::List),
        ("table_source", Form::List),
        ("https_domains", Form::Table),
        ("manage", Form::Table),
    ];
    for (name, form) in section_forms {
        // A section is a field of `NodeConfig` too, so it moves out of the top-level settings.
        let Some(index) = top_level.iter().position(|setting| setting.name == name) else {
            continue;
        };
        let description = top_level.remove(index).description;
        sections.push(Section::new(name, description, form, &example)?);
    }
    Ok((top_level, sections))
}

/// Returns the settings of the section `name`. Sections that may be repeated show no defaults.
fn section_settings(name: &str, example: &Table) -> Result<Vec<Setting>, toml::de::Error> {
    Ok(match name {
        "listener" => settings::<ListenerConfig>(example, &Table::new()),
        "source" => settings::<SourceConfig>(example, &Table::new()),
        "table_source" => settings::<TableSourceConfig>(example, &Table::new()),
        "manage" => settings::<ManageConfig>(example, &defaults::<ManageConfig>(example)?),
        // The only other section is `https_domains`.
        _ => settings::<HttpsConfig>(example, &defaults::<HttpsConfig>(example)?),
    })
}

/// The settings of a type, in declaration order.
fn settings<T: Documented + DeserializeOwned>(example: &Table, defaults: &Table) -> Vec<Setting> {
    let mut settings = Vec::new();
    for &(name, description) in T::FIELDS {
        // An empty array counts as no default, so that an example is shown.
        let default =
            defaults.get(name).filter(|value| !value.as_array().is_some_and(Vec::is_empty));
        let kind = if is_required::<T>(example, name) {
            Kind::Required
        } else if default.is_some() {
            Kind::Default
        } else {
            Kind::Optional
        };
        let value = if kind == Kind::Default { default } else { example.get(name) };
        let value = value.map(Value::to_string).unwrap_or_default();
        settings.push(Setting { name, description, value, kind });
    }
    settings
}

/// The defaults of a type, together with its required settings.
fn defaults<T>(example: &Table) -> Result<Table, toml::de::Error>
where
    T: Documented + DeserializeOwned + Serialize,
{
    let mut required_only = example.clone();
    required_only.retain(|name, _| is_required::<T>(example, name));
    Table::try_from(required_only.try_into::<T>()?).map_err(serde::de::Error::custom)
}

/// Whether the example can no longer be parsed once a setting is removed from it.
fn is_required<T: DeserializeOwned>(example: &Table, name: &str) -> bool {
    let mut without = example.clone();
    without.remove(name).is_some() && without.try_into::<T>().is_err()
}

/// Writes text as comment lines.
fn push_comment(output: &mut String, text: &str) {
    for text in text.lines() {
        push_line(output, format!("# {}", text.trim()).trim_end());
    }
}

fn push_line(output: &mut String, text: &str) {
    // Writing to a string cannot fail.
    let _ = writeln!(output, "{text}");
}

/// Joins the lines of a paragraph, and removes backticks.
fn plain_paragraph(text: &str) -> String {
    text.split_whitespace().collect::<Vec<_>>().join(" ").replace('`', "")
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Activates the commented-out defaults, and with `all` the examples as well.
    fn uncommented(text: &str, all: bool) -> String {
        let (mut lines, mut before, mut in_source) = (Vec::new(), "", false);
        for line in text.lines() {
            in_source = ["#[[source]]", "#[[table_source]]"].contains(&line)
                || in_source && !line.is_empty();
            let wanted = all || before != "# Not set by default." && !in_source;
            let setting = line.strip_prefix('#').filter(|rest| !rest.is_empty() && wanted);
            lines.push(setting.filter(|rest| !rest.starts_with(' ')).unwrap_or(line));
            before = line;
        }
        lines.join("\n")
    }

    fn read(text: &str) -> NodeConfig {
        let config: NodeConfig =
            toml::from_str(text).unwrap_or_else(|error| panic!("{error}\n{text}"));
        config.check().unwrap();
        config
    }

    #[test]
    fn printed_defaults_are_the_real_ones() {
        let text = annotated().unwrap();
        println!("{text}");
        let as_it_is = format!("{:?}", read(&text));
        assert_ne!(uncommented(&text, false), text);
        assert_eq!(format!("{:?}", read(&uncommented(&text, false))), as_it_is);
        // Activate all examples as well, with a listener for `local_smtp`.
        let all = uncommented(&text, true)
            + "\n[[listener]]\nservice = \"smtp\"\naddress = \"127.0.0.1:25\"\n";
        let config = read(&all);
        assert!(config.agent.is_some() && config.retry.is_some() && config.source.len() == 1);
    }

    /// The field names that a type accepts, taken from its error for an unknown one.
    fn names<T: DeserializeOwned>(example: &Table) -> Vec<String> {
        let mut wrong = example.clone();
        wrong.insert("nonsense".to_owned(), true.into());
        let Err(error) = wrong.try_into::<T>() else { panic!("unknown field was accepted") };
        let error = error.to_string();
        let (_, names) = error.split_once("expected ").unwrap();
        names.split('`').skip(1).step_by(2).map(str::to_owned).collect()
    }

    #[test]
    fn every_setting_is_documented() {
        fn compare<T: Documented + DeserializeOwned>(example: &Table) {
            let told: Vec<&str> = T::FIELDS.iter().map(|(name, _)| *name).collect();
            assert_eq!(told, names::<T>(example));
            for (name, text) in T::FIELDS {
                assert!(text.trim().ends_with(['.', ')']), "{name}: {text:?}");
            }
        }
        let example: Table = EXAMPLE.parse().unwrap();
        compare::<NodeConfig>(&example);
        compare::<ListenerConfig>(example["listener"][0].as_table().unwrap());
        compare::<SourceConfig>(example["source"][0].as_table().unwrap());
        compare::<HttpsConfig>(&Table::new());
        compare::<ManageConfig>(&Table::new());
        let text = annotated().unwrap();
        for (name, _) in NodeConfig::FIELDS {
            let there = |line: &str| {
                let line = line.trim_start_matches(['#', '[']);
                line.strip_prefix(name).is_some_and(|rest| rest.starts_with([' ', ']']))
            };
            assert!(text.lines().any(there), "{name}");
        }
        let (settings, sections) = settings_and_sections().unwrap();
        for setting in settings.iter().chain(sections.iter().flat_map(|section| &section.settings))
        {
            assert!(
                !setting.value.is_empty(),
                "{} has neither a default nor an example",
                setting.name
            );
        }
    }
}
