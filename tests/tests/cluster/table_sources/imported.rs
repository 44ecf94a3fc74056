//! The `ldap:` and `pgsql:` tables of an imported Postfix, filled by real servers.

use std::{fs, path::PathBuf, process::Command};

use ppsw_tests::{
    cluster::{Cluster, PATIENCE},
    wait_for,
};

use super::{LDAP, Slapd};

const MAIN_CF: &str = "compatibility_level = 3.6
myhostname = mx.a.example
mydestination =
alias_maps =
relay_domains = pgsql:/etc/postfix/domains.cf
virtual_alias_maps = proxy:pgsql:/etc/postfix/aliases.cf
transport_maps = ldap:/etc/postfix/stores.cf
";

pub(super) const ROWS: &str =
    "CREATE TABLE alias (name text, domain text, target text, active bool);
INSERT INTO alias VALUES ('team', 'a.example', 'anna@a.example', true),
    ('team', 'a.example', 'ben@a.example', true), ('team', 'a.example', 'gone@a.example', false),
    ('team', 'a.example', NULL, true), ('odd', 'a.example', E'x\\nteam@a.example y', true)";

/// A server that listens only on a socket in its directory.
pub(super) struct Postgres {
    pub(super) dir: tempfile::TempDir,
    programs: PathBuf,
}

impl Postgres {
    pub(super) fn start(rows: &str) -> Self {
        let versions = fs::read_dir("/usr/lib/postgresql").unwrap();
        let mut folders = versions.map(|version| version.unwrap().path().join("bin"));
        let programs = folders.find(|folder| folder.join("initdb").exists()).unwrap();
        let server = Self { dir: tempfile::tempdir().unwrap(), programs };
        let dir = server.dir.path().to_str().unwrap();
        assert!(Command::new("chown").args(["postgres", dir]).status().unwrap().success());
        assert!(server.run("initdb", &["--no-sync", "--no-locale", "--auth=trust", "data"]));
        let options = format!("-k {dir} -h ''");
        assert!(server.run("pg_ctl", &["-D", "data", "-l", "log", "-o", &options, "start"]));
        assert!(server.run("psql", &["-h", dir, "-c", rows]));
        server
    }

    pub(super) fn run(&self, program: &str, arguments: &[&str]) -> bool {
        let mut command = Command::new("runuser");
        command.args(["-u", "postgres", "--"]).arg(self.programs.join(program));
        command.args(arguments).current_dir(&self.dir).status().unwrap().success()
    }
}

impl Drop for Postgres {
    fn drop(&mut self) {
        self.run("pg_ctl", &["-D", "data", "-m", "immediate", "stop"]);
    }
}

#[test]
#[ignore = "needs OpenLDAP and PostgreSQL"]
fn imported_queries_fill_their_tables() {
    let mut cluster = Cluster::start_with(&["--nodes", "1"]);
    let slapd = Slapd::start(&["anna", "ben"]);
    let postgres = Postgres::start(ROWS);
    let socket = postgres.dir.path().display();
    let sql = |query| {
        format!("hosts = unix:{socket}\nuser = postgres\npassword = hush\nquery = {query}\n")
    };
    let stores = format!(
        "server_host = {LDAP}\nsearch_base = dc=example\ndomain = a.example\n\
         query_filter = (&(objectClass=person)(|(uid=%u)(cn=%u)))\n\
         result_attribute = mailHost\nresult_format = relay:[%s]\n"
    );
    let from = tempfile::tempdir().unwrap();
    for (name, text) in [
        ("main.cf", MAIN_CF.to_owned()),
        ("domains.cf", sql("SELECT 1 FROM alias WHERE domain='%s' LIMIT 1")),
        (
            "aliases.cf",
            sql("SELECT target FROM alias\n WHERE name='%u' AND domain='%d' AND active"),
        ),
        ("stores.cf", stores),
    ] {
        fs::write(from.path().join(name), text).unwrap();
    }
    let out = cluster.dir().join("imported");
    let policy = out.to_str().unwrap();
    let (code, said) =
        cluster.ctl(&["import", "postfix", from.path().to_str().unwrap(), "--out", policy]);
    assert_eq!(code, 1, "empty tables need attention: {said}");

    let file = cluster.node_dir(1).join("ppswd.toml");
    let mut settings = fs::read_to_string(&file).unwrap();
    for table in ["domains", "aliases", "stores"] {
        let text = fs::read_to_string(out.join("tables").join(table)).expect(&said);
        assert!(!text.contains("hush"), "{text}");
        let lines = text.lines().filter_map(|line| line.strip_prefix("#| "));
        settings.extend(lines.flat_map(|line| ["\n", line]));
    }
    fs::write(&file, settings.replace("every = \"5m\"", "every = \"1s\"")).unwrap();
    cluster.kill(1);
    cluster.restart(1);
    cluster.wait_ready(1);
    let push = || {
        let (code, said) =
            cluster.ctl(&["tables", "push", policy, "--force", "--reason", "import"]);
        assert_eq!(code, 0, "{said}");
    };
    let has = |table: &str, key: &str, value: &str| {
        wait_for(&format!("{value} for {key} in {table}"), PATIENCE, || {
            let (_, said) = cluster.ctl(&["tables", "get", table, key]);
            said.lines().any(|line| line.ends_with(&format!("{key}: {value}"))).then_some(())
        });
    };
    push();
    has("domains", "a.example", "OK");
    has("aliases", "team@a.example", "anna@a.example, ben@a.example");
    has("stores", "anna@a.example", "relay:[store-1.example.edu]");
    slapd.move_to("anna", "store-2.example.edu");
    has("stores", "anna@a.example", "relay:[store-2.example.edu]");

    // The copy outlasts both its server and another push of the empty file.
    drop(postgres);
    push();
    has("aliases", "team@a.example", "anna@a.example, ben@a.example");
}
