//! The client for the virus scanner clamd, which uses the command `INSTREAM` (clamd(8)). The server
//! closes the connection after its answer.

use ppsw_mail::smtp::codes::{Codes, Enhanced};
use ppsw_policy::{Edit, Filter, FilterResult, Verdict};

use crate::{chunks::Chunks, connection::Connection, failure::FilterError};

/// Longest answer: the name of a virus.
const ANSWER_BYTES_MAX: u64 = 4_096;

/// Other security status (RFC 3463 §3.8).
const REFUSED: Enhanced = Enhanced::new("5.7.1");

/// Signature names for content that could not be scanned, and so may contain anything.
const UNSCANNED_PREFIXES: [&str; 2] = ["Heuristics.Limits.Exceeded", "Heuristics.Encrypted"];

/// Signature names for content that is suspicious, but not a virus.
const SUSPICIOUS_PREFIXES: [&str; 1] = ["Heuristics.OLE2.ContainsMacros"];

/// Sends a message to clamd and returns its verdict.
pub(crate) async fn check(
    mut connection: Connection,
    filter: &Filter,
    chunks: &mut Chunks,
) -> Result<FilterResult, FilterError> {
    let sent = match send(&mut connection, chunks).await {
        Err(failure) if !failure.is_server_fault() => return Err(failure),
        sent => sent,
    };

    // Beyond its size limit, clamd answers before the end and closes the connection. So an answer
    // counts even if sending has failed.
    let received = connection.read_until(0, ANSWER_BYTES_MAX).await;
    if let Ok(answer) = &received
        && !answer.is_empty()
    {
        return parse_answer(answer, filter);
    }
    // There is no answer. Report the error of sending, or else that of receiving.
    sent?;
    Err(FilterError::answer(&received?))
}

/// Sends the message in chunks, each after its length. A length of zero ends it.
async fn send(connection: &mut Connection, chunks: &mut Chunks) -> Result<(), FilterError> {
    connection.write(b"zINSTREAM\0").await?;
    let header = chunks.header().clone();
    let mut next = Some(header);
    while let Some(chunk) = next {
        if !chunk.is_empty() {
            // Chunks are far shorter than 4 GiB.
            let length = u32::try_from(chunk.len()).unwrap_or(u32::MAX);
            connection.write(&length.to_be_bytes()).await?;
            connection.write(&chunk).await?;
        }
        next = chunks.next().await?;
    }
    connection.write(&[0; 4]).await
}

/// Interprets an answer such as `stream: OK` or `stream: NAME FOUND`.
fn parse_answer(answer: &[u8], filter: &Filter) -> Result<FilterResult, FilterError> {
    let text = String::from_utf8_lossy(answer);
    let text = text.trim();
    let name = &filter.name;
    if text.ends_with("size limit exceeded. ERROR") {
        return Err(FilterError::TooLarge("it is larger than the scanner accepts".to_owned()));
    }
    let Some(("stream", result)) = text.split_once(": ") else {
        return Err(FilterError::answer(answer));
    };
    if result == "OK" {
        return Ok(FilterResult { why: format!("{name}: no virus"), ..FilterResult::default() });
    }

    let virus = result.strip_suffix(" FOUND").ok_or_else(|| FilterError::answer(answer))?;
    if UNSCANNED_PREFIXES.iter().any(|unchecked| virus.starts_with(unchecked)) {
        return Err(FilterError::TooLarge(format!("the scanner cannot scan all of it ({virus})")));
    }
    let why = format!("{name}: {virus}");
    if SUSPICIOUS_PREFIXES.iter().any(|suspicious| virus.starts_with(suspicious)) {
        let hold = Edit::Hold { reason: why.clone(), score: None, recheck: None, is_spam: false };
        return Ok(FilterResult { why, edits: vec![hold], ..FilterResult::default() });
    }
    Ok(FilterResult {
        verdict: Verdict::Deny(format!("Message contains a virus ({virus})")),
        codes: Codes::of(REFUSED),
        why,
        found_malware: true,
        ..FilterResult::default()
    })
}

#[cfg(test)]
mod tests {
    use ppsw_policy::Protocol;

    use super::*;

    #[test]
    fn answers_are_understood() {
        let filter = Filter::new("virus", Protocol::Clamd, Vec::new());
        let parse_answer = |answer: &str| parse_answer(answer.as_bytes(), &filter);
        assert_eq!(parse_answer("stream: OK").unwrap().verdict, Verdict::Accept);
        let found = parse_answer("stream: Win.Test.EICAR_HDB-1 FOUND\n").unwrap();
        assert!(
            found.found_malware
                && matches!(&found.verdict, Verdict::Deny(text) if text.contains("EICAR"))
        );
        for unchecked in [
            "INSTREAM size limit exceeded. ERROR",
            "stream: Heuristics.Limits.Exceeded.MaxFileSize FOUND",
            "stream: Heuristics.Encrypted.Zip FOUND",
        ] {
            assert!(
                matches!(parse_answer(unchecked), Err(FilterError::TooLarge(_))),
                "{unchecked}"
            );
        }
        let macros = parse_answer("stream: Heuristics.OLE2.ContainsMacros.VBA FOUND").unwrap();
        assert!(!macros.found_malware && matches!(macros.edits[..], [Edit::Hold { .. }]));
        for garbage in ["", "OK", "stream: ", "stream: Can't allocate memory ERROR", "\u{fffd}"] {
            assert!(matches!(parse_answer(garbage), Err(FilterError::Answer(_))), "{garbage}");
        }
    }
}
