//! Messages that wait for a moderator.

use std::collections::BTreeSet;

use axum::{
    extract::{Path, State},
    response::{IntoResponse as _, Redirect, Response},
};
use futures::future::join_all;
use ppsw_base::units::counted;
use ppsw_lists::{List, Received, membership::BANS};
use ppsw_mail::{
    AddrSpec,
    message::{MimeScan, header_and_body},
};

use crate::{
    cluster::{Decision, Held},
    draft::Draft,
    error::PageError,
    form::{Form, Posted, UrlQuery},
    pages::{
        self, Visitor,
        held::{HeldPage, Post},
        paging::Paging,
    },
    review::save,
    rights::{ManagedObject, manages},
    session::{SignedIn, User},
    site::Site,
    subjects::{list_domain, moderated},
    typed::bare,
};

/// Messages on a page.
const SHOWN: usize = 50;

/// Bytes of each in which attachments are looked for.
const READ_BYTES_MAX: usize = 1 << 20;

/// Bytes of a header that are shown.
const HEADER_BYTES_MAX: usize = 16 << 10;

/// Messages that are read or decided at the same time.
const CONCURRENT_MAX: usize = 8;

/// Messages about which one request decides.
const DECIDED_MAX: usize = 500;

/// The words for each choice: in the form, and after it is carried out.
const CHOICES: [(&str, &str, Decision); 4] = [
    ("approve", "approved", Decision::Approve),
    ("reject", "rejected", Decision::Reject),
    ("discard", "discarded", Decision::Discard),
    (BAN, "discarded", Decision::Discard),
];

const BAN: &str = "ban";

pub(crate) async fn page(
    State(site): State<Site>,
    SignedIn(user): SignedIn,
    Path(name): Path<String>,
    UrlQuery(query): UrlQuery,
) -> Result<Response, PageError> {
    let subject = moderated(&site, &user, &name)?;
    Ok(show(&site, &user, &subject, &query, None).await)
}

async fn show(
    site: &Site,
    user: &User,
    subject: &ManagedObject,
    query: &Form,
    problem: Option<&str>,
) -> Response {
    let list = List { name: &subject.name, domain: &list_domain(site) };
    let mut waiting = site.cluster.held(&list).await;
    let wanted = bare(query.get("q")).to_lowercase();
    waiting.messages.retain(|held| {
        [&held.sender, &held.reason].iter().any(|text| text.to_lowercase().contains(&wanted))
    });
    waiting
        .messages
        .sort_by(|one, other| (other.received_ms, &other.id).cmp(&(one.received_ms, &one.id)));
    let paging = Paging::new(query.get("page"), waiting.messages.len(), SHOWN);
    let page = HeldPage {
        subject,
        is_manager: manages(&site.cluster.configuration(), &user.holder, subject),
        posts: &read(site, &list, paging.of(&waiting.messages)).await,
        paging,
        search: query.get("q"),
        is_complete: waiting.is_complete,
        has_more: waiting.has_more,
        done: done(query),
        reason: query.get("reason"),
        problem,
    };
    pages::held::held(&Visitor::new(site, user), &page)
}

/// Describes the decision after which the page is opened.
fn done(query: &Form) -> Option<String> {
    let (choice, done, _) = CHOICES.iter().find(|(choice, ..)| *choice == query.get("done"))?;
    let number = |name| query.get(name).parse::<usize>().unwrap_or_default();
    let mut text = format!("You have {done} {}", counted(number("count"), "message"));
    if *choice == BAN {
        text += &format!(" and banned {}", counted(number("banned"), "sender"));
    }
    if number("gone") > 0 {
        text += &format!(
            ". {} had already been moderated, or had expired",
            counted(number("gone"), "message")
        );
    }
    Some(text + ".")
}

async fn read<'a>(site: &Site, list: &List<'_>, messages: &'a [Held]) -> Vec<Post<'a>> {
    let mut posts = Vec::new();
    for some in messages.chunks(CONCURRENT_MAX) {
        let contents =
            join_all(some.iter().map(|held| site.cluster.held_content(&held.id, READ_BYTES_MAX)))
                .await;
        posts.extend(
            some.iter().zip(contents).map(|(held, content)| post(list, held, content.as_deref())),
        );
    }
    posts
}

fn post<'a>(list: &List<'_>, held: &'a Held, content: Option<&[u8]>) -> Post<'a> {
    let whole = content.unwrap_or_default();
    let (header, body) = header_and_body(whole);
    let mut scan = MimeScan::new(header);
    scan.add(body);
    let parts = scan.finish();
    let received = Received::read(whole);
    // The list may have put its own address into `From`, because of DMARC.
    let is_replaced = received.authors == [list.address()] && !received.original_authors.is_empty();
    let authors = if is_replaced { &received.original_authors } else { &received.authors };
    Post {
        held,
        is_readable: content.is_some(),
        authors: authors.clone(),
        subject: received.subject,
        text: received.text,
        header: String::from_utf8_lossy(&header[..header.len().min(HEADER_BYTES_MAX)]).into_owned(),
        may_have_more: parts.fault.is_some() || whole.len() >= READ_BYTES_MAX,
        parts: parts.list,
    }
}

pub(crate) async fn decide(
    State(site): State<Site>,
    Path(name): Path<String>,
    posted: Posted,
) -> Result<Response, PageError> {
    let subject = moderated(&site, &posted.user, &name)?;
    let form = &posted.form;
    let user = &posted.user;
    let Some((choice, _, decision)) =
        CHOICES.into_iter().find(|(choice, ..)| *choice == form.get("decision"))
    else {
        return Err(PageError::Form("Choose what to do with the message.".to_owned()));
    };
    // The box that selects a whole page has all its ids.
    let mut ids: BTreeSet<String> =
        form.all("id").flat_map(str::split_whitespace).map(str::to_owned).collect();
    if ids.is_empty() || ids.len() > DECIDED_MAX {
        let problem = format!("Select between 1 and {DECIDED_MAX} messages first.");
        return Ok(show(&site, user, &subject, form, Some(&problem)).await);
    }
    let list = List { name: &subject.name, domain: &list_domain(&site) };
    let banned =
        if choice == BAN { ban(&site, user, (&subject, &list), &mut ids).await? } else { 0 };
    let mut count = 0;
    let mut gone = 0;
    let mut failure = None;
    for some in Vec::from_iter(&ids).chunks(CONCURRENT_MAX) {
        let asked = some.iter().map(|id| {
            site.cluster.decide(&list, id, decision, &user.name, form.get("reason").trim())
        });
        for result in join_all(asked).await {
            match result {
                Ok(true) => count += 1,
                Ok(false) => gone += 1,
                Err(why) => failure = Some(why),
            }
        }
        if failure.is_some() {
            break;
        }
    }
    if let Some(why) = failure {
        let problem =
            format!("The request failed after {count} of {}: {why}", counted(ids.len(), "message"));
        return Ok(show(&site, user, &subject, form, Some(&problem)).await);
    }
    let place = pages::query(&[("q", form.get("q")), ("page", form.get("page"))]);
    let to = format!(
        "{}/held?done={choice}&count={count}&gone={gone}&banned={banned}&{place}",
        subject.page()
    );
    Ok(Redirect::to(to.trim_end_matches('&')).into_response())
}

/// Bans the authors of messages, and adds their other held messages to `ids`. Returns the number of
/// authors.
async fn ban(
    site: &Site,
    user: &User,
    (subject, list): (&ManagedObject, &List<'_>),
    ids: &mut BTreeSet<String>,
) -> Result<usize, PageError> {
    let waiting = site.cluster.held(list).await.messages;
    let (chosen, others): (Vec<Held>, Vec<Held>) =
        waiting.into_iter().partition(|held| ids.contains(&held.id));
    let mut senders = BTreeSet::new();
    for post in read(site, list, &chosen).await {
        // Of several authors, all but one may be forged to get them banned.
        let sender = match post.authors.as_slice() {
            [author] => author,
            _ => &post.held.sender,
        };
        senders.extend(
            ppsw_lists::ban(sender)
                .filter(|ban| ban.contains('@') && !AddrSpec::new(ban).is_same(&list.address())),
        );
    }
    let mut draft = Draft::open(site, subject, &[BANS]).await?;
    let bans = draft.table(BANS).ok_or(PageError::NotFound)?;
    for sender in &senders {
        if bans.get(sender).is_none() {
            bans.set(sender, Some(sender));
        }
    }
    if !draft.changes().is_empty() {
        save(site, user, draft).await?;
    }
    let theirs =
        others.into_iter().filter(|held| senders.contains(&AddrSpec::new(&held.sender).key()));
    let room = DECIDED_MAX.saturating_sub(ids.len());
    ids.extend(theirs.take(room).map(|held| held.id));
    Ok(senders.len())
}
