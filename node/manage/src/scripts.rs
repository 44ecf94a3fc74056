//! API tokens, with which programs read and replace the aliases of a domain or the members of a list.

use axum::{
    extract::{Path, State},
    http::{HeaderMap, header},
    response::Response,
};
use data_encoding::HEXLOWER;
use jiff::Timestamp;
use ppsw_policy::files::control;
use sha2::{Digest as _, Sha256};

use crate::{
    document::key,
    draft::Draft,
    error::PageError,
    form::Posted,
    pages::{self, Visitor},
    random::random,
    rights::{self, Kind, ManagedObject},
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
        if posted.user.name.contains(['(', '#']) {
            let text = "A user whose name contains ( or # cannot create tokens.";
            return Err(PageError::Form(text.to_owned()));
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
    draft.save(&site, &posted.user, None).await?;
    show(&site, &posted.user, &subject, new.as_deref()).await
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
        match has_rights(site, subject, text) {
            true => (id.to_owned(), text.to_owned()),
            false => {
                (id.to_owned(), format!("{text}: disabled, because its creator has no access"))
            }
        }
    };
    let tokens: Vec<_> = document.entries().into_iter().map(about).collect();
    let (visitor, url) = (Visitor::new(site, user), &site.settings.url);
    Ok(pages::scripts::scripts(&visitor, subject, url, &tokens, new))
}

/// Returns the hash under which the table stores a token.
fn id(token: &str) -> String {
    HEXLOWER.encode(&Sha256::digest(token)[..16])
}

/// Whether the creator of a token may still change the domain or list. `about` is `PURPOSE (USER, DATE)`. A token without
/// a creator comes from a file that an administrator has pushed.
fn has_rights(site: &Site, subject: &ManagedObject, about: &str) -> bool {
    let credit = about.strip_suffix(')').and_then(|about| about.rsplit_once(" ("));
    let Some((creator, _)) = credit.and_then(|(_, credit)| credit.rsplit_once(", ")) else {
        return true;
    };
    let addresses = rights::addresses(creator, &site.cluster.user_domains());
    !site.cluster.is_locked(creator)
        && rights::manages(&site.cluster.configuration(), &addresses, subject)
}

/// Returns who uses a valid token for this file, such as `members.txt`. `None`: the request has none.
pub(crate) fn owner(
    site: &Site,
    subject: &ManagedObject,
    file: &str,
    headers: &HeaderMap,
) -> Option<String> {
    let field = headers.get(header::AUTHORIZATION)?.to_str().ok()?;
    let token = field.strip_prefix("Bearer ")?.trim();
    let configuration = site.cluster.configuration();
    let about = configuration.tables().get(&subject.path(TABLE), &id(token))?;
    let is_reachable = matches!(
        (subject.kind, file.rsplit_once('.')?.0),
        (Kind::Domain, "aliases") | (Kind::List, "members")
    );
    (is_reachable && has_rights(site, subject, about)).then(|| format!("token: {about}"))
}
