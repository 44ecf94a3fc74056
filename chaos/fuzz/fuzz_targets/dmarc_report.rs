//! The DMARC reports that strangers send for our domains: as XML, compressed, and as a damaged archive.
#![no_main]

use std::io::Write as _;

use flate2::{Compression, write::GzEncoder};
use ppsw_documents::feedback::{aggregate, unpack};
use ppsw_fuzz::{generate, without_recursion};

const PIECES: &[&str] = &[
    "<?xml version=\"1.0\" encoding=\"UTF-8\"?>",
    "<!DOCTYPE feedback [<!ENTITY a \"&a;&a;\">]>",
    "<feedback><report_metadata><org_name>o</org_name><report_id>#</report_id></report_metadata>",
    "<policy_published><domain>x.example</domain></policy_published>",
    "<feedback>",
    "</feedback>",
    "<record><row>",
    "</row></record>",
    "<source_ip>192.0.2.1</source_ip>",
    "<count>",
    "</count>",
    "18446744073709551615",
    "<policy_evaluated><dkim>pass</dkim><spf>fail</spf></policy_evaluated>",
    "<record><auth_results><spf><domain>d#.example</domain></spf></auth_results></record>",
    "<a#>",
    "<n:a xmlns:n=\"n\" b#=\"\"/>",
    "<![CDATA[",
    "]]>",
    "<!--",
    "&a;",
    "&#x110000;",
    "\u{feff}",
    "ä",
    "PK\u{3}\u{4}",
    "PK\u{1}\u{2}",
    "PK\u{5}\u{6}",
];

libfuzzer_sys::fuzz_target!(|data: &[u8]| {
    let text = generate(data, PIECES);
    without_recursion(|| {
        read(&text);
        read(&compressed(&text));
        read(&[b"\x1f\x8b\x08", data].concat());
    });
});

fn read(file: &[u8]) {
    let Some(text) = unpack(file) else { return };
    let Some(report) = aggregate(&text) else { return };
    assert!(report.records.len() <= text.len() / "<record/>".len(), "records came from nowhere");
}

fn compressed(text: &[u8]) -> Vec<u8> {
    let mut encoder = GzEncoder::new(Vec::new(), Compression::none());
    encoder.write_all(text).expect("memory takes everything");
    encoder.finish().expect("memory takes everything")
}
