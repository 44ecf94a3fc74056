//! Compares the tables that imported queries fill with the answers of Postfix for each key.

use std::{
    collections::BTreeSet,
    fs::{self, File},
    path::{Path, PathBuf},
    process::Command,
    time::UNIX_EPOCH,
};

use ppsw_tests::{
    cluster::{Cluster, PATIENCE},
    poll, postfix,
    process::Guard,
    wait_for,
};

use super::{LDAP, Slapd, imported::Postgres};

const ALIASES: &str = "virtual_alias_maps";
const RECIPIENTS: &str = "relay_recipient_maps";

const ROWS: &str = "
CREATE TABLE fwd (src varchar(99), dst varchar(99), live int);
INSERT INTO fwd VALUES ('team@a.example', 'anna@a.example', 1), ('team@a.example', 'ben@a.example', 1),
    ('team@a.example', 'gone@a.example', 0), ('team@a.example', NULL, 1), ('Big@a.example', 'big@x.example', 1),
    ('@a.example', 'rest@a.example', 1), ('anna@b.example', 'anna@x.example', 1), ('void@a.example', '', 1),
    ('root', 'admin@a.example', 1), ('a.example', 'all@a.example', 1), (NULL, 'lost@a.example', 1);
CREATE TABLE twin (name varchar(99), origin varchar(99), live int);
INSERT INTO twin VALUES ('b.example', 'a.example', 1), ('c.example', 'a.example', 0), ('d.example', 'b.example', 1);
CREATE TABLE box (login varchar(99), name varchar(99), old varchar(99));
INSERT INTO box VALUES ('anna', 'a.example', 'root'), ('ben', 'b.example', 'team@a.example'), ('', 'a.example', NULL);";

/// Queries that all three databases understand. `JOINED(…)` stands for a concatenation. Those that
/// find whole domains come last.
const QUERIES: [(&str, &str); 17] = [
    (ALIASES, "SELECT dst FROM fwd WHERE src = '%s' AND live = '1';"),
    (ALIASES, "SELECT dst FROM fwd WHERE LOWER(src) = LOWER('%s') AND live BETWEEN 1 AND 2"),
    (ALIASES, "SELECT dst FROM fwd WHERE '%u@%d' = src AND dst NOT LIKE 'ben%%' ORDER BY dst"),
    (
        ALIASES,
        "SELECT dst FROM fwd, twin WHERE name = '%d' AND src = JOINED('%u', '@', origin) AND twin.live = 1",
    ),
    (
        ALIASES,
        "SELECT JOINED('%u', '@store.', name) target FROM box WHERE login = '%u' AND name = '%d'",
    ),
    (ALIASES, "SELECT name, login FROM box WHERE '%s' IN (old, JOINED(login, '@', name))"),
    (
        ALIASES,
        "SELECT name FROM box WHERE login = '%u' OR old = '%s'\ndomain = a.example, d.example",
    ),
    (ALIASES, "SELECT dst FROM fwd, twin WHERE src = '%s' AND origin = '%d' AND twin.live = 0"),
    (
        ALIASES,
        "SELECT dst FROM fwd WHERE src = '%s' AND NOT EXISTS (SELECT 1 FROM twin WHERE name = '%d')
           UNION SELECT login FROM box WHERE old = '%s'",
    ),
    (ALIASES, "SELECT login FROM box WHERE old = '%s' LIMIT 1\nresult_format = %s@store.example"),
    (
        ALIASES,
        "SELECT CASE WHEN EXISTS (SELECT * FROM box WHERE old = '%s') THEN 'new@a.example' END",
    ),
    (
        ALIASES,
        "SELECT dst FROM fwd f JOIN twin t ON f.src = JOINED('@', t.origin) WHERE t.name = '%d'",
    ),
    (ALIASES, "SELECT dst FROM fwd WHERE src = '@%d'"),
    (RECIPIENTS, "SELECT 1 FROM fwd WHERE src = '@%s'"),
    (
        RECIPIENTS,
        "SELECT dst FROM fwd WHERE src = '%s' UNION ALL SELECT '%s' FROM twin WHERE name = '%s' LIMIT 1",
    ),
    (RECIPIENTS, "SELECT JOINED('%d/%u/', login) FROM box WHERE old = '%s'"),
    (
        RECIPIENTS,
        "SELECT CASE WHEN '%d' IN (SELECT name FROM twin WHERE live = 0) THEN '%s'
           ELSE (SELECT name FROM box WHERE old = '%s') END AS answer",
    ),
];

const LOCAL_PARTS: [&str; 8] = ["", "team", "Anna", "ben", "big", "void", "root", "nobody"];
const DOMAINS: [&str; 5] = ["a.example", "b.example", "C.example", "d.example", "x.example"];

/// Returns a path below `target/`, where `tests/install` unpacks packages.
fn unpacked(path: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../target").join(path).canonicalize().expect(path)
}

/// Returns the parameter and the settings of a table for each of the [`QUERIES`].
fn sql_tables(kind: &str, server: &str) -> Vec<(&'static str, String)> {
    let mut tables = Vec::new();
    for (parameter, query) in QUERIES {
        let query = match query.split_once("JOINED(") {
            Some((before, rest)) if kind != "mysql" => {
                let (operands, after) = rest.split_once(')').unwrap();
                format!("{before}({}){after}", operands.replace(", ", " || "))
            }
            _ => query.replace("JOINED", "CONCAT"),
        };
        tables.push((parameter, format!("{server}\nquery = {query}\n")));
    }
    tables
}

/// Returns a table of aliases for each condition on the tables `fwd` and `twin`.
fn with_conditions(server: &str, conditions: &[&str]) -> Vec<(&'static str, String)> {
    let table =
        |condition| format!("{server}\nquery = SELECT dst FROM fwd, twin WHERE {condition}\n");
    conditions.iter().map(|condition| (ALIASES, table(condition))).collect()
}

/// Writes a configuration of Postfix with these tables, which are named `t0.cf` and so on.
fn configure(dir: &Path, kind: &str, tables: &[(&str, String)]) {
    let mut main = "compatibility_level = 3.6\nmyhostname = mx.a.example\nmydestination =\n\
                    relay_domains = a.example\nvirtual_alias_domains =\nalias_maps =\n"
        .to_owned();
    for parameter in [ALIASES, RECIPIENTS] {
        main += &format!("{parameter} =");
        for (index, (_, settings)) in tables.iter().enumerate().filter(|(_, it)| it.0 == parameter)
        {
            let file = dir.join(format!("t{index}.cf"));
            fs::write(&file, settings).unwrap();
            File::open(&file).unwrap().set_modified(UNIX_EPOCH).unwrap();
            main += &format!(" {kind}:{}", file.display());
        }
        main += "\n";
    }
    let library = unpacked(&format!("postfix-clients/usr/lib/postfix/postfix-{kind}.so"));
    let client = format!("{kind} {} dict_{kind}_open\n", library.display());
    fs::write(dir.join("dynamicmaps.cf"), client).unwrap();
    main +=
        &format!("meta_directory = {}\nmail_owner = daemon\nsetgid_group = mail\n", dir.display());
    fs::write(dir.join("main.cf"), main).unwrap();
    // Postfix waits for a file that has just been changed.
    File::open(dir.join("main.cf")).unwrap().set_modified(UNIX_EPOCH).unwrap();
}

/// Imports the configuration in `dir`, and starts a node with its table sources.
fn load(dir: &Path, table_count: usize) -> Cluster {
    let mut cluster = Cluster::start_with(&["--nodes", "1"]);
    let out = cluster.dir().join("imported");
    let policy = out.to_str().unwrap();
    let (_, said) = cluster.ctl(&["import", "postfix", dir.to_str().unwrap(), "--out", policy]);

    let file = cluster.node_dir(1).join("ppswd.toml");
    let mut settings = fs::read_to_string(&file).unwrap();
    for index in 0..table_count {
        let text = fs::read_to_string(out.join(format!("tables/t{index}"))).expect(&said);
        let lines = text.lines().filter_map(|line| line.strip_prefix("#| "));
        settings.extend(lines.flat_map(|line| ["\n", line]));
    }
    fs::write(&file, settings.replace("every = \"5m\"", "every = \"5s\"")).unwrap();
    cluster.kill(1);
    cluster.restart(1);
    cluster.wait_ready(1);
    let (code, said) = cluster.ctl(&["tables", "push", policy, "--force", "--reason", "import"]);
    assert_eq!(code, 0, "{said}");
    cluster
}

/// Returns the values of a key in lines that each have a key, `separator` and a list.
fn values(lines: &str, separator: char, key: &str) -> Option<BTreeSet<String>> {
    let mut entries = lines.lines().filter_map(|line| line.split_once(separator));
    let (_, list) = entries.find(|(other, _)| other.trim().eq_ignore_ascii_case(key))?;
    Some(list.split(',').map(|value| value.trim().to_owned()).collect())
}

/// Asserts that the copy of each table answers as Postfix does.
fn compare(kind: &str, tables: &[(&str, String)]) {
    let dir = tempfile::tempdir().unwrap();
    configure(dir.path(), kind, tables);
    let cluster = load(dir.path(), tables.len());
    let mut keys =
        Vec::from_iter(LOCAL_PARTS[1..].iter().chain(&DOMAINS).map(|it| (*it).to_owned()));
    for domain in DOMAINS {
        keys.extend(LOCAL_PARTS.map(|local| format!("{local}@{domain}")));
    }
    let key_file = dir.path().join("keys");
    fs::write(&key_file, keys.join("\n") + "\n").unwrap();

    for (index, (parameter, settings)) in tables.iter().enumerate() {
        let mut postmap = postfix::command("postmap");
        postmap.arg("-c").arg(dir.path()).args(["-q", "-"]).stdin(File::open(&key_file).unwrap());
        let output = postmap.arg(format!("{kind}:{}/t{index}.cf", dir.path().display())).output();
        let output = output.unwrap();
        assert!(output.status.success(), "Postfix finds nothing with {settings}: {output:?}");
        let answers = String::from_utf8(output.stdout).unwrap();
        let copy = poll(PATIENCE, || {
            let (code, text) = cluster.ctl(&["tables", "export", &format!("tables/t{index}")]);
            (code == 0 && !text.contains("[[table_source]]")).then_some(text)
        });
        let copy = copy.unwrap_or_else(|| panic!("t{index} is not loaded: {settings}"));

        for key in &keys {
            // Both programs end the search for an address with `@domain`.
            let mut catch_alls = DOMAINS.iter().map(|domain| format!("@{domain}"));
            let catch_all = catch_alls.find(|it| key.ends_with(it)).unwrap_or_default();
            let expected =
                values(&answers, '\t', key).or_else(|| values(&answers, '\t', &catch_all));
            let found = values(&copy, ':', key).or_else(|| values(&copy, ':', &catch_all));
            if *parameter == RECIPIENTS {
                assert_eq!(found.is_some(), expected.is_some(), "{key} with {settings}{copy}");
            } else {
                assert_eq!(found, expected, "{key} with {settings}{copy}");
            }
        }
    }
}

#[test]
#[ignore = "needs PostgreSQL and Postfix"]
fn copies_of_postgresql_answer_as_postfix_does() {
    let postgres = Postgres::start(ROWS);
    let socket = postgres.dir.path().display();
    let server = format!("hosts = unix:{socket}\nuser = postgres\ndbname = postgres");
    compare("pgsql", &sql_tables("pgsql", &server));
}

#[test]
#[ignore = "needs PostgreSQL and Postfix"]
fn copies_of_postgresql_with_citext_answer_as_postfix_does() {
    let caseless = "CREATE EXTENSION citext; CREATE TABLE ci AS
        SELECT src::citext, UPPER(src)::citext AS loud, UPPER(src) AS exact, dst FROM fwd";
    let postgres = Postgres::start(&format!("{ROWS}{caseless}"));
    let socket = postgres.dir.path().display();
    let server = format!("hosts = unix:{socket}\nuser = postgres\ndbname = postgres");
    let mut tables = sql_tables("pgsql", &server);
    tables.push((
        RECIPIENTS,
        format!("{server}\nquery = SELECT dst FROM ci WHERE src = '%s' AND src NOT LIKE '@%%'\n"),
    ));
    let collated = [r#"src = '%s' COLLATE "C""#, r#"src COLLATE "C" = '%s'"#];
    tables.splice(..0, with_conditions(&server, &collated));
    for condition in [
        "src = '%s' AND loud = '%s'",
        "src = '%s' AND (exact = '%s' OR dst LIKE 'b%%')",
        "src = '%s' AND EXISTS (SELECT 1 FROM ci AS c WHERE c.dst = ci.dst AND '%s' = c.loud)",
        "src = '%s' AND dst IN (SELECT dst FROM ci WHERE loud IN ('%s', 'none'))",
        "src = '%s' AND NOT EXISTS (SELECT 1 FROM ci WHERE exact = '%s' AND dst LIKE 'b%%')",
        "src = '%s' AND '%s' IN (SELECT loud FROM ci)",
        "src = '%s' AND '%s' NOT IN (SELECT loud FROM ci WHERE dst LIKE 'b%%')",
        "src = '%s' AND '%s' NOT IN (SELECT exact FROM ci WHERE exact <> '')",
        "src = '%s' AND '%s' = ANY(ARRAY[loud]) AND NOT '%s' = ALL(ARRAY[dst])",
        "src = '%s' AND (loud <> '%s' OR dst LIKE 'b%%')",
    ] {
        tables.insert(
            0,
            (ALIASES, format!("{server}\nquery = SELECT dst FROM ci WHERE {condition}\n")),
        );
    }
    tables.push((RECIPIENTS, format!("{server}\nquery = SELECT dst FROM ci WHERE loud = '@%s'\n")));
    compare("pgsql", &tables);
}

#[test]
#[ignore = "needs SQLite and Postfix"]
fn copies_of_sqlite_answer_as_postfix_does() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("mail.db");
    // A line break in a value must not begin a row of its own.
    let odd = "INSERT INTO fwd VALUES ('odd@a.example', 'x' || CHAR(10) || 'nobody' || CHAR(9) || 'y', 1)";
    assert!(Command::new("sqlite3").arg(&file).args([ROWS, odd]).status().unwrap().success());
    let server = format!("dbpath = {}", file.display());
    let mut tables = sql_tables("sqlite", &server);
    let caseless = "SELECT dst FROM fwd WHERE live = 1 AND src='%s' COLLATE NOCASE";
    tables.insert(0, (ALIASES, format!("{server}\nquery = {caseless}\n")));
    let collated = ["src COLLATE NOCASE = '%s'", "'%s' COLLATE BINARY = src"];
    tables.splice(..0, with_conditions(&server, &collated));
    compare("sqlite", &tables);
}

#[test]
#[ignore = "needs MariaDB and Postfix"]
fn copies_of_mariadb_answer_as_postfix_does() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().display();
    let socket = format!("--socket={path}/socket");
    let mut command = Command::new(unpacked("mariadb/usr/sbin/mariadbd"));
    command.args(["--no-defaults", "--user=root", "--skip-grant-tables", "--skip-networking"]);
    command.args([&socket, &format!("--datadir={path}"), "--innodb-log-file-size=4M"]);
    let _server = Guard::spawn(&mut command, &dir.path().join("log"));
    let narrow =
        "CREATE TABLE old (src varchar(99) COLLATE latin1_bin) AS SELECT src, dst FROM fwd";
    let rows = format!("CREATE DATABASE mail CHARACTER SET utf8mb4; USE mail; {ROWS}{narrow}");
    wait_for("MariaDB", PATIENCE, || {
        let done = Command::new("mysql").args([&socket, "--execute", &rows]).output().unwrap();
        done.status.success().then_some(())
    });
    let server = format!("hosts = unix:{path}/socket\ndbname = mail");
    let mut tables = with_conditions(
        &server,
        &[
            "src COLLATE utf8mb4_bin = '%s'",
            "name = '%d' AND src COLLATE utf8mb4_unicode_ci = CONCAT('%u', '@', origin)",
        ],
    );
    let caseless = "SELECT dst FROM old WHERE src = '%s' COLLATE utf8mb4_general_ci";
    tables.push((ALIASES, format!("{server}\nquery = {caseless}\n")));
    tables.extend(sql_tables("mysql", &server));
    compare("mysql", &tables);
}

#[test]
#[ignore = "needs OpenLDAP and Postfix"]
fn copies_of_ldap_answer_as_postfix_does() {
    let slapd = Slapd::start(&["anna", "ben", "team"]);
    slapd.move_to("anna", "a.example");
    slapd.move_to("ben", "b.example");
    let filters = [
        (ALIASES, "(&(uid=%u)(mailHost=%d))\nresult_attribute = sn, mailHost"),
        (ALIASES, "(|(uid=%s)(&(!(sn=ben))(mailHost=%s)))\nresult_attribute = uid"),
        (ALIASES, "(&(objectClass=person)(mailHost=%d))\nresult_attribute = uid"),
        (RECIPIENTS, "(|(&(sn=anna)(cn=%s))(&(sn=ben)(mailHost=%s)))\nresult_attribute = cn"),
        (RECIPIENTS, "(|(uid=%u)(mailHost=%s))\nresult_attribute = cn\ndomain = d.example"),
    ];
    let server =
        format!("server_host = ldap://{LDAP}\nversion = 3\nbind = no\nsearch_base = dc=example");
    compare(
        "ldap",
        &filters.map(|(name, rest)| (name, format!("{server}\nquery_filter = {rest}\n"))),
    );
}
