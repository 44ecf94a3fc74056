//! Calls the sendmail programs of Postfix and of ppswitch in the same ways, and compares their exit codes
//! and the mail that arrives. docs/reference/sendmail.md gives the reasons for the differences.

use std::{
    collections::BTreeSet,
    fs,
    io::Write as _,
    os::unix::fs::PermissionsExt as _,
    path::Path,
    process::{Command, Stdio},
};

use ppsw_tests::{
    cluster::PATIENCE,
    hops::{address, wait_for_listener},
    postfix::{self, Master, Setup},
    process::{Guard, program},
    sink::Maildir,
    wait_for,
};

const PLAIN: &str = "Subject: s\n\nMARK\n";
const TO_A: &str = "To: a@x.example\n\nMARK\n.\nmore\n";
const DIALOGUE: &str = "EHLO h\r\nMAIL FROM:<www-data>\r\nRCPT TO:<root>\r\nRCPT TO:<anna>\r\nDATA\r\n\
                        From: www-data\r\n\r\nMARK\r\n..\r\n.\r\nQUIT\r\n";

const ALIASES: &str = "# Comment\npostmaster: root\nroot: admin@x.example\nnobody: /dev/null\n\
                       Staff: anna, b@x.example,\n\tpostmaster\nself: self, c@x.example\n\
                       list: d@x.example\nowner-list: anna\n";

/// Arguments, separated by `|`, and standard input. `MARK` identifies the message.
const CALLS: [(&str, &str); 52] = [
    // Recipients in arguments.
    ("a@x.example", PLAIN),
    ("a@x.example|b@x.example", PLAIN),
    ("a@x.example,b@x.example", PLAIN),
    ("a@x.example b@x.example", PLAIN),
    ("A. Name <a@x.example>, \"B, C\" <b@x.example>", PLAIN),
    ("a@x.example (comment)|a@x.example", PLAIN),
    ("Team: a@x.example, anna;", PLAIN),
    ("anna ben", PLAIN),
    ("a@x.example.|\"b c\"@x.example", PLAIN),
    ("--|-odd@x.example", PLAIN),
    // The sender.
    ("-f|s@x.example|a@x.example", PLAIN),
    ("-fName <s@x.example>|a@x.example", PLAIN),
    ("-r|www-data|a@x.example", PLAIN),
    ("-f|<>|a@x.example", "From: s@x.example\n\nMARK\n"),
    ("-f||a@x.example", "From: s@x.example\n\nMARK\n"),
    ("-F|Full Name|a@x.example", PLAIN),
    ("-F|Name, Full|a@x.example", PLAIN),
    // Recipients in the header.
    ("-t", "To: a@x.example\nTo: b@x.example\nFrom: Logwatch\n\nMARK\n"),
    ("-t|-i", "To: a@x.example\r\nBcc: b@x.example\r\nbcc: c@x.example\r\n\r\nMARK\r\n"),
    ("-t|c@x.example", "To: a@x.example\nCc: B <b@x.example>,\n\tanna (Anna)\n\nMARK\n"),
    ("-t", "To: anna ben\n\nMARK\n"),
    ("-t", "To: Team: a@x.example, \"B, C\" <ben>;\n\nMARK\n"),
    ("-t", "To: undisclosed-recipients:;\nBcc: a@x.example\n\nMARK\n"),
    (
        "-t",
        "Resent-To: anna\nResent-Bcc: b@x.example\nFrom: s@x.example\nTo: a@x.example\n\nMARK\n",
    ),
    ("-t", "To: a@x.example\n\nCc: b@x.example\nMARK\n"),
    // The header and the body.
    ("-FCronDaemon|-i|-B8BITMIME|-oem|anna", "From: root (Cron Daemon)\nTo: anna\n\nMARK\n"),
    ("anna", "Sender: ben\nReply-To: B <ben>\nErrors-To: ben\nX-To: ben\n\nMARK\n"),
    ("anna", "Return-Path: <s@x.example>\nContent-Length: 5\nBcc: b@x.example\n\nMARK\n"),
    ("anna", "Date: Fri, 25 Dec 2026 10:00:00 +0000\nMessage-ID: <own@x.example>\n\nMARK\n"),
    ("-t", "From s@x.example Fri Dec 25 10:00:00 2026\nTo: a@x.example\n\nFrom MARK\n"),
    ("anna", ">From s Fri Dec 25 10:00:00 2026\nSubject: s\n\nMARK\n"),
    ("anna", "MARK without a header or a line end"),
    ("anna", "Subject: s\nMARK without an empty line\n"),
    ("anna", "Subject: s\r\r\n\r\r\nMARK gr\u{fc}n\r\r\n..\n"),
    ("-G|-t", "From: ben\nTo: a@x.example\n\nMARK\n"),
    // Options.
    ("-t", TO_A),
    ("-it", TO_A),
    ("-toi", TO_A),
    ("-tif|s@x.example", TO_A),
    ("-t|-O|DeliveryMode=b|-Am|-L|tag|-h|10", TO_A),
    ("-t|-odb|-e|m|-mUc|-p|UUCP|-o|i", TO_A),
    ("-t|-N|failure,delay|-R|hdrs|-V|id-1", TO_A),
    ("-t|-N|sometimes", TO_A),
    ("-bm|-t", TO_A),
    ("-bs", DIALOGUE),
    ("-bh", ""),
    ("-bi", ""),
    // Aliases.
    ("root", "To: root\n\nMARK\n"),
    ("Postmaster|anna", PLAIN),
    ("staff", PLAIN),
    ("self", PLAIN),
    ("nobody", PLAIN),
];

/// Wrong calls, which send nothing. Postfix turns the code for wrong usage into that for a temporary
/// failure.
const WRONG: [(&str, &str); 4] = [("", PLAIN), ("-t", PLAIN), ("-z|anna", PLAIN), ("-f", PLAIN)];
const WRONG_CODES: [Option<i32>; 2] = [Some(75), Some(64)];

/// Arguments for which the manual lists a difference, with the envelopes from Postfix and from
/// ppswitch.
const DIFFERENT: [(&str, [&str; 2]); 5] = [
    (
        "a@x.example|-fs@x.example",
        ["root@host.example > -fs@x.example a@x.example", "s@x.example > a@x.example"],
    ),
    ("-XV|a@x.example", ["root+a=x.example@host.example > a@x.example", ""]),
    ("list", ["owner-list@host.example > d@x.example", "root@host.example > d@x.example"]),
    (
        "a%x.example",
        ["root@host.example > a@x.example", "root@host.example > a%x.example@host.example"],
    ),
    (
        "x.example!a",
        ["root@host.example > a@x.example", "root@host.example > x.example!a@host.example"],
    ),
];

/// The result of a call.
#[derive(Debug, Default, PartialEq, Eq)]
struct Seen {
    code: Option<i32>,
    recipients: Vec<String>,
    /// Sender, header and body, which are the same for all recipients.
    messages: BTreeSet<(String, Vec<String>, String)>,
}

#[test]
#[ignore = "needs root and Postfix"]
fn sendmail_does_what_that_of_postfix_does() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    fs::set_permissions(dir, fs::Permissions::from_mode(0o755)).unwrap();
    fs::write(dir.join("aliases"), ALIASES).unwrap();
    let (_their_sink, their_hop) = sink(dir, "theirs", 1);
    let (_our_sink, our_hop) = sink(dir, "ours", 2);
    let _postfix = start_postfix(dir, &their_hop);
    let (settings, here) = (dir.join("sendmail.toml"), dir.display());
    let text = format!(
        "address = [{our_hop:?}]\nspool = \"{here}/spool\"\ndomain = \"host.example\"\naliases = \"{here}/aliases\"\n"
    );
    fs::write(&settings, text).unwrap();
    let theirs = || {
        let mut command = postfix::command("sendmail");
        command.env("MAIL_CONFIG", dir.join("etc"));
        command
    };
    let ours = || {
        let mut command = Command::new(program("ppswd"));
        command.arg("sendmail").env("PPSW_SENDMAIL", &settings);
        command
    };
    assert_eq!(call(theirs(), "-bi", ""), Some(0));

    let mut codes = Vec::new();
    for (number, (arguments, input)) in CALLS.iter().chain(&WRONG).enumerate() {
        let input = input.replace("MARK", &mark(number));
        codes.push([theirs(), ours()].map(|command| call(command, arguments, &input)));
    }
    let first_different = codes.len();
    for (number, (arguments, _)) in (first_different..).zip(DIFFERENT) {
        for command in [theirs(), ours()] {
            call(command, arguments, &PLAIN.replace("MARK", &mark(number)));
        }
    }
    wait_for("Postfix to empty its queue", PATIENCE, || {
        // In the order in which mail moves. A forwarded message is in `incoming` before the original
        // leaves `active`, so one of two passes finds it.
        let queues = ["maildrop", "incoming", "active", "incoming", "active"];
        let is_empty =
            |name: &&str| fs::read_dir(dir.join("queue").join(name)).unwrap().count() == 0;
        queues.iter().all(is_empty).then_some(())
    });

    let mut maildirs = ["theirs", "ours"].map(|name| Maildir::new(&dir.join(name)));
    let (mut differences, mut arrived) = (Vec::new(), 0);
    for (number, (call, codes)) in CALLS.iter().chain(&WRONG).zip(codes).enumerate() {
        let [theirs, ours] = [0, 1].map(|side| seen(&mut maildirs[side], number, codes[side]));
        arrived += ours.messages.len();
        let is_expected = match number < CALLS.len() {
            true => theirs == ours && ours.code == Some(0),
            false => codes == WRONG_CODES && theirs.messages.is_empty() && ours.messages.is_empty(),
        };
        if !is_expected {
            differences.push(format!("{call:?}\n  Postfix:  {theirs:?}\n  ppswitch: {ours:?}"));
        }
    }
    let log = fs::read_to_string(dir.join("mail.log")).unwrap_or_default();
    assert!(differences.is_empty(), "{log}\n{}", differences.join("\n"));
    // `-bh`, `-bi` and the alias for /dev/null send nothing.
    assert_eq!(arrived, CALLS.len() - 3);

    for (number, (arguments, expected)) in (first_different..).zip(DIFFERENT) {
        let found = maildirs.each_mut().map(|maildir| envelope(&seen(maildir, number, None)));
        assert_eq!(found, expected, "{arguments}");
    }
}

/// Returns `SENDER > RECIPIENTS`, or nothing if no message has arrived.
fn envelope(seen: &Seen) -> String {
    let Some((sender, ..)) = seen.messages.first() else { return String::new() };
    format!("{sender} > {}", seen.recipients.join(" "))
}

fn mark(number: usize) -> String {
    format!("call-{number}-")
}

fn call(mut command: Command, arguments: &str, input: &str) -> Option<i32> {
    command.args(arguments.split('|').filter(|_| !arguments.is_empty())).env("NAME", "The User");
    let mut running = command.stdin(Stdio::piped()).stdout(Stdio::null()).spawn().unwrap();
    // A wrong call ends without reading.
    _ = running.stdin.take().unwrap().write_all(input.as_bytes());
    running.wait().unwrap().code()
}

fn seen(maildir: &mut Maildir, number: usize, code: Option<i32>) -> Seen {
    let mut seen = Seen { code, ..Seen::default() };
    for filed in maildir.messages() {
        let content = String::from_utf8_lossy(&filed.content);
        if content.contains(&mark(number)) {
            let (header, body) = content.split_once("\r\n\r\n").unwrap();
            seen.recipients.extend(filed.recipients.iter().cloned());
            seen.messages.insert((filed.sender.clone(), comparable(header), body.to_owned()));
        }
    }
    seen.recipients.sort();
    seen
}

/// Returns the fields of a header without those that trace the route. Folding, the order of different
/// fields, and new dates and ids do not count.
fn comparable(header: &str) -> Vec<String> {
    let unfolded = header.replace("\r\n\t", " ").replace("\r\n ", " ");
    let mut fields = Vec::new();
    for field in unfolded.lines() {
        let (name, value) = field.split_once(':').unwrap();
        let name = name.to_lowercase();
        let value = match name.trim_start_matches("resent-") {
            "received" | "delivered-to" => continue,
            "message-id" if !value.contains("<own@") => "new".to_owned(),
            "date" if !value.contains("25 Dec 2026 10:00:00") => "new".to_owned(),
            _ => value.split_whitespace().collect::<Vec<_>>().join(" "),
        };
        fields.push((name, value));
    }
    fields.sort_by(|a, b| a.0.cmp(&b.0));
    fields.iter().map(|(name, value)| format!("{name}: {value}")).collect()
}

/// Starts a server that accepts everything into the Maildir `name`, and returns its address.
fn sink(dir: &Path, name: &str, number: u8) -> (Guard, String) {
    let [smtp, lmtp] = [2_525, 2_424].map(|port| address(47, number, port));
    let (maildir, log) = (dir.join(name), dir.join(format!("{name}.log")));
    fs::create_dir_all(&maildir).unwrap();
    let mut command = Command::new(program("ppswd"));
    command.args(["sink", "--smtp", &smtp.to_string(), "--lmtp", &lmtp.to_string(), "--maildir"]);
    let guard = Guard::spawn(command.arg(maildir), &log);
    wait_for_listener(smtp, &log);
    (guard, smtp.to_string())
}

/// Starts a Postfix that applies the aliases, and relays all mail, including that of its own users.
fn start_postfix(dir: &Path, hop: &str) -> Master {
    let here = dir.display();
    let hop = format!("[{}", hop.replace(':', "]:"));
    let settings = format!(
        "myhostname = host.example\n\
         mydestination = host.example\n\
         alias_maps = hash:{here}/aliases\n\
         alias_database = $alias_maps\n\
         local_recipient_maps =\n\
         forward_path =\n\
         allow_min_user = yes\n\
         inet_interfaces = 127.0.0.1\n\
         smtp_dns_support_level = disabled\n\
         relayhost = {hop}\n\
         mailbox_transport = smtp:{hop}\n\
         fallback_transport = smtp:{hop}\n"
    );
    Setup { settings: &settings, environment: "NAME", ..Setup::default() }.start(dir)
}
