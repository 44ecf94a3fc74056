//! The searches of the web pages, and the thread that keeps their index.

use std::{io, sync::Arc, thread, time::Duration};

use ppsw_control::{Pattern, limits::HISTORY_AGE_MAX};
use ppsw_mail::{AddrSpec, message::date::rfc3339};
use ppsw_proto::control as pb;
use ppsw_search::{
    Event, Id, Index, Kind, Needle, Party, Place, Token,
    quick::{self, Hit, Source, Wanted},
};
use ppsw_spool::env::{Clock as _, SystemClock, UnixMs};

use super::{Conditions, Pages, Searcher, Work, needle, since, since_reception};

/// Time for each of the two passes, so that a page appears within two seconds.
const PASS_TIME: Duration = Duration::from_millis(750);

/// Messages and refusals that a search finds at most.
const HITS_MAX: usize = 1_000;

/// Lines are passed on in pages of about this size.
const PAGE_BYTES: usize = 256 << 10;

/// How often new lines are indexed. Searches read the others one by one.
const INDEX_INTERVAL: Duration = Duration::from_secs(5);

/// The index gets only the processor time that mail leaves (nice(2)).
const INDEX_NICENESS: i32 = 19;

/// A time after all others.
const NEVER: &str = "9";

impl Searcher {
    /// Starts the thread that indexes the last week of the mail log while `is_needed` says so.
    pub(crate) fn keep_index(
        &self,
        is_needed: impl Fn() -> bool + Send + 'static,
    ) -> io::Result<()> {
        let index = Arc::downgrade(&self.index);
        let work = move || {
            // This affects only the current thread.
            let _ = rustix::process::nice(INDEX_NICENESS);
            let mut was_failing = false;
            while let Some(index) = index.upgrade() {
                let age = u64::try_from(HISTORY_AGE_MAX.as_millis()).unwrap_or(u64::MAX);
                if !is_needed() {
                    index.clear();
                } else if let Err(error) =
                    index.update(&since(SystemClock.now().0.saturating_sub(age)))
                {
                    if !std::mem::replace(&mut was_failing, true) {
                        tracing::warn!(%error, "cannot index the mail log, so the web pages may miss messages");
                    }
                } else {
                    was_failing = false;
                }
                drop(index);
                thread::sleep(INDEX_INTERVAL);
            }
        };
        thread::Builder::new().name("index".to_owned()).spawn(work).map(drop)
    }
}

/// Prepares either pass of a search, in the mail log, the message history, or both.
pub(super) fn work(
    index: Option<Arc<Index>>,
    history: Option<Place>,
    query: &pb::MailLogQuery,
) -> Result<Work, String> {
    let wanted = wanted(query)?;
    let (is_read, since) = (query.read, since_reception(&query.ids));
    let ids: Vec<Id> = query.ids.iter().filter_map(|id| Id::new(id)).collect();
    // The time that the search waits for its turn counts too.
    let end = SystemClock.instant() + PASS_TIME;
    Ok(Box::new(move |pages| {
        let goes_on = || SystemClock.instant() < end && pages.go_on();
        let sources =
            index.as_deref().map(Source::Indexed).into_iter().chain(history.map(Source::Plain));
        let (mut last, mut is_complete) = (pb::MailLogPage::default(), true);
        for source in sources {
            if is_read {
                let (lines, is_all) = quick::read(&source, &since, &ids, &wanted.tokens, &goes_on);
                send_lines(pages, &lines);
                is_complete &= is_all;
                continue;
            }
            let (hits, mut lines) = (quick::find(&source, &wanted, &goes_on), Vec::new());
            for (_, hit) in hits.newest {
                match hit {
                    Hit::Message(id) => last.addressed.push(id.as_str().to_owned()),
                    Hit::Refusal(line) => lines.extend(line.into_iter().chain([b'\n'])),
                }
            }
            send_lines(pages, &lines);
            last.more |= hits.more;
            is_complete &= hits.is_complete;
        }
        // Each message has matched both kinds of conditions.
        last.arrived.clone_from(&last.addressed);
        last.problems
            .extend((!is_complete).then(|| "a part of the mail log was not searched".to_owned()));
        pages.send(last);
    }))
}

fn send_lines(pages: &Pages, mut lines: &[u8]) {
    while !lines.is_empty() {
        let line_end = lines.iter().skip(PAGE_BYTES).position(|byte| *byte == b'\n');
        let (page, rest) = lines.split_at(line_end.map_or(lines.len(), |end| PAGE_BYTES + end + 1));
        pages.send(pb::MailLogPage { lines: page.to_vec().into(), ..pb::MailLogPage::default() });
        lines = rest;
    }
}

fn wanted(query: &pb::MailLogQuery) -> Result<Wanted, String> {
    let conditions = Conditions::new(query)?;
    let party = query.party.clone().map(|party| {
        let pb::Party { users, addresses, personalities } = party;
        Party { users, addresses, personalities }
    });
    let ids = query.ids.clone();
    let (tokens, needle) = match (&party, ids.as_slice()) {
        (Some(party), _) => (party.tokens(), Needle::new("")),
        (None, [id]) if !query.read => (Vec::from_iter(Token::of_message(id)), Needle::new(id)),
        (None, _) => {
            let patterns = [&conditions.message_id, &conditions.recipient, &conditions.sender];
            let longest = patterns.into_iter().flatten().map(needle).max_by_key(Needle::len);
            (Vec::from_iter(rarest_token(&conditions)), longest.unwrap_or_else(|| Needle::new("")))
        }
    };
    let finds_refusals = query.rejected;
    let matches = move |event: &Event| {
        let is_mail = match event.id.is_empty() {
            true => finds_refusals && event.kind == Kind::Rejection,
            false => ids.is_empty() || ids.contains(&event.id),
        };
        is_mail
            && conditions.match_origin(event)
            && conditions.match_addresses(event)
            && party.as_ref().is_none_or(|party| party.receives(event) || party.has_sent(event))
    };
    // An id has only whole seconds.
    let first = rfc3339(UnixMs(query.since_ms / 1_000 * 1_000));
    let last = if query.until_ms == 0 { NEVER.to_owned() } else { rfc3339(UnixMs(query.until_ms)) };
    Ok(Wanted {
        since: since(query.since_ms),
        period: (first, last),
        tokens,
        needle,
        matches: Box::new(matches),
        limit: (query.limit as usize).min(HITS_MAX),
    })
}

/// Returns a token that every matching line has, if the patterns are specific enough.
fn rarest_token(conditions: &Conditions) -> Option<Token> {
    let is_exact = |text: &&str| !text.contains('*');
    let addresses =
        || [&conditions.recipient, &conditions.sender].into_iter().flatten().map(Pattern::text);
    let domains = addresses().filter_map(|address| Some(AddrSpec::new(address).parts()?.1));
    let message_id = conditions.message_id.as_ref().map(Pattern::text).filter(is_exact);
    message_id
        .map(Token::message_id)
        .or_else(|| addresses().filter(is_exact).find_map(Token::address))
        .or_else(|| domains.filter(is_exact).map(Token::domain).next())
}
