//! The parameters of `main.cf`, with their defaults and the overrides of `master.cf`.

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

/// The settings of `main.cf`, or the `-o` options of a service.
#[derive(Debug, Default)]
pub(crate) struct Settings(pub(crate) BTreeMap<String, Setting>);

impl Settings {
    pub(crate) fn of_main_cf(text: &str, report: &Report) -> Self {
        let mut settings = Self::default();
        for line in logical_lines(text).iter().filter(|line| !line.is_comment()) {
            settings.assign(&line.text, Origin::new("main.cf", line.number), report);
        }
        settings
    }

    /// Adds `name = value`.
    pub(crate) fn assign(&mut self, text: &str, origin: Origin, report: &Report) {
        let Some((name, value)) = assignment(text) else {
            let what = format!("expected `name = value`, found {text:?}");
            return report.blocker(&origin, &what, "Correct the line, and import again.");
        };
        let what = format!("{name} is set again in line {}", origin.line);
        let (read, referenced) = (Cell::new(false), Cell::new(false));
        let setting = Setting { value: value.to_owned(), origin, read, referenced };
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

    pub(crate) fn with(self, overrides: &'a Settings) -> Self {
        Self { overrides: Some(overrides), ..self }
    }

    /// Returns the setting that counts, and marks it and any that it overrides.
    fn setting(self, name: &str, mark: fn(&Setting) -> &Cell<bool>) -> Option<&'a Setting> {
        let own = self.overrides.and_then(|overrides| overrides.0.get(name));
        let general = self.main.0.get(name);
        own.iter().chain(&general).for_each(|setting| mark(setting).set(true));
        own.or(general)
    }

    pub(crate) fn is_set(self, name: &str) -> bool {
        self.overrides.into_iter().chain([self.main]).any(|settings| settings.0.contains_key(name))
    }

    pub(crate) fn origin(self, name: &str) -> Origin {
        let mut all = self.overrides.into_iter().chain([self.main]);
        let setting = all.find_map(|settings| settings.0.get(name));
        setting.map_or_else(|| Origin::new("main.cf", 0), |setting| setting.origin.clone())
    }

    fn unexpanded(self, name: &str, mark: fn(&Setting) -> &Cell<bool>) -> String {
        // Postfix too takes its directory from the place of `main.cf`.
        if let Some(setting) = self.setting(name, mark).filter(|_| name != "config_directory") {
            return setting.value.clone();
        }
        let derived = if name == "mydomain" { self.domain_of_host() } else { None };
        derived.unwrap_or_else(|| default_of(name).unwrap_or_default().to_owned())
    }

    /// Returns `myhostname` without its first label.
    fn domain_of_host(self) -> Option<String> {
        let value = |name: &str| self.main.0.get(name).map(|setting| setting.value.clone());
        let host = expand(&value("myhostname")?, &|name| value(name).unwrap_or_default()).ok()?;
        Some(host.split_once('.')?.1.to_owned())
    }

    /// Returns the expanded value.
    pub(crate) fn text(self, name: &str) -> String {
        let value = self.unexpanded(name, |setting| &setting.read);
        match expand(&value, &|name| self.unexpanded(name, |setting| &setting.referenced)) {
            Ok(value) => value.trim().to_owned(),
            Err(error) => {
                let what = format!("{name} cannot be expanded: {error}");
                self.report.blocker(&self.origin(name), &what, "Correct it, and import again.");
                String::new()
            }
        }
    }

    /// Returns the value as it is written.
    pub(crate) fn unexpanded_text(self, name: &str) -> String {
        self.unexpanded(name, |setting| &setting.read)
    }

    /// Returns the value as it is written, without marking it as translated.
    pub(crate) fn peek(self, name: &str) -> String {
        self.unexpanded(name, |setting| &setting.referenced)
    }

    /// Marks the parameters that a value refers to.
    pub(crate) fn mark_references(self, value: &str) {
        // Only the lookups matter.
        drop(expand(value, &|name| self.unexpanded(name, |setting| &setting.referenced)));
    }

    pub(crate) fn words(self, name: &str) -> Vec<String> {
        words(&self.text(name)).into_iter().map(str::to_owned).collect()
    }

    pub(crate) fn has_word(self, name: &str, word: &str) -> bool {
        self.words(name).iter().any(|found| found.eq_ignore_ascii_case(word))
    }

    pub(crate) fn yes(self, name: &str) -> bool {
        let parse = |text: &str| match text.to_ascii_lowercase().as_str() {
            "yes" => Some(true),
            "no" => Some(false),
            _ => None,
        };
        self.parsed(name, "yes or no", parse)
    }

    pub(crate) fn number(self, name: &str) -> u64 {
        self.parsed(name, "a number", |text| text.parse().ok())
    }

    /// Returns a time in seconds. A value without a unit has the unit of the default.
    pub(crate) fn seconds(self, name: &str) -> u64 {
        let usual = default_of(name).and_then(|text| text.chars().last()).unwrap_or('s');
        self.parsed(name, "a time such as 4h", |text| seconds(text, usual))
    }

    fn parsed<T: Default>(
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

pub(crate) fn seconds(text: &str, usual_unit: char) -> Option<u64> {
    let digits = text.trim_end_matches(['s', 'm', 'h', 'd', 'w']);
    let unit = match text[digits.len()..].chars().next().unwrap_or(usual_unit) {
        'm' => 60,
        'h' => 3_600,
        'd' => 86_400,
        'w' => 604_800,
        _ => 1,
    };
    digits.parse::<u64>().ok()?.checked_mul(unit)
}
