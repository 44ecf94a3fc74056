//! Turns the few bytes of a fuzzer into long texts with deep nesting and very many parts.

pub mod dns;

use std::{panic::resume_unwind, thread};

/// Longest text. Code that is linear reads it in a small fraction of the time that a run may take, even on a busy machine.
const TEXT_BYTES_MAX: usize = 128 << 10;

/// Far less than a thread of a node has, so that a few thousand levels of recursion overflow it.
const STACK_BYTES: usize = 256 << 10;

/// Pieces of messages.
pub const MESSAGE: &[&str] = &[
    "\r\n",
    "\r\n\r\n",
    "\r\n ",
    "Content-Type: message/rfc822\r\n\r\n",
    "Content-Type: multipart/mixed; boundary=#\r\n\r\n--#\r\n",
    "Content-Type: multipart/report; boundary=b\r\n\r\n--b\r\n",
    "\r\n--b\r\n",
    "\r\n--b\r\n\r\npart #",
    "\r\n--b--\r\n",
    "Content-Type: text/html",
    "Content-Type: text/plain",
    "Content-Type: multipart/signed",
    "Content-Type: message/delivery-status\r\n\r\n",
    "Content-Disposition: attachment",
    "Content-Transfer-Encoding: base64\r\n",
    "Content-Transfer-Encoding: quoted-printable\r\n",
    "; charset=utf-16",
    "; charset=utf-7",
    "; charset=iso-8859-1",
    "; name*#*=utf-8'en'%C3%A4",
    "; p#=\"",
    "Final-Recipient: rfc822; m#@x.example\r\n",
    "Action: failed\r\n",
    "Status: 4.0.0\r\n",
    "From: ",
    "To: ",
    "Bcc: ",
    "Resent-To: ",
    "Subject: ",
    "X-Loop: ",
    "X-Field-#: x\r\n",
    "m#@x.example, ",
    "Name <anna@x.example>",
    "group#:",
    "(",
    ")",
    "=?utf-8?q?",
    "=?utf-7?b?",
    "?=",
    "=C3",
    "=0D=0A",
    "ä",
    "<p>",
    "<style>",
    "<!--",
    "&auml;",
];

/// Reads `data` as instructions for a text. ASCII stands for itself, and most other bytes for one of `chunks`. A few repeat the
/// text since the last mark up to 8,192 times, with the number of the repetition for each `#`.
#[must_use]
pub fn generate(data: &[u8], chunks: &[&str]) -> Vec<u8> {
    let (mut text, mut mark, mut data) = (Vec::new(), 0, data.iter());
    while let Some(&byte) = data.next().filter(|_| text.len() < TEXT_BYTES_MAX) {
        match byte {
            0..0x80 => text.push(byte),
            0x80..0xe8 => text.extend(chunks[usize::from(byte - 0x80) % chunks.len()].bytes()),
            0xe8..0xf8 => mark = text.len(),
            0xf8..0xff => {
                let repeated = text.split_off(mark);
                let between: Vec<&[u8]> = repeated.split(|byte| *byte == b'#').collect();
                let times = if repeated.is_empty() { 0 } else { 2 << (2 * (byte - 0xf8)) };
                for number in 0..times {
                    if text.len() >= TEXT_BYTES_MAX {
                        break;
                    }
                    text.extend(between.join(number.to_string().as_bytes()));
                }
                mark = text.len();
            }
            0xff => text.extend(data.next()),
        }
    }
    text.truncate(TEXT_BYTES_MAX);
    text
}

/// Runs a check with a small stack.
pub fn without_recursion(check: impl FnOnce() + Send) {
    with_stack(STACK_BYTES, check);
}

/// Runs a check with a stack of this size.
pub fn with_stack(bytes: usize, check: impl FnOnce() + Send) {
    thread::scope(|scope| {
        let thread = thread::Builder::new().stack_size(bytes).spawn_scoped(scope, check);
        thread.expect("a thread starts").join().unwrap_or_else(|panic| resume_unwind(panic));
    });
}
