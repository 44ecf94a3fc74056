//! Turns the body of a request into messages. This does no I/O.

use std::collections::HashSet;

use ppsw_base::UnixMs;
use ppsw_mail::{
    AddrSpec,
    message::{
        compose::{Composition, NamedAddress},
        rfc5322_date,
    },
    preferably_ascii,
};
use ppsw_policy::transaction::IDEMPOTENCY_FIELD;
use ppsw_smtp::direct::{KEY_CHARS_MAX, Letter, hash_of};

use super::{
    error::ApiError,
    json::{Addresses, Email, List, RECIPIENTS_MAX},
    values::{attachment, check_field, check_line, named_address},
};

const SUBJECT_BYTES_MAX: usize = 2_000;

/// The room for the tags and header fields of a message, which each of its events repeats.
const REPEATED_BYTES_MAX: usize = 16 << 10;

/// Libraries write these fields anew when they repeat a request.
const DATE: &str = "Date";
const MESSAGE_ID: &str = "Message-ID";

/// The messages of a request.
#[derive(Debug)]
pub struct Letters {
    pub letters: Vec<Letter>,
    /// The idempotency key, and the hash of the request.
    pub key: Option<(String, u128)>,
}

/// A message whose values have been checked.
struct Checked {
    composition: Composition,
    bcc: Vec<NamedAddress>,
    tags: Vec<(String, String)>,
    key: Option<String>,
}

/// Reads one message, or an array of them. `key` is the idempotency key from the HTTP header.
///
/// # Errors
/// The first fault in the request.
pub fn read_letters(
    body: &[u8],
    is_batch: bool,
    mut key: Option<String>,
    now: UnixMs,
) -> Result<Letters, ApiError> {
    let body = body.strip_prefix("\u{feff}".as_bytes()).unwrap_or(body);
    if !is_batch && body.trim_ascii_start().starts_with(b"[") {
        return Err(ApiError::invalid("Expected one message. Send an array to /emails/batch."));
    }
    let emails = if is_batch {
        serde_json::from_slice::<List<Email>>(body)?.0
    } else {
        vec![serde_json::from_slice(body)?]
    };
    if emails.is_empty() {
        return Err(ApiError::invalid("Expected at least one message in the array."));
    }

    let mut messages = Vec::new();
    for (position, email) in emails.into_iter().enumerate() {
        let message = check(email).map_err(|it| if is_batch { it.at(position) } else { it })?;
        if let Some(own) = &message.key
            && key.get_or_insert_with(|| own.clone()) != own
        {
            return Err(ApiError::invalid("Expected one idempotency key for the whole request."));
        }
        messages.push(message);
    }
    if key.as_ref().is_some_and(|key| !(1..=KEY_CHARS_MAX).contains(&key.chars().count())) {
        let text = format!("Expected 1 to {KEY_CHARS_MAX} characters in the idempotency key.");
        return Err(ApiError::invalid(text));
    }

    let key = key.map(|key| (key, hash_of_all(messages.iter().map(Checked::digest))));
    Ok(Letters { letters: messages.into_iter().map(|it| it.into_letter(now)).collect(), key })
}

fn check(email: Email) -> Result<Checked, ApiError> {
    let from = email.from.as_deref().ok_or_else(|| ApiError::missing("from"))?;
    if email.to.is_none() {
        return Err(ApiError::missing("to"));
    }
    if email.subject.is_none() {
        return Err(ApiError::missing("subject"));
    }
    let from = named_address(from).map_err(|why| ApiError::invalid(format!("`from`: {why}")))?;
    check_values(from, email).map_err(ApiError::invalid)
}

fn check_values(from: NamedAddress, email: Email) -> Result<Checked, String> {
    let read = |member: &str, list: Option<Addresses>| -> Result<Vec<_>, String> {
        let texts = list.iter().flat_map(|list| &list.0);
        texts.map(|text| named_address(text).map_err(|why| format!("`{member}`: {why}"))).collect()
    };
    let (to, cc, bcc) = (read("to", email.to)?, read("cc", email.cc)?, read("bcc", email.bcc)?);
    if !(1..=RECIPIENTS_MAX).contains(&(to.len() + cc.len() + bcc.len())) {
        return Err(format!("Expected 1 to {RECIPIENTS_MAX} recipients in a message."));
    }
    let subject = email.subject.unwrap_or_default();
    check_line("`subject`", &subject, SUBJECT_BYTES_MAX)?;

    let mut fields = email.headers.map(|fields| fields.0).unwrap_or_default();
    let mut names = HashSet::new();
    for (name, value) in &fields {
        check_field(name, value)?;
        check_line(&format!("the header field {name}"), value, REPEATED_BYTES_MAX)?;
        if !names.insert(name.to_ascii_lowercase()) {
            return Err(format!("Expected the header field {name} only once."));
        }
    }
    let key =
        fields.extract_if(.., |(name, _)| name.eq_ignore_ascii_case(IDEMPOTENCY_FIELD)).next();

    let tags = email.tags.into_iter().flat_map(|tags| tags.0);
    let tags = Vec::from_iter(tags.map(|tag| (tag.name, tag.value)));
    if HashSet::<&String>::from_iter(tags.iter().map(|(name, _)| name)).len() < tags.len() {
        return Err("Expected a different name for each tag.".to_owned());
    }
    let repeated: usize =
        fields.iter().chain(&tags).map(|(name, value)| name.len() + value.len()).sum();
    if repeated > REPEATED_BYTES_MAX {
        return Err(format!(
            "Expected at most {REPEATED_BYTES_MAX} bytes in `headers` and `tags`."
        ));
    }

    let files = email.attachments.into_iter().flat_map(|files| files.0);
    let composition = Composition {
        from,
        to,
        cc,
        reply_to: read("reply_to", email.reply_to)?,
        subject,
        fields,
        text: email.text,
        html: email.html,
        attachments: files.map(attachment).collect::<Result<_, _>>()?,
    };
    Ok(Checked { composition, bcc, tags, key: key.map(|(_, value)| value.trim().to_owned()) })
}

impl Checked {
    /// Hashes the meaning of a message, whatever the order of its members or the form of its values.
    /// A change here makes requests that are repeated across an upgrade fail.
    fn digest(&self) -> u128 {
        let Composition { from, to, cc, reply_to, subject, fields, text, html, attachments } =
            &self.composition;
        let addresses = [std::slice::from_ref(from), to, cc, &self.bcc, reply_to].map(|list| {
            hash_of(list.iter().flat_map(|it| [it.name.as_bytes(), it.address.as_bytes()]))
        });
        let texts = [Some(subject), text.as_ref(), html.as_ref()];
        let texts = texts.map(|text| hash_of(text.map(String::as_bytes)));
        let is_lasting =
            |name: &str| ![DATE, MESSAGE_ID].iter().any(|it| it.eq_ignore_ascii_case(name));
        let pairs = [
            Vec::from_iter(fields.iter().filter(|(name, _)| is_lasting(name))),
            Vec::from_iter(&self.tags),
        ];
        let pairs = pairs.map(|mut pairs| {
            pairs.sort();
            hash_of(pairs.into_iter().flat_map(|(name, value)| [name.as_bytes(), value.as_bytes()]))
        });
        let files = hash_of(attachments.iter().flat_map(|file| {
            let id = file.content_id.as_deref().unwrap_or_default();
            [file.file_name.as_bytes(), file.media_type.as_bytes(), id.as_bytes(), &file.content]
        }));
        hash_of_all(addresses.into_iter().chain(texts).chain(pairs).chain([files]))
    }

    fn into_letter(self, now: UnixMs) -> Letter {
        let Self { mut composition, bcc, tags, .. } = self;
        let sender = preferably_ascii(&composition.from.address).into_owned();
        let mut seen = HashSet::new();
        let all = composition.to.iter().chain(&composition.cc).chain(&bcc).map(|it| &it.address);
        let recipients =
            all.filter(|address| seen.insert(AddrSpec::new(address).key())).cloned().collect();

        let headers = composition.fields.clone();
        let message_id =
            format!("<{:032x}@{}>", rand::random::<u128>(), AddrSpec::new(&sender).domain());
        for (name, value) in [(DATE, rfc5322_date(now)), (MESSAGE_ID, message_id)] {
            if !headers.iter().any(|(given, _)| given.eq_ignore_ascii_case(name)) {
                composition.fields.push((name.to_owned(), value));
            }
        }
        Letter {
            sender,
            recipients,
            content: composition.to_bytes(rand::random()).into(),
            tags,
            headers,
        }
    }
}

fn hash_of_all(hashes: impl Iterator<Item = u128>) -> u128 {
    hash_of(Vec::from_iter(hashes.map(u128::to_be_bytes)).iter().map(|bytes| &bytes[..]))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn read(more: Value) -> Result<Letters, ApiError> {
        let mut email = json!({"from": "a@example.org", "to": "b@example.org", "subject": "s"});
        email.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
        read_letters(email.to_string().as_bytes(), false, Some("key".to_owned()), UnixMs(0))
    }

    fn digest(more: Value) -> u128 {
        read(more).unwrap().key.unwrap().1
    }

    fn file(content: Value) -> Value {
        json!({"attachments": [{"filename": "a.bin", "content": content}]})
    }

    #[test]
    fn digest_depends_on_the_meaning_alone() {
        let forms = [
            json!("AP8="),
            json!("AP\r\n8"),
            json!([0, 255]),
            json!({"type": "Buffer", "data": [0, 255]}),
        ];
        assert!(forms.map(|form| digest(file(form))).windows(2).all(|pair| pair[0] == pair[1]));
        let plain = digest(json!({}));
        assert_eq!(
            digest(json!({"to": ["b@example.org"], "cc": null, "headers": {"date": "x"}})),
            plain
        );

        let others = [
            json!({"cc": "c@example.org"}),
            json!({"bcc": "c@example.org"}),
            json!({"text": "t"}),
            json!({"html": "t"}),
            json!({"headers": {"a": "b"}}),
            json!({"tags": [{"name": "a", "value": "b"}]}),
            file(json!([0])),
            file(json!([1])),
        ];
        let count = others.len();
        assert_eq!(
            HashSet::<u128>::from_iter(others.map(digest).into_iter().chain([plain])).len(),
            count + 1
        );
    }

    #[test]
    fn blind_copy_is_only_in_the_envelope_and_nobody_is_there_twice() {
        let letter =
            read(json!({"cc": "B@example.org", "bcc": "c@example.org"})).unwrap().letters.remove(0);
        assert_eq!(letter.recipients, ["b@example.org", "c@example.org"]);
        assert!(!String::from_utf8_lossy(&letter.content).contains("c@example.org"));
    }

    #[test]
    fn fault_is_named() {
        let deep: Value = (0..100).fold(json!(1), |inner, _| json!([inner]));
        for (more, expected) in [
            (json!({"to": []}), "1 to 1000 recipients"),
            (json!({"scheduled_at": "tomorrow"}), "unknown field `scheduled_at`"),
            (json!({"to": vec!["b@example.org"; 1001]}), "at most 1000 items"),
            (json!({"cc": vec!["b@example.org"; 1000]}), "1 to 1000 recipients"),
            (json!({"headers": {"List-Id": "Grüße <l.example.org>"}}), "only ASCII"),
            (json!({"subject": "a\nb"}), "no line break"),
            (json!({"headers": {"BCC": "c@example.org"}}), "may not set BCC"),
            (json!({"headers": {"Bcc ": "c@example.org"}}), "name of a header field"),
            (json!({"headers": {"Content-Type": "text/html"}}), "may not set"),
            (json!({"headers": {"Resend-Idempotency-Key": "other"}}), "one idempotency key"),
            (json!({"tags": [{"name": "a", "value": "b".repeat(17_000)}]}), "at most 16384 bytes"),
            (file(json!("not base64!")), "in base64"),
            (file(json!([256])), "expected u8"),
            (file(deep), "expected u8"),
        ] {
            let error = read(more).unwrap_err().to_json();
            assert_eq!(error["statusCode"], 422);
            assert!(error["message"].as_str().unwrap().contains(expected), "{error}");
        }
    }
}
