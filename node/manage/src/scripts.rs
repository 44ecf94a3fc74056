//! API tokens, with which programs read and replace the tables of a domain or list.

use axum::{
    extract::{Path, State},
    http::{HeaderMap, header},
    response::Response,
};
use jiff::Timestamp;
use ppsw_policy::files::control;
use sha2::{Digest as _, Sha256};

use crate::{
    cluster::WriteError,
    document::key,
    draft::Draft,
    error::PageError,
    form::Posted,
    pages::{self, Visitor},
    random::random,
    rights::ManagedObject,
    session::{SignedIn, User},
    site::Site,
    subjects::{kind, managed},
};

const TABLE: &str = "tokens";

/// Lets secret scanners recognize leaked tokens.
const PREFIX: &str = "ppsw_";

/// Tokens of one domain or list.
const TOKENS_MAX: usize = 50;

/// Longest description of a token.
const NAME_CHARS_MAX: usize = 80;

pub(crate) async fn page(
    State(site): State<Site>,
    SignedIn(user): SignedIn,
    Path((path, name)): Path<(String, String)>,
) -> Result<Response, PageError> {
    let subject = managed(&site, &user, kind(&path)?, &name)?;
    show(&site, &user, &subject, None).await
}

pub(crate) async fn change(
    State(site): State<Site>,
    Path((path, name)): Path<(String, String)>,
    posted: Posted,
) -> Result<Response, PageError> {
    let subject = managed(&site, &posted.user, kind(&path)?, &name)?;
    let mut draft = Draft::open(&site, &subject, &[TABLE]).await?;
    let document = draft.table(TABLE).ok_or(PageError::NotFound)?;
    let (about, mut new) = (posted.form.get("name").trim(), None);
    if posted.form.has("revoke") {
        document.set(posted.form.get("revoke"), None);
    } else {
        let is_good = !about.is_empty()
            && about.chars().count() <= NAME_CHARS_MAX
            && control(about).is_none()
            && !about.contains('#');
        if !is_good {
            let text = format!("Expected 1 to {NAME_CHARS_MAX} characters without #.");
            return Err(PageError::Form(text));
        }
        if document.entries().len() >= TOKENS_MAX {
            return Err(PageError::Form(
                "There are too many tokens. Revoke some first.".to_owned(),
            ));
        }
        let token = format!("{PREFIX}{}", random());
        let now = i64::try_from(site.cluster.now_ms()).unwrap_or_default();
        let date = Timestamp::from_millisecond(now).unwrap_or_default().strftime("%Y-%m-%d");
        let line = format!("{}: {about} ({}, {date})", id(&token), posted.user.name);
        document.set(
            &key(ppsw_policy::tables::line::Kind::Map, &line).unwrap_or_default(),
            Some(&line),
        );
        new = Some(token);
    }
    match draft.save(&site, &posted.user, None).await {
        Ok(_) => show(&site, &posted.user, &subject, new.as_deref()).await,
        Err(WriteError::Unable(why)) => Err(PageError::Unavailable(why)),
        Err(error) => Err(PageError::Form(error.to_string())),
    }
}

async fn show(
    site: &Site,
    user: &User,
    subject: &ManagedObject,
    new: Option<&str>,
) -> Result<Response, PageError> {
    let mut draft = Draft::open(site, subject, &[TABLE]).await?;
    let document = draft.table(TABLE).ok_or(PageError::NotFound)?;
    let about = |(id, line): (&str, &str)| {
        let text = line.split_once(':').map_or(line, |(_, text)| text.trim());
        (id.to_owned(), text.to_owned())
    };
    let tokens: Vec<_> = document.entries().into_iter().map(about).collect();
    let (visitor, url) = (Visitor::new(site, user), &site.settings.url);
    Ok(pages::scripts::scripts(&visitor, subject, url, &tokens, new))
}

/// Returns the hash under which the table stores a token.
fn id(token: &str) -> String {
    Sha256::digest(token).iter().take(16).map(|byte| format!("{byte:02x}")).collect()
}

/// Returns who uses a valid token of this domain or list. `None`: the request has none.
pub(crate) fn owner(site: &Site, subject: &ManagedObject, headers: &HeaderMap) -> Option<String> {
    let field = headers.get(header::AUTHORIZATION)?.to_str().ok()?;
    let token = field.strip_prefix("Bearer ")?.trim();
    let configuration = site.cluster.configuration();
    let about = configuration.tables().get(&subject.path(TABLE), &id(token))?;
    Some(format!("token: {about}"))
}
