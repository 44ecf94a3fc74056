//! Compares the file names that [`MimeScan`] finds with those that Python's `email` finds, in generated
//! messages whose names and boundaries are folded, split and encoded.

#![allow(clippy::disallowed_methods, reason = "tests use the machine as it is")]

use std::process::Command;

use base64::{Engine as _, prelude::BASE64_STANDARD};

use super::{MimeScan, header_and_body};

const SCRIPT: &str = include_str!("mime_peer.py");

#[test]
fn names_are_those_that_python_finds() {
    let setting =
        |name: &str, default: &str| std::env::var(name).unwrap_or_else(|_| default.to_owned());
    let seed = setting("PPSW_MIME_SEED", "0");
    let count = setting("PPSW_MIME_MESSAGES", "1000");
    let output = Command::new("python3").args(["-c", SCRIPT, &seed, &count]).output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let lines = String::from_utf8(output.stdout).unwrap();
    let mut compared = 0;
    for line in lines.lines() {
        let mut words = line.split(' ').map(|word| BASE64_STANDARD.decode(word).unwrap());
        let message = words.next().unwrap();
        let (header, body) = header_and_body(&message);
        let mut scan = MimeScan::new(header);
        scan.add(body);
        let parts = scan.finish();
        let text = String::from_utf8_lossy(&message);
        assert_eq!(parts.fault, None, "{text}");
        let ours: Vec<&String> = parts.list.iter().flat_map(|part| &part.names).collect();
        for name in words.map(|name| String::from_utf8(name).unwrap().to_lowercase()) {
            assert!(ours.contains(&&name), "{name:?} is not among {ours:?} in\n{text}");
            compared += 1;
        }
    }
    assert!(compared >= count.parse().unwrap(), "only {compared} names were compared");
}
