//! Combines a container's files and variables into the node's settings.
//!
//! The files come first, then `PPSW_TOML`, and then the other variables. Whichever comes first with
//! a setting, or with a kind of section such as `[[listener]]`, decides it.

use std::{
    collections::BTreeSet,
    io,
    path::{Path, PathBuf},
};

use ppsw_config::{CONTROL_PORT, NODE_CONFIG_BYTES_MAX, decode, error_with_hint, parse_peer};
use ppsw_sys::{Failure, files};
use rustix::process::geteuid;
use toml::{Table, Value};

use super::{
    patterns,
    variables::{self, Address, var},
    volume::{Unexamined, Volume, is_mount_point},
};

const DEFAULT_FILE: &str = "/etc/ppswd/ppswd.toml";
const HTTP_PORT: u16 = 2580;
const AGENT_PORT: u16 = 2570;

/// These listeners expect a PROXY header, so they exist only with a balancer.
const LISTENERS: [(&str, u16); 3] = [("smtp", 3525), ("submission", 3587), ("submissions", 3465)];

/// Where the logs go if a volume is mounted there.
const LOG_VOLUME: &str = "/var/log/ppswd";

/// The complete settings of the node.
pub(super) struct Settings {
    pub(super) text: String,
    /// The value of `data`.
    pub(super) data: PathBuf,
    /// The places where there may be further settings, which had to be skipped.
    pub(super) unexamined: Vec<Unexamined>,
}

/// The settings that are decided so far.
struct Decided {
    table: Table,
    /// A failure matters only if a setting needs the address.
    address: Result<Address, String>,
}

/// Whether the container is given any settings as text.
pub(super) fn has_sources() -> bool {
    var("PPSW_TOML").is_some() || !paths(&mut Vec::new()).is_empty()
}

/// Returns the files with settings that exist. A list may name a file for each node, although only
/// some have one. Paths that may or may not exist are added to `unexamined`.
fn paths(unexamined: &mut Vec<Unexamined>) -> Vec<PathBuf> {
    let mut paths = Vec::new();
    for word in var("PPSW_SETTINGS").as_deref().unwrap_or(DEFAULT_FILE).split_whitespace() {
        let earlier_count = paths.len();
        for path in patterns::expand(word, unexamined) {
            match path.metadata() {
                Ok(_) => paths.push(path),
                Err(error) => unexamined.extend(Unexamined::unless_missing(&path, &error)),
            }
        }
        if paths.len() == earlier_count && patterns::is_pattern(word) {
            tracing::warn!("no file matches {word} in PPSW_SETTINGS");
        }
    }
    paths
}

impl Settings {
    pub(super) fn gather(volume: &Volume) -> Result<Self, Failure> {
        let mut decided = Decided { table: Table::new(), address: Address::find() };
        let mut texts = String::new();
        let mut unexamined = Vec::new();
        for path in paths(&mut unexamined) {
            let text = read(&path)?;
            tracing::info!("reading {}", path.display());
            decided.add_text(&text).map_err(|why| format!("{}: {why}", path.display()))?;
            texts += &text;
        }
        for path in &unexamined {
            tracing::warn!("skipping a part of PPSW_SETTINGS: {path}");
        }
        if let Some(text) = var("PPSW_TOML") {
            decided.add_text(&text).map_err(|why| format!("PPSW_TOML: {why}"))?;
            texts += &text;
        }
        texts.extend(["PPSW_CONFIG", "PPSW_PROXY_FROM"].into_iter().filter_map(var));
        variables::warn_of_unused(&texts);
        decided.add_directories(volume)?;
        decided.add_name_and_addresses()?;

        let data = decided.table.get("data").and_then(Value::as_str).unwrap_or_default();
        let body = toml::to_string(&decided.table)?;
        let text =
            format!("# Written at each start by `ppswd container`. Changes are lost.\n{body}");
        Ok(Self { text, data: volume.0.join(data), unexamined })
    }
}

fn read(path: &Path) -> Result<String, Failure> {
    let bytes = if path.is_file() {
        files::read(path, NODE_CONFIG_BYTES_MAX)
    } else {
        // Engines mount an empty directory in place of a file that the host lacks.
        Err(io::Error::other("it is not a regular file"))
    };
    let path = path.display();
    let user = geteuid().as_raw();
    let bytes = bytes
        .map_err(|error| format!("{path} must be a file that user {user} can read: {error}"))?;
    Ok(decode(&bytes).map_err(|error| format!("{path}: {error}"))?.into_owned())
}

impl Decided {
    /// Adds the settings of a text that are not decided yet.
    fn add_text(&mut self, text: &str) -> Result<(), String> {
        // A variable may be unset if it occurs only in comments, or in settings that are decided
        // already. So it gets a stand-in, and is needed if another stand-in changes the result.
        let mut unset = BTreeSet::new();
        let expanded = self.expand(text, |name| {
            unset.insert(name.to_owned());
            "1"
        });
        let table = self.undecided(&expanded).map_err(|error| {
            let error = error_with_hint(&expanded, &error).trim_end().to_owned();
            unset.iter().fold(error, |error, name| format!("{error}\n{}", self.why_unset(name)))
        })?;
        for name in &unset {
            let varied = self.expand(text, |each| if each == name { "2" } else { "1" });
            if self.undecided(&varied).ok().as_ref() != Some(&table) {
                return Err(self.why_unset(name));
            }
        }
        self.table.extend(table);
        Ok(())
    }

    fn undecided(&self, text: &str) -> Result<Table, toml::de::Error> {
        let mut table: Table = text.parse()?;
        table.retain(|key, _| !self.table.contains_key(key));
        Ok(table)
    }

    fn why_unset(&self, name: &str) -> String {
        match &self.address {
            Err(why) if name == "PPSW_ADDRESS" => why.clone(),
            _ => format!("{name} is not set, but ${{{name}}} needs it"),
        }
    }

    /// Replaces each `${PPSW_…}` by its value, or by a stand-in if it has none. A value is inserted
    /// as text, so that it can be a number or a list too.
    fn expand(&self, text: &str, mut stand_in: impl FnMut(&str) -> &'static str) -> String {
        let mut expanded = String::new();
        for line in text.split_inclusive('\n') {
            let is_comment = line.trim_start().starts_with('#');
            let mut rest = line;
            while let Some((before, name, after)) = split_at_variable(rest) {
                // Further lines of a value would not be part of the comment.
                let value = self.value(name, after).filter(|it| !(is_comment && it.contains('\n')));
                expanded += before;
                expanded += value.as_deref().unwrap_or_else(|| stand_in(name));
                rest = after;
            }
            expanded += rest;
        }
        expanded
    }

    /// Returns a variable, or its default, with the values of the variables that it mentions.
    fn expanded(&self, name: &str, default: &str) -> Result<String, String> {
        let mut failure = None;
        let value = self.expand(var(name).as_deref().unwrap_or(default), |unset| {
            failure = Some(format!("{name}: {}", self.why_unset(unset)));
            ""
        });
        failure.map_or(Ok(value), Err)
    }

    /// Returns the value of a variable that is followed by the text `after`.
    fn value(&self, name: &str, after: &str) -> Option<String> {
        if name != "PPSW_ADDRESS" {
            return var(name);
        }
        let address = self.address.as_ref().ok()?;
        Some(if after.starts_with(':') { address.before_port() } else { address.0.clone() })
    }

    fn add(&mut self, key: &str, value: impl Into<Value>) {
        self.table.entry(key).or_insert_with(|| value.into());
    }

    fn add_directories(&mut self, volume: &Volume) -> Result<(), String> {
        // The owner of a separate volume may keep years of logs there, which a limit would delete.
        let (log, default_limit) = if has_log_volume() {
            (LOG_VOLUME.into(), "0")
        } else {
            (volume.0.join("mail-log"), "4G")
        };
        let limit = log_limit(var("PPSW_LOG_MAX_BYTES").as_deref().unwrap_or(default_limit))?;
        if let Some(limit) = limit {
            self.add("log_max_bytes", limit);
        }
        if let Some(format) = var("PPSW_LOG_STDOUT") {
            if !["text", "json"].contains(&format.as_str()) {
                return Err(format!("PPSW_LOG_STDOUT must be text or json, not {format}"));
            }
            self.add("log_stdout", format);
        }
        self.add("log", log.display().to_string());
        self.add("data", volume.0.display().to_string());
        if !self.table.contains_key("config") {
            self.add("config", self.expanded("PPSW_CONFIG", "/etc/ppswd/config")?);
        }
        self.add("certificates", "/etc/ppswd/certs");
        Ok(())
    }

    fn add_name_and_addresses(&mut self) -> Result<(), String> {
        if !self.table.contains_key("name") {
            let advice = "PPSW_NAME is not set; set it to this node's full host name";
            self.add("name", var("PPSW_NAME").ok_or(advice)?);
        }
        let mut peers = Vec::new();
        for peer in variables::peers() {
            match parse_peer(&peer) {
                Ok(peer) => peers.push(peer),
                // A member can do without its peers, as long as they keep their addresses.
                Err(error) => tracing::warn!("PPSW_PEER: {error}"),
            }
        }
        if !peers.is_empty() {
            self.add("peers", peers);
        }

        // A file that has all addresses gets no further port, unless PPSW_ADDRESS asks for that.
        let has_agent = var("PPSW_ADDRESS").is_some() || !self.table.contains_key("control");
        let ports = [("control", CONTROL_PORT), ("http", HTTP_PORT)];
        for (key, port) in ports.into_iter().chain(has_agent.then_some(("agent", AGENT_PORT))) {
            if !self.table.contains_key(key) {
                self.add(key, self.address.clone()?.with_port(port));
            }
        }

        if self.table.contains_key("listener") {
            return Ok(());
        }
        let networks = variables::balancers(&self.expanded("PPSW_PROXY_FROM", "")?)?;
        if !networks.is_empty() {
            let address = self.address.clone()?;
            let listeners = LISTENERS.map(|(service, port)| {
                Table::from_iter([
                    ("service".to_owned(), service.into()),
                    ("address".to_owned(), address.with_port(port).into()),
                    ("proxy_from".to_owned(), networks.clone().into()),
                ])
            });
            self.add("listener", Vec::from(listeners));
        }
        Ok(())
    }
}

/// Splits a line at its first `${PPSW_…}`, into the text before it, the name and the text after it.
fn split_at_variable(line: &str) -> Option<(&str, &str, &str)> {
    line.match_indices("${PPSW_").find_map(|(start, _)| {
        let rest = &line[start + "${".len()..];
        let end = rest.find(|c| !matches!(c, 'A'..='Z' | '0'..='9' | '_'))?;
        Some((&line[..start], &rest[..end], rest[end..].strip_prefix('}')?))
    })
}

fn has_log_volume() -> bool {
    Path::new(LOG_VOLUME).is_dir() && [LOG_VOLUME, "/var/log"].into_iter().any(is_mount_point)
}

/// Converts `PPSW_LOG_MAX_BYTES` into the value of the setting. 0 stands for no limit.
fn log_limit(text: &str) -> Result<Option<Value>, String> {
    let number = text.strip_suffix(['K', 'M', 'G']);
    match number.unwrap_or(text).parse::<i64>() {
        Ok(0) if number.is_none() => Ok(None),
        Ok(bytes @ 1..) if number.is_none() => Ok(Some(bytes.into())),
        Ok(0..) => Ok(Some(text.into())),
        _ => Err(format!("PPSW_LOG_MAX_BYTES must be a size such as 500M or 4G, not {text}")),
    }
}
