//! The answer of rspamd, in JSON.

use std::collections::BTreeMap;

use ppsw_mail::smtp::codes::{Codes, Enhanced};
use ppsw_policy::{Edit, FilterResult, Verdict};
use serde::Deserialize;
use serde_json::Value;

use crate::{
    bare,
    failure::Failure,
    spamd::{hundredths, mark},
};

/// Other security status (RFC 3463 §3.8).
const REFUSED: Enhanced = Enhanced::new("5.7.1");
const REFUSED_LATER: Enhanced = Enhanced::new("4.7.1");

/// Names of rules that explanations quote: those with most points.
const RULES_SHOWN_MAX: usize = 12;

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Answer {
    action: String,
    score: f64,
    symbols: BTreeMap<String, Symbol>,
    /// New subject, if the action says so.
    subject: String,
    messages: Messages,
    #[serde(rename = "dkim-signature")]
    signature: Value,
    milter: Changes,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Symbol {
    score: f64,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Messages {
    smtp_message: String,
}

/// Changes that the rules of the site want.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Changes {
    add_headers: BTreeMap<String, Value>,
    remove_headers: BTreeMap<String, i64>,
    change_from: String,
    add_rcpt: Vec<String>,
    del_rcpt: Vec<String>,
    /// `discard` or `quarantine` instead of the action.
    reject: String,
}

pub(crate) fn read(body: &[u8], name: &str) -> Result<FilterResult, Failure> {
    let answer: Answer = serde_json::from_slice(body).map_err(|_| Failure::answer(body))?;
    if answer.action.is_empty() {
        return Err(Failure::answer(body));
    }
    Ok(answer.filter_result(name))
}

impl Answer {
    fn filter_result(self, name: &str) -> FilterResult {
        let score = hundredths(self.score);
        let why = format!("{name}: {}, {} points ({})", self.action, self.score, self.rules())
            .replace(" ()", "");
        let action = match self.milter.reject.as_str() {
            "" => self.action.as_str(),
            instead => instead,
        };
        let spam = matches!(action, "reject" | "add header" | "rewrite subject" | "quarantine");
        let filter_result =
            FilterResult { why: why.clone(), spam, score, ..FilterResult::default() };
        let text = |default: &str| match self.messages.smtp_message.as_str() {
            "" => default.to_owned(),
            text => text.to_owned(),
        };
        match action {
            "reject" => {
                let verdict = Verdict::Deny(text("Message looks like spam"));
                return FilterResult { verdict, codes: Codes::of(REFUSED), ..filter_result };
            }
            "soft reject" => {
                let verdict = Verdict::Defer(text("Try again later"));
                return FilterResult { verdict, codes: Codes::of(REFUSED_LATER), ..filter_result };
            }
            "discard" => return FilterResult { verdict: Verdict::Discard, ..filter_result },
            _ => {}
        }
        let mut edits = self.milter.edits();
        edits.extend(self.signatures());
        match action {
            "quarantine" => edits.push(Edit::Hold { reason: why, score, recheck: None }),
            "add header" => edits.extend(mark()),
            "rewrite subject" if !self.subject.is_empty() => {
                let name = "Subject".to_owned();
                edits.push(Edit::RemoveFields { name: name.clone() });
                edits.push(Edit::AddField { name, value: self.subject });
            }
            // `no action`, `greylist` (which asks for nothing yet), and the site's own.
            _ => {}
        }
        FilterResult { edits, ..filter_result }
    }

    fn rules(&self) -> String {
        let mut rules: Vec<(&String, f64)> =
            self.symbols.iter().map(|(name, symbol)| (name, symbol.score)).collect();
        rules.retain(|(_, score)| *score != 0.0);
        rules.sort_by(|a, b| b.1.total_cmp(&a.1));
        let names = rules.iter().take(RULES_SHOWN_MAX).map(|(name, _)| name.as_str());
        names.collect::<Vec<_>>().join(" ")
    }

    fn signatures(&self) -> Vec<Edit> {
        texts(&self.signature)
            .map(|value| Edit::InsertField { at: 0, name: "DKIM-Signature".to_owned(), value })
            .collect()
    }
}

impl Changes {
    fn edits(&self) -> Vec<Edit> {
        let mut edits = Vec::new();
        for (name, number) in &self.remove_headers {
            let name = name.clone();
            edits.push(match usize::try_from(*number) {
                Ok(number) if number > 0 => Edit::ChangeField { name, number, value: None },
                // 0 means all. Numbers from the end are rare, and all is the safe choice.
                _ => Edit::RemoveFields { name },
            });
        }
        for (name, values) in &self.add_headers {
            edits.extend(texts(values).map(|value| {
                let name = name.clone();
                Edit::InsertField { at: 0, name, value }
            }));
        }
        if !self.change_from.is_empty() {
            edits.push(Edit::Sender(bare(&self.change_from)));
        }
        edits.extend(self.add_rcpt.iter().map(|address| Edit::AddRecipient(bare(address))));
        edits.extend(self.del_rcpt.iter().map(|address| Edit::RemoveRecipient(bare(address))));
        edits
    }
}

/// Returns the texts of a value: one, a list, or objects with a `value`.
fn texts(value: &Value) -> impl Iterator<Item = String> {
    let one = |value: &Value| match value {
        Value::String(text) => Some(text.clone()),
        Value::Object(members) => members.get("value")?.as_str().map(str::to_owned),
        _ => None,
    };
    let found: Vec<String> = match value {
        Value::Array(values) => values.iter().filter_map(one).collect(),
        value => one(value).into_iter().collect(),
    };
    found.into_iter()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn filter_result(json: &str) -> FilterResult {
        read(json.as_bytes(), "rspamd").unwrap()
    }

    #[test]
    fn actions_are_obeyed() {
        let gtube = filter_result(
            r#"{"action":"reject","score":15,"symbols":{"GTUBE":{"score":0}},"messages":{"smtp_message":"Gtube pattern"}}"#,
        );
        assert_eq!(gtube.verdict, Verdict::Deny("Gtube pattern".to_owned()));
        assert_eq!(gtube.codes, Codes::of(REFUSED));
        assert!(matches!(filter_result(r#"{"action":"soft reject"}"#).verdict, Verdict::Defer(_)));
        for accepted in ["no action", "greylist", "our own"] {
            let found = filter_result(&format!(r#"{{"action":"{accepted}","score":1.5}}"#));
            assert_eq!((found.verdict, found.edits.len()), (Verdict::Accept, 0), "{accepted}");
        }
        let marked = filter_result(
            r#"{"action":"add header","score":7.25,"symbols":{"A":{"score":1},"B":{"score":6.25},"C":{"score":0}}}"#,
        );
        assert_eq!((marked.score, marked.edits), (Some(725), mark()));
        assert_eq!(marked.why, "rspamd: add header, 7.25 points (B A)");
        let held =
            filter_result(r#"{"action":"reject","score":20,"milter":{"reject":"quarantine"}}"#);
        assert!(matches!(held.edits[..], [Edit::Hold { score: Some(2_000), .. }]));
        let subject = filter_result(r#"{"action":"rewrite subject","subject":"[spam] a"}"#);
        assert_eq!(subject.edits.len(), 2);
    }

    #[test]
    fn changes_of_the_site_are_applied() {
        let found = filter_result(
            r#"{"action":"no action","dkim-signature":["v=1; a","v=1; b"],"milter":{
            "add_headers":{"X-A":"1","X-B":{"value":"2","order":1},"X-C":["3",{"value":"4"}]},
            "remove_headers":{"X-D":0,"X-E":2},"change_from":"<s@x>","add_rcpt":["a@x"],"del_rcpt":["b@x"]}}"#,
        );
        assert_eq!(found.edits.len(), 2 + 4 + 3 + 2, "{:?}", found.edits);
        assert!(found.edits.contains(&Edit::Sender("s@x".to_owned())));
        assert!(found.edits.contains(&Edit::InsertField {
            at: 0,
            name: "X-C".into(),
            value: "4".into()
        }));
    }

    #[test]
    fn garbage_is_no_result() {
        for garbage in ["", "{}", "[]", "{\"action\":1}", "<html>", "{\"action\":\"reject\""] {
            assert!(matches!(read(garbage.as_bytes(), "x"), Err(Failure::Answer(_))), "{garbage}");
        }
    }
}
