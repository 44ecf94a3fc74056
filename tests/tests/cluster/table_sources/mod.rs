//! Tables that come from an LDAP server and from a command.

mod answers;
mod imported;
mod misses;

use std::{
    fs,
    net::TcpStream,
    path::Path,
    process::{Child, Command, Stdio},
    time::Duration,
};

use ppsw_tests::{
    cluster::{Cluster, PATIENCE},
    sink::field,
    wait_for,
};

const LDAP: &str = "127.10.0.41:8389";

struct Slapd {
    process: Child,
    dir: tempfile::TempDir,
}

impl Slapd {
    /// Starts Debian's LDAP server with these users, each with a mail store.
    fn start(users: &[&str]) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let at = |name: &str| dir.path().join(name).display().to_string();
        fs::create_dir(dir.path().join("db")).unwrap();
        let schemas = ["core", "cosine", "inetorgperson", "misc"]
            .map(|name| format!("include /etc/ldap/schema/{name}.schema\n"));
        let config = format!(
            "{}modulepath /usr/lib/ldap\nmoduleload back_mdb\ndatabase mdb\nsuffix \"dc=example\"\nrootdn \"cn=root,dc=example\"\n\
             rootpw secret\ndirectory {}\n",
            schemas.concat(),
            at("db")
        );
        fs::write(at("slapd.conf"), config).unwrap();
        let mut entries = "dn: dc=example\nobjectClass: domain\ndc: example\n".to_owned();
        for user in users {
            entries += &format!(
                "\ndn: uid={user},dc=example\nobjectClass: inetOrgPerson\nobjectClass: inetLocalMailRecipient\nuid: {user}\n\
                 cn: {user}\nsn: {user}\nmailHost: store-1.example.edu\n"
            );
        }
        fs::write(at("entries.ldif"), entries).unwrap();
        let added = Command::new("slapadd")
            .args(["-f", &at("slapd.conf"), "-l", &at("entries.ldif")])
            .output()
            .unwrap();
        assert!(added.status.success(), "{added:?}");
        let process = Command::new("slapd")
            .args(["-d", "0", "-f", &at("slapd.conf"), "-h", &format!("ldap://{LDAP}")])
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .unwrap();
        wait_for("the LDAP server", PATIENCE, || TcpStream::connect(LDAP).ok());
        Self { process, dir }
    }

    /// Moves the mailbox of a user.
    fn move_to(&self, user: &str, store: &str) {
        let change = format!(
            "dn: uid={user},dc=example\nchangetype: modify\nreplace: mailHost\nmailHost: {store}\n"
        );
        self.modify(&change);
    }

    /// Applies a change in LDIF.
    fn modify(&self, change: &str) {
        let file = self.dir.path().join("change.ldif");
        fs::write(&file, change).unwrap();
        let done = Command::new("ldapmodify")
            .args([
                "-x",
                "-H",
                &format!("ldap://{LDAP}"),
                "-D",
                "cn=root,dc=example",
                "-w",
                "secret",
            ])
            .args(["-f".as_ref(), file.as_os_str()])
            .output()
            .unwrap();
        assert!(done.status.success(), "{done:?}");
    }
}

impl Drop for Slapd {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

#[test]
#[ignore = "needs OpenLDAP"]
fn tables_follow_their_sources() {
    assert!(Path::new("/usr/sbin/slapd").exists(), "install slapd");
    let mut cluster = Cluster::start();
    let slapd = Slapd::start(&["anna", "ben", "carl", "dora", "emil", "fred"]);
    let printed = cluster.dir().join("staff");
    let members = ["a", "b", "c", "d", "e", "f"].map(|name| format!("{name}@example.org\n"));
    fs::write(&printed, members.concat()).unwrap();
    let sources = format!(
        "\n[[table_source]]\ntable = \"users/stores\"\nevery = \"1s\"\nldif_key = \"uid\"\nldif_value = \"mailHost\"\n\
         command = [\"/usr/bin/ldapsearch\", \"-x\", \"-LLL\", \"-H\", \"ldap://{LDAP}\", \"-b\", \"dc=example\", \"(mailHost=*)\"]\n\
         \n[[table_source]]\ntable = \"lists/staff/members\"\nevery = \"1s\"\ncommand = [\"/bin/cat\", {printed:?}]\n"
    );
    for id in 1..=3 {
        let file = cluster.node_dir(id).join("ppswd.toml");
        fs::write(&file, fs::read_to_string(&file).unwrap() + &sources).unwrap();
        cluster.kill(id);
        cluster.restart(id);
        cluster.wait_ready(id);
    }
    let has = |table: &str, key: &str, value: &str| {
        wait_for(&format!("{key} in {table}"), PATIENCE, || {
            cluster.ctl(&["tables", "get", table, key]).1.contains(value).then_some(())
        });
    };
    has("users/stores", "anna", "store-1.example.edu");
    has("lists/staff/members", "d@example.org", "d@example.org");
    slapd.move_to("anna", "store-2.example.edu");
    has("users/stores", "anna", "store-2.example.edu");

    // A source that fails or shrinks changes nothing, and somebody hears of it.
    drop(slapd);
    fs::write(&printed, "a@example.org\n").unwrap();
    for (table, why) in [
        ("users/stores", "ldapsearch has failed"),
        ("lists/staff/members", "ppswctl tables refresh lists/staff/members --force"),
    ] {
        wait_for(&format!("mail about {table}"), PATIENCE, || {
            let subject = format!("The table {table} cannot be updated");
            let mut maildir = cluster.maildir();
            let found = maildir
                .messages()
                .find(|filed| field(&filed.content, "Subject").as_deref() == Some(&subject))?;
            let text = String::from_utf8_lossy(&found.content).into_owned();
            assert!(text.contains(why), "{text}");
            Some(())
        });
    }
    std::thread::sleep(Duration::from_secs(2));
    has("users/stores", "anna", "store-2.example.edu");
    has("lists/staff/members", "d@example.org", "d@example.org");
}

#[test]
fn metric_shows_a_failing_source_until_it_succeeds() {
    let mut cluster = Cluster::start_with(&["--nodes", "1"]);
    let printed = cluster.dir().join("rows");
    let source = format!(
        "table_source = [{{ table = \"small\", every = \"1s\", command = [\"/bin/cat\", {printed:?}] }}]"
    );
    cluster.configure(1, &source);
    cluster.kill(1);
    cluster.restart(1);
    let failing = || cluster.figure(1, "ppsw_table_source_failing", "table=\"small\"");
    wait_for("the failure", PATIENCE, || (failing() == Some(1.0)).then_some(()));
    fs::write(&printed, "anna one\n").unwrap();
    wait_for("its end", PATIENCE, || (failing() == Some(0.0)).then_some(()));
}

#[test]
fn rows_are_withdrawn_beside_a_bad_one_and_down_to_the_last() {
    let mut cluster = Cluster::start_with(&["--nodes", "1"]);
    let printed = cluster.dir().join("rows");
    let print = |rows: &[u8]| {
        let new = printed.with_extension("new");
        fs::write(&new, rows).unwrap();
        fs::rename(new, &printed).unwrap();
    };
    print(b"anna one\nben one\ncarl one\n");
    let source = format!(
        "\n[[table_source]]\ntable = \"small\"\nevery = \"1s\"\ncommand = [\"/bin/cat\", {printed:?}]\n"
    );
    let file = cluster.node_dir(1).join("ppswd.toml");
    fs::write(&file, fs::read_to_string(&file).unwrap() + &source).unwrap();
    cluster.kill(1);
    cluster.restart(1);
    cluster.wait_ready(1);
    let has = |key: &str| cluster.ctl(&["tables", "get", "small", key]).0 == 0;
    wait_for("the first copy", PATIENCE, || has("carl").then_some(()));

    print(b"anna \xff\nben one\n");
    wait_for("the removal", PATIENCE, || (!has("carl")).then_some(()));
    assert!(has("anna") && has("ben"));
    wait_for("mail about the bad row", PATIENCE, || {
        let subject = Some("The table small has bad rows");
        let mut maildir = cluster.maildir();
        let found = maildir
            .messages()
            .find(|filed| field(&filed.content, "Subject").as_deref() == subject)?;
        let text = String::from_utf8_lossy(&found.content).into_owned();
        assert!(text.contains("\"anna\": expected text in UTF-8"), "{text}");
        Some(())
    });

    print(b"");
    wait_for("the empty table", PATIENCE, || (!has("ben")).then_some(()));

    // A silent command does not empty a larger table.
    print(b"a\nb\nc\nd\ne\n");
    wait_for("the larger table", PATIENCE, || has("e").then_some(()));
    print(b"");
    let failing = || cluster.figure(1, "ppsw_table_source_failing", "table=\"small\"");
    wait_for("the failure", PATIENCE, || (failing() == Some(1.0)).then_some(()));
    assert!(has("e"));
}
