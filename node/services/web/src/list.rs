//! Lets the managers of a mailing list view and change its settings.
//!
//! Two managers may have the form open at once. Its hidden field `was` therefore has a *stamp*,
//! which is a short hash, of each value with which it was shown. Only the edited fields are saved,
//! and the user is warned if somebody else has changed one of those too.

use axum::{
    extract::{Path, State},
    response::{IntoResponse as _, Redirect, Response},
};
use ppsw_list_rules::{List, SETTINGS, Settings};
use ppsw_policy::tables::Tables;

use crate::{
    document::Document,
    draft::{self, Draft},
    entry::Problem,
    error::PageError,
    form::{Form, Posted, UrlQuery},
    history::Record,
    objects::{list_domain, managed},
    pages::{self, Visitor, list::SettingsForm},
    review::{Findings, review, saved, stamp},
    rights::{Kind, ManagedObject},
    session::{SignedIn, User},
    site::Site,
};

/// The settings as they are saved now.
struct StoredSettings {
    settings: Settings,
    /// The keys of the entries that cannot be read, and why.
    invalid: Vec<(String, String)>,
}

impl StoredSettings {
    /// Reads the table itself, because the configuration of this node may not have the last change
    /// yet.
    fn read(site: &Site, object: &ManagedObject, table: &Document) -> Self {
        let path = object.path(SETTINGS);
        let configuration = site.cluster.configuration();
        let fresh_tables =
            Tables::from_files(&[(path.clone(), table.to_text().into_bytes())].into());
        let tables = fresh_tables.as_ref().unwrap_or_else(|_| configuration.tables());
        let invalid = Settings::invalid(tables, &path).into_iter();
        Self {
            settings: Settings::of(tables, &List { name: &object.name, domain: "" }),
            invalid: invalid
                .map(|setting| (setting.key.to_lowercase(), setting.to_string()))
                .collect(),
        }
    }
}

/// Returns the keys and the values of the form's fields.
fn field_values(settings: &Settings) -> Vec<(&'static str, String)> {
    let mut fields = Vec::new();
    for (key, stored) in settings.values() {
        // Free text is shown as it was typed, and not in its stored form.
        let value = match key {
            "description" => settings.description.clone(),
            "prefix" => settings.prefix.clone(),
            "footer" => settings.footer.clone(),
            _ => stored,
        };
        fields.push((key, value));
    }
    fields
}

/// Identifies the value that a field had when the form was opened.
fn field_stamp(key: &str, value: &str) -> String {
    stamp(&format!("{key}: {}", value.replace("\r\n", "\n")))
}

pub(crate) async fn page(
    State(site): State<Site>,
    SignedIn(user): SignedIn,
    Path(name): Path<String>,
    UrlQuery(query): UrlQuery,
) -> Result<Response, PageError> {
    let object = managed(&site, &user, Kind::List, &name)?;
    let saved = saved(&site, &object, query.get("saved")).await;
    let mut draft = Draft::open(&site, &object, &[SETTINGS]).await?;
    let stored =
        StoredSettings::read(&site, &object, draft.table(SETTINGS).ok_or(PageError::NotFound)?);
    Ok(show(&site, &user, &object, &stored, &field_values(&stored.settings), &[], saved.as_ref()))
}

/// Renders the form with `values` in its fields. `saved` is the change that has just been made.
fn show(
    site: &Site,
    user: &User,
    object: &ManagedObject,
    stored: &StoredSettings,
    values: &[(&'static str, String)],
    problems: &[Problem],
    saved: Option<&Record>,
) -> Response {
    let stamps: Vec<String> =
        field_values(&stored.settings).iter().map(|(key, value)| field_stamp(key, value)).collect();
    let form = SettingsForm {
        object,
        address: &List { name: &object.name, domain: &list_domain(site) }.address(),
        public_page: &format!("{}/lists/{}", site.settings.url, object.name),
        values,
        was: &stamps.join(" "),
        invalid: &stored.invalid,
        saved,
        problems,
    };
    pages::list::settings(&Visitor::new(site, user), &form)
}

/// Saves the settings, or shows the form again with its problems.
pub(crate) async fn change(
    State(site): State<Site>,
    Path(name): Path<String>,
    mut posted: Posted,
) -> Result<Response, PageError> {
    let object = managed(&site, &posted.user, Kind::List, &name)?;
    let mut draft = Draft::open(&site, &object, &[SETTINGS]).await?;
    let table = draft.table(SETTINGS).ok_or(PageError::NotFound)?;
    let stored = StoredSettings::read(&site, &object, table);

    let mut settings = stored.settings.clone();
    let mut values = field_values(&stored.settings);
    let problems = apply_edits(&posted.form, &mut settings, &mut values);
    if !problems.is_empty() || posted.form.is_going_back() {
        return Ok(show(&site, &posted.user, &object, &stored, &values, &problems, None));
    }

    for (key, _) in &stored.invalid {
        table.set(key, None);
    }
    write_settings(&settings, table);
    let changes = draft.changes();
    if changes.is_empty() {
        return Ok(Redirect::to(&object.page()).into_response());
    }

    // Settings need no preview, so the form is treated as if its changes had been reviewed. A
    // preview would have put their fingerprint into the field `seen`.
    if posted.form.get("action") == "save" && !posted.form.has("seen") {
        posted.form.set("seen", draft::fingerprint(&changes));
    }
    let page = object.page();
    review(&site, &posted, &object, draft, Findings::default(), &page, &page).await
}

/// Copies the fields that the user has edited into `settings`, and into the `values` with which
/// the form would be shown again.
fn apply_edits(
    form: &Form,
    settings: &mut Settings,
    values: &mut [(&'static str, String)],
) -> Vec<Problem> {
    let original_stamps: Vec<&str> = form.get("was").split_whitespace().collect();
    let mut problems = Vec::new();
    for (key, value) in values {
        let key = *key;
        let Some(typed) = form.all(key).last() else { continue };
        let submitted_stamp = field_stamp(key, typed);
        let current_stamp = field_stamp(key, value);
        // A field that the user has not touched must not take back the change of somebody else.
        if submitted_stamp == current_stamp || original_stamps.contains(&submitted_stamp.as_str()) {
            continue;
        }

        if !original_stamps.is_empty() && !original_stamps.contains(&current_stamp.as_str()) {
            let text = format!(
                "Somebody else has changed this to \"{value}\" in the meantime. Save again to replace it."
            );
            problems.push(Problem::new(key, text));
        } else if let Err(why) = settings.set(key, typed) {
            problems.push(Problem::new(key, why));
        }
        typed.clone_into(value);
    }
    problems
}

/// Stores the settings that differ from their defaults, and removes the others from the table.
fn write_settings(settings: &Settings, table: &mut Document) {
    let defaults = Settings::default().values();
    for ((key, value), (_, default)) in settings.values().into_iter().zip(defaults) {
        if value == default {
            table.set(key, None);
        } else {
            table.set(key, Some(&format!("{key}: {value}")));
        }
    }
}
