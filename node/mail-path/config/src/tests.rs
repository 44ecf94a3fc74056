//! Tests with `ppswd.toml` as people write it.

use super::*;

const GOOD: &str = r#"
name = "ppsw-1.example"
data = "data"
log = "log"
config = "../config"
certificates = "../certs"
control = "127.10.1.9:2590"
http = "127.10.1.9:2580"
[[listener]]
service = "smtp"
address = "127.10.1.1:2525"
"#;

#[test]
fn misspelt_setting_is_reported_with_its_line() {
    let error = toml::from_str::<NodeConfig>(&GOOD.replace("http =", "htp =")).unwrap_err();
    let text = error.to_string();
    assert!(text.contains("line 8") && text.contains("htp"), "{text}");
}

#[test]
fn retry_rules_are_validated() {
    let with = |rule: &str| toml::from_str::<NodeConfig>(&format!("retry = \"{rule}\"\n{GOOD}"));
    let config = with("F,1h,2s").unwrap();
    let wait = config.retry.unwrap().next(Duration::ZERO);
    assert_eq!(wait, Some(Duration::from_secs(2)));
    assert_eq!(config.drain_notice, Duration::from_secs(3));
    assert_eq!(config.takeover_grace, ppsw_spool::limits::TAKEOVER_GRACE);
    assert!(with("F,1h").is_err());
}

#[test]
fn scrub_is_disabled_only_by_zero() {
    let parsed = |line: &str| {
        let text = GOOD.replace("[[listener]]", &format!("{line}\n[[listener]]"));
        toml::from_str::<NodeConfig>(&text)
    };
    assert_eq!(parsed("").unwrap().scrub_period(), Some(ppsw_spool::limits::SCRUB_PERIOD));
    let daily = parsed("scrub_period = \"1day\"").unwrap();
    assert_eq!(daily.scrub_period(), Some(Duration::from_secs(86_400)));
    assert_eq!(parsed("scrub_period = \"0s\"").unwrap().scrub_period(), None);
    assert_eq!(parsed("scrub_period = \"0\"").unwrap().scrub_period(), None);
    let often = parsed("scrub_period = \"1s\"").unwrap().check().unwrap_err().to_string();
    assert!(often.contains("1s") && often.contains("disable"), "{often}");
    let text = parsed("scrub_period = \"weekly\"").unwrap_err().to_string();
    assert!(text.contains("weekly") && text.contains("7days"), "{text}");
}

#[test]
fn sizes_accept_suffixes() {
    let with = |value: &str| {
        let text = format!("check_spool_space = {value}\n{GOOD}");
        toml::from_str::<NodeConfig>(&text).map(|config| config.check_spool_space)
    };
    assert_eq!(with("\"1000M\"").unwrap(), 1_048_576_000);
    assert_eq!(with("\"3G\"").unwrap(), 3 << 30);
    assert_eq!(with("\"0\"").unwrap(), 0);
    assert_eq!(with("123456").unwrap(), 123_456);
    for bad in [
        "\"1000MB\"",
        "\"MM\"",
        "\"1MM\"",
        "\"\"",
        "\"-1\"",
        "-1",
        "\"99999999999999999999\"",
        "\"99999999999G\"",
    ] {
        assert!(with(bad).is_err(), "{bad}");
    }
    let default: NodeConfig = toml::from_str(GOOD).unwrap();
    assert_eq!((default.check_spool_space, default.check_spool_inodes), (1000 << 20, 1000));
}

#[test]
fn log_limit_is_optional_and_has_a_minimum() {
    let with = |line: &str| toml::from_str::<NodeConfig>(&format!("{line}\n{GOOD}")).unwrap();
    assert_eq!(with("").log_max_bytes, None);
    assert_eq!(with("log_max_bytes = \"4G\"").log_max_bytes, Some(4 << 30));
    with("log_max_bytes = 1048576").check().unwrap();
    let error = with("log_max_bytes = 4096").check().unwrap_err().to_string();
    assert!(error.contains("log_max_bytes = 4096: expected at least 1048576"), "{error}");
}

#[test]
fn log_on_standard_output_is_optional_and_has_two_formats() {
    let with = |line: &str| toml::from_str::<NodeConfig>(&format!("{line}\n{GOOD}"));
    assert_eq!(with("").unwrap().log_stdout, None);
    assert_eq!(with("log_stdout = \"text\"").unwrap().log_stdout, Some(LogFormat::Text));
    let error = with("log_stdout = \"yes\"").unwrap_err().to_string();
    assert!(error.contains("expected `text` or `json`"), "{error}");
}

#[test]
fn threads_are_limited() {
    let with = |line: &str| toml::from_str::<NodeConfig>(&format!("{line}\n{GOOD}")).unwrap();
    for (line, threads) in [("", None), ("threads = 1", Some(1)), ("threads = 1024", Some(1024))] {
        let config = with(line);
        assert_eq!(config.threads, threads);
        config.check().unwrap();
    }
    for line in ["threads = 0", "threads = 1025"] {
        let error = with(line).check().unwrap_err().to_string();
        assert!(error.contains(line) && error.contains("1 to 1024"), "{error}");
    }
}

#[test]
fn duplicate_address_is_refused() {
    let config: NodeConfig = toml::from_str(&GOOD.replace("2580", "2590")).unwrap();
    assert!(config.check().unwrap_err().to_string().contains("used twice"));
}

#[test]
fn sites_are_names_and_a_witness_has_its_own() {
    let with = |lines: &str| toml::from_str::<NodeConfig>(&format!("{lines}\n{GOOD}"));
    let site = |lines: &str| with(lines).unwrap().location().site;
    assert_eq!(site(""), "");
    assert_eq!(site("site = \"West-1\""), "west-1");
    assert_eq!(site("witness = true"), "witness");
    assert_eq!(site("witness = true\nsite = \"c\""), "c");
    for bad in ["", "a b", &"a".repeat(64)] {
        let text = with(&format!("site = {bad:?}")).unwrap_err().to_string();
        assert!(text.contains("line 1") && text.contains("expected a site"), "{text}");
    }
    let witness = with("witness = true").unwrap();
    assert!(witness.open_listeners().is_empty() && witness.unused_listeners().is_some());
}

#[test]
fn peers_are_names_or_addresses_with_an_optional_port() {
    for (text, expected) in [
        ("192.0.2.2:7", "192.0.2.2:7"),
        ("192.0.2.2", "192.0.2.2:2590"),
        ("2001:db8::2", "[2001:db8::2]:2590"),
        ("[2001:db8::2]", "[2001:db8::2]:2590"),
        ("mail_ppsw_2", "mail_ppsw_2:2590"),
        ("ppsw-2.example.org.:7", "ppsw-2.example.org.:7"),
    ] {
        assert_eq!(parse_peer(text).unwrap(), expected);
    }
    for wrong in ["", "192.0.2:2590", "192.0.2.256", "ppsw-2:", "ppsw-2:65536", "https://a", "a b"]
    {
        assert!(parse_peer(wrong).unwrap_err().starts_with("expected a peer"), "{wrong}");
    }
}
