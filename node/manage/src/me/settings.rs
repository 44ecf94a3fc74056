//! A user's first page, with their forwarding and their choices about spam.

use axum::{
    extract::State,
    response::{IntoResponse as _, Redirect, Response},
};
use ppsw_policy::accounts::UserPage;

use super::visit::Me;
use crate::{
    entry::Problem,
    error::PageError,
    form::{Form, UrlQuery},
    pages::{self, settings::SettingsPage},
    session::SignedIn,
    site::Site,
};

/// A change after which the page is opened.
#[derive(Clone, Copy)]
pub(super) enum Done {
    Forwarding,
    Asked,
    Spam,
}

impl Done {
    const fn words(self) -> (&'static str, &'static str) {
        match self {
            Self::Forwarding => ("forwarding", "Saved. See below where new mail goes."),
            Self::Asked => (
                "asked",
                "We have sent a link to the new address. Open it to start the forwarding.",
            ),
            Self::Spam => ("spam", "Saved. Your spam settings apply to new mail."),
        }
    }

    pub(super) fn redirect(self) -> Response {
        Redirect::to(&format!("/manage/me?done={}", self.words().0)).into_response()
    }
}

pub(crate) async fn page(
    State(site): State<Site>,
    SignedIn(user): SignedIn,
    UrlQuery(query): UrlQuery,
) -> Result<Response, PageError> {
    let me = Me::of(&site, &user, &UserPage::ALL).await?;
    let all = [Done::Forwarding, Done::Asked, Done::Spam].map(Done::words);
    let done = all.into_iter().find(|(word, _)| *word == query.get("done")).map(|(_, text)| text);
    Ok(show(&me, &Form::default(), &[], done).await)
}

/// `typed` is a form that has `problems`, or an empty one.
pub(super) async fn show(
    me: &Me<'_>,
    typed: &Form,
    problems: &[Problem],
    done: Option<&str>,
) -> Response {
    let (configuration, mut record) = (&me.configuration, me.record());
    record.unconfirmed_forwarding.take_if(|pending| pending.until_ms < me.site.cluster.now_ms());
    let address = me.addresses.first().map_or("", String::as_str);
    let page = SettingsPage {
        record: &record,
        typed,
        problems,
        done,
        aliases: configuration.aliases_of(&me.account),
        delivery: configuration.delivery_of(&me.account).await,
        limits: configuration.spam_limits(address).await,
        may_hold: may_hold(me),
        tags: can_tag(me).then(|| configuration.tags(me.account.name())),
    };
    pages::settings::settings(&me.frame(), &page)
}

/// Shows an error at a field of the form that has caused it, so that nothing has to be typed again.
pub(super) async fn show_failure(
    me: &Me<'_>,
    typed: &Form,
    field: &'static str,
    error: PageError,
) -> Response {
    let problem = Problem::new(field, error.to_string().trim_end_matches('.'));
    let status = error.into_response().status();
    (status, show(me, typed, &[problem], None).await).into_response()
}

/// Users could fill the queue with held mail that never expires.
pub(super) fn may_hold(me: &Me<'_>) -> bool {
    me.configuration.options().hold_expiry.is_some()
}

pub(super) fn can_tag(me: &Me<'_>) -> bool {
    me.addresses.iter().any(|address| me.configuration.can_tag(address))
}
