//! The parameters of `main.cf`, with their defaults and the overrides of `master.cf`.
//!
//! A value comes from the `-o` option of a service, else from `main.cf`, else from the defaults.
//! Each setting remembers whether it was read, so that the import can report all that it ignored.

use std::{cell::Cell, collections::BTreeMap};

use super::{
    expand::expand,
    text::{assignment, logical_lines, words},
};
use crate::report::{Origin, Report};

/// The defaults of Postfix 3.7, as lines of the form `name=value`.
pub(crate) const DEFAULTS: &str = include_str!("defaults.txt");

/// A line that sets a parameter.
#[derive(Debug)]
pub(crate) struct Setting {
    pub(crate) value: String,
    pub(crate) origin: Origin,
    /// Whether the translation has asked for it.
    pub(crate) read: Cell<bool>,
    /// Whether a value that was read contains it as `$name`.
    pub(crate) referenced: Cell<bool>,
}

/// The way in which the translation uses a setting. See the flags of [`Setting`].
#[derive(Clone, Copy)]
enum Usage {
    Read,
    Referenced,
}

/// The settings of `main.cf`, or the `-o` options of a service.
#[derive(Debug, Default)]
pub(crate) struct Settings(pub(crate) BTreeMap<String, Setting>);

impl Settings {
    pub(crate) fn from_main_cf(text: &str, report: &Report) -> Self {
        let mut settings = Self::default();
        for line in logical_lines(text).iter().filter(|line| !line.is_comment()) {
            settings.assign(&line.text, Origin::new("main.cf", line.number), report);
        }
        settings
    }

    fn value(&self, name: &str) -> Option<String> {
        self.0.get(name).map(|setting| setting.value.clone())
    }

    /// Adds `name = value`.
    pub(crate) fn assign(&mut self, text: &str, origin: Origin, report: &Report) {
        let Some((name, value)) = assignment(text) else {
            let what = format!("expected `name = value`, found {text:?}");
            return report.blocker(&origin, &what, "Correct the line, and import again.");
        };
        let what = format!("{name} is set again in line {}", origin.line);
        let setting = Setting {
            value: value.to_owned(),
            origin,
            read: Cell::new(false),
            referenced: Cell::new(false),
        };
        if let Some(old) = self.0.insert(name.to_owned(), setting) {
            report.note(&old.origin, &what, "The later value is used, as in Postfix.");
        }
    }
}

pub(crate) fn default_of(name: &str) -> Option<&'static str> {
    DEFAULTS.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix('='))
}

/// The parameters as one service sees them. Reading a parameter marks it as translated.
#[derive(Clone, Copy)]
pub(crate) struct Parameters<'a> {
    main: &'a Settings,
    overrides: Option<&'a Settings>,
    report: &'a Report,
}

impl<'a> Parameters<'a> {
    pub(crate) fn new(main: &'a Settings, report: &'a Report) -> Self {
        Self { main, overrides: None, report }
    }

    /// Returns the parameters as a service with these `-o` options sees them.
    pub(crate) fn with(self, overrides: &'a Settings) -> Self {
        Self { overrides: Some(overrides), ..self }
    }

    /// Returns the effective setting, and records the usage in it and in any that it overrides.
    fn use_setting(self, name: &str, usage: Usage) -> Option<&'a Setting> {
        let from_service = self.overrides.and_then(|overrides| overrides.0.get(name));
        let from_main = self.main.0.get(name);
        for setting in from_service.iter().chain(&from_main) {
            match usage {
                Usage::Read => setting.read.set(true),
                Usage::Referenced => setting.referenced.set(true),
            }
        }
        from_service.or(from_main)
    }

    pub(crate) fn is_set(self, name: &str) -> bool {
        self.overrides.into_iter().chain([self.main]).any(|settings| settings.0.contains_key(name))
    }

    /// Returns the place that sets a parameter. For a default, that is line 0 of `main.cf`.
    pub(crate) fn origin(self, name: &str) -> Origin {
        let mut layers = self.overrides.into_iter().chain([self.main]);
        let setting = layers.find_map(|settings| settings.0.get(name));
        setting.map_or_else(|| Origin::new("main.cf", 0), |setting| setting.origin.clone())
    }

    fn unexpanded(self, name: &str, usage: Usage) -> String {
        // Like Postfix, ignore a `config_directory` that is set in the configuration itself.
        if let Some(setting) = self.use_setting(name, usage)
            && name != "config_directory"
        {
            return setting.value.clone();
        }
        if name == "mydomain"
            && let Some(domain) = self.domain_of_host()
        {
            return domain;
        }
        default_of(name).unwrap_or_default().to_owned()
    }

    /// Returns `myhostname` without its first label.
    fn domain_of_host(self) -> Option<String> {
        let host = self.main.value("myhostname")?;
        let host = expand(&host, &|name| self.main.value(name).unwrap_or_default()).ok()?;
        let (_, domain) = host.split_once('.')?;
        Some(domain.to_owned())
    }

    /// Returns the expanded value.
    pub(crate) fn text(self, name: &str) -> String {
        let value = self.unexpanded_text(name);
        match expand(&value, &|name| self.peek(name)) {
            Ok(value) => value.trim().to_owned(),
            Err(error) => {
                let what = format!("{name} cannot be expanded: {error}");
                self.report.blocker(&self.origin(name), &what, "Correct it, and import again.");
                String::new()
            }
        }
    }

    /// Marks a parameter as translated although its value is not needed, so that it is not
    /// reported as a leftover.
    pub(crate) fn mark_translated(self, name: &str) {
        self.text(name);
    }

    /// Returns the value as it is written.
    pub(crate) fn unexpanded_text(self, name: &str) -> String {
        self.unexpanded(name, Usage::Read)
    }

    /// Returns the value as it is written, without marking it as translated.
    pub(crate) fn peek(self, name: &str) -> String {
        self.unexpanded(name, Usage::Referenced)
    }

    /// Marks the parameters that a value refers to.
    pub(crate) fn mark_references(self, value: &str) {
        // Expanding marks each parameter that it looks up. The expanded text is not needed.
        drop(expand(value, &|name| self.peek(name)));
    }

    /// Returns the value in lower case, for a parameter whose keywords Postfix takes in any case.
    pub(crate) fn keyword(self, name: &str) -> String {
        self.text(name).to_ascii_lowercase()
    }

    pub(crate) fn words(self, name: &str) -> Vec<String> {
        words(&self.text(name)).into_iter().map(str::to_owned).collect()
    }

    pub(crate) fn has_word(self, name: &str, word: &str) -> bool {
        self.words(name).iter().any(|found| found.eq_ignore_ascii_case(word))
    }

    pub(crate) fn is_yes(self, name: &str) -> bool {
        self.parse_or_default(name, "yes or no", parse_boolean)
    }

    pub(crate) fn number(self, name: &str) -> u64 {
        self.parse_or_default(name, "a number", |text| text.parse().ok())
    }

    /// Returns a time in seconds. A value without a unit has the unit of the default.
    pub(crate) fn seconds(self, name: &str) -> u64 {
        let default_unit = default_of(name).and_then(|text| text.chars().last()).unwrap_or('s');
        self.parse_or_default(name, "a time such as 4h", |text| seconds(text, default_unit))
    }

    /// Parses a value. An invalid one is reported, and replaced by the default.
    fn parse_or_default<T: Default>(
        self,
        name: &str,
        expected: &str,
        parse: impl Fn(&str) -> Option<T>,
    ) -> T {
        let text = self.text(name);
        parse(&text).unwrap_or_else(|| {
            let what = format!("{name}: expected {expected}, found {text:?}");
            self.report.attention(&self.origin(name), &what, "Correct it, and import again.");
            default_of(name).and_then(&parse).unwrap_or_default()
        })
    }
}

fn parse_boolean(text: &str) -> Option<bool> {
    match text.to_ascii_lowercase().as_str() {
        "yes" => Some(true),
        "no" => Some(false),
        _ => None,
    }
}

/// Parses a time such as `4h`. A bare number has `default_unit`.
pub(crate) fn seconds(text: &str, default_unit: char) -> Option<u64> {
    let digits = text.trim_end_matches(['s', 'm', 'h', 'd', 'w']);
    let seconds_per_unit = match text[digits.len()..].chars().next().unwrap_or(default_unit) {
        'm' => 60,
        'h' => 3_600,
        'd' => 86_400,
        'w' => 604_800,
        _ => 1,
    };
    digits.parse::<u64>().ok()?.checked_mul(seconds_per_unit)
}
