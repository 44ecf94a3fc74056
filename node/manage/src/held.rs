//! Messages that wait for a moderator.

use axum::{
    extract::{Path, State},
    response::{IntoResponse as _, Redirect, Response},
};
use ppsw_lists::{List, Received};

use crate::{
    cluster::Decision,
    error::PageError,
    form::Posted,
    list::domain,
    pages::{self, Visitor},
    rights::{Kind, ManagedObject, manages},
    session::{SignedIn, User},
    site::Site,
    subjects::moderated,
};

pub(crate) async fn page(
    State(site): State<Site>,
    SignedIn(user): SignedIn,
    Path(name): Path<String>,
) -> Result<Response, PageError> {
    let subject = moderated(&site, &user, &name)?;
    Ok(show(&site, &user, &subject, None).await)
}

async fn show(
    site: &Site,
    user: &User,
    subject: &ManagedObject,
    problem: Option<&str>,
) -> Response {
    let domain = domain(site);
    let held = site.cluster.held(&List { name: &subject.name, domain: &domain }).await;
    let read: Vec<_> = held.iter().map(|held| (held, Received::read(&held.content))).collect();
    let is_manager = manages(&site.cluster.configuration(), &user.addresses, subject);
    pages::list::held(&Visitor::new(site, user), (subject, is_manager), &read, problem)
}

pub(crate) async fn decide(
    State(site): State<Site>,
    Path(name): Path<String>,
    posted: Posted,
) -> Result<Response, PageError> {
    let subject = moderated(&site, &posted.user, &name)?;
    let form = &posted.form;
    let decision = match form.get("decision") {
        "approve" => Decision::Approve,
        "reject" => Decision::Reject,
        "discard" => Decision::Discard,
        _ => return Err(PageError::Form("Choose what to do with the message.".to_owned())),
    };
    let domain = domain(&site);
    let list = List { name: &subject.name, domain: &domain };
    let problem =
        match site.cluster.decide(&list, form.get("id"), decision, &posted.user.name).await {
            Ok(true) => {
                return Ok(Redirect::to(&format!("{}/held", subject.page())).into_response());
            }
            Ok(false) => "This message has already been moderated, or it has expired.".to_owned(),
            Err(why) => format!("The request failed: {why}"),
        };
    debug_assert_eq!(subject.kind, Kind::List);
    Ok(show(&site, &posted.user, &subject, Some(&problem)).await)
}
