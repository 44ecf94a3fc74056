//! The queue runner of the sendmail program, as a service whose output goes to the journal.

use std::{
    fs,
    io::{BufRead as _, BufReader, ErrorKind, Write as _},
    net::{TcpListener, TcpStream},
    os::unix::fs::MetadataExt as _,
    path::PathBuf,
    process::{Command, Output},
    time::Duration,
};

use ppsw_tests::{
    cluster::{Cluster, PATIENCE},
    process::{Guard, program},
    shim::Shim,
    wait_for,
};

/// Nothing listens here.
const NOWHERE: &str = "127.10.9.9:1";

struct Machine {
    dir: tempfile::TempDir,
}

impl Machine {
    fn new(address: &str) -> Self {
        let machine = Self { dir: tempfile::tempdir().unwrap() };
        fs::create_dir(machine.path("spool")).unwrap();
        machine.configure(address, "spool");
        machine
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn configure(&self, address: &str, spool: &str) {
        let spool = self.path(spool);
        self.save(&format!(
            "address = [{address:?}]\nspool = {spool:?}\ndomain = \"example.org\"\n"
        ));
    }

    /// Replaces the settings in one step, so that the runner never sees a part of them.
    fn save(&self, settings: &str) {
        fs::write(self.path("new"), settings).unwrap();
        fs::rename(self.path("new"), self.path("sendmail.toml")).unwrap();
    }

    /// Puts a message into the spool that has waited for two minutes.
    fn queue(&self, recipient: &str) {
        let since = jiff::Timestamp::now().as_millisecond() - 120_000;
        let envelope = serde_json::json!({"sender": "a@example.org", "recipients": [recipient], "since": since});
        let text = format!("{envelope}\nSubject: x\r\n\r\nx\r\n");
        fs::write(self.path(&format!("spool/{since}-1-0.mail")), text).unwrap();
    }

    fn sendmail(&self, option: &str) -> Command {
        let mut command = Command::new(program("ppswd"));
        command.args(["sendmail", option]).env("PPSW_SENDMAIL", self.path("sendmail.toml"));
        command
    }

    /// Takes the runner's lock, so that a message that is queued starts no runner.
    fn pretend_runner(&self) -> fs::File {
        let lock = fs::File::create(self.path("spool/service")).unwrap();
        lock.lock().unwrap();
        lock
    }

    /// Sends an empty message.
    fn send(&self, recipient: &str) -> Output {
        self.sendmail(recipient).output().unwrap()
    }

    fn mailq(&self) -> String {
        String::from_utf8(self.sendmail("-bp").output().unwrap().stdout).unwrap()
    }

    fn start_runner(&self) -> Guard {
        let journal = fs::File::create(self.path("journal")).unwrap().metadata().unwrap();
        let stream = format!("{}:{}", journal.dev(), journal.ino());
        Guard::spawn(self.sendmail("-q1s").env("JOURNAL_STREAM", stream), &self.path("journal"))
    }

    /// Returns the number of lines in the journal that have this priority and text.
    fn logged(&self, priority: &str, text: &str) -> usize {
        let journal = fs::read_to_string(self.path("journal")).unwrap();
        journal.lines().filter(|line| line.starts_with(priority) && line.contains(text)).count()
    }

    fn await_line(&self, priority: &str, text: &str) {
        wait_for(text, PATIENCE, || (self.logged(priority, text) > 0).then_some(()));
    }
}

#[test]
fn runner_follows_its_settings_and_reports_lasting_failures() {
    let cluster = Cluster::start_with(&["--nodes", "1"]);
    let machine = Machine::new(NOWHERE);
    machine.queue("stranded@example.org");
    fs::write(machine.path("spool/0-0-0.mail"), "not a message").unwrap();
    let _runner = machine.start_runner();
    machine.await_line("<4>", NOWHERE);
    machine.await_line("<3>", "0-0-0.mail");

    machine.save("address = [\n");
    machine.await_line("<3>", "keeps its previous settings");
    std::thread::sleep(Duration::from_secs(3));
    for (priority, text) in [("<4>", NOWHERE), ("<3>", "0-0-0.mail"), ("<3>", "previous settings")]
    {
        assert_eq!(machine.logged(priority, text), 1, "{text}");
    }
    assert_eq!(machine.logged("<", ""), machine.logged("", ""), "each line has a priority");

    // The message is sent although it is in the former spool.
    fs::remove_file(machine.path("spool/0-0-0.mail")).unwrap();
    machine.configure(&cluster.node(1).smart.to_string(), "moved");
    let mut maildir = cluster.maildir();
    wait_for("the message", PATIENCE, || {
        maildir.messages().any(|m| m.recipients == ["stranded@example.org"]).then_some(())
    });
    machine.await_line("<6>", "no mail waits any longer");
}

#[test]
fn mailq_lists_a_message_that_is_being_tried() {
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    silent.set_nonblocking(true).unwrap();
    let machine = Machine::new(&silent.local_addr().unwrap().to_string());
    machine.queue("tried@example.org");
    fs::write(machine.path("spool/0-0-0.mail"), "not a message").unwrap();
    let _runner = machine.start_runner();
    let _attempt = wait_for("the runner's connection", PATIENCE, || silent.accept().ok());
    let listed = String::from_utf8(machine.sendmail("-bp").output().unwrap().stdout).unwrap();
    assert!(listed.contains("tried@example.org"), "{listed}");
    assert!(listed.contains("0-0-0.mail cannot be read"), "{listed}");
}

#[test]
fn settings_and_aliases_may_be_in_utf16() {
    let machine = Machine::new(NOWHERE);
    let _runner = machine.pretend_runner();
    let utf16 = |text: &str, bytes: fn(u16) -> [u8; 2]| {
        Vec::from_iter(format!("\u{feff}{text}").encode_utf16().flat_map(bytes))
    };
    let (file, aliases) = (machine.path("sendmail.toml"), machine.path("aliases"));
    let settings = format!("{}aliases = {aliases:?}\r\n", fs::read_to_string(&file).unwrap());
    fs::write(&file, utf16(&settings, u16::to_le_bytes)).unwrap();

    let wide = utf16("root: wide@example.org\r\n", u16::to_be_bytes);
    let latin1 = b"# J\xfcrgen\nroot: latin@example.org\n";
    for (content, target) in [(&wide[..], "wide@example.org"), (&latin1[..], "latin@example.org")] {
        fs::write(&aliases, content).unwrap();
        let sent = machine.send("root");
        assert!(sent.status.success(), "{sent:?}");
        assert!(machine.mailq().contains(target), "{}", machine.mailq());
    }

    // Mail must not bypass aliases that are damaged.
    fs::write(&aliases, &wide[..wide.len() - 1]).unwrap();
    assert_eq!(machine.send("root").status.code(), Some(75));
}

#[test]
fn failed_sync_says_that_the_message_is_queued() {
    let machine = Machine::new(NOWHERE);
    let _runner = machine.pretend_runner();
    let shim = Shim::new(&machine.path("spool"), &machine.path("faults"));
    // The first sync is that of the content.
    shim.set(&["fsync errno=EIO after=1"]);
    let sent = shim.apply(&mut machine.sendmail("kept@example.org")).output().unwrap();
    assert_eq!(sent.status.code(), Some(75), "{sent:?}");
    assert!(String::from_utf8_lossy(&sent.stderr).contains("the message is queued"), "{sent:?}");
    assert!(machine.mailq().contains("kept@example.org"));

    shim.set(&["fsync errno=EIO"]);
    let sent = shim.apply(&mut machine.sendmail("other@example.org")).output().unwrap();
    assert_eq!(sent.status.code(), Some(75), "{sent:?}");
    assert!(String::from_utf8_lossy(&sent.stderr).contains("cannot queue"), "{sent:?}");
    assert!(!machine.mailq().contains("other@example.org"));
}

/// Plays a node that gives this reply to each recipient. Returns whether it has got a message.
fn serve(mut stream: &TcpStream, to_recipient: &str) -> bool {
    let (mut is_in_content, mut has_message) = (false, false);
    stream.write_all(b"220 node\r\n").unwrap();
    for line in BufReader::new(stream).lines().map_while(Result::ok) {
        let reply = match line.as_str() {
            "." => {
                (is_in_content, has_message) = (false, true);
                "250 taken"
            }
            _ if is_in_content => continue,
            "DATA" => {
                is_in_content = true;
                "354 go on"
            }
            "QUIT" => break,
            _ if line.starts_with("RCPT") => to_recipient,
            _ => "250 ok",
        };
        stream.write_all(format!("{reply}\r\n").as_bytes()).unwrap();
    }
    has_message
}

#[test]
fn silent_node_holds_up_no_message_and_is_asked_again_after_a_failure() {
    let nodes = [(); 2].map(|()| TcpListener::bind("127.0.0.1:0").unwrap());
    let addresses = nodes.each_ref().map(|node| node.local_addr().unwrap().to_string());
    let accept = |index: usize| {
        nodes[index].set_nonblocking(true).unwrap();
        wait_for("a connection", PATIENCE, || nodes[index].accept().ok()).0
    };
    let machine = Machine::new(NOWHERE);
    let _runner = machine.pretend_runner();
    machine.save(&format!("address = {addresses:?}\nspool = {:?}\n", machine.path("spool")));

    for (reply, is_taken) in [("250 ok", true), ("451 later", false), ("550 no relaying", false)] {
        std::thread::scope(|scope| {
            let sending = scope.spawn(|| machine.send("x@example.org"));
            let (first, second) = (accept(0), accept(1));
            first.set_nonblocking(true).unwrap();
            let state = first.peek(&mut [0]).map_err(|error| error.kind());
            assert_eq!(state, Err(ErrorKind::WouldBlock), "the first node's time ran out first");

            assert_eq!(serve(&second, reply), is_taken);
            if !is_taken {
                assert!(serve(&accept(0), "250 ok"));
            }
            assert!(sending.join().unwrap().status.success());
        });
        assert!(nodes.iter().all(|node| node.accept().is_err()), "a node was asked once more");
        assert!(machine.mailq().contains("no mail waits"), "{}", machine.mailq());
    }
}

#[test]
fn refusal_counts_once_the_earlier_node_has_failed() {
    let node = TcpListener::bind("127.0.0.1:0").unwrap();
    let addresses = [NOWHERE.to_owned(), node.local_addr().unwrap().to_string()];
    let machine = Machine::new(NOWHERE);
    let _runner = machine.pretend_runner();
    machine.save(&format!("address = {addresses:?}\nspool = {:?}\n", machine.path("spool")));

    node.set_nonblocking(true).unwrap();
    std::thread::scope(|scope| {
        let sending = scope.spawn(|| machine.send("x@example.org"));
        let accept = || wait_for("a connection", PATIENCE, || node.accept().ok()).0;
        assert!(!serve(&accept(), "550 no such user"));
        // This takes the bounce. If it were the message again, the program would succeed.
        assert!(serve(&accept(), "250 ok"));
        assert_eq!(sending.join().unwrap().status.code(), Some(69));
    });
}
