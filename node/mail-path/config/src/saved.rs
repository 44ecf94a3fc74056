//! Tests files as people save them, with other encodings, line ends or quotation marks. Each must
//! give the same result as the clean file, or an error that names the cause.
#![allow(clippy::disallowed_methods, reason = "files of the test")]

use std::{fmt::Write as _, path::Path};

use Expected::{Error, Same};
use ppsw_policy::{self as policy, dns::FixedDns, route};

use crate::NodeConfig;

/// The path and content of one clean file of each kind.
const FILES: [(&str, &str); 7] = [
    (
        "domains/d.example/aliases",
        "postmaster: anna@box.example\n# Büro\nsean.o'brien: anna@box.example, ben@box.example # both\n\
         büro: ben@box.example\nlist: p@lists.example\n",
    ),
    ("lists/p/members", "anna@box.example\n# Büro\nsean.o'brien@box.example\n"),
    ("tables/stores", "box.example store.example\n# Büro\nbücher.example store.example\n"),
    ("tables/inside", "10.0.0.0/8 wide\n# Büro\n2001:db8::/32 six\n"),
    (
        "tables/addrparams",
        "192.0.2.1 name=mx.example acl=mx msgsizelim=25M\n# Büro\n192.0.2.9 benice=yes\n",
    ),
    (
        "policy.kdl",
        "// Büro\nqualify_domain \"box.example\"\nhosts \"inside\" { table \"inside\"; }\n\
         acl \"mx\" {\n    rcpt {\n        accept hosts=\"+inside\" message=\"It's good\"\n    }\n}\n\
         routers {\n    redirect \"aliases\" domains=\"d.example e.example\" \\\n        \
         to=\"{table:domains/{domain}/aliases:{local_part}}\"\n    \
         redirect \"members\" domains=\"lists.example\" to-lines=\"lists/{local_part}/members\"\n    \
         manualroute \"stores\" route=\"{table:stores:{domain}}\" transport=\"smtp\"\n}\n\
         transports {\n    smtp \"smtp\" port=25\n}\n",
    ),
    (
        "ppswd.toml",
        "# Büro\nname = \"ppsw-1.example\"\ndata = \"data\"\nlog = 'log'\nconfig = \"config\"\n\
         certificates = \"certs\"\ncontrol = \"127.10.1.9:2590\"\nhttp = \"127.10.1.9:2580\"\n",
    ),
];

/// Expected result of a changed file.
#[derive(Clone, Copy)]
enum Expected {
    Same,
    /// Loading fails with one of these texts, unless the change does not affect the file.
    Error(&'static [&'static str]),
}

type Change = fn(&str) -> Vec<u8>;

/// The ways to change a file, each with its name and the expected result.
const CHANGES: [(&str, Change, Expected); 22] = [
    ("byte order mark", |text| format!("\u{feff}{text}").into_bytes(), Same),
    ("UTF-16, little endian", |text| utf16(&format!("\u{feff}{text}"), u16::to_le_bytes), Same),
    ("UTF-16, big endian", |text| utf16(&format!("\u{feff}{text}"), u16::to_be_bytes), Same),
    (
        "UTF-16 without its mark",
        |text| utf16(text, u16::to_le_bytes),
        Error(&["save the file as UTF-8"]),
    ),
    ("Latin-1", latin_1, Error(&["Windows-1252; save the file as UTF-8"])),
    ("line ends of Windows", |text| text.replace('\n', "\r\n").into_bytes(), Same),
    ("line ends of old Macs", |text| text.replace('\n', "\r").into_bytes(), Same),
    ("both", |text| text.replacen('\n', "\r", 1).replacen('\n', "\r\n", 1).into_bytes(), Same),
    ("no last line end", |text| text.trim_end().as_bytes().to_vec(), Same),
    ("empty lines", |text| text.replace("\\\n", "").replace('\n', "\n\n").into_bytes(), Same),
    (
        "blanks at the ends",
        |text| text.replace("\\\n", "").replace('\n', " \t \n").into_bytes(),
        Same,
    ),
    ("tabs", |text| text.replace(' ', "\t").into_bytes(), Same),
    ("two blanks", |text| text.replace(": ", ":  ").replace(" = ", "  =  ").into_bytes(), Same),
    ("blanks before colons", |text| text.replace(": ", " : ").into_bytes(), Same),
    ("a blank before the colon only", blank_before_colon, Same),
    ("non-breaking spaces", |text| text.replace(' ', "\u{a0}").into_bytes(), Error(&["U+00A0"])),
    (
        "indented",
        |text| text.lines().fold(String::new(), |all, line| all + "  " + line + "\n").into_bytes(),
        Error(&["begins with a space"]),
    ),
    (
        "typographic quotation marks",
        |text| text.replace(" \"", " “").replace("=\"", "=“").replace('"', "”").into_bytes(),
        Error(&["“", "”"]),
    ),
    (
        "typographic apostrophes",
        |text| text.replace('\'', "’").into_bytes(),
        Error(&["has ’ in it", "’ is not a valid quotation mark"]),
    ),
    ("invisible characters", |text| text.replace('\n', "\u{200b}\n").into_bytes(), Same),
    ("upper case", |text| text.to_uppercase().into_bytes(), Error(&["unknown"])),
    (
        "a domain as the DNS has it",
        |text| text.replace("bücher", "xn--bcher-kva").into_bytes(),
        Same,
    ),
];

fn utf16(text: &str, bytes: fn(u16) -> [u8; 2]) -> Vec<u8> {
    text.encode_utf16().flat_map(bytes).collect()
}

fn latin_1(text: &str) -> Vec<u8> {
    text.chars().map(|c| u8::try_from(u32::from(c)).unwrap()).collect()
}

/// Changes only colons that end a key, not those in addresses and times.
fn blank_before_colon(text: &str) -> Vec<u8> {
    text.replace(": ", " :").into_bytes()
}

/// Returns what a node makes of the files in a directory, or all errors that a push would report.
fn load_and_describe(dir: &Path) -> Result<String, String> {
    let node = NodeConfig::read(&dir.join("ppswd.toml")).map_err(|error| error.to_string())?;
    let config = dir.join("config");
    let configuration = ppsw_policy_dir::load(&config).map_err(|errors| {
        errors.iter().fold(String::new(), |all, error| format!("{all}{error}\n{error:?}\n"))
    })?;
    let faults = ppsw_policy_dir::faults(&config);
    if !faults.is_empty() {
        return Err(faults.iter().fold(String::new(), |all, fault| format!("{all}{fault}\n")));
    }
    let mut text = format!("{node:?}\n{:?}\n", configuration.options());
    for address in ["192.0.2.1", "192.0.2.2"] {
        let server = std::net::SocketAddr::new(address.parse().unwrap(), 25);
        let ends = policy::Connection::new(server, server, policy::Service::Smtp).ends();
        let _ = writeln!(text, "{:?}", configuration.personality_of(ends));
    }
    for address in ["10.1.2.3", "2001:db8::1", "192.0.2.1"] {
        // The value is free text, so compare only whether there is one.
        let net = configuration.tables().get_net("inside", address.parse().unwrap());
        let _ = writeln!(text, "{address}: {}", net.is_some());
    }
    let dns = FixedDns::default().with_address("store.example", "192.0.2.7".parse().unwrap());
    for local in ["postmaster", "sean.o'brien", "büro", "list", "nobody"] {
        let address = format!("{local}@d.example");
        let context = route::MessageContext::default();
        let targets = route::route(configuration.routes(), &dns, &context, &address);
        for target in futures::executor::block_on(targets) {
            let _ = writeln!(text, "{address}: {} {:?}", target.address, target.result);
        }
    }
    let bücher = configuration.tables().get("stores", "xn--bcher-kva.example");
    let _ = writeln!(text, "{bücher:?}");
    // Local parts are sent as they were written, so ignore their case here.
    Ok(text.to_lowercase())
}

fn write(dir: &Path, path: &str, content: &[u8]) {
    let path = if path == "ppswd.toml" { dir.join(path) } else { dir.join("config").join(path) };
    std::fs::create_dir_all(path.parent().unwrap()).unwrap();
    std::fs::write(path, content).unwrap();
}

#[test]
#[ignore = "slow"]
fn files_are_read_as_people_save_them() {
    let dir = tempfile::tempdir().unwrap();
    for (path, clean) in FILES {
        write(dir.path(), path, clean.as_bytes());
    }
    let expected = load_and_describe(dir.path()).unwrap();
    assert!(expected.contains("anna@box.example deliver"), "{expected}");
    let mut failures = String::new();
    for (path, clean) in FILES {
        for (name, change, wanted) in CHANGES {
            let changed = change(clean);
            write(dir.path(), path, &changed);
            let verdict = match (load_and_describe(dir.path()), wanted) {
                (Ok(found), _) if found == expected => Ok(()),
                (Ok(found), _) => Err(format!("something else: {found}\nexpected: {expected}")),
                (Err(error), Error(texts)) if texts.iter().any(|text| error.contains(text)) => {
                    Ok(())
                }
                (Err(error), _) => Err(error),
            };
            if let Err(why) = verdict {
                let _ = writeln!(failures, "== {path}, {name}: {why}");
            }
        }
        write(dir.path(), path, clean.as_bytes());
    }
    assert!(failures.is_empty(), "{failures}");
}
