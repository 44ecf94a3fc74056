//! Creates and checks API tokens, with which programs read and replace the aliases of a domain or
//! the members of a list.
//!
//! A token's secret is shown only once, and the table stores its hash. The token's title names its
//! creator, whose rights are checked at each use. So a token stops working when they lose access.

use std::net::IpAddr;

use axum::{
    extract::{Path, State},
    http::{HeaderMap, StatusCode, header},
    response::{IntoResponse as _, Response},
};
use data_encoding::HEXLOWER;
use ppsw_mail::canonical_user;
use ppsw_policy::files::control;
use sha2::{Digest as _, Sha256};

use crate::{
    document::Document,
    draft::Draft,
    entry::Problem,
    error::PageError,
    form::{Form, Posted},
    objects::{kind, managed},
    pages::{
        self, Visitor,
        scripts::{Row, TokensPage},
    },
    random::random,
    rights::{self, Holder, Kind, ManagedObject},
    session::{self, SignedIn, User},
    site::Site,
    tokens::{self, AUTHOR_PREFIX, TABLE, Token},
    validity,
};

/// Lets secret scanners recognize leaked tokens.
const SECRET_PREFIX: &str = "ppsw_";

/// The most tokens that one domain or list can have.
const TOKENS_MAX: usize = 50;

/// Longest description of a token.
const NAME_CHARS_MAX: usize = 80;

pub(crate) async fn page(
    State(site): State<Site>,
    SignedIn(user): SignedIn,
    Path((kind_segment, name)): Path<(String, String)>,
) -> Result<Response, PageError> {
    let object = managed(&site, &user, kind(&kind_segment)?, &name)?;
    show(&site, &user, &object, &TokensPage::default()).await
}

/// Revokes, renews or creates a token, depending on the button that was pressed.
pub(crate) async fn change(
    State(site): State<Site>,
    Path((kind_segment, name)): Path<(String, String)>,
    Posted { user, form }: Posted,
) -> Result<Response, PageError> {
    let object = managed(&site, &user, kind(&kind_segment)?, &name)?;
    let mut draft = Draft::open(&site, &object, &[TABLE]).await?;
    let document = draft.table(TABLE).ok_or(PageError::NotFound)?;
    let mut page = TokensPage::default();
    if form.has("revoke") {
        document.set(form.get("revoke"), None);
    } else if form.has("renew") {
        renew(&site, &user, document, form.get("renew"))?;
    } else {
        match create(&site, &user, document, &form) {
            Ok(secret) => page.new_secret = Some(secret),
            Err(problem) => {
                let page = TokensPage { new_secret: None, typed: form, problems: vec![problem] };
                let response = show(&site, &user, &object, &page).await?;
                return Ok((StatusCode::BAD_REQUEST, response).into_response());
            }
        }
    }
    draft.save(&site, &user, None).await?;
    show(&site, &user, &object, &page).await
}

/// Adds a token to the table, and returns its secret.
fn create(
    site: &Site,
    user: &User,
    document: &mut Document,
    form: &Form,
) -> Result<String, Problem> {
    let purpose = form.get("name").trim();
    let has_good_length = (1..=NAME_CHARS_MAX).contains(&purpose.chars().count());
    if !has_good_length || control(purpose).is_some() || purpose.contains('#') {
        return Err(Problem::new(
            "name",
            format!("enter 1 to {NAME_CHARS_MAX} characters without #"),
        ));
    }
    // The name becomes part of the token's line, where `(` precedes the creator and `#` begins a
    // comment.
    if user.name.contains(['(', '#']) {
        return Err(Problem::new("name", "a user whose name contains ( or # cannot create tokens"));
    }
    if document.entries().len() >= TOKENS_MAX {
        return Err(Problem::new("name", "there are too many tokens; revoke some first"));
    }

    let configuration = site.cluster.configuration();
    let validity = validity::read(site, form, configuration.options().api_token_expiry)?;
    let date = configuration.options().organisation.date(site.cluster.now_ms());
    let secret = format!("{SECRET_PREFIX}{}", random());
    let token = Token::read(&token_id(&secret), &format!("{purpose} ({}, {date})", user.name));
    document.set(&token.id, Some(&token.line_with_validity(&validity)));
    Ok(secret)
}

/// Whether the token expires and this user has created it. A renewal proves that the creator can
/// still sign in, so nobody else may make it.
fn can_renew(site: &Site, user: &User, token: &Token) -> bool {
    let names = site.cluster.configuration().synonyms(&user.name);
    token.validity.as_ref().is_some_and(|validity| validity.expiry.is_some())
        && tokens::creator(&token.title).is_some_and(|it| names.contains(&canonical_user(it)))
}

fn not_renewable() -> PageError {
    PageError::Refused("You have created no such token that expires.".to_owned())
}

fn renew(site: &Site, user: &User, document: &mut Document, id: &str) -> Result<(), PageError> {
    let token = document.get(id).map(Token::from_line);
    let token = token.filter(|token| can_renew(site, user, token)).ok_or_else(not_renewable)?;
    let mut validity = token.validity.clone().ok_or_else(not_renewable)?;
    validity.renew(site.cluster.configuration().options().api_token_expiry, site.cluster.now_ms());
    document.set(id, Some(&token.line_with_validity(&validity)));
    Ok(())
}

async fn show(
    site: &Site,
    user: &User,
    object: &ManagedObject,
    page: &TokensPage,
) -> Result<Response, PageError> {
    let mut draft = Draft::open(site, object, &[TABLE]).await?;
    let document = draft.table(TABLE).ok_or(PageError::NotFound)?;
    let mut rows = Vec::new();
    for (_, line) in document.entries() {
        let token = Token::from_line(line);
        rows.push(Row {
            has_rights: has_rights(site, object, &token),
            can_renew: can_renew(site, user, &token),
            token,
        });
    }
    Ok(pages::scripts::scripts(site, &Visitor::new(site, user), object, &rows, page))
}

/// Returns the hash under which the table stores a token.
fn token_id(secret: &str) -> String {
    HEXLOWER.encode(&Sha256::digest(secret)[..16])
}

/// Whether the creator of a token may still change the domain or list. A token without a creator
/// comes from a file that an administrator has pushed.
pub(crate) fn has_rights(site: &Site, object: &ManagedObject, token: &Token) -> bool {
    let Some(creator) = tokens::creator(&token.title) else { return true };
    let configuration = site.cluster.configuration();
    let holder = Holder::new(creator, &site.cluster.user_domains());
    !session::is_locked(site, creator)
        && configuration.may_use(creator, &token.grant(object))
        && rights::manages(&configuration, &holder, object)
}

/// Checks that a request has a valid token for a file such as `members.txt`. If so, returns the
/// name under which the history records its changes.
pub(crate) fn owner(
    site: &Site,
    object: &ManagedObject,
    file: &str,
    headers: &HeaderMap,
    client: IpAddr,
) -> Option<String> {
    let field = headers.get(header::AUTHORIZATION)?.to_str().ok()?;
    let id = token_id(field.strip_prefix("Bearer ")?.trim());
    let configuration = site.cluster.configuration();
    let token = Token::read(&id, configuration.tables().get(&object.path(TABLE), &id)?);

    let (table, _extension) = file.rsplit_once('.')?;
    let is_allowed_table = match object.kind {
        Kind::Domain => table == "aliases",
        Kind::List => table == "members",
    };
    let is_valid = token.validity.as_ref()?.allows_client(client, site.cluster.now_ms());
    if !is_allowed_table || !is_valid || !has_rights(site, object, &token) {
        return None;
    }
    Some(format!("{AUTHOR_PREFIX}{}", token.title))
}
