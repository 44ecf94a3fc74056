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

/// A change that has just been saved, which the page confirms after the redirect.
#[derive(Clone, Copy)]
pub(super) enum SavedChange {
    Forwarding,
    /// A confirmation link has been sent to a new forwarding address.
    LinkSent,
    Spam,
}

impl SavedChange {
    /// Returns the name of the change in a URL, and the sentence that confirms it.
    const fn name_and_confirmation(self) -> (&'static str, &'static str) {
        match self {
            Self::Forwarding => ("forwarding", "Saved. See below where new mail goes."),
            Self::LinkSent => (
                "asked",
                "We have sent a link to the new address. Open it to start the forwarding.",
            ),
            Self::Spam => ("spam", "Saved. Your spam settings apply to new mail."),
        }
    }

    pub(super) fn redirect(self) -> Response {
        Redirect::to(&format!("/manage/me?done={}", self.name_and_confirmation().0)).into_response()
    }
}

pub(crate) async fn page(
    State(site): State<Site>,
    SignedIn(user): SignedIn,
    UrlQuery(query): UrlQuery,
) -> Result<Response, PageError> {
    let me = Me::admit(&site, &user, &UserPage::ALL).await?;
    let confirmations = [SavedChange::Forwarding, SavedChange::LinkSent, SavedChange::Spam]
        .map(SavedChange::name_and_confirmation);
    let done = confirmations
        .into_iter()
        .find(|(name, _)| *name == query.get("done"))
        .map(|(_, text)| text);
    Ok(show(&me, &Form::default(), &[], done).await)
}

/// Renders the page. `typed` is the submitted form if that has `problems`, and empty otherwise.
pub(super) async fn show(
    me: &Me<'_>,
    typed: &Form,
    problems: &[Problem],
    done: Option<&str>,
) -> Response {
    let configuration = &me.configuration;
    let mut record = me.record();
    // An expired request is not shown. This changes only the local copy of the record.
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
        tags: if can_tag(me) { Some(configuration.tags(me.account.name())) } else { None },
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

/// Whether users may have their spam held. Without an expiry, such mail could fill the queue.
pub(super) fn may_hold(me: &Me<'_>) -> bool {
    me.configuration.options().hold_expiry.is_some()
}

/// Whether the site can tag the user's return path, by which forged bounces are recognised.
pub(super) fn can_tag(me: &Me<'_>) -> bool {
    me.addresses.iter().any(|address| me.configuration.can_tag(address))
}
