//! API tokens, with which programs read and replace the aliases of a domain or the members of a list.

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
    pages::{
        self, Visitor,
        scripts::{Row, TokensPage},
    },
    random::random,
    rights::{self, Holder, Kind, ManagedObject},
    session::{self, SignedIn, User},
    site::Site,
    subjects::{kind, managed},
    tokens::{self, AS_AUTHOR, TABLE, Token},
    validity,
};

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
    show(&site, &user, &subject, &TokensPage::default()).await
}

pub(crate) async fn change(
    State(site): State<Site>,
    Path((path, name)): Path<(String, String)>,
    Posted { user, form }: Posted,
) -> Result<Response, PageError> {
    let subject = managed(&site, &user, kind(&path)?, &name)?;
    let mut draft = Draft::open(&site, &subject, &[TABLE]).await?;
    let document = draft.table(TABLE).ok_or(PageError::NotFound)?;
    let mut page = TokensPage::default();
    if form.has("revoke") {
        document.set(form.get("revoke"), None);
    } else if form.has("renew") {
        renew(&site, &user, document, form.get("renew"))?;
    } else {
        match create(&site, &user, document, &form) {
            Ok(secret) => page.new = Some(secret),
            Err(problem) => {
                let page = TokensPage { new: None, typed: form, problems: vec![problem] };
                let shown = show(&site, &user, &subject, &page).await?;
                return Ok((StatusCode::BAD_REQUEST, shown).into_response());
            }
        }
    }
    draft.save(&site, &user, None).await?;
    show(&site, &user, &subject, &page).await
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
    if user.name.contains(['(', '#']) {
        return Err(Problem::new("name", "a user whose name contains ( or # cannot create tokens"));
    }
    if document.entries().len() >= TOKENS_MAX {
        return Err(Problem::new("name", "there are too many tokens; revoke some first"));
    }
    let configuration = site.cluster.configuration();
    let validity = validity::read(site, form, configuration.options().api_token_expiry)?;
    let date = configuration.options().organisation.date(site.cluster.now_ms());
    let secret = format!("{PREFIX}{}", random());
    let token = Token::read(&id(&secret), &format!("{purpose} ({}, {date})", user.name));
    document.set(&token.id, Some(&token.line_with(&validity)));
    Ok(secret)
}

/// A renewal shows that the creator can still sign in, so nobody else may make it.
fn can_renew(site: &Site, user: &User, token: &Token) -> bool {
    let names = site.cluster.configuration().synonyms(&user.name);
    token.validity.as_ref().is_some_and(|validity| validity.expiry.is_some())
        && tokens::creator(&token.title).is_some_and(|it| names.contains(&canonical_user(it)))
}

fn renew(site: &Site, user: &User, document: &mut Document, id: &str) -> Result<(), PageError> {
    let refusal = || PageError::Refused("You have created no such token that expires.".to_owned());
    let token = document.get(id).map(Token::of_line);
    let token = token.filter(|token| can_renew(site, user, token)).ok_or_else(refusal)?;
    let mut validity = token.validity.clone().ok_or_else(refusal)?;
    validity.renew(site.cluster.configuration().options().api_token_expiry, site.cluster.now_ms());
    document.set(id, Some(&token.line_with(&validity)));
    Ok(())
}

async fn show(
    site: &Site,
    user: &User,
    subject: &ManagedObject,
    page: &TokensPage,
) -> Result<Response, PageError> {
    let mut draft = Draft::open(site, subject, &[TABLE]).await?;
    let document = draft.table(TABLE).ok_or(PageError::NotFound)?;
    let row = |(_, line): (&str, &str)| {
        let token = Token::of_line(line);
        Row {
            has_rights: has_rights(site, subject, &token),
            can_renew: can_renew(site, user, &token),
            token,
        }
    };
    let rows: Vec<Row> = document.entries().into_iter().map(row).collect();
    Ok(pages::scripts::scripts(site, &Visitor::new(site, user), subject, &rows, page))
}

/// Returns the hash under which the table stores a token.
fn id(token: &str) -> String {
    HEXLOWER.encode(&Sha256::digest(token)[..16])
}

/// Whether the creator of a token may still change the domain or list. A token without a creator
/// comes from a file that an administrator has pushed.
pub(crate) fn has_rights(site: &Site, subject: &ManagedObject, token: &Token) -> bool {
    let Some(creator) = tokens::creator(&token.title) else { return true };
    let configuration = site.cluster.configuration();
    let holder = Holder::new(creator, &site.cluster.user_domains());
    !session::is_locked(site, creator)
        && configuration.may_use(creator, &token.grant(subject))
        && rights::manages(&configuration, &holder, subject)
}

/// Returns who uses a valid token for this file, such as `members.txt`. `None`: the request has none.
pub(crate) fn owner(
    site: &Site,
    subject: &ManagedObject,
    file: &str,
    headers: &HeaderMap,
    client: IpAddr,
) -> Option<String> {
    let field = headers.get(header::AUTHORIZATION)?.to_str().ok()?;
    let id = id(field.strip_prefix("Bearer ")?.trim());
    let configuration = site.cluster.configuration();
    let token = Token::read(&id, configuration.tables().get(&subject.path(TABLE), &id)?);
    let is_reachable = matches!(
        (subject.kind, file.rsplit_once('.')?.0),
        (Kind::Domain, "aliases") | (Kind::List, "members")
    );
    let is_valid = token.validity.as_ref()?.allows_client(client, site.cluster.now_ms());
    (is_reachable && is_valid && has_rights(site, subject, &token))
        .then(|| format!("{AS_AUTHOR}{}", token.title))
}
