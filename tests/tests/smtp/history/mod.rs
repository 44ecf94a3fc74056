//! A message remembers where it came from, and arrives as it was written.

mod authors;
mod circles;
mod content;
mod store;

use std::{fs, net::SocketAddr};

use ppsw_tests::{
    client::{
        Client,
        scripted::{Script, Server, Taken},
        send_message,
    },
    cluster::{Cluster, PATIENCE},
    sink::field,
    wait_for,
};
use tokio::runtime::Runtime;

const POLICY: &str = r#"
qualify_domain "example.edu"
domains "local" "example.edu" "example.net"
own_domains "+local"
srs_domain "example.edu"
lists_domain "example.edu"
recipient_delimiter "+" everywhere=#true
acl "mx" {
    rcpt {
        require domains="+local"
        defer local-parts="limited" rate-over="2/1h" per="{address}"
        require verify="recipient"
        accept
    }
    data { warn control="authentication-results"; deny dmarc="reject permerror"; accept; }
}
acl "smart" { rcpt { accept hosts="127.0.0.1" control="submission" sender-retain=#true; deny; } }
acl "submit" {
    rcpt { accept authenticated="*" control="submission"; deny; }
    data { require author-is-user=#true on-behalf=#true; accept; }
}
rewrite { qualify "example.edu"; }
routers {
    redirect "alias_domain" domains="example.net" to="{local_part}@example.edu"
    redirect "aliases" domains="+local" local-part-suffix=#true affix-optional=#true keep-suffix=#true \
        to="{table:aliases:{local_part}}"
    lists "lists" domains="example.edu"
    manualroute "mailboxes" domains="example.edu" local-part-suffix=#true affix-optional=#true \
        route="{table:users/stores:{local_part}}" transport="store"
    fail "unknown" domains="+local" message="No such user"
    manualroute "out" route="{table:hops:far}" transport="smtp"
}
transports {
    lmtp "store" external-tag="[EXT]"
    smtp "smtp" long-lines="fold-unsigned"
}
"#;

const STRANGER: &str = "s@far.example";
const ANNA: &str = "anna@example.edu";
const BEN: &str = "ben@example.edu";
const USER: &str = "spqr1@hermes.cam.ac.uk";

/// One node between a mail store and the rest of the world.
struct Site {
    cluster: Cluster,
    store: Server,
    far: Server,
    _runtime: Runtime,
}

impl Site {
    /// Prepares the files. They take effect with [`Cluster::apply_config`].
    fn new() -> Self {
        let runtime = Runtime::new().unwrap();
        let store = runtime.block_on(Server::start(Script { lmtp: true, ..Script::default() }));
        let script = Script { rcpt: vec![("refused", "550 5.7.1 Spam")], ..Script::default() };
        let far = runtime.block_on(Server::start(script));
        let cluster = Cluster::start_with(&["--nodes", "1"]);
        let site = Self { cluster, store, far, _runtime: runtime };
        fs::remove_dir_all(site.cluster.dir().join("config/lists")).unwrap();
        site.write("policy.kdl", POLICY);
        site.write("tables/hops", &format!("far {}\n", site.far.address));
        site.write("tables/aliases", "postmaster: anna\naway: friend@far.example\n");
        site.write_users(&["anna", "ben", "limited", "spqr1"], site.store.address);
        site
    }

    fn write(&self, name: &str, text: &str) {
        let path = self.cluster.dir().join("config").join(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, text).unwrap();
    }

    fn write_users(&self, users: &[impl AsRef<str>], store: SocketAddr) {
        let lines = users.iter().map(|user| format!("{} {store}\n", user.as_ref()));
        self.write("users/stores", &String::from_iter(lines));
    }

    fn send_from_outside(&self, sender: &str, to: &str, content: &str) {
        send_message(self.cluster.node(1).mx, sender, &[to], content.as_bytes()).unwrap();
    }

    /// Sends as [`USER`], and returns the last reply code.
    fn submit(&self, to: &str, content: &str) -> u16 {
        let mut client = Client::connect(self.cluster.node(1).submission).unwrap();
        client.ehlo().unwrap();
        client.start_tls().unwrap();
        client.ehlo().unwrap();
        client.auth_plain("spqr1", self.cluster.password("spqr1")).unwrap();
        client.send(USER, &[to], content.as_bytes()).unwrap().code
    }

    fn send_from_inside(&self, sender: &str, to: &str, content: &[u8]) {
        send_message(self.cluster.node(1).smart, sender, &[to], content).unwrap();
    }
}

fn letter(author: &str, subject: &str, fields: &str) -> String {
    format!(
        "From: {author}\r\nSubject: {subject}\r\nMessage-ID: <{subject}@far>\r\n{fields}\r\nHello\r\n"
    )
}

/// Waits for a message whose subject ends with a text.
fn arrived(server: &Server, subject: &str) -> Taken {
    wait_for(subject, PATIENCE, || {
        let has_subject =
            |it: &Taken| field(&it.data, "Subject").is_some_and(|it| it.ends_with(subject));
        server.complete().into_iter().find(has_subject)
    })
}

fn text_of(message: &Taken) -> String {
    String::from_utf8_lossy(&message.data).into_owned()
}
