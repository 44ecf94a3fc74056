//! A small site whose every rule and table can be made wrong, with the servers around it.

use std::{
    fs,
    net::{Ipv4Addr, SocketAddr},
    path::PathBuf,
    sync::atomic::{AtomicU32, Ordering},
};

use ppsw_tests::{
    client::{
        Client, Reply,
        scripted::{Script, Server},
    },
    cluster::{Cluster, PATIENCE},
    find,
    hops::mainlog,
    wait_for,
};
use tokio::runtime::Runtime;

pub(super) const INSIDE: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 1);
pub(super) const OUTSIDE: Ipv4Addr = Ipv4Addr::new(127, 200, 0, 1);

const POLICY: &str = r#"
qualify_domain "example.edu"
grace_period "1h"
message_size_limit "500K"
domains "local" { table "domains"; }
hosts "inside" { table "inside"; }
acl "smart" { rcpt { deny; } }
acl "submit" { rcpt { deny; } }
acl "mx" {
    connect { deny hosts="192.0.2.1"; accept; }
    mail { deny lookup="{table:blocked:{sender}}"; accept; }
    rcpt {
        accept hosts="+inside"
        require domains="+local" verify="recipient"
        accept
    }
    data { deny header="X-Virus"; accept; }
}
routers {
    redirect "aliases" domains="+local" to="{table:aliases:{local_part}}"
    manualroute "mailboxes" domains="+local" route="{table:stores:{local_part}}" transport="smtp"
    fail "unknown" domains="+local" message="No such user"
    manualroute "provider" route="PROVIDER" transport="smtp"
}
transports { smtp "smtp"; }
"#;

/// The servers that get the site's mail.
pub(super) struct Servers {
    pub(super) store: Server,
    /// It takes mail for all domains but ours.
    pub(super) provider: Server,
    /// It takes no mail.
    pub(super) wrong: Server,
    _runtime: Runtime,
}

impl Servers {
    pub(super) fn start() -> Self {
        let runtime = Runtime::new().unwrap();
        let start = |rcpt| runtime.block_on(Server::start(Script { rcpt, ..Script::default() }));
        Self {
            store: start(vec![]),
            provider: start(vec![("example.edu", "550 5.7.1 That is your own domain")]),
            wrong: start(vec![("", "550 5.1.1 No such user here")]),
            _runtime: runtime,
        }
    }

    fn have(&self, mark: &str) -> bool {
        [&self.store, &self.provider].iter().any(|server| {
            let taken = server.seen.taken.lock().unwrap();
            taken
                .iter()
                .any(|it| it.complete && !it.mail.contains("<>") && find(&it.data, mark).is_some())
        })
    }
}

/// A message that a client wants to send.
#[derive(Clone, Debug)]
pub(super) struct Mail {
    pub(super) client: Ipv4Addr,
    pub(super) sender: String,
    pub(super) recipient: String,
    pub(super) mark: String,
}

impl Mail {
    pub(super) fn new(client: Ipv4Addr, sender: &str, recipient: &str) -> Self {
        static COUNT: AtomicU32 = AtomicU32::new(0);
        let mark = format!("mark-{}-", COUNT.fetch_add(1, Ordering::Relaxed));
        Self { client, sender: sender.to_owned(), recipient: recipient.to_owned(), mark }
    }

    pub(super) fn from_outside(user: &str) -> Self {
        Self::new(OUTSIDE, "friend@far.example", &format!("{user}@example.edu"))
    }

    /// Returns the first refusal or the last reply. A broken connection gives the code 421.
    pub(super) fn offer(&self, server: SocketAddr) -> Reply {
        let body = "A line of the body.\r\n".repeat(100);
        let content = format!("From: {}\r\nSubject: {}\r\n\r\n{body}", self.sender, self.mark);
        let send = || {
            let mut client = Client::connect_from(self.client.into(), server)?;
            client.ehlo()?;
            client
                .send(&self.sender, &[&self.recipient], content.as_bytes())
                .map_err(|it| it.source)
        };
        send().unwrap_or_else(|error| {
            // The client reports a refusal of its connection as an error that quotes the reply.
            let text = error.to_string();
            Reply { code: if text.contains("got 554") { 554 } else { 421 }, text }
        })
    }
}

/// The final result of a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fate {
    Delivered,
    Failed,
}

pub(super) struct Site {
    pub(super) cluster: Cluster,
}

impl Site {
    /// Pushes the correct files, and confirms them.
    pub(super) fn new(cluster: Cluster, servers: &Servers) -> Self {
        let site = Self { cluster };
        site.write_correct_files(servers);
        site.cluster.apply_config();
        site
    }

    pub(super) fn write_correct_files(&self, servers: &Servers) {
        let store = servers.store.address;
        self.write(
            "policy.kdl",
            &POLICY.replace("PROVIDER", &servers.provider.address.to_string()),
        );
        self.write("tables/domains", "example.edu\n");
        self.write("tables/inside", &format!("{INSIDE}/32\n"));
        self.write("tables/blocked", "spammer@far.example yes\n");
        self.write("tables/aliases", "office: anna@example.edu\n");
        self.write("tables/stores", &format!("anna {store}\nben {store}\ncarl {store}\n"));
    }

    pub(super) fn path(&self, name: &str) -> PathBuf {
        self.cluster.dir().join("config").join(name)
    }

    pub(super) fn read(&self, name: &str) -> String {
        fs::read_to_string(self.path(name)).unwrap()
    }

    pub(super) fn write(&self, name: &str, text: &str) {
        fs::write(self.path(name), text).unwrap();
    }

    pub(super) fn edit(&self, name: &str, old: &str, new: &str) {
        let text = self.read(name);
        assert!(text.contains(old), "{name} lacks {old:?}:\n{text}");
        self.write(name, &text.replace(old, new));
    }

    /// Runs `ppswctl` until it succeeds, which it cannot during an election, and returns its output.
    pub(super) fn run(&self, arguments: &[&str]) -> String {
        wait_for(&arguments.join(" "), PATIENCE, || {
            let (code, said) = self.cluster.ctl(arguments);
            println!("ppswctl {}: {said}", arguments.join(" "));
            (code == 0).then_some(said)
        })
    }

    pub(super) fn push(&self) -> String {
        self.run(&["policy", "push", self.path("").to_str().unwrap(), "--reason", "x", "--force"])
    }

    pub(super) fn set(&self, table: &str) -> String {
        let path = self.path(&format!("tables/{table}"));
        self.run(&["tables", "set", table, path.to_str().unwrap(), "--force"])
    }

    pub(super) fn confirm(&self) -> String {
        self.run(&["policy", "confirm"])
    }

    pub(super) fn version(&self) -> String {
        self.cluster.ctl_json(&["tables", "versions"])["active"].to_string()
    }

    pub(super) fn offer(&self, mail: &Mail) -> Reply {
        mail.offer(self.cluster.node(1).mx)
    }

    /// Waits for the end of a message that has got `reply`. A deferred one is sent again.
    pub(super) fn fate(&self, servers: &Servers, mail: &Mail, mut reply: Reply) -> Fate {
        wait_for(&format!("the end of {mail:?}"), PATIENCE / 8, || {
            if reply.code / 100 == 4 {
                reply = self.offer(mail);
            }
            let id = reply.text.rsplit_once("id=").map(|(_, id)| id);
            if reply.code >= 500 || id.is_some_and(|id| self.has_bounced(id)) {
                return Some(Fate::Failed);
            }
            servers.have(&mail.mark).then_some(Fate::Delivered)
        })
    }

    fn has_bounced(&self, id: &str) -> bool {
        mainlog(&self.cluster).contains(&format!("{id} ** "))
    }
}
