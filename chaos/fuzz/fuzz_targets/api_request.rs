//! The JSON with which applications send mail.
#![no_main]

use ppsw_applications::read_letters;
use ppsw_base::UnixMs;
use ppsw_fuzz::generate;
use ppsw_mail::message::{field_values, header_and_body};

const PIECES: &[&str] = &[
    r#","cc":["b#@x.example"]"#,
    r#","bcc":"\"B\" <c#@x.example>""#,
    r#","reply_to":""#,
    r#","text":""#,
    r#","html":""#,
    r#","headers":{"X-#":""#,
    r#","tags":[{"name":"n#","value":""#,
    r#","attachments":[{"filename":"a.eml","content":"QQ==","content_type":""#,
    r#","attachments":[{"content":{"type":"Buffer","data":[1,2]},"filename":""#,
    r#"","content_id":""#,
    "\"",
    "\"}",
    "\"}]",
    "[",
    "<d#@x.example>",
    r"\r\n",
    r"\u2028",
    "Bcc: e@x.example",
    "=?utf-8?q?a=0D=0A?=",
    "message/rfc822",
    "ä",
];

libfuzzer_sys::fuzz_target!(|data: &[u8]| {
    let _ = read_letters(data, true, None, UnixMs(0));

    let start = br#"{"from":"a@x.example","to":"b@x.example","subject":"s""#;
    let body = [start, &generate(data, PIECES)[..], b"}"].concat();
    let Ok(read) = read_letters(&body, false, Some("key".to_owned()), UnixMs(0)) else { return };
    for letter in read.letters {
        let (header, _) = header_and_body(&letter.content);
        for (name, count) in
            [("From", 1), ("To", 1), ("Subject", 1), ("Content-Type", 1), ("Bcc", 0)]
        {
            assert_eq!(field_values(header, name).count(), count, "{name}");
        }
        assert!(letter.recipients.iter().all(|address| !address.contains(char::is_control)));
        for line in letter.content.split_inclusive(|byte| *byte == b'\n') {
            let text = line.strip_suffix(b"\r\n").expect("a complete line");
            assert!(text.len() <= 998 && !text.contains(&b'\r'));
        }
    }
});
