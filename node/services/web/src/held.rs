//! Shows the posts that wait for the moderators of a list, and carries out their decisions.
//!
//! The posts are held messages in the queue, and are read from the nodes that have them. Another
//! moderator may decide about one at any time, in which case it counts as *gone*. After a decision,
//! the browser is redirected to the list, with the numbers to report in the URL.

use std::collections::BTreeSet;

use axum::{
    extract::{Path, State},
    response::{IntoResponse as _, Redirect, Response},
};
use futures::future::join_all;
use ppsw_base::units::counted;
use ppsw_list_rules::{List, Received, membership::BANS};
use ppsw_mail::{
    AddrSpec,
    message::{MimeScan, header_and_body},
};

use crate::{
    cluster::{Decision, Held},
    draft::Draft,
    error::PageError,
    form::{Form, Posted, UrlQuery},
    objects::{list_domain, moderated},
    pages::{
        self, Visitor,
        held::{HeldPage, Post},
        paging::Paging,
    },
    review::save,
    rights::{ManagedObject, manages},
    session::{SignedIn, User},
    site::Site,
    typed::bare,
};

/// Messages on a page.
const PAGE_SIZE: usize = 50;

/// How much of each message is searched for attachments.
const READ_BYTES_MAX: usize = 1 << 20;

/// A longer header is cut to this size on the page.
const HEADER_BYTES_MAX: usize = 16 << 10;

/// How many messages are read or moderated at the same time.
const CONCURRENT_MAX: usize = 8;

/// The most messages that one request may moderate.
const DECIDED_MAX: usize = 500;

/// One of the buttons with which a moderator decides.
struct Choice {
    /// The value of the button in the form.
    name: &'static str,
    /// The word that reports the decision afterwards.
    past_tense: &'static str,
    decision: Decision,
}

impl Choice {
    fn named(name: &str) -> Option<Self> {
        CHOICES.into_iter().find(|choice| choice.name == name)
    }
}

const CHOICES: [Choice; 4] = [
    Choice { name: "approve", past_tense: "approved", decision: Decision::Approve },
    Choice { name: "reject", past_tense: "rejected", decision: Decision::Reject },
    Choice { name: "discard", past_tense: "discarded", decision: Decision::Discard },
    Choice { name: BAN, past_tense: "discarded", decision: Decision::Discard },
];

/// The choice that discards messages and also bans their authors.
const BAN: &str = "ban";

pub(crate) async fn page(
    State(site): State<Site>,
    SignedIn(user): SignedIn,
    Path(name): Path<String>,
    UrlQuery(query): UrlQuery,
) -> Result<Response, PageError> {
    let object = moderated(&site, &user, &name)?;
    Ok(show(&site, &user, &object, &query, None).await)
}

/// Renders the held posts that match the query, the newest first.
///
/// When a decision has failed, `query` is the posted form and `problem` is the error to display.
/// The moderator thereby keeps their search, their page and the reason that they have typed.
async fn show(
    site: &Site,
    user: &User,
    object: &ManagedObject,
    query: &Form,
    problem: Option<&str>,
) -> Response {
    let list = List { name: &object.name, domain: &list_domain(site) };
    let mut waiting = site.cluster.held(&list).await;
    let wanted = bare(query.get("q")).to_lowercase();
    waiting.messages.retain(|held| {
        [&held.sender, &held.reason].iter().any(|text| text.to_lowercase().contains(&wanted))
    });
    waiting
        .messages
        .sort_by(|one, other| (other.received_ms, &other.id).cmp(&(one.received_ms, &one.id)));

    let paging = Paging::new(query.get("page"), waiting.messages.len(), PAGE_SIZE);
    let page = HeldPage {
        object,
        is_manager: manages(&site.cluster.configuration(), &user.holder, object),
        posts: &fetch_posts(site, &list, paging.slice(&waiting.messages)).await,
        paging,
        search: query.get("q"),
        is_complete: waiting.is_complete,
        has_more: waiting.has_more,
        done: describe_decision(query),
        reason: query.get("reason"),
        problem,
    };
    pages::held::held(&Visitor::new(site, user), &page)
}

/// Reports the numbers that [`decide`] has put into the URL, or returns `None` if there are none.
///
/// For example, `?done=ban&count=3&gone=1&banned=2` gives "You have discarded 3 messages and banned
/// 2 senders. 1 message had already been moderated, or had expired."
fn describe_decision(query: &Form) -> Option<String> {
    let choice = Choice::named(query.get("done"))?;
    let count: usize = query.get("count").parse().unwrap_or_default();
    let banned: usize = query.get("banned").parse().unwrap_or_default();
    let gone: usize = query.get("gone").parse().unwrap_or_default();

    let mut text = format!("You have {} {}", choice.past_tense, counted(count, "message"));
    if choice.name == BAN {
        text += &format!(" and banned {}", counted(banned, "sender"));
    }
    if gone > 0 {
        text +=
            &format!(". {} had already been moderated, or had expired", counted(gone, "message"));
    }
    Some(text + ".")
}

/// Fetches the contents of held messages from the nodes that have them.
async fn fetch_posts<'a>(site: &Site, list: &List<'_>, messages: &'a [Held]) -> Vec<Post<'a>> {
    let mut posts = Vec::new();
    for batch in messages.chunks(CONCURRENT_MAX) {
        let requests = batch.iter().map(|held| site.cluster.held_content(&held.id, READ_BYTES_MAX));
        let contents = join_all(requests).await;
        for (held, content) in batch.iter().zip(contents) {
            posts.push(parse_post(list, held, content.as_deref()));
        }
    }
    posts
}

/// Prepares a message for the page. `content` is `None` if no node could supply it.
fn parse_post<'a>(list: &List<'_>, held: &'a Held, content: Option<&[u8]>) -> Post<'a> {
    let bytes = content.unwrap_or_default();
    let (header, body) = header_and_body(bytes);
    let mut scan = MimeScan::new(header);
    scan.add(body);
    let parts = scan.finish();
    let received = Received::read(bytes);
    // A list may replace `From` by its own address, so that its copies do not fail the DMARC policy
    // of the author's domain. The moderator needs to see, and perhaps to ban, the person who wrote
    // the post, so we use the original authors in that case.
    let is_from_rewritten =
        received.authors == [list.address()] && !received.original_authors.is_empty();
    let authors = if is_from_rewritten { &received.original_authors } else { &received.authors };
    Post {
        held,
        is_readable: content.is_some(),
        authors: authors.clone(),
        subject: received.subject,
        text: received.text,
        header: String::from_utf8_lossy(&header[..header.len().min(HEADER_BYTES_MAX)]).into_owned(),
        // The list of attachments may be incomplete if the MIME scan met a fault, or if we have
        // fetched only the beginning of the message.
        may_have_more: parts.fault.is_some() || bytes.len() >= READ_BYTES_MAX,
        parts: parts.list,
    }
}

/// Applies a moderator's decision to the selected messages.
pub(crate) async fn decide(
    State(site): State<Site>,
    Path(name): Path<String>,
    posted: Posted,
) -> Result<Response, PageError> {
    let object = moderated(&site, &posted.user, &name)?;
    let form = &posted.form;
    let user = &posted.user;
    let Some(Choice { name: choice, decision, .. }) = Choice::named(form.get("decision")) else {
        return Err(PageError::Form("Choose what to do with the message.".to_owned()));
    };
    // The checkbox for a whole page has all of its ids in one value.
    let mut ids: BTreeSet<String> =
        form.all("id").flat_map(str::split_whitespace).map(str::to_owned).collect();
    if ids.is_empty() || ids.len() > DECIDED_MAX {
        let problem = format!("Select between 1 and {DECIDED_MAX} messages first.");
        return Ok(show(&site, user, &object, form, Some(&problem)).await);
    }

    let list = List { name: &object.name, domain: &list_domain(&site) };
    // The ban comes first, because it reads the authors from the messages that are about to be
    // discarded, and because it adds further messages to `ids`.
    let banned =
        if choice == BAN { ban_authors(&site, user, &object, &list, &mut ids).await? } else { 0 };

    let reason = form.get("reason").trim();
    let Tally { count, gone, failure } =
        decide_all(&site, user, &list, &ids, decision, reason).await;
    if let Some(why) = failure {
        let problem =
            format!("The request failed after {count} of {}: {why}", counted(ids.len(), "message"));
        return Ok(show(&site, user, &object, form, Some(&problem)).await);
    }

    let search_and_page = pages::query(&[("q", form.get("q")), ("page", form.get("page"))]);
    let location = format!(
        "{}/held?done={choice}&count={count}&gone={gone}&banned={banned}&{search_and_page}",
        object.page()
    );
    Ok(Redirect::to(location.trim_end_matches('&')).into_response())
}

/// The result of a decision about several messages.
#[derive(Default)]
struct Tally {
    /// The number of messages to which it was applied.
    count: usize,
    /// The number of messages that were no longer held.
    gone: usize,
    /// The text of the last error.
    failure: Option<String>,
}

/// Applies a decision in batches, and stops after the first batch with a failure.
async fn decide_all(
    site: &Site,
    user: &User,
    list: &List<'_>,
    ids: &BTreeSet<String>,
    decision: Decision,
    reason: &str,
) -> Tally {
    let mut tally = Tally::default();
    for batch in Vec::from_iter(ids).chunks(CONCURRENT_MAX) {
        let requests =
            batch.iter().map(|id| site.cluster.decide(list, id, decision, &user.name, reason));
        for result in join_all(requests).await {
            match result {
                Ok(true) => tally.count += 1,
                Ok(false) => tally.gone += 1,
                Err(why) => tally.failure = Some(why),
            }
        }
        if tally.failure.is_some() {
            break;
        }
    }
    tally
}

/// Returns the address to ban for a post, if it has one that may be banned.
fn address_to_ban(post: &Post<'_>, list: &List<'_>) -> Option<String> {
    // A spammer could name innocent people as co-authors in `From` to get them banned. Unless there
    // is exactly one author, we therefore ban the envelope sender instead.
    let sender = match post.authors.as_slice() {
        [author] => author,
        _ => &post.held.sender,
    };
    // `ban` only normalises the text as an entry of the table of bans, where an entry without `@`
    // stands for a whole domain. A post must not get a domain or the list itself banned.
    ppsw_list_rules::ban(sender)
        .filter(|address| address.contains('@') && !AddrSpec::new(address).is_same(&list.address()))
}

/// Bans the authors of messages, and adds their other held messages to `ids`. Returns the number of
/// authors.
async fn ban_authors(
    site: &Site,
    user: &User,
    object: &ManagedObject,
    list: &List<'_>,
    ids: &mut BTreeSet<String>,
) -> Result<usize, PageError> {
    let waiting = site.cluster.held(list).await.messages;
    let (chosen, others): (Vec<Held>, Vec<Held>) =
        waiting.into_iter().partition(|held| ids.contains(&held.id));
    let mut senders = BTreeSet::new();
    for post in fetch_posts(site, list, &chosen).await {
        senders.extend(address_to_ban(&post, list));
    }

    let mut draft = Draft::open(site, object, &[BANS]).await?;
    let bans = draft.table(BANS).ok_or(PageError::NotFound)?;
    for sender in &senders {
        if bans.get(sender).is_none() {
            bans.set(sender, Some(sender));
        }
    }
    if !draft.changes().is_empty() {
        save(site, user, draft).await?;
    }

    // We have not fetched the content of the other posts, so only their envelope senders are
    // compared. A post that has the banned address only in `From` stays held.
    let from_banned_senders =
        others.into_iter().filter(|held| senders.contains(&AddrSpec::new(&held.sender).key()));
    let room = DECIDED_MAX.saturating_sub(ids.len());
    ids.extend(from_banned_senders.take(room).map(|held| held.id));
    Ok(senders.len())
}
