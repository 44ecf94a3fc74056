//! Addresses and members, as managers upload them.
#![no_main]

use ppsw_fuzz::{generate, without_recursion};

const PIECES: &[&str] = &[
    "\r\n",
    "\n",
    ",",
    ";",
    "\t",
    "\"",
    "\"\"",
    "\u{feff}",
    "alias,targets,note,until\r\n",
    "a#,m#@x.example\r\n",
    "a#: m#@x.example\n",
    "a#@d.example",
    "m#@x.example ",
    "Name <m#@x.example>",
    "(",
    "<",
    "'=",
    " # until=",
    "2027-01-31",
    ":include:",
    "ä",
    "İ",
    "xn--",
    "Name,Email\r\n",
    "sep=;\n",
    "email m#@x.example\n",
    "BEGIN:VCARD\nEMAIL:",
    "31/03/2027",
    "PK\x03\x04",
    "PK\x01\x02",
    "PK\x05\x06",
];

libfuzzer_sys::fuzz_target!(|data: &[u8]| {
    let mut file = generate(data, PIECES);
    // Each row is checked several times, so longer files would leave time for few others.
    file.truncate(16 << 10);
    without_recursion(|| ppsw_web::fuzzing::upload(&file));
});
