//! The client for spamd of SpamAssassin, which speaks the protocol of spamc. Each connection
//! carries one message.

use bytes::Bytes;
use ppsw_policy::{Edit, Filter, FilterResult};

use crate::{chunks::Chunks, connection::Connection, failure::FilterError};

/// Longest line of an answer, and of the list of rules after it.
const LINE_BYTES_MAX: u64 = 4_096;
const RULES_BYTES_MAX: usize = 64 * 1024;

/// Maximum number of lines before the result.
const LINES_MAX: usize = 100;

/// Names of rules that explanations quote.
const RULES_SHOWN_MAX: usize = 12;

/// A score beyond this, in either direction, is taken for an error.
const SCORE_MAX: f64 = 1e6;

/// Sends a message with the command `SYMBOLS`, which asks for a verdict and the matching rules.
pub(crate) async fn check(
    mut connection: Connection,
    filter: &Filter,
    chunks: &mut Chunks,
) -> Result<FilterResult, FilterError> {
    // Without a length, the message ends with the sending side of the connection.
    let length = chunks.whole().await?;
    let length_field =
        length.map_or(String::new(), |length| format!("Content-length: {length}\r\n"));
    connection.write(format!("SYMBOLS SPAMC/1.5\r\n{length_field}\r\n").as_bytes()).await?;
    let mut next: Option<Bytes> = Some(chunks.header().clone());
    while let Some(chunk) = next {
        connection.write(&chunk).await?;
        next = chunks.next().await?;
    }
    connection.end_writing().await?;
    let answer = SpamdAnswer::read(&mut connection).await?;
    Ok(answer.filter_result(&filter.name))
}

/// The result of spamd.
#[derive(Debug, Default, PartialEq)]
struct SpamdAnswer {
    is_spam: bool,
    /// In hundredths of a point.
    score: Option<i32>,
    rules: String,
}

impl SpamdAnswer {
    /// Reads a status line, header fields up to an empty line, and a body with the names of the
    /// matching rules, separated by commas. The field `Spam` has the verdict.
    async fn read(connection: &mut Connection) -> Result<Self, FilterError> {
        let status_line = connection.read_until(b'\n', LINE_BYTES_MAX).await?;
        let text = String::from_utf8_lossy(&status_line);
        let mut words = text.split_whitespace();
        // `SPAMD/1.1 0 EX_OK`; other numbers are errors.
        if !words.next().is_some_and(|word| word.starts_with("SPAMD/")) || words.next() != Some("0")
        {
            return Err(FilterError::answer(&status_line));
        }

        let mut verdict = None;
        let mut body_length = 0;
        for _ in 0..LINES_MAX {
            let line = connection.read_until(b'\n', LINE_BYTES_MAX).await?;
            let text = String::from_utf8_lossy(&line);
            let Some((name, value)) = text.split_once(':') else { break };
            if name.eq_ignore_ascii_case("spam") {
                verdict = Some(parse_verdict(value).ok_or_else(|| FilterError::answer(&line))?);
            } else if name.eq_ignore_ascii_case("content-length") {
                body_length = value.trim().parse().unwrap_or(0);
            }
        }

        let (is_spam, score) = verdict.ok_or_else(|| FilterError::answer(&status_line))?;
        // The verdict stands even if the names of the rules cannot be read.
        let rules =
            connection.read_exact(body_length.min(RULES_BYTES_MAX)).await.unwrap_or_default();
        Ok(Self { is_spam, score, rules: String::from_utf8_lossy(&rules).into_owned() })
    }

    fn filter_result(&self, name: &str) -> FilterResult {
        let points = match self.score {
            Some(score) => format!(", {} points", f64::from(score) / 100.0),
            None => ", no readable score".to_owned(),
        };
        let rules = self.rules.split([',', '\r', '\n']).filter(|rule| !rule.is_empty());
        let rules = rules.take(RULES_SHOWN_MAX).collect::<Vec<_>>().join(" ");
        let word = if self.is_spam { "spam" } else { "no spam" };
        // The parentheses are removed if no rule has matched.
        let why = format!("{name}: {word}{points} ({rules})").replace(" ()", "");

        FilterResult {
            why,
            found_spam: self.is_spam,
            score: self.score,
            edits: if self.is_spam { mark() } else { Vec::new() },
            hints_at_virus: names_virus(&self.rules),
            ..FilterResult::default()
        }
    }
}

/// Whether the names of a spam filter's rules include one of a virus scanner, such as `CLAM_VIRUS`.
pub(crate) fn names_virus(rules: &str) -> bool {
    let rules = rules.to_ascii_uppercase();
    ["VIRUS", "MALWARE", "CLAMAV"].iter().any(|word| rules.contains(word))
}

/// Returns the edits that mark a message as spam. They first remove any existing `X-Spam` field,
/// because it cannot be trusted.
pub(crate) fn mark() -> Vec<Edit> {
    let name = "X-Spam".to_owned();
    let value = "Yes".to_owned();
    vec![Edit::RemoveFields { name: name.clone() }, Edit::AddField { name, value }]
}

/// Parses `True ; 15.0 / 5.0` into whether the message is spam and its score in hundredths. The
/// verdict counts even if the score cannot be read.
fn parse_verdict(text: &str) -> Option<(bool, Option<i32>)> {
    let (word, points) = text.split_once(';').unwrap_or((text, ""));
    let is_spam = match word.trim().to_ascii_lowercase().as_str() {
        "true" | "yes" => true,
        "false" | "no" => false,
        _ => return None,
    };
    let score = points.split('/').next().and_then(|score| score.trim().parse().ok());
    Some((is_spam, score.and_then(hundredths)))
}

/// Converts a score to hundredths of a point. Returns `None` if it is absurd.
pub(crate) fn hundredths(score: f64) -> Option<i32> {
    if !(-SCORE_MAX..=SCORE_MAX).contains(&score) {
        return None;
    }
    Some((score * 100.0).round() as i32)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn results_are_understood() {
        assert_eq!(parse_verdict(" True ; 15.0 / 5.0\r"), Some((true, Some(1_500))));
        assert_eq!(parse_verdict(" False ; -1.9 / 5.0"), Some((false, Some(-190))));
        for odd in ["True", "True ; x / 5", "True ; NaN / 5", "True ; 1e9 / 5"] {
            assert_eq!(parse_verdict(odd), Some((true, None)), "{odd}");
        }
        assert_eq!((parse_verdict(""), parse_verdict("Maybe ; 1 / 5")), (None, None));
        let rules = "BAYES_99,GTUBE\r\n".to_owned();
        let filter_result =
            SpamdAnswer { is_spam: true, score: Some(750), rules }.filter_result("spam");
        assert_eq!(filter_result.why, "spam: spam, 7.5 points (BAYES_99 GTUBE)");
        assert_eq!((filter_result.score, filter_result.edits.len()), (Some(750), 2));
    }
}
