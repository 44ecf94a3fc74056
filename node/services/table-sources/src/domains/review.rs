//! Decides whether a fetched file may become the live copy. If not, explains the reason to its
//! managers.
//!
//! The *live copy* is the table of aliases by which the domain's mail is routed.

use ppsw_client::https::FetchError;
use ppsw_control::limits::PROBLEM_BYTES_MAX;
use ppsw_control::versions::removes_much;
use ppsw_policy::aliases::{Aliases, LineError, REQUIRED, Size};
use ppsw_proto::control as pb;
use sha2::{Digest, Sha256};

/// A file that may become the live copy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Reviewed {
    /// The file, converted to a table.
    pub(crate) table: String,
    pub(crate) size: Size,
    /// Remarks about duplicate aliases, whose lines are merged in the table.
    pub(crate) remarks: Vec<String>,
}

/// Reviews a file. `live` is the size of the copy that it would replace. With `may_shrink`, it may
/// be much smaller.
///
/// # Errors
/// The reason why the file must not become the live copy.
pub(crate) fn review(
    content: &[u8],
    live: Option<Size>,
    may_shrink: bool,
) -> Result<Reviewed, pb::Problem> {
    let aliases = Aliases::parse(content).map_err(|errors| unparsable(&errors))?;
    let missing = aliases.missing();
    if !missing.is_empty() {
        let missing = missing.join(", ");
        let text = format!(
            "these aliases are missing: {missing}. Every file must contain {}",
            REQUIRED.join(", ")
        );
        return Err(problem("incomplete", &missing, text));
    }

    let size = aliases.size();
    if let Some(live) = live.filter(|live| !may_shrink && shrinks_much(*live, size)) {
        let text = format!(
            "the file has {} aliases with {} addresses; the active file has {} with {}. A file that has shrunk by more \
             than 25 % may be wrong or incomplete. If this is intended, ask an administrator to accept it \
             (ppswctl domains fetch --force)",
            size.aliases, size.addresses, live.aliases, live.addresses
        );
        return Err(problem("shrunk", "", text));
    }

    let remarks = aliases.duplicates.iter().map(ToString::to_string).collect();
    Ok(Reviewed { table: aliases.to_table(), size, remarks })
}

fn shrinks_much(live: Size, new: Size) -> bool {
    drops_much(live.aliases, new.aliases) || drops_much(live.addresses, new.addresses)
}

fn drops_much(old: usize, new: usize) -> bool {
    removes_much(old as u64, old.saturating_sub(new) as u64)
}

/// Describes a failed fetch for the managers.
pub(crate) fn fetch_problem(error: &FetchError) -> pb::Problem {
    problem(error.kind(), &error.stable_description(), error.to_string())
}

/// Creates a problem, whose fingerprint tells a repeated failure from a new one. The fingerprint is
/// made from `stable_part`, because `text` contains changing byte counts and server addresses.
pub(crate) fn problem(kind: &str, stable_part: &str, text: String) -> pb::Problem {
    let fingerprint = Sha256::digest(format!("{kind}\0{stable_part}"));
    pb::Problem {
        kind: kind.to_owned(),
        text,
        fingerprint: fingerprint.to_vec().into(),
        since_ms: 0,
    }
}

fn unparsable(errors: &[LineError]) -> pb::Problem {
    let lines: Vec<String> = errors.iter().map(ToString::to_string).collect();
    let stable_part = lines.join("\n");
    let mut text = String::new();
    for (number, line) in lines.iter().enumerate() {
        // Leave room for the line that counts the omitted ones.
        if text.len() + line.len() > PROBLEM_BYTES_MAX - 100 {
            text.push_str(&format!("and {} more lines", lines.len() - number));
            break;
        }
        text.push_str(line);
        text.push('\n');
    }
    problem("unparsable", &stable_part, text.trim_end().to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    const GOOD: &str = "postmaster:a@x.example\nwebmaster:a@x.example\nabuse:a@x.example\n";

    fn kind(content: &str, live: Option<Size>) -> (String, String) {
        let problem = review(content.as_bytes(), live, false).unwrap_err();
        (problem.kind, problem.text)
    }

    #[test]
    fn valid_file_becomes_a_table() {
        let text = format!("{GOOD}Abuse:b@x.example\n");
        let reviewed = review(text.as_bytes(), None, false).unwrap();
        assert_eq!(reviewed.size, Size { aliases: 3, addresses: 4 });
        assert!(reviewed.table.contains("abuse: a@x.example, b@x.example\n"));
        assert_eq!(reviewed.remarks.len(), 1);
    }

    #[test]
    fn problems_have_the_right_kind() {
        let (is, text) = kind(&GOOD.replace("abuse", "x"), None);
        assert!(is == "incomplete" && text.contains("missing: abuse."), "{text}");
        let (is, text) = kind("", None);
        assert!(is == "incomplete" && text.contains("missing: postmaster, webmaster, abuse."));
        let (is, text) = kind(&format!("{GOOD}x\ny\n"), None);
        assert!(is == "unparsable", "{text}");
        assert!(text.contains("line 4: ") && text.contains("\nline 5: "), "{text}");
        let live = Size { aliases: 8, addresses: 8 };
        let (is, text) = kind(GOOD, Some(live));
        assert!(is == "shrunk" && text.contains("has 3 aliases") && text.contains("has 8 with"));
        assert!(review(GOOD.as_bytes(), Some(live), true).is_ok());
        assert!(review(GOOD.as_bytes(), Some(Size { aliases: 7, addresses: 7 }), false).is_ok());
        assert_eq!(kind(GOOD, Some(Size { aliases: 3, addresses: 8 })).0, "shrunk");
    }

    #[test]
    fn recurring_problem_has_the_same_fingerprint() {
        let of = |error: FetchError| fetch_problem(&error).fingerprint;
        let status = |text: &str| of(FetchError::Status(text.to_owned()));
        assert_eq!(status("500 x"), status("500 x"));
        assert_ne!(status("500 x"), status("404 x"));
        let broken = |bytes| of(FetchError::BrokenOff { bytes, why: String::new() });
        assert_eq!(broken(1), broken(2));
        let lines = |text: &str| review(text.as_bytes(), None, false).unwrap_err().fingerprint;
        assert_ne!(lines("x"), lines("y"));
    }

    #[test]
    fn problem_text_is_limited() {
        let (_, text) = kind(&format!("{}\n", "é".repeat(200)).repeat(300), None);
        assert!(text.len() <= PROBLEM_BYTES_MAX, "{}", text.len());
        assert!(text.ends_with(" more lines"), "{text}");
    }
}
