//! Turns the output of a source's command into the content of its table.

use ppsw_config::TableSourceConfig;
use ppsw_control::versions::removes_much;
use ppsw_policy::{
    Configuration,
    route::redirect::DEFER,
    tables::line::{self, Kind},
};
use ppsw_sys::command::Printed;

use super::{
    entries::{self, Entry, SEPARATOR},
    error::OutputError,
    ldif, printed,
    skipped::Skipped,
    templates,
    values::{self, Table},
};

/// The new content of a table.
pub(super) struct Content {
    pub(super) text: String,
    /// The values that were left out.
    pub(super) skipped: Skipped,
    /// Whether the cluster must skip its guard against losses, which refuses to empty any table.
    pub(super) force: bool,
}

/// Returns the path of a source's table.
pub(super) fn path(source: &TableSourceConfig) -> String {
    if source.table.contains('/') {
        source.table.clone()
    } else {
        format!("tables/{}", source.table)
    }
}

/// Returns the new content. It is empty if the command has found nothing. With `is_forced`, it may
/// lack any number of the present keys.
///
/// # Errors
/// The output cannot be used as a whole.
pub(super) fn from_output(
    source: &TableSourceConfig,
    printed: &Printed,
    configuration: &Configuration,
    is_forced: bool,
) -> Result<Content, OutputError> {
    let output = String::from_utf8_lossy(&printed.stdout);
    let (text, skipped) =
        table(source, output.trim_start_matches('\u{feff}'), configuration, is_forced)?;
    if !text.is_empty() {
        return Ok(Content { text, skipped, force: is_forced });
    }

    // A shell pipeline succeeds even if its query has failed, and only the error message shows it.
    if !printed.stderr.is_empty() && !source.allow_empty {
        return Err(OutputError::OnlyErrors(printed.stderr.clone()));
    }
    let name = source.table.strip_prefix("tables/").unwrap_or(&source.table);
    let present = configuration.tables().len(name) as u64;
    if !may_lose_all(source, name, present) && !is_forced {
        return Err(OutputError::Empty { present, table: name.to_owned() });
    }
    Ok(Content { text, skipped, force: true })
}

/// Whether a source may withdraw all the `present` entries of the table `name` at once.
fn may_lose_all(source: &TableSourceConfig, name: &str, present: u64) -> bool {
    // A site may lose its last alias or its last blocked sender, but hardly all of its users.
    let is_suspect = removes_much(present, present) || (present > 0 && name.starts_with("users/"));
    !is_suspect || source.allow_empty
}

/// Returns a content that makes the mail of a table wait, if `error` may mean that all its
/// recipients have been removed.
///
/// An output without a usable record may be true, or a fault of the query. In the first case the old
/// recipients must get no mail, and in the second an empty table would bounce it.
pub(super) fn deferring(
    source: &TableSourceConfig,
    configuration: &Configuration,
    error: &OutputError,
) -> Option<String> {
    let path = path(source);
    let (name, kind) = line::place(&path)?;
    let tables = configuration.tables();
    let lacks_attribute =
        matches!(error, OutputError::MissingAttribute { .. } | OutputError::MissingField { .. });
    let mut lines = Vec::new();
    if kind == Kind::List {
        let is_mistyped = matches!(error, OutputError::NoUsableRows(_));
        if !name.ends_with("/members") || !(lacks_attribute || is_mistyped) {
            return None;
        }
        // The members stay, so that their posts wait too, instead of being rejected.
        lines.extend(tables.lines(name)?.iter().filter(|line| *line != DEFER).cloned());
    } else {
        // In a map, a row with a bad value has a stand-in, and so is no error.
        let (sample, ..) = tables.entries(name).next()?;
        if !lacks_attribute || !configuration.has_recipients(&path, sample) {
            return None;
        }
        lines.extend(tables.entries(name).map(|(key, ..)| [key, DEFER].join(SEPARATOR)));
    }

    // An awaited table defers mail already, and would count as loaded after any change.
    let is_loaded = tables.awaited(name).is_none();
    if lines.is_empty() || !is_loaded || !may_lose_all(source, name, lines.len() as u64) {
        return None;
    }
    if kind == Kind::List {
        lines.push(DEFER.to_owned());
    }
    Some(lines.join("\n") + "\n")
}

/// Returns the text of the table, and the values that were left out.
fn table(
    source: &TableSourceConfig,
    output: &str,
    configuration: &Configuration,
    is_forced: bool,
) -> Result<(String, Skipped), OutputError> {
    let generated = match (&source.entries, &source.ldif_key) {
        (Some(entries), _) => {
            Some(templates::table(output, entries, source.key_domains.as_deref())?)
        }
        (None, Some(key)) => Some(ldif::table(output, key, source.ldif_value.as_deref())?),
        (None, None) => None,
    };
    let path = path(source);
    let Some((name, kind)) = line::place(&path) else { return patterns(output, generated) };

    let is_generated = generated.is_some();
    let table = Table { configuration, path: &path, name, kind };
    let (mut entries, mut skipped) = generated.unwrap_or_else(|| printed::table(output, table));
    let text = values::usable(table, &mut entries, &mut skipped)?;

    // The output may be an error message. The cluster limits how much a change may remove, but that
    // would not protect a small table.
    let tables = configuration.tables();
    if entries.iter().any(|entry| tables.get(name, &entry.key).is_some()) {
        return Ok((text, skipped));
    }
    if skipped.count > 0 && entries.iter().all(|entry| entry.is_stand_in) {
        return Err(OutputError::NoUsableRows(skipped));
    }
    let present = tables.entries(name).count();
    if !is_generated && !is_forced && (1..present).contains(&entries.len()) {
        return Err(OutputError::NoKeyStays { present, table: name.to_owned() });
    }
    Ok((text, skipped))
}

/// Returns the text of a pattern table. Each rule affects those after it, so none is left out.
fn patterns(
    output: &str,
    generated: Option<(Vec<Entry<'_>>, Skipped)>,
) -> Result<(String, Skipped), OutputError> {
    let (text, skipped) = match generated {
        Some((mut entries, skipped)) => {
            entries.retain(|entry| !entry.values.is_empty() || !entry.has_lost_values);
            // A colon would become part of the value.
            entries.iter_mut().for_each(|entry| entry.separator = " ");
            (entries::text(&entries), skipped)
        }
        None => (output.to_owned(), Skipped::default()),
    };
    if text.contains(char::REPLACEMENT_CHARACTER) {
        return Err(OutputError::NotUtf8);
    }
    if text.lines().map(str::trim).any(|line| !line.is_empty() && !line.starts_with('#')) {
        return Ok((text, skipped));
    }
    if skipped.count > 0 {
        return Err(OutputError::NoUsableRows(skipped));
    }
    Ok((String::new(), skipped))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use ppsw_policy::{POLICY, tables::Tables};

    use super::*;

    const RULES: &str = r#"
        acl "local" { rcpt { check sender-access="access"; accept } }
        routers {
            redirect "virtual" to="{table:virtual:{local_part}}"
            aliases "postfix" tables="postfix"
            redirect "copies" to="{table:copies:{local_part}}, archive@x.example"
            redirect "homes" to="{local_part}@{table:homes:{local_part}}"
            manualroute "routes" route="{table:routes:{domain}}" transport="smtp"
        }
        transports { smtp "smtp" }"#;

    const ACTIVE: [(&str, &str); 12] = [
        (POLICY, RULES),
        ("tables/virtual", "kept old@x.example\ngone old@x.example\n"),
        ("tables/access", "kept REJECT\ngone REJECT\n"),
        ("lists/staff/members", "gone@x.example\n"),
        ("lists/all/members", "a@x\nb@x\nc@x\nd@x\ne@x\n"),
        ("users/passwd", "carl $6$a$b\n"),
        ("tables/postfix", ""),
        ("tables/homes", ""),
        ("tables/routes", "kept old.example\n"),
        ("tables/copies", "kept old@x.example\n"),
        ("tables/plain", "kept old\n"),
        ("tables/large", "a\nb\nc\nd\ne\n"),
    ];

    const ROWS: &str = "entries = ['{1} {2}']";
    const LDIF: &str = "ldif_key = 'uid'\nldif_value = 'mail'";
    const LDIF_ENTRIES: &str = "entries = ['{uid} {mail}']";

    fn site(table: &str, settings: &str) -> (TableSourceConfig, Arc<Configuration>) {
        let settings = format!("table = '{table}'\ncommand = []\nevery = '1m'\n{settings}");
        let source: TableSourceConfig = toml::from_str(&settings).unwrap();
        let files = ACTIVE.map(|(path, text)| (path.to_owned(), text.as_bytes().to_vec()));
        (source, Configuration::from_files(&files.into()).unwrap())
    }

    fn content(table: &str, settings: &str, printed: &Printed) -> Result<Content, OutputError> {
        let (source, configuration) = site(table, settings);
        from_output(&source, printed, &configuration, false)
    }

    fn stdout(output: &[u8]) -> Printed {
        Printed { stdout: output.to_vec(), stderr: String::new() }
    }

    /// Returns the sorted entries of the new table, and the number of skipped values.
    fn load(table: &str, settings: &str, output: &[u8]) -> Result<(String, usize), OutputError> {
        let Content { text, skipped, .. } = content(table, settings, &stdout(output))?;
        let path = if table.contains('/') { table.to_owned() } else { format!("tables/{table}") };
        let tables = Tables::from_files(&[(path, text.into_bytes())].into()).unwrap();
        let entries = tables.values(table).map(|(key, value, _)| format!("{key}={value}"));
        let mut entries: Vec<String> = entries.collect();
        entries.extend_from_slice(tables.lines(table).unwrap_or_default());
        entries.sort();
        Ok((entries.join(" "), skipped.count))
    }

    #[test]
    fn bad_value_costs_only_itself() {
        let cases: [(&str, &[u8]); 7] = [
            ("", b"kept a@x, c@@x, b@x"),
            ("", b"kept a@x, j\xf6rg@x, b@x"),
            ("", b"kept a@x\nKEPT c@@x\nkept b@x\nkept a@x"),
            (ROWS, b"kept\ta@x\nkept\tc@@x\nkept\tb@x"),
            (ROWS, b"kept\ta@x,c@@x,b@x"),
            (ROWS, b"kept\ta@x # the boss\nkept\tb@x\nkept\t|/bin/sh"),
            (LDIF, b"dn: a\nuid: kept\nmail: a@x\nmail: c@@x\nmail: b@x"),
        ];
        for (settings, output) in cases {
            for table in ["virtual", "postfix", "domains/d.example/aliases"] {
                let loaded = load(table, settings, output);
                let shown = output.escape_ascii();
                assert_eq!(loaded, Ok(("kept=a@x, b@x".to_owned(), 1)), "{table}: {shown}");
            }
        }
        let members = load("lists/staff/members", "", b"a@x, c@@x\nb@x\n");
        assert_eq!(members, Ok(("a@x b@x".to_owned(), 1)));
    }

    #[test]
    fn line_breaks_and_stray_quotes_cost_no_good_member() {
        let cases: [(&str, &[u8], usize); 6] = [
            (ROWS, b"kept\ta@x,\"c@x,b@x", 1),
            (ROWS, b"kept\t\"c@x,a@x,b@x", 1),
            (ROWS, b"kept\ta@x,\\r\\nb@x\\n", 0),
            (ROWS, b"kept\ta@x\r,\\tb@x", 0),
            (ROWS, b"kept\ta@x,c@x\\nroot d@x,b@x", 1),
            (LDIF, b"dn: a\nuid: kept\nmail:: YUB4LA0KYkB4Cg==", 0),
        ];
        for (settings, output, skipped) in cases {
            for table in ["virtual", "postfix"] {
                let expected = Ok(("kept=a@x, b@x".to_owned(), skipped));
                assert_eq!(load(table, settings, output), expected, "{}", output.escape_ascii());
            }
        }
    }

    #[test]
    fn words_of_a_bad_value_do_not_become_recipients() {
        for (value, expected) in [
            ("Smith, John john@x", ":defer:"),
            ("|/usr/bin/filter -t root,bob", ":defer:"),
            ("a@x, Smith, John john@x", "a@x"),
            ("root, c@@x, bob", "root, bob"),
            ("root, |/usr/bin/vacation -a root", "root"),
        ] {
            let (entries, _) = load("virtual", "", format!("kept {value}").as_bytes()).unwrap();
            assert_eq!(entries, format!("kept={expected}"), "{value}");
        }
    }

    #[test]
    fn key_keeps_its_recipients_where_it_cannot_defer() {
        let loaded = load("copies", "", b"kept a@@x\nnew b@x\n");
        assert_eq!(loaded, Ok(("kept=old@x.example new=b@x".to_owned(), 1)));
    }

    #[test]
    fn new_key_with_a_bad_part_of_an_address_defers_its_mail() {
        let loaded = load("homes", "", b"good x.example\nnew bad..example\n");
        assert_eq!(loaded, Ok(("good=x.example new=:defer:".to_owned(), 1)));
    }

    #[test]
    fn new_key_with_a_bad_route_defers_its_mail() {
        let output = b"kept host:smtp\nnew host:smtp\ngood host:26\ntwice one\ntwice two\n";
        let expected = "good=host:26 kept=old.example new=:defer: twice=one";
        assert_eq!(load("routes", "", output), Ok((expected.to_owned(), 3)));
    }

    #[test]
    fn rows_are_not_joined_if_that_changes_their_meaning() {
        let deferred = Ok(("a=:defer: b=b@x".to_owned(), 1));
        assert_eq!(load("postfix", "", b"a :fail: left\na two@x\nb b@x\n"), deferred);
        let aliases = |rows: &str| load("domains/d.example/aliases", "", rows.as_bytes());
        assert_eq!(aliases("a: one@x # until=2030-01-31\na: two@x\nb: b@x\n"), deferred);
        let agreeing = aliases("a: one@x # until=2030-01-31\na: two@x # until=2030-01-31 guest\n");
        assert_eq!(agreeing, Ok(("a=one@x, two@x".to_owned(), 0)));
    }

    #[test]
    fn recipients_that_may_all_be_gone_get_no_mail() {
        let members = Some("gone@x.example\n:defer:\n");
        let aliases = Some("kept : :defer:\ngone : :defer:\n");
        let without_mail = "dn: a\nuid: kept\n";
        for (table, settings, output, expected) in [
            ("lists/staff/members", "", "new@@x\n", members),
            ("lists/staff/members", "ldif_key = 'mail'", without_mail, members),
            ("virtual", LDIF, without_mail, aliases),
            ("virtual", LDIF_ENTRIES, without_mail, aliases),
            // These outputs do not say that anybody has been removed.
            ("lists/staff/members", "ldif_key = 'mail'", "ldap_bind: no server\n", None),
            ("virtual", "", "Error: cannot connect (timeout)\n", None),
            // Not even an empty output would empty this list, and the map has no recipients.
            ("lists/all/members", "", "new@@x\n", None),
            ("plain", LDIF, without_mail, None),
        ] {
            let (source, site) = site(table, settings);
            let printed = stdout(output.as_bytes());
            let error = from_output(&source, &printed, &site, false).err().unwrap();
            let text = deferring(&source, &site, &error);
            assert_eq!(text.as_deref(), expected, "{table}: {output}");
            let faults = site.table_faults(&path(&source), text.unwrap_or_default().as_bytes());
            assert!(faults.is_empty(), "{faults:?}");
        }
    }

    #[test]
    fn query_without_rows_does_not_remove_the_last_users() {
        let why = load("users/passwd", "", b"").unwrap_err();
        assert_eq!(why, OutputError::Empty { present: 1, table: "users/passwd".to_owned() });
        assert_eq!(load("users/passwd", "allow_empty = true", b""), Ok((String::new(), 0)));
        assert_eq!(load("users/stores", "", b""), Ok((String::new(), 0)));
    }

    #[test]
    fn indented_line_continues_an_entry_only_after_a_comma() {
        let loaded = load("virtual", "", b"new a@x,\n c@@x,\n b@x\n d@x\n kept e@x\n");
        assert_eq!(loaded, Ok(("kept=:defer: new=a@x, b@x".to_owned(), 3)));
    }

    #[test]
    fn good_lines_stay_as_they_were_printed() {
        let output = "b\ta@x\na: Anna <a@x>, b@x  # until=2030-01-31\n";
        let content = content("domains/d.example/aliases", "", &stdout(output.as_bytes())).unwrap();
        assert_eq!((&*content.text, content.force), (output, false));
    }

    #[test]
    fn templates_fill_tables_of_networks_and_lists() {
        let rows = b"192.0.2.0/24\tREJECT\n2001:db8::/32\tREJECT\n10.0.0.1/8\tREJECT\n";
        let expected = "192.0.2.0/24=REJECT 2001:db8::/32=REJECT";
        assert_eq!(load("access", ROWS, rows), Ok((expected.to_owned(), 1)));
        let pattern = load("patterns/nets", ROWS, b"192.0.2.0/24\tREJECT\n");
        assert_eq!(pattern, Ok(("192.0.2.0/24=REJECT".to_owned(), 0)));
        let members = load("lists/staff/members", "entries = ['{1}']", b"b@x\na@x\n");
        assert_eq!(members, Ok(("a@x b@x".to_owned(), 0)));
    }

    #[test]
    fn key_without_a_usable_recipient_defers_its_mail() {
        let long = format!("KEY {}@x.example", "a".repeat(200_000));
        let cases: [(&str, &[u8]); 11] = [
            ("", b"KEY a@x.example."),
            ("", b"KEY j\xf6rg@x.example"),
            ("", b"KEY a@x.example\rroot b@x.example"),
            ("", b"KEY a@x.example. b@x.example"),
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
                [("Kept", "kept=:defer: new=new@x.example"), ("a", "a=:defer: new=new@x.example")]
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
        assert_eq!(load("plain", "", b"kept \xff\nother \xff\n"), Ok(("kept=old".to_owned(), 2)));
        let networks = load("networks", "", b"10.0.0.1/8\n10.0.0.0/33\n192.0.2.0/24\n");
        assert_eq!(networks, Ok(("192.0.2.0/24=".to_owned(), 2)));
        let members = load("lists/staff/members", "", b"a@x.example;b@x\nc@x.example\n");
        assert_eq!(members, Ok(("c@x.example".to_owned(), 1)));
    }

    #[test]
    fn repeated_key_keeps_its_old_value_or_else_its_first() {
        let output = b"kept a\nKEPT b\nnew a\nnew b\ngone c\ngone c\n";
        assert_eq!(load("plain", "", output), Ok(("gone=c kept=old new=a".to_owned(), 2)));
    }

    #[test]
    fn bad_row_does_not_keep_a_password_alive() {
        let loaded = load("users/passwd", "", b"carl gek\xfcndigt\n");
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
        for settings in [LDIF, LDIF_ENTRIES] {
            let settings = format!("allow_empty = true\n{settings}");
            let why = load("virtual", &settings, b"ldap_bind: no server\n").unwrap_err();
            assert_eq!(why, OutputError::OnlyOtherText);
        }
        let why = load("postfix", "", b"Error: cannot connect (timeout)\n").unwrap_err();
        assert!(matches!(why, OutputError::NoUsableRows(_)), "{why}");

        let complaint = Printed { stdout: Vec::new(), stderr: "cannot connect".to_owned() };
        let why = content("postfix", ROWS, &complaint).err().unwrap().to_string();
        assert!(why.contains("cannot connect"), "{why}");
        assert!(content("postfix", "allow_empty = true", &complaint).is_ok());
    }

    #[test]
    #[ignore = "slow"]
    fn many_bad_rows_are_found_up_to_a_limit() {
        let output = |count| {
            let bad = (0..count).map(|number| format!("k{number} a@x.example.\n"));
            bad.chain(["new a@x\n".to_owned()]).collect::<String>()
        };
        let (entries, skipped) = load("virtual", "", output(500).as_bytes()).unwrap();
        assert_eq!((entries.matches(":defer:").count(), skipped), (500, 500));
        assert!(
            load("virtual", "", output(10_001).as_bytes())
                .unwrap_err()
                .to_string()
                .contains("query")
        );
    }

    #[test]
    fn query_without_rows_empties_a_small_table() {
        for (settings, output) in [
            ("", &b""[..]),
            ("", b"# no rows\n"),
            (ROWS, b""),
            (ROWS, b"kept\t\\N\n"),
            ("entries = ['{1} {2}']\nkey_domains = ['x.example']", b"a@y.example\tb@x\n"),
            (LDIF, b"# extended LDIF\n\nsearch: 2\nresult: 0 Success\n"),
            (LDIF_ENTRIES, b""),
        ] {
            for table in ["virtual", "postfix", "lists/staff/members", "patterns/new"] {
                let content = content(table, settings, &stdout(output)).unwrap();
                assert_eq!((&*content.text, content.force), ("", true), "{table}: {settings}");
            }
            let why = load("large", settings, output).unwrap_err().to_string();
            assert!(why.contains("has 5") && why.contains("allow_empty"), "{why}");
            let allowed = format!("allow_empty = true\n{settings}");
            assert_eq!(load("large", &allowed, output), Ok((String::new(), 0)));
        }
    }

    #[test]
    fn wrong_template_does_not_empty_a_table() {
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
