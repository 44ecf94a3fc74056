//! Compiles the definitions of content filters, and references to them.

use std::{sync::Arc, time::Duration};

use kdl::{KdlDocument, KdlNode};

use crate::language::{
    compiler::{Compiler, NameSpan},
    filter::{Fallback, Filter, Protocol, check_server},
    source::{Setting, duration, number, size},
};

/// Names of the protocols, which are also the statements that define filters.
const PROTOCOLS: [(&str, Protocol); 4] = [
    ("clamd", Protocol::Clamd),
    ("rspamd", Protocol::Rspamd),
    ("spamd", Protocol::Spamd),
    ("milter", Protocol::Milter),
];

const FALLBACKS: [(&str, Fallback); 3] =
    [("accept", Fallback::Accept), ("defer", Fallback::Defer), ("hold", Fallback::Hold)];

const SETTINGS: [&str; 7] =
    ["server", "macros", "timeout", "max-size", "max-connections", "unavailable", "too-large"];

/// Longest time for one step of a filter. A client waits ten minutes for the reply to its message
/// (RFC 5321 §4.5.3.2.6), and several filters may be slow.
const TIMEOUT_MAX: Duration = Duration::from_secs(120);

/// Maximum number of connections to a server.
const CONNECTIONS_MAX: u64 = 1_000;

/// All words of the block `filters`.
#[cfg(test)]
pub(crate) fn words() -> impl Iterator<Item = &'static str> {
    PROTOCOLS.into_iter().map(|(word, _)| word).chain(SETTINGS)
}

/// Compiles the block `filters`.
pub(crate) fn compile(block: Option<&KdlNode>, compiler: &mut Compiler<'_>) -> Vec<Arc<Filter>> {
    let nodes = block.and_then(KdlNode::children).map_or(&[][..], KdlDocument::nodes);
    let mut filters: Vec<Arc<Filter>> = Vec::new();
    for node in nodes {
        let Some(filter) = compile_filter(node, compiler) else { continue };
        if filters.iter().any(|earlier| earlier.name == filter.name) {
            let message = format!("filter {:?} is defined twice", filter.name);
            compiler.errors.at(node.span_of_name(), message);
        }
        filters.push(Arc::new(filter));
    }
    filters
}

fn compile_filter(node: &KdlNode, compiler: &mut Compiler<'_>) -> Option<Filter> {
    let word = node.name().value();
    let span = node.name().span();
    let Some((_, protocol)) = PROTOCOLS.into_iter().find(|(name, _)| *name == word) else {
        compiler.errors.unknown(span, "kind of filter", word, PROTOCOLS.map(|(name, _)| name));
        return None;
    };
    let name = compiler.name(node)?;
    if name.contains(char::is_whitespace) || name.starts_with('!') || name.is_empty() {
        compiler.errors.at(node.span_of_name(), "a filter's name is one word");
    }
    let mut filter = Filter::new(name, protocol, Vec::new());
    for setting in Setting::inner(node, &mut compiler.errors) {
        setting.only(&[], &mut compiler.errors);
        compile_setting(&setting, &mut filter, compiler);
    }
    if filter.servers.is_empty() {
        let help = "add server=\"HOST:PORT\" or server=\"/PATH/OF/SOCKET\"";
        compiler.errors.help(span, "a filter needs a server", help);
    }
    Some(filter)
}

/// Stores one setting in `filter`, and reports any errors to the compiler.
fn compile_setting(setting: &Setting<'_>, filter: &mut Filter, compiler: &mut Compiler<'_>) {
    match setting.name {
        "server" => add_servers(setting, filter, compiler),
        "timeout" => set_timeout(setting, filter, compiler),
        "max-size" => {
            if let Some(entry) = setting.value("a size like \"25M\"", &mut compiler.errors)
                && let Some(size_max) = size(entry, &mut compiler.errors)
            {
                filter.size_max = size_max;
            }
        }
        "max-connections" => set_connections_max(setting, filter, compiler),
        "macros" => add_macros(setting, filter, compiler),
        "unavailable" => {
            if let Some(fallback) = compile_fallback(setting, compiler) {
                filter.unavailable = fallback;
            }
        }
        "too-large" => {
            if let Some(fallback) = compile_fallback(setting, compiler) {
                filter.too_large = fallback;
            }
        }
        other => compiler.errors.unknown(setting.span, "setting of a filter", other, SETTINGS),
    }
}

fn add_servers(setting: &Setting<'_>, filter: &mut Filter, compiler: &mut Compiler<'_>) {
    let errors = &mut compiler.errors;
    let Some(servers) = setting.text("HOST:PORT or the path of a socket", errors) else { return };
    for server in servers.split_whitespace() {
        match check_server(server) {
            Ok(server) => filter.servers.push(server),
            Err(message) => errors.at(setting.span, message),
        }
    }
}

fn set_timeout(setting: &Setting<'_>, filter: &mut Filter, compiler: &mut Compiler<'_>) {
    let errors = &mut compiler.errors;
    let Some(entry) = setting.value("a time like \"30s\"", errors) else { return };
    let Some(timeout) = duration(entry, errors) else { return };
    if timeout.is_zero() || timeout > TIMEOUT_MAX {
        let max = TIMEOUT_MAX.as_secs();
        errors.at(setting.span, format!("expected a time from 1s to {max}s"));
    }
    filter.timeout = timeout;
}

fn set_connections_max(setting: &Setting<'_>, filter: &mut Filter, compiler: &mut Compiler<'_>) {
    let errors = &mut compiler.errors;
    let Some(entry) = setting.value("a number", errors) else { return };
    let Some(max) = number(entry, CONNECTIONS_MAX, errors) else { return };
    if max == 0 {
        errors.at(setting.span, "a filter needs at least one connection");
    }
    filter.connections_max = usize::try_from(max).unwrap_or(usize::MAX);
}

fn add_macros(setting: &Setting<'_>, filter: &mut Filter, compiler: &mut Compiler<'_>) {
    let errors = &mut compiler.errors;
    let Some(text) = setting.text("macros as NAME or NAME=VALUE", errors) else { return };
    if filter.protocol != Protocol::Milter {
        errors.at(setting.span, "only a milter has macros");
    }
    for word in text.split_whitespace() {
        let (name, value) = match word.split_once('=') {
            Some((name, value)) => (name, Some(value)),
            None => (word, None),
        };
        let name = name.trim_matches(['{', '}']);
        if name.is_empty() || word.contains(char::is_control) {
            errors.at(setting.span, format!("expected NAME or NAME=VALUE, found {word:?}"));
        }
        // The milter protocol puts braces around names longer than one character.
        let name = if name.len() == 1 { name.to_owned() } else { format!("{{{name}}}") };
        filter.macros.push((name, value.map(str::to_owned)));
    }
}

/// Compiles the action for a message that the filter cannot check.
fn compile_fallback(setting: &Setting<'_>, compiler: &mut Compiler<'_>) -> Option<Fallback> {
    let word = setting.text("accept, defer or hold", &mut compiler.errors)?;
    let Some((_, fallback)) = FALLBACKS.into_iter().find(|(name, _)| *name == word) else {
        let known = FALLBACKS.map(|(name, _)| name);
        compiler.errors.unknown(setting.span, setting.name, word, known);
        return None;
    };
    Some(fallback)
}

/// Returns the filters with these names, for `passes`.
pub(crate) fn filters_named(
    setting: &Setting<'_>,
    names: &str,
    compiler: &mut Compiler<'_>,
) -> Option<Vec<Arc<Filter>>> {
    let mut filters = Vec::new();
    for name in names.split_whitespace() {
        match compiler.filters.iter().find(|filter| filter.name == name) {
            Some(filter) => filters.push(Arc::clone(filter)),
            None => {
                let known: Vec<String> =
                    compiler.filters.iter().map(|filter| filter.name.clone()).collect();
                let known = known.iter().map(String::as_str);
                compiler.errors.unknown(setting.span, "filter", name, known);
                return None;
            }
        }
    }
    if filters.is_empty() {
        compiler.errors.at(setting.span, "expected names of filters");
        return None;
    }
    Some(filters)
}

/// Returns the malware scanners if `finds_malware` is true, and otherwise the spam filters. Reports
/// an error if there are none.
pub(crate) fn of_kind(
    setting: &Setting<'_>,
    finds_malware: bool,
    compiler: &mut Compiler<'_>,
) -> Option<Vec<Arc<Filter>>> {
    let mut filters = Vec::new();
    for filter in &compiler.filters {
        if filter.protocol != Protocol::Milter && filter.protocol.finds_malware() == finds_malware {
            filters.push(Arc::clone(filter));
        }
    }
    if filters.is_empty() {
        let kinds = if finds_malware { "clamd" } else { "rspamd or spamd" };
        let message = format!("{:?} needs a filter of the kind {kinds}", setting.name);
        compiler.errors.help(setting.span, message, "define one: filters { … }");
        return None;
    }
    Some(filters)
}
