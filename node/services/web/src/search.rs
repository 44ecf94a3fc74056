//! Searches the mail log for a page of results.

use jiff::Timestamp;
use ppsw_log_search::{Event, Kind};
use ppsw_proto::control::MailLogQuery;

use crate::{error::PageError, services::Searched, site::Site};

/// The period that the index covers.
pub(crate) const WEEK_MS: u64 = 7 * 24 * 3_600 * 1_000;

/// Messages and refusals on a page.
const PAGE_SIZE: usize = 50;

/// A message with its events, or a refusal.
pub(crate) enum Mail {
    Accepted(Vec<Event>),
    Refused(Box<Event>),
}

/// One page of results.
pub(crate) struct SearchResults {
    /// The newest first.
    pub(crate) mail: Vec<Mail>,
    /// The end of the period for the next page, if there is one.
    pub(crate) older_ms: Option<u64>,
    /// All logs were searched to their end.
    pub(crate) is_complete: bool,
}

impl Mail {
    /// Returns the time of reception in milliseconds since 1970.
    pub(crate) fn time_ms(&self) -> u64 {
        let event = match self {
            Self::Accepted(events) => {
                // The arrival sorts first. If it is missing, the earliest event stands in for it.
                events.iter().min_by_key(|it| (it.kind != Kind::Arrival, &it.time))
            }
            Self::Refused(event) => Some(&**event),
        };
        event.map_or(0, |event| time_ms(&event.time))
    }
}

/// Parses the timestamp of an event as milliseconds since 1970. An invalid one becomes 0.
pub(crate) fn time_ms(text: &str) -> u64 {
    text.parse::<Timestamp>().map_or(0, |time| u64::try_from(time.as_millisecond()).unwrap_or(0))
}

pub(crate) async fn find(site: &Site, query: MailLogQuery) -> Result<SearchResults, PageError> {
    find_any(site, vec![query]).await
}

/// Finds the mail that matches any of these queries, which are about the same period.
pub(crate) async fn find_any(
    site: &Site,
    queries: Vec<MailLogQuery>,
) -> Result<SearchResults, PageError> {
    let until_ms = queries.first().map_or(0, |query| query.until_ms);
    let mut merged = Searched { is_complete: true, ..Searched::default() };
    for query in queries {
        let query =
            MailLogQuery { limit: PAGE_SIZE as u32, rejected: query.ids.is_empty(), ..query };
        let part = site.cluster.search(query).await?;
        merged.events.messages.extend(part.events.messages);
        merged.events.rejections.extend(part.events.rejections);
        merged.more |= part.more;
        merged.is_complete &= part.is_complete;
    }

    let mut refusals = merged.events.rejections;
    // While a log is being compressed, it exists as two files, so refusals can be found twice.
    refusals.sort();
    refusals.dedup();
    let accepted = merged.events.messages.into_values().map(Mail::Accepted);
    let mut mail: Vec<Mail> =
        accepted.chain(refusals.into_iter().map(Box::new).map(Mail::Refused)).collect();
    mail.sort_by_cached_key(Mail::time_ms);
    mail.reverse();

    let has_more = merged.more || mail.len() > PAGE_SIZE;
    mail.truncate(PAGE_SIZE);
    let older_ms = match mail.last() {
        Some(oldest) if has_more => Some(end_of_next_page(oldest.time_ms(), until_ms)),
        _ => None,
    };
    Ok(SearchResults { mail, older_ms, is_complete: merged.is_complete })
}

/// Returns the time up to which the next page reaches. Message ids have only whole seconds, so it
/// repeats the second of the oldest message, unless that would give the same page again.
fn end_of_next_page(oldest_ms: u64, until_ms: u64) -> u64 {
    const SECOND_MS: u64 = 1_000;

    let end_of_second = oldest_ms / SECOND_MS * SECOND_MS + (SECOND_MS - 1);
    if until_ms == 0 || end_of_second < until_ms {
        end_of_second
    } else {
        until_ms.saturating_sub(SECOND_MS)
    }
}
