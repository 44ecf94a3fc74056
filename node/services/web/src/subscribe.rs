//! The pages on which people without an account join or leave a list.
//!
//! A visitor enters an address on [`page`], and [`request`] has a signed link mailed to it. The
//! link opens [`ask`], whose form posts to [`confirm`]. Links for leaving use the last two steps.

use axum::{
    body::Bytes,
    extract::{Path, State},
    response::Response,
};
use ppsw_list_rules::{
    Admission, List, MembershipRequest, Settings, Subscription, admission, membership::MEMBERS,
};

use crate::{
    entry::{Problem, one_address},
    error::PageError,
    form::{Form, UrlQuery},
    members::set_member,
    objects::list_domain,
    pages,
    site::Site,
};

/// Whether mail for a list is accepted. Its settings may outlive it.
fn exists(site: &Site, list: &List<'_>) -> bool {
    let configuration = site.cluster.configuration();
    [MEMBERS, "managers"].iter().any(|table| configuration.tables().has(&list.table(table)))
}

/// Returns the settings of a list that anybody may ask to join. Other lists do not reveal that they
/// exist.
fn public_settings(site: &Site, list: &List<'_>) -> Result<Settings, PageError> {
    let settings = Settings::of(site.cluster.configuration().tables(), list);
    let is_public = settings.subscription != Subscription::Closed && exists(site, list);
    if is_public { Ok(settings) } else { Err(PageError::NoPage) }
}

/// Shows the public form on which people ask to join a list.
pub(crate) async fn page(
    State(site): State<Site>,
    Path(name): Path<String>,
) -> Result<Response, PageError> {
    let list = List { name: &name.to_lowercase(), domain: &list_domain(&site) };
    Ok(pages::subscribe::form(&list, &public_settings(&site, &list)?, "", &[]))
}

/// Asks the owner of an address by mail whether they want to join. The page never says who is a
/// member or is banned.
pub(crate) async fn request(
    State(site): State<Site>,
    Path(name): Path<String>,
    body: Bytes,
) -> Result<Response, PageError> {
    let list = List { name: &name.to_lowercase(), domain: &list_domain(&site) };
    let settings = public_settings(&site, &list)?;
    let form = Form::parse(&body);
    let typed = form.get("address");
    match one_address(typed) {
        Ok(address) => {
            site.cluster.ask_to_subscribe(&list, &address).await.map_err(PageError::Unavailable)?;
            Ok(pages::subscribe::check_your_mail(&list, &address))
        }
        Err(why) => {
            Ok(pages::subscribe::form(&list, &settings, typed, &[Problem::new("address", why)]))
        }
    }
}

/// Verifies a signed link, and checks that the list still allows what it asks for. Returns the
/// request and the address of the list.
fn read_link(
    site: &Site,
    name: &str,
    action: &str,
    query: &Form,
) -> Result<(MembershipRequest, String), PageError> {
    let joins = match action {
        "join" => true,
        "leave" => false,
        _ => return Err(PageError::NoPage),
    };
    let request = MembershipRequest {
        joins,
        list: name.to_lowercase(),
        address: query.get("address").to_lowercase(),
    };
    if !request.is_signed(&site.keys, query.get("key"), site.cluster.now_ms()) {
        return Err(PageError::Form(
            "This link is incomplete or has expired. Ask the list for a new one.".to_owned(),
        ));
    }

    let list = List { name: &request.list, domain: &list_domain(site) };
    let list_address = list.address();
    let refusal = match admission(site.cluster.configuration().tables(), &list, &request.address) {
        // Leaving is always allowed.
        _ if !joins => return Ok((request, list_address)),
        Admission::Open if exists(site, &list) => return Ok((request, list_address)),
        Admission::NeedsApproval => format!(
            "A moderator has to approve new members of {list_address}. To ask for that, reply to the mail that asked you to confirm."
        ),
        _ => format!(
            "This link no longer subscribes you to {list_address}. Ask its managers at {}.",
            list.other("owner")
        ),
    };
    Err(PageError::Refused(refusal))
}

/// Asks a member to confirm. Link scanners follow links, so a GET changes nothing.
pub(crate) async fn ask(
    State(site): State<Site>,
    Path((name, action)): Path<(String, String)>,
    UrlQuery(query): UrlQuery,
) -> Result<Response, PageError> {
    let (request, list_address) = read_link(&site, &name, &action, &query)?;
    Ok(pages::subscribe::confirm(&request, &list_address))
}

/// Does what a signed link says. Mail clients use it for one-click unsubscription (RFC 8058).
pub(crate) async fn confirm(
    State(site): State<Site>,
    Path((name, action)): Path<(String, String)>,
    UrlQuery(query): UrlQuery,
    _body: Bytes,
) -> Result<Response, PageError> {
    let (request, list_address) = read_link(&site, &name, &action, &query)?;
    set_member(&site, &request.list, &request.address, request.joins)
        .await
        .map_err(PageError::Unavailable)?;
    Ok(pages::subscribe::confirmed(&request, &list_address))
}
