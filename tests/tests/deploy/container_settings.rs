//! Tests how `ppswd container` combines mounted files and variables.

use std::{fs, process::Command};

use ppsw_tests::process::program;
use toml::{Table, toml};

use super::{root, said, text};

const NODE: &str = "PPSW_NAME=ppsw-1.example.org PPSW_ADDRESS=192.0.2.1";

/// Runs the script `ppswd-settings` with the contents of files and with variables. An error is its message.
fn settings(files: &[&str], variables: &str) -> Result<Table, String> {
    let dir = tempfile::tempdir().unwrap();
    let mut paths = dir.path().join("absent.toml").display().to_string();
    for (index, content) in files.iter().enumerate() {
        let path = dir.path().join(format!("{index}.toml"));
        fs::write(&path, content).unwrap();
        paths = format!("{paths} {}", path.display());
    }
    let mut script = Command::new(root().join("deploy/container/ppswd-settings"));
    script.env("PATH", program("ppswd").parent().unwrap()).env("PPSW_SETTINGS", paths);
    script.envs(variables.split(' ').filter_map(|variable| variable.split_once('=')));
    let output = script.output().unwrap();
    if !output.status.success() {
        return Err(said(&output));
    }
    Ok(String::from_utf8(output.stdout).unwrap().parse().unwrap())
}

#[test]
fn variables_alone_describe_a_node() {
    let variables = format!("{NODE} PPSW_CONFIG=/policy PPSW_PROXY_FROM=192.0.2.101");
    let expected = toml! {
        name = "ppsw-1.example.org"
        data = "/var/lib/ppswd"
        log = "/var/lib/ppswd/mail-log"
        log_max_bytes = "4G"
        config = "/policy"
        certificates = "/etc/ppswd/certs"
        control = "192.0.2.1:2590"
        http = "192.0.2.1:2580"
        agent = "192.0.2.1:2570"
        listener = [
            { service = "smtp", address = "192.0.2.1:3525", proxy_from = ["192.0.2.101/32"] },
            { service = "submission", address = "192.0.2.1:3587", proxy_from = ["192.0.2.101/32"] },
            { service = "submissions", address = "192.0.2.1:3465", proxy_from = ["192.0.2.101/32"] },
        ]
    };
    assert_eq!(settings(&[], &variables).unwrap(), expected);
    let unlimited = settings(&[], &format!("{NODE} PPSW_LOG_MAX_BYTES=0")).unwrap();
    assert!(!unlimited.contains_key("log_max_bytes") && !unlimited.contains_key("listener"));
}

#[test]
fn ipv6_addresses_have_brackets_only_before_a_port() {
    for address in ["2001:db8::1", "[2001:db8::1]"] {
        let file = "[[source]]\naddress = \"${PPSW_ADDRESS}\"";
        let found = settings(&[file], &format!("PPSW_NAME=a PPSW_ADDRESS={address}")).unwrap();
        assert_eq!(found["control"].as_str(), Some("[2001:db8::1]:2590"));
        assert_eq!(found["source"][0]["address"].as_str(), Some("2001:db8::1"));
    }
}

#[test]
fn complete_file_needs_no_variables() {
    let file = text("deploy/debian/ppswd.toml");
    let mut found = settings(&[&file], "").unwrap();
    found.remove("log_max_bytes");
    let mut expected: Table = file.parse().unwrap();
    expected.remove("log_max_bytes");
    assert_eq!(found, expected);
}

#[test]
fn first_file_with_a_setting_decides_it() {
    let own = "dns = [\n  '192.0.2.53:53',\n]\n  \"name\"='own'\n[[listener]]\nservice = 'smtp'";
    let shared = "# ${PPSW_UNSET}\ndns = [\n  '192.0.2.54:53',\n]\nsite = '${PPSW_SITE}'\n\
                  [[listener]]\nservice = 'submission'\n\
                  [[table_source]]\ncommand = ['''\n# ${HOME}\n[listener]\n''']\n";
    let variables = format!("{NODE} PPSW_SITE=north PPSW_PROXY_FROM=192.0.2.101/32");
    let found = settings(&[own, shared], &variables).unwrap();
    let expected = toml! {
        name = "own"
        site = "north"
        dns = ["192.0.2.53:53"]
        control = "192.0.2.1:2590"
        listener = [{ service = "smtp" }]
        table_source = [{ command = ["# ${HOME}\n[listener]\n"] }]
    };
    for (name, value) in &expected {
        assert_eq!(&found[name], value, "{name}");
    }
}

#[test]
fn missing_and_wrong_variables_are_named() {
    for (file, variables, reason) in [
        ("", "PPSW_ADDRESS=192.0.2.1", "PPSW_NAME is not set"),
        ("threads = ${PPSW_THREADS}", NODE, "PPSW_THREADS is not set"),
        ("${PPSW_LINES}", NODE, "PPSW_LINES is not set"),
        ("site = north", NODE, "0.toml: TOML parse error at line 1"),
        ("", "PPSW_CONFIG=/${PPSW_SITE}", "PPSW_CONFIG: PPSW_SITE is not set"),
        ("site = '${PPSW_SITE}'", NODE, "PPSW_SITE is not set"),
        ("", "PPSW_LOG_STDOUT=true", "PPSW_LOG_STDOUT must be text or json"),
        ("", "PPSW_NAME=a PPSW_ADDRESS=::1 PPSW_PROXY_FROM=lb", "PPSW_PROXY_FROM must list"),
        ("", "PPSW_LOG_MAX_BYTES=1GB", "PPSW_LOG_MAX_BYTES must be a size"),
    ] {
        let error = settings(&[file], variables).unwrap_err();
        assert!(error.contains(reason), "{error}");
    }
}

#[test]
fn variables_stand_for_any_text_and_are_needed_only_where_they_count() {
    let own = "\u{feff}threads = ${PPSW_THREADS} # or ${PPSW_UNSET}\r\nsite = 'north'\r\n";
    let shared = "site = '${PPSW_UNSET}'\nthreads = ${PPSW_UNSET}\n# ${PPSW_LINES}\n";
    let variables = format!("{NODE} PPSW_THREADS=4 PPSW_LINES=\nwitness=true");
    let found = settings(&[own, shared], &variables).unwrap();
    assert_eq!(found["threads"].as_integer(), Some(4));
    assert_eq!(found["site"].as_str(), Some("north"));
    assert!(!found.contains_key("witness"));
}

#[test]
fn environment_can_replace_the_file() {
    let variables = "PPSW_NAME=a\"b PPSW_ADDRESS=localhost PPSW_PEER=ppsw-2,192.0.2.3:7 \
                     PPSW_LOG_STDOUT=json PPSW_TOML=threads=2\nsite='south'\nconfig='/a'";
    let found = settings(&["site = 'north'"], variables).unwrap();
    let expected = toml! {
        name = "a\"b"
        control = "127.0.0.1:2590"
        peers = ["ppsw-2:2590", "192.0.2.3:7"]
        log_stdout = "json"
        threads = 2
        site = "north"
        config = "/a"
    };
    for (name, value) in &expected {
        assert_eq!(&found[name], value, "{name}");
    }
}

#[test]
fn patterns_nested_variables_and_faulty_peers_are_accepted() {
    let dir = tempfile::tempdir().unwrap();
    for (name, content) in
        [("b.toml", "site='b'\nthreads=2"), ("a.toml", "site='a'"), (".c.toml", "x")]
    {
        fs::write(dir.path().join(name), content).unwrap();
    }
    let variables = format!(
        "{NODE} PPSW_SETTINGS={0}/*.toml\t{0}/a.toml/below PPSW_CONFIG=/policy/${{PPSW_NAME}} \
         PPSW_PROXY_FROM=${{PPSW_ADDRESS}}/32 PPSW_PEER=:2590,https://a,b PPSW_PEERS=c",
        dir.path().display()
    );
    let found = settings(&[], &variables).unwrap();
    let expected = toml! {
        site = "a"
        threads = 2
        config = "/policy/ppsw-1.example.org"
        peers = ["b:2590", "c:2590"]
    };
    for (name, value) in &expected {
        assert_eq!(&found[name], value, "{name}");
    }
    assert_eq!(found["listener"][0]["proxy_from"][0].as_str(), Some("192.0.2.1/32"));
}

#[test]
fn patterns_match_as_in_a_shell() {
    let dir = tempfile::tempdir().unwrap();
    fs::create_dir(dir.path().join("sub")).unwrap();
    for name in [".hidden.toml", "7.toml", "a.toml", "sub/b.toml", "x[.conf"] {
        fs::write(dir.path().join(name), format!("site = '{name}'")).unwrap();
    }
    for (pattern, first) in [
        ("*.toml", "7.toml"),
        (".*.toml", ".hidden.toml"),
        ("[[:alpha:]].toml", "a.toml"),
        ("[![:digit:]].toml", "a.toml"),
        ("a**.toml", "a.toml"),
        ("*/b.toml", "sub/b.toml"),
        ("x[.conf", "x[.conf"),
    ] {
        let variables = format!("{NODE} PPSW_SETTINGS={}/{pattern}", dir.path().display());
        let found = settings(&[], &variables).unwrap();
        assert_eq!(found.get("site").and_then(|site| site.as_str()), Some(first), "{pattern}");
    }
}
