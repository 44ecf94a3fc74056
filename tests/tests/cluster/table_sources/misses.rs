//! Keys that a table with a source lacks: before its first run, with `refresh_on_miss`, and
//! `ppswctl tables refresh`.

use std::{
    fs,
    net::IpAddr,
    path::PathBuf,
    thread,
    time::{Duration, Instant},
};

use ppsw_tests::{
    client::{Client, Reply},
    cluster::{Cluster, PATIENCE},
    hops::queue,
    wait_for,
};

use super::{LDAP, Slapd, imported::Postgres};

const POLICY: &str = r#"
qualify_domain "a.example"
domains "local" "a.example" { table "domains" }
personality "mx" name="mx.a.example"
rewrite { map "canonical" flags="f" }
acl "mx" {
    rcpt {
        deny senders="blocked@far.example"
        deny senders="once@far.example" rate-over="1/1h" per="{sender}"
        require domains="+local" message="Relaying denied"
        require verify="recipient"
        accept
    }
}
routers {
    redirect "aliases" domains="+local" to="{table:aliases:{local_part}}"
    manualroute "users" domains="+local" lookup="{table:users:{local_part}}" route="SINK" transport="smtp"
    fail "unknown" domains="+local" message="No such user"
    manualroute "others" route="SINK" transport="smtp"
}
transports { smtp "smtp" }
"#;

const SENDER: &str = "s@far.example";

/// A cluster whose sources record their runs.
struct Site {
    cluster: Cluster,
    nodes: u64,
}

impl Site {
    fn start(nodes: u64) -> Self {
        Self::with_policy(nodes, POLICY)
    }

    fn with_policy(nodes: u64, policy: &str) -> Self {
        let cluster = Cluster::start_with(&["--nodes", &nodes.to_string()]);
        let dir = cluster.dir().join("site");
        fs::create_dir_all(dir.join("tables")).unwrap();
        let policy = policy.replace("SINK", &cluster.file.sink.smtp.to_string());
        fs::write(dir.join("policy.kdl"), policy).unwrap();
        for table in ["domains", "aliases", "canonical", "transport"] {
            fs::write(dir.join("tables").join(table), "").unwrap();
        }
        fs::write(dir.join("tables/users"), "anna yes\npostmaster yes\n").unwrap();
        let push = ["tables", "push", dir.to_str().unwrap(), "--force", "--reason", "test"];
        let (code, said) = cluster.ctl(&push);
        assert_eq!(code, 0, "{said}");
        Self { cluster, nodes }
    }

    /// Returns the file that [`Self::file_source`] prints.
    fn rows(&self, table: &str) -> PathBuf {
        self.cluster.dir().join(format!("{table}.rows"))
    }

    fn set_rows(&self, table: &str, rows: &str) {
        let new = self.rows("new");
        fs::write(&new, rows).unwrap();
        fs::rename(new, self.rows(table)).unwrap();
    }

    /// Replaces a table without a source.
    fn set(&self, table: &str, text: &str) {
        self.set_rows("set", text);
        self.cluster.ctl_json(&["tables", "set", table, self.rows("set").to_str().unwrap()]);
    }

    fn runs(&self, table: &str) -> u64 {
        fs::metadata(self.rows(table).with_extension("runs")).map_or(0, |file| file.len())
    }

    /// Returns the settings of a source that runs a shell command.
    fn source(&self, table: &str, command: &str) -> String {
        let runs = self.rows(table).with_extension("runs");
        let script = format!("echo >>{}; {command}", runs.display());
        format!(
            "\n[[table_source]]\ntable = {table:?}\nevery = \"1h\"\nrefresh_on_miss = true\n\
             command = [\"/bin/sh\", \"-c\", {script:?}]\n"
        )
    }

    fn file_source(&self, table: &str) -> String {
        self.source(table, &format!("cat {}", self.rows(table).display()))
    }

    fn restart_with(&mut self, sources: &str) {
        for id in 1..=self.nodes {
            let file = self.cluster.node_dir(id).join("ppswd.toml");
            fs::write(&file, fs::read_to_string(&file).unwrap() + sources).unwrap();
            self.cluster.kill(id);
            self.cluster.restart(id);
            self.cluster.wait_ready(id);
        }
    }

    fn refresh_all(&self) {
        wait_for("the sources", PATIENCE, || {
            (self.cluster.ctl(&["tables", "refresh"]).0 == 0).then_some(())
        });
    }

    fn connect(&self, node: u64, client: u8) -> Client {
        let source = IpAddr::from([127, 200, 0, client]);
        let mut client = Client::connect_from(source, self.cluster.node(node).mx).unwrap();
        client.ehlo().unwrap();
        client
    }

    fn send(&self, node: u64, sender: &str, recipient: &str) -> Reply {
        let content = format!("From: {sender}\r\nSubject: hello\r\n\r\nHello\r\n");
        self.connect(node, 1).send(sender, &[recipient], content.as_bytes()).unwrap()
    }

    fn wait_for_mail(&self, recipient: &str) {
        let mut maildir = self.cluster.maildir();
        wait_for(&format!("mail for {recipient}"), PATIENCE, || {
            maildir
                .messages()
                .any(|it| it.recipients.iter().any(|to| to == recipient))
                .then_some(())
        });
    }

    fn wait_for_deferral(&self, reason: &str) {
        wait_for(reason, PATIENCE, || {
            queue(&self.cluster).iter().any(|it| it.last_error.contains(reason)).then_some(())
        });
    }

    fn generation(&self) -> u64 {
        self.cluster.ctl_json(&["tables", "get", "users", "anna"])["generation"].as_u64().unwrap()
    }

    /// Sends 100 unknown addresses a second to all nodes, and returns the codes of the replies.
    fn flood(&self, seconds: u32) -> Vec<u16> {
        let start = Instant::now();
        let session = |number: u32| {
            let mut client =
                self.connect(u64::from(number) % self.nodes + 1, 2 + (number % 4) as u8);
            client.command(&format!("MAIL FROM:<{SENDER}>")).unwrap().want(250).unwrap();
            let commands: String =
                (0..10).map(|it| format!("RCPT TO:<x{number}-{it}@a.example>\r\n")).collect();
            client.send_raw(commands.as_bytes()).unwrap();
            Vec::from_iter((0..10).map(|_| client.reply().unwrap().code))
        };
        thread::scope(|scope| {
            let mut sessions = Vec::new();
            for number in 0..seconds * 10 {
                thread::sleep(
                    (Duration::from_millis(100) * number).saturating_sub(start.elapsed()),
                );
                sessions.push(scope.spawn(move || session(number)));
            }
            sessions.into_iter().flat_map(|session| session.join().unwrap()).collect()
        })
    }
}

#[test]
#[ignore = "needs OpenLDAP and PostgreSQL"]
fn new_accounts_get_mail_during_a_dictionary_attack() {
    let mut site = Site::start(3);
    let slapd = Slapd::start(&["anna", "postmaster"]);
    let postgres = Postgres::start(super::imported::ROWS);
    let socket = postgres.dir.path().to_str().unwrap();
    let search = format!("ldapsearch -x -LLL -H ldap://{LDAP} -b dc=example '(mailHost=*)'");
    let query = "COPY (SELECT name, min(target) FROM alias WHERE name <> 'odd' GROUP BY 1 ORDER BY 1) TO STDOUT";
    let sources = site.source("users", &search)
        + "ldif_key = \"uid\"\nldif_value = \"mailHost\"\n"
        + &site.source("aliases", &format!("psql -h {socket} -U postgres -c \"{query}\""));
    site.restart_with(&sources);
    site.refresh_all();

    let tables = ["users", "aliases"];
    let runs_before = tables.map(|table| site.runs(table));
    let generation = site.generation();
    let start = Instant::now();
    let codes = thread::scope(|scope| {
        let flood = scope.spawn(|| site.flood(15));
        // At least two of the nodes do not lead.
        for node in 1..=3 {
            thread::sleep(Duration::from_secs(1));
            slapd.modify(&format!(
                "dn: uid=new{node},dc=example\nchangetype: add\nobjectClass: inetOrgPerson\n\
                 objectClass: inetLocalMailRecipient\ncn: new\nsn: new\nmailHost: store\n"
            ));
            let row =
                format!("INSERT INTO alias VALUES ('hello{node}', '', 'new{node}@a.example')");
            assert!(postgres.run("psql", &["-h", socket, "-c", &row]));
            let reply = site.send(node, SENDER, &format!("hello{node}@a.example"));
            assert_eq!(reply.code, 250, "node {node}: {reply:?}");
        }
        flood.join().unwrap()
    });
    let seconds = start.elapsed().as_secs();

    for (table, before) in tables.into_iter().zip(runs_before) {
        let runs = site.runs(table) - before;
        println!("{table}: {runs} queries in {seconds} s");
        assert!((3..=seconds / 3 + 1).contains(&runs), "{table}: {runs} queries in {seconds} s");
    }
    let count = |code| codes.iter().filter(|it| **it == code).count();
    println!("{} refused, {} deferred", count(550), count(451));
    assert!(count(550) > 1_000 && count(550) + count(451) == 1_500, "{codes:?}");
    assert_eq!(site.generation(), generation + 6, "only real changes make generations");
    (1..=3).for_each(|node| site.wait_for_mail(&format!("new{node}@a.example")));
}

#[test]
fn miss_refreshes_only_before_a_permanent_failure() {
    let mut site = Site::start(1);
    site.set_rows("users", "anna yes\npostmaster yes\n");
    site.set_rows("aliases", "team anna@a.example, carl@a.example\n");
    site.restart_with(&(site.file_source("users") + &site.file_source("aliases")));
    site.refresh_all();

    let runs = site.runs("users") + site.runs("aliases");
    assert_eq!(site.send(1, SENDER, "anna@a.example").code, 250);
    assert_eq!(site.send(1, SENDER, "x@far.example").code, 550);
    assert_eq!(site.send(1, "blocked@far.example", "x@a.example").code, 550);
    site.wait_for_mail("anna@a.example");
    thread::sleep(Duration::from_secs(4));
    assert_eq!(site.runs("users") + site.runs("aliases"), runs);

    // The rules run twice, but the recipient counts once.
    site.set_rows("users", "anna yes\npostmaster yes\nben yes\n");
    assert_eq!(site.send(1, "once@far.example", "ben@a.example").code, 250);
    assert_eq!(site.send(1, "once@far.example", "ben@a.example").code, 550);

    // The members of an alias are looked up only when the message is in the queue.
    site.set_rows("users", "anna yes\npostmaster yes\nben yes\ncarl yes\n");
    assert_eq!(site.send(1, SENDER, "team@a.example").code, 250);
    site.wait_for_mail("carl@a.example");

    fs::remove_file(site.rows("users")).unwrap();
    let reply = site.send(1, SENDER, "dora@a.example");
    assert!(reply.code == 451 && reply.text.contains("cannot be read"), "{reply:?}");
    assert_eq!(site.send(1, SENDER, "ben@a.example").code, 250);
}

#[test]
fn new_domain_gets_mail_for_its_new_user() {
    let mut site = Site::start(1);
    site.set_rows("users", "anna yes\npostmaster yes\n");
    site.set_rows("domains", "b.example\n");
    site.restart_with(&(site.file_source("users") + &site.file_source("domains")));
    site.refresh_all();
    site.set_rows("users", "anna yes\npostmaster yes\nben yes\n");
    site.set_rows("domains", "b.example\nc.example\n");
    assert_eq!(site.send(1, SENDER, "ben@c.example").code, 250);
    assert_eq!(site.send(1, SENDER, "ben@d.example").code, 550);
}

#[test]
fn new_domain_gets_its_route_or_waits_for_a_usable_one() {
    let policy = r#"
        domains "relay" { table "domains" }
        personality "mx" name="mx.a.example"
        acl "mx" { rcpt { require domains="+relay"; accept } }
        routers { nexthop "out" transport="smtp" tables="transport" relayhost="[127.0.0.1]:1" }
        transports { smtp "smtp" }"#;
    let mut site = Site::with_policy(1, policy);
    let sink = site.cluster.file.sink.smtp;
    let route = format!("smtp:[{}]:{}", sink.ip(), sink.port());
    site.set_rows("domains", "b.example\n");
    site.set_rows("transport", &format!("b.example {route}\n"));
    let late = format!("sleep 0.3; cat {}", site.rows("transport").display());
    site.restart_with(&(site.file_source("domains") + &site.source("transport", &late)));
    site.refresh_all();

    site.set_rows("domains", "b.example\nc.example\nd.example\n");
    site.set_rows(
        "transport",
        &format!("b.example {route}\nc.example {route}\nd.example smpt:x\n"),
    );
    assert_eq!(site.send(1, SENDER, "ben@c.example").code, 250);
    let (_, said) = site.cluster.ctl(&["tables", "get", "transport", "d.example"]);
    assert!(said.contains("d.example: retry:4.3.5"), "{said}");
    site.wait_for_mail("ben@c.example");

    // A miss that changes nothing runs no other source.
    let runs = site.runs("transport");
    assert_eq!(site.send(1, SENDER, "ben@e.example").code, 550);
    assert_eq!(site.runs("transport"), runs);
}

#[test]
fn new_domain_is_loaded_after_its_route() {
    let policy = r#"
        domains "relay" { table "domains" }
        personality "mx" name="mx.a.example"
        acl "mx" { rcpt { require domains="+relay"; accept } }
        routers { nexthop "out" transport="smtp" tables="transport" relayhost="[127.0.0.1]:1" }
        transports { smtp "smtp" }"#;
    let mut site = Site::with_policy(1, policy);
    let sink = site.cluster.file.sink.smtp;
    let route = format!("smtp:[{}]:{}", sink.ip(), sink.port());
    site.set_rows("domains", "b.example\ngone.example\n");
    site.set_rows("transport", &format!("b.example {route}\n"));
    let slow = format!("sleep 3; cat {}", site.rows("transport").display());
    site.restart_with(&(site.file_source("domains") + &site.source("transport", &slow)));
    site.refresh_all();
    let has = |table, key| site.cluster.ctl(&["tables", "get", table, key]).0 == 0;

    // The route comes first, although its source is slower, and only the domains were asked for.
    site.set_rows("domains", "b.example\ngone.example\nc.example\n");
    site.set_rows("transport", &format!("b.example {route}\nc.example {route}\n"));
    thread::scope(|scope| {
        scope.spawn(|| site.cluster.ctl_json(&["tables", "refresh", "domains"]));
        wait_for("the domain", PATIENCE, || has("domains", "c.example").then_some(()));
        assert!(has("transport", "c.example"));
    });
    assert_eq!(site.send(1, SENDER, "ben@c.example").code, 250);
    site.wait_for_mail("ben@c.example");

    // Without new keys, the routes are not needed.
    let runs = site.runs("transport");
    site.set_rows("domains", "b.example\nc.example\n");
    site.cluster.ctl_json(&["tables", "refresh", "domains"]);
    assert!(!has("domains", "gone.example") && site.runs("transport") == runs);

    // A failure of the routes withholds no key, which might be one of a blocklist.
    fs::remove_file(site.rows("transport")).unwrap();
    site.set_rows("domains", "c.example\nd.example\n");
    site.cluster.ctl_json(&["tables", "refresh", "domains"]);
    assert!(has("domains", "d.example") && !has("domains", "b.example"));
}

#[test]
fn mistake_is_not_refused_for_good_while_the_own_hosts_are_unknown() {
    for (option, rule) in [(r#"smtp_reserve_hosts "+own""#, ""), ("", r#"accept hosts="+own";"#)] {
        let mut site = Site::with_policy(
            1,
            &format!(
                r#"qualify_domain "a.example"
                hosts "own" {{ table "transport" }}
                {option}
                personality "mx" name="mx.a.example"
                acl "mx" {{ rcpt {{ {rule} require domains="a.example"; accept }} }}
                routers {{ manualroute "all" route="SINK" transport="smtp" }}
                transports {{ smtp "smtp" }}"#
            ),
        );
        site.restart_with(&site.file_source("transport"));
        let code = |client| site.connect(1, client).command("MAIL FROM:s@a.example").unwrap().code;
        assert_eq!([code(1), code(2)], [451, 451], "{option}{rule}");
        site.set_rows("transport", "127.200.0.1/32\n");
        site.refresh_all();
        assert_eq!([code(1), code(2)], [250, 501], "{option}{rule}");
    }
}

#[test]
fn force_lets_one_run_shrink_or_empty_a_table() {
    let mut site = Site::start(1);
    let rows = |count| String::from_iter((0..count).map(|it| format!("k{it}\ta@x,\\r\\nb@x\\n\n")));
    site.set_rows("aliases", &rows(20));
    site.restart_with(&(site.file_source("aliases") + "entries = [\"{1} {2}\"]\n"));
    site.refresh_all();
    let get = |key| site.cluster.ctl(&["tables", "get", "aliases", key]);
    assert!(get("k19").1.contains("k19: a@x, b@x"), "{:?}", get("k19"));

    let bad = "bad key\ta@x\nk0\tc@x,\"d@x,e@x\n";
    for (output, cause, gone) in [(rows(10) + bad, "bad key", "k19"), (rows(0), "no entries", "k0")]
    {
        site.set_rows("aliases", &output);
        let (code, said) = site.cluster.ctl(&["tables", "refresh", "aliases"]);
        assert!(code == 1 && said.contains("tables refresh aliases --force"), "{said}");
        assert!(said.contains(cause) && get(gone).0 == 0, "{said}");
        let (code, said) = site.cluster.ctl(&["tables", "refresh", "aliases", "--force"]);
        assert!(code == 0 && get(gone).0 == 1, "{said}");
        assert!(output.is_empty() || get("k0").1.contains("c@x, e@x"), "{:?}", get("k0"));
    }
    assert_eq!(site.cluster.ctl(&["tables", "refresh", "--force"]).0, 2);
}

#[test]
#[ignore = "waits for a slow source"]
fn slow_source_gives_the_retry_a_final_answer_on_another_node() {
    let mut site = Site::start(3);
    site.set_rows("users", "anna yes\npostmaster yes\n");
    let slow = site.rows("slow");
    let command = format!("cat {}; [ ! -e {slow:?} ] || sleep 7", site.rows("users").display());
    site.restart_with(&site.source("users", &command));
    site.refresh_all();
    fs::write(slow, "").unwrap();

    // The session waits once for all its recipients.
    let start = Instant::now();
    let recipients = Vec::from_iter((0..100).map(|number| format!("x{number}@a.example")));
    let reply = site.connect(1, 1).envelope(SENDER, &recipients).unwrap();
    assert!(reply.code == 451 && reply.text.contains("not answered yet"), "{reply:?}");
    assert!(start.elapsed() < Duration::from_secs(20));

    site.refresh_all();
    site.set_rows("users", "anna yes\npostmaster yes\nben yes\n");
    assert_eq!(site.send(2, SENDER, "x0@a.example").code, 550);
    assert_eq!(site.send(3, SENDER, "ben@a.example").code, 451);
    site.refresh_all();
    assert_eq!(site.send(1, SENDER, "ben@a.example").code, 250);
}

#[test]
fn mail_waits_for_the_first_run_and_an_operator_can_order_one() {
    let mut site = Site::start(1);
    site.restart_with(&site.file_source("canonical"));
    let reply = site.send(1, SENDER, "anna@a.example");
    assert!(reply.code == 451 && reply.text.contains("canonical has not been loaded"), "{reply:?}");
    assert_eq!(site.send(1, SENDER, "x@far.example").code, 550);
    let (code, said) = site.cluster.ctl(&["tables", "get", "canonical", "root@a.example"]);
    assert!(code == 1 && said.contains("has not been loaded"), "{said}");
    let (code, said) = site.cluster.ctl(&["tables", "refresh", "canonical"]);
    assert!(code == 1 && said.contains("No such file"), "{said}");

    // The source is tried again long before its interval has passed.
    site.set_rows("canonical", "root@a.example anna@a.example\n");
    wait_for("the first run", PATIENCE, || {
        (site.send(1, SENDER, "anna@a.example").code == 250).then_some(())
    });

    site.set_rows("canonical", "root@a.example ben@a.example\n");
    for changed in [true, false] {
        let reply = site.cluster.ctl_json(&["tables", "refresh"]);
        assert!(reply["tables"][0]["changed"] == changed && reply["nodes"][0] == 1, "{reply}");
        let (_, said) = site.cluster.ctl(&["tables", "get", "canonical", "root@a.example"]);
        assert!(said.contains("ben@a.example"), "{said}");
    }
}

#[test]
fn new_key_waits_for_a_usable_manual_route() {
    let policy = r#"
        personality "mx" name="mx.a.example"
        acl "mx" { rcpt { require domains="b.example c.example d.example"; accept } }
        routers {
            manualroute "out" route="{table:transport:{domain}}" transport="smtp"
            fail "unknown" message="No such domain"
        }
        transports { smtp "smtp" }"#;
    let mut site = Site::with_policy(1, policy);
    let sink = site.cluster.file.sink.smtp;
    site.set_rows("transport", &format!("b.example {sink}\nc.example host:smtp\n"));
    site.restart_with(&site.file_source("transport"));
    site.refresh_all();
    let route = |address| site.cluster.ctl(&["route", address]).1;
    assert!(route("ben@c.example").contains("says `:defer:`"), "{}", route("ben@c.example"));
    assert!(route("ben@d.example").contains("No such domain"), "{}", route("ben@d.example"));

    assert_eq!(site.send(1, SENDER, "ben@c.example").code, 250);
    site.wait_for_deferral("says `:defer:`");
    site.set_rows("transport", &format!("b.example {sink}\nc.example {sink}\n"));
    site.refresh_all();
    site.cluster.ctl(&["queue", "retry", "--all"]);
    site.wait_for_mail("ben@c.example");
}

#[test]
fn posts_wait_while_the_only_member_is_mistyped() {
    let policy = r#"
        personality "mx" name="mx.a.example"
        acl "mx" { rcpt { require domains="a.example"; accept } }
        routers {
            redirect "lists" domains="a.example" to-lines="lists/{local_part}/members"
            manualroute "others" route="SINK" transport="smtp"
        }
        transports { smtp "smtp" }"#;
    let mut site = Site::with_policy(1, policy);
    site.set_rows("members", "old@b.example\n");
    let source = site.file_source("members");
    site.restart_with(&source.replace("\"members\"", "\"lists/board/members\""));
    site.refresh_all();

    site.set_rows("members", "new@@b.example\n");
    for _ in 0..2 {
        let (code, said) = site.cluster.ctl(&["tables", "refresh"]);
        assert!(code == 1 && said.contains("their mail waits"), "{said}");
    }
    assert_eq!(site.send(1, SENDER, "board@a.example").code, 250);
    site.wait_for_deferral("router lists");

    site.set_rows("members", "new@b.example\n");
    site.refresh_all();
    site.cluster.ctl(&["queue", "retry", "--all"]);
    site.wait_for_mail("new@b.example");
    let mut maildir = site.cluster.maildir();
    assert!(!maildir.messages().any(|it| it.recipients.iter().any(|to| to == "old@b.example")));
}

#[test]
fn post_waits_for_the_table_of_the_staff() {
    let policy = r#"
        qualify_domain "a.example"
        lists_domain "a.example"
        domains "own" { table "domains" }
        own_domains "+own"
        personality "mx" name="mx.a.example"
        acl "mx" { rcpt { require domains="a.example"; accept } }
        routers {
            lists "lists" domains="a.example"
            manualroute "others" route="SINK" transport="smtp"
        }
        transports { smtp "smtp" }"#;
    let mut site = Site::with_policy(1, policy);
    for (table, text) in [
        ("members", "ben@b.example"),
        ("managers", "boss@b.example"),
        ("settings", "posting: staff"),
    ] {
        site.set(&format!("lists/board/{table}"), text);
    }
    site.restart_with(&site.file_source("domains"));
    assert_eq!(site.send(1, SENDER, "board@a.example").code, 250);
    site.wait_for_deferral("domains has not been loaded");

    site.set_rows("domains", "far.example\n");
    site.refresh_all();
    site.cluster.ctl(&["queue", "retry", "--all"]);
    site.wait_for_mail("ben@b.example");
}

#[test]
fn new_password_works_at_once() {
    // The password is `secret`.
    const HASH: &str = "{SSHA}VsaKD7+4jp6oIsGglETLAoDQo7twb/lS";
    let mut site = Site::with_policy(1, &format!("auth_plaintext_hosts \"127.0.0.0/8\"\n{POLICY}"));
    site.set_rows("passwd", "anna !\n");
    site.restart_with(&site.file_source("passwd").replace("\"passwd\"", "\"users/passwd\""));
    site.refresh_all();
    let log_in = |user, password| {
        let mut client = Client::connect(site.cluster.node(1).submission).unwrap();
        client.ehlo().unwrap();
        client.auth_plain(user, password).map_err(|error| error.to_string())
    };

    site.set_rows("passwd", &format!("anna {HASH}\nben {HASH}\n"));
    assert_eq!(log_in("ben", "secret"), Ok(()));
    let runs = site.runs("passwd");
    assert_eq!(log_in("anna", "secret"), Ok(()));
    assert_eq!(site.runs("passwd"), runs, "a right password needs no run");

    fs::remove_file(site.rows("passwd")).unwrap();
    let refusal = log_in("ben", "wrong").unwrap_err();
    assert!(refusal.contains("535"), "{refusal}");
}
