//! Mail to the bounce address of a list.
#![no_main]

use ppsw_fuzz::{MESSAGE, generate, without_recursion};
use ppsw_list_rules::failed_members;

/// The beginning of a report, which the fuzzer would rarely find by itself.
const REPORT: &[u8] = b"Content-Type: multipart/report; boundary=b\r\n\r\n\
                        --b\r\nContent-Type: message/delivery-status\r\n\r\n";

libfuzzer_sys::fuzz_target!(|data: &[u8]| {
    let text = generate(data, MESSAGE);
    without_recursion(|| {
        for content in [[REPORT, &text].concat(), text] {
            assert!(failed_members("", &content).len() <= 100, "a bounce names too many members");
            let named = failed_members("anna=x.example", &content[..content.len() / 2]);
            assert!(
                named.iter().all(|one| one == "anna@x.example"),
                "a bounce names somebody else"
            );
        }
    });
});
