//! Turns the output of a source's command into the content of its table.

use ppsw_config::TableSourceConfig;
use ppsw_policy::{Configuration, tables::line};

use super::{error::OutputError, ldif, sift, skipped::Skipped, templates};

/// Returns the path of a source's table.
pub(super) fn path(source: &TableSourceConfig) -> String {
    if source.table.contains('/') {
        source.table.clone()
    } else {
        format!("tables/{}", source.table)
    }
}

/// Returns the new content and the rows that were left out of it. The content is empty only if the
/// source has `allow_empty`.
///
/// # Errors
/// The output cannot be used as a whole.
pub(super) fn from_output(
    source: &TableSourceConfig,
    output: &[u8],
    configuration: &Configuration,
) -> Result<(String, Skipped), OutputError> {
    let output = String::from_utf8_lossy(output);
    let (text, mut skipped) = match (&source.entries, &source.ldif_key) {
        (Some(entries), _) => templates::table(&output, entries, source.key_domains.as_deref())?,
        (None, Some(key)) => ldif::table(&output, key, source.ldif_value.as_deref())?,
        (None, None) => (output.to_string(), Skipped::default()),
    };

    let content = sift::usable(configuration, &path(source), &text, &mut skipped)?;
    if rows(&content).next().is_some() {
        if skipped.count == 0 {
            check_some_key_stays(source, &content, configuration)?;
        }
        return Ok((content, skipped));
    }

    // No row is left. That empties the table only if the command has really found nothing.
    if skipped.count > 0 {
        return Err(OutputError::NoUsableRows(skipped));
    }
    if !source.allow_empty {
        return Err(OutputError::Empty);
    }
    if !rows(&output).all(is_ldap_framing) {
        return Err(OutputError::OnlyOtherText);
    }
    Ok((String::new(), skipped))
}

/// Without `-LLL`, ldapsearch prints these lines even if it finds nothing.
fn is_ldap_framing(row: &str) -> bool {
    ["version:", "search:", "result:"].iter().any(|prefix| row.starts_with(prefix))
}

fn rows(text: &str) -> impl Iterator<Item = &str> {
    text.lines().map(str::trim).filter(|line| !line.is_empty() && !line.starts_with('#'))
}

/// Refuses an output that has fewer rows than the active table and none of its keys, such as an
/// error message. The cluster limits how much a change may remove, but that would not protect a
/// small table.
fn check_some_key_stays(
    source: &TableSourceConfig,
    content: &str,
    configuration: &Configuration,
) -> Result<(), OutputError> {
    let tables = configuration.tables();
    let name = source.table.strip_prefix("tables/").unwrap_or(&source.table);
    let present = tables.entries(name).count();
    let mut keys = rows(content).map(|row| line::split(row).0);
    if rows(content).count() < present && !keys.any(|key| tables.get(name, key).is_some()) {
        return Err(OutputError::NoKeyStays { present, table: name.to_owned() });
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use ppsw_policy::{POLICY, tables::Tables};

    use super::*;

    const RULES: &str = r#"
        acl "local" { rcpt { check sender-access="access"; accept } }
        routers { redirect "virtual" to="{table:virtual:{local_part}}" }"#;

    const ACTIVE: [(&str, &str); 5] = [
        (POLICY, RULES),
        ("tables/virtual", "kept old@x.example\ngone old@x.example\n"),
        ("tables/access", "kept REJECT\ngone REJECT\n"),
        ("lists/staff/members", "gone@x.example\n"),
        ("users/passwd", "carl $6$a$b\n"),
    ];

    const ROWS: &str = "entries = ['{1} {2}']";
    const LDIF: &str = "ldif_key = 'uid'\nldif_value = 'mail'";
    const LDIF_ENTRIES: &str = "entries = ['{uid} {mail}']";

    /// Returns the sorted entries of the new table, and the number of skipped rows.
    fn load(table: &str, settings: &str, output: &[u8]) -> Result<(String, usize), OutputError> {
        let settings = format!("table = '{table}'\ncommand = []\nevery = '1m'\n{settings}");
        let source: TableSourceConfig = toml::from_str(&settings).unwrap();
        let files = ACTIVE.map(|(path, text)| (path.to_owned(), text.as_bytes().to_vec()));
        let configuration = Configuration::from_files(&files.into()).unwrap();
        let (content, skipped) = from_output(&source, output, &configuration)?;
        let tables = Tables::from_files(&[(path(&source), content.into_bytes())].into()).unwrap();
        let entries = tables.entries(table).map(|(key, value, _)| format!("{key}={value}"));
        let mut entries: Vec<String> = entries.collect();
        entries.extend_from_slice(tables.lines(table).unwrap_or_default());
        entries.sort();
        Ok((entries.join(" "), skipped.count))
    }

    #[test]
    fn bad_row_affects_only_its_own_key() {
        let long = format!("KEY {}@x.example", "a".repeat(200_000));
        let cases: [(&str, &[u8]); 11] = [
            ("", b"KEY a@x.example."),
            ("", b"KEY j\xf6rg@x.example"),
            ("", b"KEY a@x.example\rroot b@x.example"),
            ("", b"KEY a@x.example,\n  b@x.example."),
            ("", long.as_bytes()),
            (ROWS, b"KEY\ta@x.example."),
            (ROWS, b"KEY\ta\\n@x.example"),
            (ROWS, b"KEY"),
            (LDIF, b"dn: a\nuid: KEY\nmail:: //4="),
            (LDIF, b"dn: a\nuid: KEY\nmail;range=0-1499: a@x.example"),
            (LDIF_ENTRIES, b"dn: a\nuid: KEY\nmail;range=0-1499: a@x.example"),
        ];
        for (settings, row) in cases {
            let good: &[u8] = match settings {
                LDIF | LDIF_ENTRIES => b"\n\ndn: b\nuid: new\nmail: new@x.example\n",
                _ => b"\nnew\tnew@x.example\n",
            };
            let at = row.windows(3).position(|it| it == b"KEY").unwrap();
            for (key, expected) in
                [("Kept", "kept=old@x.example new=new@x.example"), ("typo", "new=new@x.example")]
            {
                let output = [&row[..at], key.as_bytes(), &row[at + 3..], good].concat();
                let (entries, skipped) = load("virtual", settings, &output).unwrap();
                let shown = row[..row.len().min(60)].escape_ascii();
                assert_eq!((&*entries.to_lowercase(), skipped), (expected, 1), "{shown}");
            }
        }
    }

    #[test]
    fn withdrawn_value_goes_although_its_record_has_a_bad_key() {
        let output = b"dn: a\nuid: gone\nuid:: //4=\n\ndn: b\nuid: new\nmail: a@x\n";
        for settings in [LDIF, LDIF_ENTRIES] {
            assert_eq!(load("virtual", settings, output), Ok(("new=a@x".to_owned(), 1)));
        }
    }

    #[test]
    fn other_kinds_of_tables_lose_only_their_bad_rows() {
        let access = load("access", "", b"kept REJETC now\nnew REJECT\n");
        assert_eq!(access, Ok(("kept=REJECT new=REJECT".to_owned(), 1)));
        let networks = load("networks", "", b"10.0.0.1/8\n10.0.0.0/33\n192.0.2.0/24\n");
        assert_eq!(networks, Ok(("192.0.2.0/24=".to_owned(), 2)));
        let members = load("lists/staff/members", "", b"a@x.example;b@x\nc@x.example\n");
        assert_eq!(members, Ok(("c@x.example".to_owned(), 1)));
    }

    #[test]
    fn repeated_key_keeps_its_old_entry_or_else_its_first() {
        let output = b"kept a@x\nKEPT b@x\nnew a@x\nnew b@x\ngone c@x\ngone c@x\n";
        let (entries, skipped) = load("virtual", "", output).unwrap();
        assert_eq!((&*entries.to_lowercase(), skipped), ("gone=c@x kept=old@x.example new=a@x", 2));
    }

    #[test]
    fn bad_row_does_not_keep_a_password_alive() {
        let loaded = load("users/passwd", "", b"carl * # gek\xfcndigt\n");
        assert_eq!(loaded, Ok(("carl=*".to_owned(), 1)));
    }

    #[test]
    fn error_message_neither_replaces_nor_empties_a_table() {
        assert!(
            load("virtual", "", b"Error: timeout\n")
                .unwrap_err()
                .to_string()
                .contains("present keys")
        );
        for (settings, output) in [(LDIF, "ldap_bind: no server\n"), (ROWS, "kept\t\\N\n")] {
            let settings = format!("allow_empty = true\n{settings}");
            let why = load("virtual", &settings, output.as_bytes()).unwrap_err().to_string();
            assert!(why.contains("other text"), "{why}");
        }
    }

    #[test]
    #[ignore = "slow"]
    fn many_bad_rows_are_found_up_to_a_limit() {
        let output = |count| {
            let bad = (0..count).map(|number| format!("k{number} a@x.example.\n"));
            bad.chain(["new a@x\n".to_owned()]).collect::<String>()
        };
        assert_eq!(load("virtual", "", output(500).as_bytes()), Ok(("new=a@x".to_owned(), 500)));
        assert!(
            load("virtual", "", output(10_001).as_bytes())
                .unwrap_err()
                .to_string()
                .contains("query")
        );
    }

    #[test]
    fn table_becomes_empty_only_if_that_is_allowed_and_meant() {
        for output in [&b""[..], b"# no rows\n"] {
            assert!(load("virtual", "", output).unwrap_err().to_string().contains("allow_empty"));
            assert_eq!(load("virtual", "allow_empty = true", output), Ok((String::new(), 0)));
        }
        for (entry, output, expected) in [
            ("{1} {3}", "a\tb@x\n", "column 3"),
            ("{0} {1}", "a\tb@x\n", "column 0"),
            ("{1 {2}", "a\tb@x\n", "expected fields"),
            ("{uid} {email}", "dn: a\nuid: a\nmail: b@x\n", "email, found only dn, mail, uid"),
        ] {
            let settings = format!("allow_empty = true\nentries = ['{entry}']");
            let why = load("virtual", &settings, output.as_bytes()).unwrap_err().to_string();
            assert!(why.contains(expected), "{why}");
        }
    }
}
