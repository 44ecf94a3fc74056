//! The lists of which a user is a member.

use std::collections::BTreeSet;

use axum::{
    extract::State,
    response::{IntoResponse as _, Redirect, Response},
};
use ppsw_list_rules::{List, Settings};
use ppsw_mail::AddrSpec;
use ppsw_policy::{accounts::UserPage, tables::line::Kind};

use super::visit::Me;
use crate::{
    document::key,
    error::PageError,
    form::{Posted, UrlQuery},
    members::set_member,
    objects::list_domain,
    pages::{self, me::Membership},
    services::Actor,
    session::SignedIn,
    site::Site,
};

pub(crate) async fn page(
    State(site): State<Site>,
    SignedIn(user): SignedIn,
    UrlQuery(query): UrlQuery,
) -> Result<Response, PageError> {
    let me = Me::admit(&site, &user, &[UserPage::Lists]).await?;
    let tables = me.configuration.tables();
    let domain = list_domain(&site);
    let list_names = tables.names().filter_map(|table| table.strip_circumfix("lists/", "/members"));
    let aliases = me.configuration.aliases_of(&me.account);

    let mut memberships = Vec::new();
    for name in list_names {
        let list = List { name, domain: &domain };
        for address in subscribed_addresses(&me, &aliases, name) {
            memberships.push(Membership {
                list,
                address,
                description: Settings::of(tables, &list).description,
            });
        }
    }
    memberships.sort_by_key(|membership| membership.list.name);
    let has_left = query.has("left");
    Ok(pages::me::lists(&me.frame(), &memberships, has_left))
}

/// Returns the addresses with which the user is a member of a list.
fn subscribed_addresses(me: &Me<'_>, aliases: &[String], list: &str) -> Vec<String> {
    let lines =
        me.configuration.tables().lines(&format!("lists/{list}/members")).unwrap_or_default();
    let own_addresses = me.addresses.iter().chain(aliases);
    let local_parts: BTreeSet<&str> =
        own_addresses.map(|address| AddrSpec::new(address).local()).collect();
    lines
        .iter()
        .filter(|line| may_have_local_part(line, &local_parts))
        .filter_map(|line| key(Kind::List, line))
        .filter(|address| is_own_address(me, aliases, address))
        .collect()
}

/// Whether the line of a member may have one of these local parts. A site has millions of such
/// lines, so most are ruled out without parsing them.
fn may_have_local_part(line: &str, local_parts: &BTreeSet<&str>) -> bool {
    for name in local_parts {
        let start = line.as_bytes().get(..name.len());
        if !name.is_ascii() || start.is_some_and(|it| it.eq_ignore_ascii_case(name.as_bytes())) {
            return true;
        }
    }
    // `Name <address>` and quoted forms do not begin with the local part, so they must be parsed.
    line.ends_with('>') || line.starts_with('"')
}

/// Whether the user owns an address, and it is in the domain of one of their addresses or aliases.
fn is_own_address(me: &Me<'_>, aliases: &[String], address: &str) -> bool {
    if me.configuration.owner_of(address).as_ref() != Some(&me.account) {
        return false;
    }
    let domain = AddrSpec::new(address).domain();
    me.addresses.iter().chain(aliases).any(|own| AddrSpec::new(own).domain() == domain)
}

/// Removes one of the user's addresses from a list.
pub(crate) async fn leave(
    State(site): State<Site>,
    Posted { user, form }: Posted,
) -> Result<Response, PageError> {
    let me = Me::admit(&site, &user, &[UserPage::Lists]).await?;
    let list = form.get("list");
    let address = form.get("address");
    let aliases = me.configuration.aliases_of(&me.account);
    if !subscribed_addresses(&me, &aliases, list).iter().any(|own| own == address) {
        return Err(PageError::Form(
            "You are not a member of this list with this address.".to_owned(),
        ));
    }

    let is_member = false;
    set_member(&site, &list.to_lowercase(), address, is_member)
        .await
        .map_err(PageError::Unavailable)?;
    site.cluster.audit(Actor::User(&user.name), &format!("left the list {list} as {address}"));
    Ok(Redirect::to("/manage/me/lists?left").into_response())
}
