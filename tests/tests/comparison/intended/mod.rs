//! The differences from a release that are accounted for. `intended.toml` describes its own format.

mod forms;
mod reasons;
mod tests;

use std::{env, fs};

use serde::Deserialize;

use self::{
    forms::{Addition, Change, Field, Replacement, all_match},
    reasons::{Correction, NewOption, Reason, Regression, Wording},
};
use crate::{differences::Difference, release::Release, transcript::Place};

/// An entry with patterns may select at most this share of the steps of a site.
const SELECTED_PERCENT_MAX: usize = 10;

pub(crate) struct Intended {
    entries: Vec<Entry<Reason>>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct File {
    #[serde(default)]
    correction: Vec<Entry<Correction>>,
    #[serde(default)]
    option: Vec<Entry<NewOption>>,
    #[serde(default)]
    wording: Vec<Entry<Wording>>,
    #[serde(default)]
    regression: Vec<Entry<Regression>>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Entry<R> {
    /// The commits of the releases from which this build differs in this way.
    releases: Vec<String>,
    #[serde(flatten)]
    reason: R,
    #[serde(default)]
    replacement: Vec<Replacement>,
    #[serde(default)]
    change: Vec<Change>,
    #[serde(default)]
    field: Vec<Field>,
    #[serde(default)]
    addition: Vec<Addition>,
}

impl<R> Entry<R> {
    fn with_reason(self, kind: fn(R) -> Reason) -> Entry<Reason> {
        let Self { releases, reason, replacement, change, field, addition } = self;
        Entry { releases, reason: kind(reason), replacement, change, field, addition }
    }
}

impl Intended {
    /// Returns the entries for the comparison with this release.
    pub(crate) fn since(release: &Release) -> Self {
        let mut intended = Self::load();
        intended.entries.retain(|entry| entry.releases.contains(&release.name));
        if env::var_os("PPSW_UNRECORDED").is_some() {
            intended.entries.retain(|entry| !matches!(entry.reason, Reason::Regression(_)));
        }
        intended
    }

    /// Keeps only the entries that may turn a delivery into a failure without a warning.
    pub(crate) fn for_silent_refusals(mut self) -> Self {
        self.entries.retain(|entry| entry.reason.excuses_silent_refusal());
        self
    }

    fn load() -> Self {
        let mut text = include_str!("../intended.toml").to_owned();
        if let Some(path) = env::var_os("PPSW_INTENDED") {
            text += &fs::read_to_string(path).expect("expected a file in PPSW_INTENDED");
        }
        Self::parse(&text).unwrap_or_else(|error| panic!("{error}"))
    }

    fn parse(text: &str) -> Result<Self, toml::de::Error> {
        let file: File = toml::from_str(text)?;
        let mut entries = Vec::new();
        entries.extend(file.correction.into_iter().map(|one| one.with_reason(Reason::Correction)));
        entries.extend(file.option.into_iter().map(|one| one.with_reason(Reason::Option)));
        entries.extend(file.wording.into_iter().map(|one| one.with_reason(Reason::Wording)));
        entries.extend(file.regression.into_iter().map(|one| one.with_reason(Reason::Regression)));
        Ok(Self { entries })
    }

    pub(crate) fn additions(&self) -> Vec<String> {
        let additions = self.entries.iter().flat_map(|entry| &entry.addition);
        additions.flat_map(|addition| addition.texts.clone()).collect()
    }

    /// Refuses entries that select too many of these descriptions of steps.
    pub(crate) fn check_breadth(&self, steps: &[String]) -> Result<(), String> {
        for entry in &self.entries {
            for change in &entry.change {
                let selected = steps.iter().filter(|step| change.selects(step)).count();
                if selected * 100 > steps.len() * SELECTED_PERCENT_MAX {
                    return Err(format!(
                        "the entry for {:?} may select {SELECTED_PERCENT_MAX} % of the steps, but \
                         selects {selected} of {}; make its `work` narrower",
                        entry.reason.quotation().1,
                        steps.len()
                    ));
                }
            }
        }
        Ok(())
    }

    /// Whether the entries explain all lines of a difference, which one of these steps has caused.
    pub(crate) fn covers(
        &self,
        difference: &Difference,
        causes: &[String],
        is_own_policy: bool,
    ) -> bool {
        let mut entries = Vec::from_iter(&self.entries);
        entries.retain(|entry| is_own_policy || !matches!(entry.reason, Reason::Option(_)));
        let place = difference.key.place;
        let mut gained = difference.new.clone();
        if matches!(place, Place::Copy | Place::Scan) {
            for field in entries.iter().flat_map(|entry| &entry.field) {
                field.remove_from(&mut gained, causes);
            }
            if gained.len() < difference.new.len() && gained == difference.old {
                return true;
            }
        }
        let mut replaced = difference.old.join("\n");
        for replacement in entries.iter().flat_map(|entry| &entry.replacement) {
            if replacement.place == place {
                replaced = replaced.replace(&replacement.old, &replacement.new);
            }
        }
        if replaced == gained.join("\n") && replaced != difference.old.join("\n") {
            return true;
        }
        let loses_mail = place == Place::Fate && difference.new.len() < difference.old.len();
        let mut old = Vec::new();
        let mut new = Vec::new();
        for change in entries.iter().flat_map(|entry| &entry.change) {
            let allows_loss = change.new.is_empty() || change.fewer;
            if change.places.contains(&place)
                && (allows_loss || !loses_mail)
                && causes.iter().any(|step| change.selects(step))
            {
                old.extend(&change.old);
                new.extend(&change.new);
            }
        }
        all_match(&difference.old, &old) && all_match(&gained, &new)
    }
}
