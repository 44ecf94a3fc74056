//! Searches the mail log for refusals. They have no message id, so their lines are sent in the first pass.

use ppsw_mail::message::date;
use ppsw_proto::control as pb;
use ppsw_search::{Event, Kind, Needle, Place, Test};
use ppsw_spool::env::UnixMs;

use super::{Client, Conditions, Work, find, needle, since};

/// Most refusals that a node sends. The limit of a query is higher if it is for candidates of messages.
const REFUSALS_MAX: usize = 10_000;

/// Lines are passed on when they have this many bytes.
const PAGE_BYTES: usize = 256 << 10;

/// The first pass: sends matching refusals and the ids of matching messages, as far as the query wants them.
pub(super) fn and_accepted(places: Vec<Place>, query: &pb::MailLogQuery) -> Result<Work, String> {
    let may_match = query.rejected && query.ids.is_empty() && query.message_id.is_none();
    let rejected = may_match.then(|| refusals(places.clone(), query)).transpose()?;
    let accepted = (!query.not_accepted).then(|| find(places, query)).transpose()?;
    Ok(Box::new(move |pages| {
        rejected.into_iter().chain(accepted).for_each(|work| work(pages));
        // A stream without any page would look like silence.
        pages.send(pb::MailLogPage::default());
    }))
}

fn refusals(places: Vec<Place>, query: &pb::MailLogQuery) -> Result<Work, String> {
    let conditions = Conditions::new(query)?;
    let time = |ms| date::rfc3339(UnixMs(ms));
    let (first, last) = (time(query.since_ms), (query.until_ms > 0).then(|| time(query.until_ms)));
    // Scanners cause many of these, so they are shown only to those who look for them.
    let below_mail = query.not_accepted || conditions.client.is_some();
    let needle = needle_of(&conditions);
    let matches = move |event: &Event| {
        let is_wanted = match event.kind {
            Kind::Rejection => true,
            Kind::ProtocolError | Kind::ConnectionRefused => below_mail,
            _ => false,
        };
        is_wanted
            && event.time >= first
            && last.as_ref().is_none_or(|last| event.time <= *last)
            && conditions.match_origin(event.peer())
            && conditions.match_addresses(event)
    };
    let test = Test { needle, matches: Box::new(matches) };
    let (since, limit) = (since(query.since_ms), (query.limit as usize).min(REFUSALS_MAX));
    Ok(Box::new(move |pages| {
        let found = ppsw_search::newest(&places, &since, &test, limit, &|| pages.go_on());
        let mut page = Vec::new();
        for (_, line) in found.lines {
            page.extend(line);
            page.push(b'\n');
            if page.len() >= PAGE_BYTES {
                let lines = std::mem::take(&mut page).into();
                pages.send(pb::MailLogPage { lines, ..pb::MailLogPage::default() });
            }
        }
        let (lines, more, problems) = (page.into(), found.more, found.problems);
        pages.send(pb::MailLogPage { lines, more, problems, ..pb::MailLogPage::default() });
    }))
}

/// Returns the longest text that a matching line must have.
fn needle_of(conditions: &Conditions) -> Needle {
    let Conditions { sender, recipient, user, client, .. } = conditions;
    let of_client = client.as_ref().and_then(Client::needle);
    let all = [sender, recipient, user].into_iter().flatten().map(needle).chain(of_client);
    all.max_by_key(Needle::len).unwrap_or_else(|| Needle::new(""))
}
