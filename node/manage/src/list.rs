//! The settings of a list.

use axum::{
    extract::{Path, State},
    response::{IntoResponse as _, Redirect, Response},
};
use ppsw_lists::{List, SETTINGS, Settings};
use ppsw_policy::tables::Tables;

use crate::{
    document::Document,
    draft::{self, Draft},
    entry::Problem,
    error::PageError,
    form::{Posted, UrlQuery},
    history::Record,
    pages::{self, Visitor, list::SettingsForm},
    review::{Findings, review, saved, stamp},
    rights::{Kind, ManagedObject},
    session::{SignedIn, User},
    site::Site,
    subjects::{list_domain, managed},
};

/// The settings as they are saved now.
struct Stored {
    settings: Settings,
    /// The keys of the entries that cannot be read, and why.
    invalid: Vec<(String, String)>,
}

impl Stored {
    /// Reads the table itself, because the configuration of this node may not have the last change yet.
    fn read(site: &Site, subject: &ManagedObject, table: &Document) -> Self {
        let (path, configuration) = (subject.path(SETTINGS), site.cluster.configuration());
        let own = Tables::from_files(&[(path.clone(), table.to_text().into_bytes())].into());
        let tables = own.as_ref().unwrap_or_else(|_| configuration.tables());
        let invalid = Settings::invalid(tables, &path).into_iter();
        Self {
            settings: Settings::of(tables, &List { name: &subject.name, domain: "" }),
            invalid: invalid
                .map(|setting| (setting.key.to_lowercase(), setting.to_string()))
                .collect(),
        }
    }
}

/// Returns the keys and the values of the form's fields.
fn fields(settings: &Settings) -> Vec<(&'static str, String)> {
    let as_typed = |(key, value)| match key {
        "description" => (key, settings.description.clone()),
        "prefix" => (key, settings.prefix.clone()),
        "footer" => (key, settings.footer.clone()),
        _ => (key, value),
    };
    settings.values().into_iter().map(as_typed).collect()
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
    let subject = managed(&site, &user, Kind::List, &name)?;
    let saved = saved(&site, &subject, query.get("saved")).await;
    let mut draft = Draft::open(&site, &subject, &[SETTINGS]).await?;
    let stored = Stored::read(&site, &subject, draft.table(SETTINGS).ok_or(PageError::NotFound)?);
    Ok(show(&site, &user, (&subject, &stored), (&fields(&stored.settings), &[]), saved.as_ref()))
}

fn show(
    site: &Site,
    user: &User,
    (subject, stored): (&ManagedObject, &Stored),
    (values, problems): (&[(&'static str, String)], &[Problem]),
    saved: Option<&Record>,
) -> Response {
    let stamps: Vec<String> =
        fields(&stored.settings).iter().map(|(key, value)| field_stamp(key, value)).collect();
    let form = SettingsForm {
        subject,
        address: &List { name: &subject.name, domain: &list_domain(site) }.address(),
        public_page: &format!("{}/lists/{}", site.settings.url, subject.name),
        values,
        was: &stamps.join(" "),
        invalid: &stored.invalid,
        saved,
        problems,
    };
    pages::list::settings(&Visitor::new(site, user), &form)
}

pub(crate) async fn change(
    State(site): State<Site>,
    Path(name): Path<String>,
    mut posted: Posted,
) -> Result<Response, PageError> {
    let subject = managed(&site, &posted.user, Kind::List, &name)?;
    let mut draft = Draft::open(&site, &subject, &[SETTINGS]).await?;
    let table = draft.table(SETTINGS).ok_or(PageError::NotFound)?;
    let stored = Stored::read(&site, &subject, table);
    let (mut settings, mut values, mut problems) =
        (stored.settings.clone(), fields(&stored.settings), Vec::new());
    let was: Vec<&str> = posted.form.get("was").split_whitespace().collect();
    for (key, value) in &mut values {
        let key = *key;
        let Some(typed) = posted.form.all(key).last() else { continue };
        let (mine, present) = (field_stamp(key, typed), field_stamp(key, value));
        // A field that the user has not touched must not take back the change of somebody else.
        if mine == present || was.contains(&mine.as_str()) {
            continue;
        }
        if !was.is_empty() && !was.contains(&present.as_str()) {
            let text = format!(
                "Somebody else has changed this to \"{value}\" in the meantime. Save again to replace it."
            );
            problems.push(Problem::new(key, text));
        } else if let Err(why) = settings.set(key, typed) {
            problems.push(Problem::new(key, why.to_string()));
        }
        typed.clone_into(value);
    }
    if !problems.is_empty() || posted.form.is_going_back() {
        return Ok(show(&site, &posted.user, (&subject, &stored), (&values, &problems), None));
    }
    stored.invalid.iter().for_each(|(key, _)| table.set(key, None));
    for ((key, value), (_, usual)) in
        settings.values().into_iter().zip(Settings::default().values())
    {
        let line = format!("{key}: {value}");
        // The table has only what somebody has chosen.
        table.set(key, (value != usual).then_some(&line));
    }
    let changes = draft.changes();
    if changes.is_empty() {
        return Ok(Redirect::to(&subject.page()).into_response());
    }
    // A few settings need no preview: `seen` is what this form does.
    if posted.form.get("action") == "save" && !posted.form.has("seen") {
        posted.form.set("seen", draft::fingerprint(&changes));
    }
    review(
        &site,
        &posted,
        &subject,
        (draft, Findings::default()),
        (&subject.page(), &subject.page()),
    )
    .await
}
