//! Interprets the JSON answer of rspamd. Its shape changes between versions, so each member is read
//! separately, and one that cannot be understood does not prevent the action from being applied.
//!
//! `action` decides the verdict, and `symbols` lists the rules that have matched. If the message is
//! accepted, the object `milter` describes changes to its header and envelope, which become
//! [`Edit`]s.

use ppsw_mail::{
    message::field_values,
    smtp::codes::{Codes, Enhanced},
};
use ppsw_policy::{Edit, EnvelopeAddress, FilterResult, Verdict};
use serde::Deserialize;
use serde_json::Value;

use crate::{
    bare_address,
    failure::FilterError,
    is_field_name,
    spamd::{hundredths, mark, names_virus},
};

/// Other security status (RFC 3463 §3.8).
const REFUSED: Enhanced = Enhanced::new("5.7.1");
const REFUSED_LATER: Enhanced = Enhanced::new("4.7.1");

/// An explanation names at most this many rules, those with the highest scores.
const RULES_SHOWN_MAX: usize = 12;

/// Limits the fields that one answer may remove by number, because each takes a header search.
const REMOVALS_MAX: usize = 1_000;

/// The members that are read even if others are beyond the limits of the parser.
#[derive(Deserialize)]
struct MinimalReply {
    action: String,
    #[serde(default)]
    score: Value,
}

struct RspamdAnswer<'a> {
    /// The name of the filter.
    name: &'a str,
    /// The header that rspamd has seen.
    header: &'a [u8],
    /// The whole answer, or `Null` if only the [`MinimalReply`] could be parsed.
    json: Value,
}

/// Interprets the HTTP `body` with which the filter `name` has judged a message with this `header`.
pub(crate) fn parse_answer(
    body: &[u8],
    name: &str,
    header: &[u8],
) -> Result<FilterResult, FilterError> {
    // The answer quotes the message, which may be in any character set.
    let text = String::from_utf8_lossy(body);
    let minimal = match serde_json::from_str::<MinimalReply>(&text) {
        Ok(minimal) if !minimal.action.is_empty() => minimal,
        _ => return Err(FilterError::answer(body)),
    };
    let json = serde_json::from_str(&text).unwrap_or_else(|error| {
        tracing::warn!(filter = name, "only the action and the score can be read: {error}");
        Value::Null
    });
    Ok(RspamdAnswer { name, header, json }.filter_result(&minimal))
}

impl RspamdAnswer<'_> {
    /// Returns the score and the findings, without a verdict or edits.
    fn findings(&self, MinimalReply { action, score }: &MinimalReply) -> FilterResult {
        let points = parse_number(score);
        let score = points.and_then(hundredths);
        let why = self.explanation(action, points);
        let found_spam =
            matches!(&**action, "reject" | "add header" | "rewrite subject" | "quarantine");
        let mut symbols = self.json["symbols"].as_object().into_iter().flatten();
        let hints_at_virus = symbols.any(|(name, _)| names_virus(name));
        FilterResult { why, found_spam, score, hints_at_virus, ..FilterResult::default() }
    }

    /// Returns a text such as `rspamd: add header, 7.25 points (RULE_B RULE_A)`.
    fn explanation(&self, action: &str, points: Option<f64>) -> String {
        let points = points.map_or_else(String::new, |points| format!(", {points} points"));
        // The empty parentheses are removed if no rule has scored.
        format!("{}: {action}{points} ({})", self.name, self.top_rules()).replace(" ()", "")
    }

    fn filter_result(&self, reply: &MinimalReply) -> FilterResult {
        let findings = self.findings(reply);

        // The site's rules can choose another way to carry out `reject`, and only that action.
        let action = match self.json["milter"]["reject"].as_str() {
            Some(instead @ ("discard" | "quarantine")) if reply.action == "reject" => instead,
            _ => reply.action.as_str(),
        };
        match action {
            "reject" => {
                let verdict = Verdict::Deny(self.reply_text_or("Message looks like spam"));
                FilterResult { verdict, codes: Codes::of(REFUSED), ..findings }
            }
            "soft reject" => {
                let verdict = Verdict::Defer(self.reply_text_or("Try again later"));
                FilterResult { verdict, codes: Codes::of(REFUSED_LATER), ..findings }
            }
            "discard" => FilterResult { verdict: Verdict::Discard, ..findings },
            _ => FilterResult { edits: self.edits(action, &findings), ..findings },
        }
    }

    /// Returns the changes to a message that `action` accepts.
    fn edits(&self, action: &str, findings: &FilterResult) -> Vec<Edit> {
        let mut edits = self.header_removals();
        edits.extend(self.additions_and_envelope_edits());
        let subject = self.json["subject"].as_str().unwrap_or_default();
        match action {
            "quarantine" => {
                let is_spam = !findings.hints_at_virus;
                let reason = findings.why.clone();
                edits.push(Edit::Hold { reason, score: findings.score, recheck: None, is_spam });
            }
            // `mark` replaces any `X-Spam` field with `X-Spam: Yes`.
            "add header" => edits.extend(mark()),
            "rewrite subject" if !subject.is_empty() => {
                edits.push(Edit::RemoveFields { name: "Subject".to_owned() });
                edits.push(prepend_field("Subject", subject));
            }
            // `no action`, `greylist` (which asks for nothing yet), and the site's own.
            _ => {}
        }
        edits
    }

    /// Returns the text that rspamd wants in the SMTP reply, or else `default`.
    fn reply_text_or(&self, default: &str) -> String {
        match self.json["messages"]["smtp_message"].as_str() {
            Some(text) if !text.is_empty() => text.to_owned(),
            _ => default.to_owned(),
        }
    }

    /// Lists the names of the rules with the highest scores.
    fn top_rules(&self) -> String {
        let symbols = self.json["symbols"].as_object().into_iter().flatten();
        let mut rules: Vec<(&String, f64)> = symbols
            .filter_map(|(name, symbol)| Some((name, parse_number(&symbol["score"])?)))
            .collect();
        rules.retain(|(_, score)| *score != 0.0);
        rules.sort_by(|a, b| b.1.total_cmp(&a.1));
        let names = rules.iter().take(RULES_SHOWN_MAX).map(|(name, _)| name.as_str());
        names.collect::<Vec<_>>().join(" ")
    }

    /// Returns the fields to remove. Numbers count from 1, negative ones from the end, and 0 means
    /// all.
    fn header_removals(&self) -> Vec<Edit> {
        let mut edits = Vec::new();
        for (name, numbers) in self.entries_by_field_name("remove_headers") {
            if let Some(numbers) = field_numbers(numbers)
                && edits.len() + numbers.len() <= REMOVALS_MAX
            {
                self.push_numbered_removals(name, &numbers, &mut edits);
            } else {
                // If in doubt, removing all is safe: the fields go because they may be forged.
                edits.push(Edit::RemoveFields { name: name.clone() });
            }
        }
        edits
    }

    /// Adds a removal for each of these numbers that the header has among its fields called `name`.
    fn push_numbered_removals(&self, name: &str, numbers: &[i64], edits: &mut Vec<Edit>) {
        let values: Vec<&[u8]> = field_values(self.header, name).collect();
        for number in numbers {
            if let Some(index) = field_index(*number, values.len())
                && let Some(value) = values.get(index)
            {
                edits.push(Edit::RemoveField { name: name.to_owned(), value: value.to_vec() });
            }
        }
    }

    /// Returns the new fields and the changes of the envelope.
    fn additions_and_envelope_edits(&self) -> Vec<Edit> {
        let mut edits = Vec::new();
        for (name, values) in self.entries_by_field_name("add_headers") {
            edits.extend(self.texts(values).iter().map(|value| prepend_field(name, value)));
        }
        edits.extend(self.addresses("change_from").map(EnvelopeAddress::new).map(Edit::Sender));
        edits.extend(self.addresses("add_rcpt").map(EnvelopeAddress::new).map(Edit::AddRecipient));
        edits.extend(self.addresses("del_rcpt").map(Edit::RemoveRecipient));
        let signatures = self.texts(&self.json["dkim-signature"]);
        edits.extend(signatures.iter().map(|value| prepend_field("DKIM-Signature", value)));
        edits
    }

    /// Returns the addresses in a member of `milter`.
    fn addresses(&self, member: &str) -> impl Iterator<Item = String> {
        let texts = self.texts(&self.json["milter"][member]).into_iter();
        texts.filter(|text| !text.is_empty()).map(|text| bare_address(&text))
    }

    /// Returns the entries of the object `milter.<member>` whose keys are valid header field names.
    fn entries_by_field_name(&self, member: &str) -> Vec<(&String, &Value)> {
        let value = &self.json["milter"][member];
        // Lua cannot tell an empty object from an empty list.
        if !value.is_object() && !as_list(value).is_empty() {
            self.warn_ignored(value);
        }

        let mut fields = Vec::new();
        for (name, content) in value.as_object().into_iter().flatten() {
            if is_field_name(name) {
                fields.push((name, content));
            } else {
                self.warn_ignored(&Value::from(name.as_str()));
            }
        }
        fields
    }

    /// Returns the texts of a value: one, a list, or objects with a `value`.
    fn texts(&self, value: &Value) -> Vec<String> {
        let mut texts = Vec::new();
        for item in as_list(value) {
            match item.get("value").unwrap_or(item) {
                Value::String(text) => texts.push(text.clone()),
                Value::Number(number) => texts.push(number.to_string()),
                other => self.warn_ignored(other),
            }
        }
        texts
    }

    fn warn_ignored(&self, value: &Value) {
        let shown = FilterError::answer(value.to_string().as_bytes());
        tracing::warn!(filter = self.name, "a change of the message is ignored: {shown}");
    }
}

/// Reads the numbers of individual fields. Returns `None` if one is 0 or is not an integer.
fn field_numbers(value: &Value) -> Option<Vec<i64>> {
    let numbers: Vec<i64> = as_list(value).iter().map(Value::as_i64).collect::<Option<_>>()?;
    if numbers.contains(&0) { None } else { Some(numbers) }
}

/// Turns a field's number, which must not be 0, into an index. Among three fields, both 1 and -3
/// give the index 0.
fn field_index(number: i64, field_count: usize) -> Option<usize> {
    let distance = usize::try_from(number.unsigned_abs()).unwrap_or(usize::MAX);
    if number > 0 { Some(distance - 1) } else { field_count.checked_sub(distance) }
}

/// Returns an edit that puts a field at the top of the header.
fn prepend_field(name: &str, value: &str) -> Edit {
    Edit::InsertField { at: 0, name: name.to_owned(), value: format!(" {value}").into_bytes() }
}

/// Returns the items of a list. A single value counts as a list of one.
fn as_list(value: &Value) -> &[Value] {
    match value {
        Value::Null => &[],
        Value::Array(items) => items,
        value => std::slice::from_ref(value),
    }
}

/// Reads a number, which may also be given as a string.
fn parse_number(value: &Value) -> Option<f64> {
    value.as_f64().or_else(|| value.as_str()?.parse().ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn filter_result(json: &str) -> FilterResult {
        parse_answer(json.as_bytes(), "rspamd", b"X-E: 1\r\nX-E: 2\r\nX-E: 3\r\n").unwrap()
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
        assert!(found.edits.contains(&Edit::Sender(EnvelopeAddress::new("s@x"))));
        assert!(found.edits.contains(&Edit::InsertField {
            at: 0,
            name: "X-C".into(),
            value: " 4".into()
        }));
    }

    #[test]
    fn only_reject_is_carried_out_differently() {
        for (action, instead, verdict) in [
            ("no action", "discard", Verdict::Accept),
            ("no action", "quarantine", Verdict::Accept),
            ("reject", "discard", Verdict::Discard),
            ("reject", "other", Verdict::Deny("Message looks like spam".to_owned())),
        ] {
            let json = format!(r#"{{"action":"{action}","milter":{{"reject":"{instead}"}}}}"#);
            let found = filter_result(&json);
            assert_eq!((found.verdict, found.edits.len()), (verdict, 0), "{json}");
        }
    }

    #[test]
    fn fields_are_removed_by_their_numbers() {
        let json = r#"{"action":"no action","milter":{"remove_headers":{"X-E":[1,-1,9,-9]}}}"#;
        let removal = |value: &str| Edit::RemoveField { name: "X-E".into(), value: value.into() };
        assert_eq!(filter_result(json).edits, [removal("1"), removal("3")]);
    }

    #[test]
    fn unknown_shapes_do_not_hide_the_action() {
        let deep = format!("\"symbols\":{}{}", "[".repeat(500), "]".repeat(500));
        for member in [
            r#""score":null"#,
            r#""symbols":[1],"messages":[],"subject":7"#,
            r#""symbols":{"A":{"score":"high","options":["\ud800"]}}"#,
            r#""milter":{"add_headers":7,"remove_headers":{"A":{}},"add_rcpt":[{}],"reject":1}"#,
            r#""milter":{"add_headers":{"a b":"c"}}"#,
            r#""milter":"none""#,
            &deep,
        ] {
            let with =
                |action: &str| filter_result(&format!(r#"{{{member},"action":"{action}"}}"#));
            assert!(matches!(with("reject").verdict, Verdict::Deny(_)), "{member}");
            assert!(with("add header").edits.ends_with(&mark()), "{member}");
        }
        let latin = b"{\"action\":\"reject\",\"subject\":\"\xfc\"}";
        assert!(parse_answer(latin, "rspamd", b"").unwrap().found_spam);
    }

    #[test]
    fn garbage_is_no_result() {
        for garbage in ["", "{}", "[]", "{\"action\":1}", "<html>", "{\"action\":\"reject\""] {
            assert!(
                matches!(parse_answer(garbage.as_bytes(), "x", b""), Err(FilterError::Answer(_))),
                "{garbage}"
            );
        }
    }
}
