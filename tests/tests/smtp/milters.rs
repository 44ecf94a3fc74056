//! Milters get the same conversation from ppswitch as from Postfix. docs/reference/filters.md lists the
//! differences that are left out of the comparison here.

use std::{
    fs,
    net::{IpAddr, Ipv4Addr, SocketAddr},
};

use ppsw_tests::{
    client::Client,
    cluster::{Cluster, PATIENCE},
    dkim::{new_key, pass_through},
    filters::Filter,
    hops::{Postfix, Service, address},
    milter::{Milter, Packet, Script},
    patient,
    sink::{Filed, field},
    wait_for,
};

/// A client without a name in the DNS.
const CLIENT: IpAddr = IpAddr::V4(Ipv4Addr::new(127, 200, 128, 5));

/// Macros whose values are names, ids or ports.
const OWN_MACROS: &str = "j v i {daemon_name} {daemon_addr} {daemon_port} {client_port} \
                          {mail_host} {mail_mailer}";

const EHLO: &str = "EHLO client.example.org";
const MAIL: &str = "MAIL FROM:<s@in.example.org>";
const TO_A: &str = "RCPT TO:<a@in.example.org>";
const TO_B: &str = "RCPT TO:<b@in.example.org>";
const TO_OTHER: &str = "RCPT TO:<x@elsewhere.example>";

/// A header with all kinds of white space, and a byte that is not UTF-8.
const HEADER: &[u8] = b"From: s@in.example.org\r\nSubject: \r\nX-Tight:1 \r\nX-Wide:  2\t\r\n\
                        X-Tab:\t3\r\nX-Folded: a \r\n\tb\r\n  c\r\nX-Wide: Gr\xfc\xdfe\r\n\r\n";

/// Replaces the policy by one that has these filters and rules for messages.
fn use_policy(cluster: &Cluster, milters: &[(&str, String)], rules: &str) {
    let define = |(name, server): &(&str, String)| format!("milter {name:?} server={server:?}\n");
    let (milters, sink) = (milters.iter().map(define).collect::<String>(), cluster.file.sink.smtp);
    let policy = format!(
        r#"qualify_domain "example.org"
        smtp_load_reserve 10000
        queue_only_load 10000
        deliver_queue_load_max 10000
        filters {{ {milters} }}
        acl "mx" {{
            rcpt {{
                accept domains="in.example.org"
                deny message="554 5.7.1 Relay access denied"
            }}
            data {{ {rules}; accept; }}
        }}
        acl "smart" {{ rcpt {{ deny; }}; }}
        acl "submit" {{ rcpt {{ deny; }}; }}
        routers {{ manualroute "all" route="{sink}" transport="smtp"; }}
        transports {{ smtp "smtp"; }}
        "#
    );
    fs::write(cluster.dir().join("config/policy.kdl"), policy).unwrap();
    cluster.apply_config();
}

/// Sends commands, and a message after each `354`. Returns the codes of the replies.
fn session(server: SocketAddr, commands: &[&str]) -> Vec<u16> {
    // The client of the kit would give up after a greeting that refuses.
    let stream = ppsw_tests::client::tcp(CLIENT, server).unwrap();
    let mut connection = ppsw_tests::client::Connection::over(stream);
    connection.set_max_wait(patient(PATIENCE)).unwrap();
    let mut exchange = |bytes: &[u8]| {
        connection.send(bytes).unwrap();
        let mut lines = std::iter::repeat_with(|| connection.line().unwrap());
        lines.find(|line| line.as_bytes()[3] != b'-').unwrap()[..3].parse::<u16>().unwrap()
    };
    let mut codes = vec![exchange(b"")];
    for command in commands.iter().chain(&["QUIT"]) {
        if codes.last() != Some(&421) {
            codes.push(exchange(format!("{command}\r\n").as_bytes()));
        }
        if codes.last() == Some(&354) {
            let body = "a line of the body\r\n".repeat(7_000);
            codes.push(exchange(&[HEADER, body.as_bytes(), b".\r\n"].concat()));
        }
    }
    codes
}

/// Shows a command without names, ids and ports.
fn shown((letter, data): &Packet) -> String {
    let text = match letter {
        b'C' => {
            let port = data.iter().position(|byte| *byte == 0).unwrap() + 2;
            [&data[..port], &data[port + 2..]].concat().escape_ascii().to_string()
        }
        b'D' => {
            let words: Vec<_> =
                str::from_utf8(&data[1..]).unwrap().split_terminator('\0').collect();
            let is_route = |name| matches!(name, "{rcpt_host}" | "{rcpt_mailer}");
            let mut text = char::from(data[0]).to_string();
            for pair in words.chunks(2).filter(|pair| data[0] != b'R' || pair[0] != "i") {
                let is_own = OWN_MACROS.split_whitespace().any(|own| own == pair[0])
                    || is_route(pair[0]) && !words.contains(&"error");
                text += &format!(" {}={}", pair[0], if is_own { "*" } else { pair[1] });
            }
            text
        }
        b'B' if data.len() > 100 => {
            let sum = data.iter().fold(0_u32, |sum, byte| sum.wrapping_mul(31) ^ u32::from(*byte));
            format!("{} bytes, {sum:x}", data.len())
        }
        _ => data.escape_ascii().to_string(),
    };
    format!("{} {text}", char::from(*letter))
}

fn answering(letter: u8, start: &'static str, answers: &[&'static [u8]]) -> Script {
    Script { answers: vec![(letter, start, answers.to_vec())], ..Script::default() }
}

fn with_options(options: u32) -> Script {
    Script { options, ..Script::default() }
}

/// Returns scripts for the first of two milters, each with the commands of a session.
fn cases() -> Vec<(Script, Vec<&'static str>)> {
    let twice = vec![EHLO, MAIL, TO_A, TO_B, "DATA", MAIL, TO_B, "DATA"];
    let detours = vec![
        EHLO,
        "MAIL FROM:<> SIZE=140000 BODY=8BITMIME RET=HDRS ENVID=e1",
        "RCPT TO:<a@in.example.org> NOTIFY=NEVER ORCPT=rfc822;z@in.example.org",
        TO_OTHER,
        "RSET",
        MAIL,
        "HELO other.example.org",
        MAIL,
        TO_OTHER,
        TO_A,
        "DATA",
        MAIL,
    ];
    let changes: [&[u8]; 9] = [
        b"hX-Last\0 Gr\xfc\xdfe \0",
        b"i\0\0\0\x01X-First\0a\n\tb\0",
        b"i\0\0\0\x04X-Inner\0 c\0",
        b"m\0\0\0\x02X-Wide\0\xe6\x97\xa5\0",
        b"m\0\0\0\x01X-Tab\0\0",
        b"m\0\0\0\x01X-Missing\0new\0",
        b"bnew\r\n",
        b"bbody\r\n",
        b"a",
    ];
    let macros = vec![
        (0, "j {client_name} {client_port} {client_addr} {client_ptr} {unknown}"),
        (2, "{mail_addr},{client_addr}"),
        (5, "i _"),
    ];
    let mut cases = vec![
        (Script::default(), detours.clone()),
        // Refused recipients are wanted.
        (with_options(0x800), detours),
        // All steps are left out, or all answers.
        (with_options(0x37f), twice.clone()),
        (with_options(0xf_f080), twice.clone()),
        (Script { macros, ..Script::default() }, twice.clone()),
        (answering(b'E', "", &changes), twice.clone()),
        // The space after the colon belongs to the value.
        (Script { options: 0x10_0000, ..answering(b'E', "", &changes) }, twice.clone()),
        (Script { options: 0x400, ..answering(b'B', "", &[b"s"]) }, twice.clone()),
        (answering(b'H', "", &[b"d"]), twice.clone()),
        (answering(b'R', "<a@", &[b"y421 4.7.0 Go away\0"]), twice.clone()),
    ];
    for answer in [&b"r"[..], b"t", b"y450 4.2.0 Greylisted\0", b"a"] {
        for letter in *b"CHM" {
            cases.push((answering(letter, "", &[answer]), vec![EHLO, MAIL, "RSET", MAIL]));
        }
        cases.push((answering(b'R', "<a@", &[answer]), twice.clone()));
        for letter in *b"TLNBE" {
            let commands = vec![EHLO, MAIL, TO_A, "DATA", "RSET", MAIL];
            cases.push((answering(letter, "", &[answer]), commands));
        }
    }
    cases.push((answering(b'E', "", &[b"d"]), twice));
    cases
}

fn delivered(cluster: &Cluster, subject: &str) -> Filed {
    let mut maildir = cluster.maildir();
    wait_for(subject, PATIENCE, || {
        let mut all = maildir.messages();
        all.find(|m| field(&m.content, "Subject").as_deref() == Some(subject)).cloned()
    })
}

fn message(subject: &str) -> Vec<u8> {
    format!(
        "From: s@bank.example\r\nSubject: {subject}\r\nTo: \r\nCc:a@x.example \r\n\r\ntext \r\n"
    )
    .into_bytes()
}

fn connect(cluster: &Cluster, from: IpAddr) -> Client {
    let mut client = Client::connect_from(from, cluster.node(1).mx).unwrap();
    client.ehlo().unwrap();
    client
}

#[test]
#[ignore = "needs root and Postfix"]
fn milters_hear_the_same_as_from_postfix() {
    let cluster = Cluster::start_with(&["--nodes", "1"]);
    let milters = [Milter::start(), Milter::start()];
    let [one, two] = [0, 1].map(|number| milters[number].address.to_string());
    let option = format!("smtpd_milters=inet:{one},inet:{two}");
    let more =
        "milter_connect_macros=j,{daemon_name},{daemon_addr},v,_,{daemon_port},{client_addr}";
    let postfix = address(47, 1, 2525);
    let _postfix = Postfix::start(&[Service { address: postfix, options: &[&option, more] }]);
    let named = [("one", one), ("two", two)];
    use_policy(&cluster, &named, "require passes=\"one two\"");
    let transcript = |server, commands: &[&str]| {
        let codes = session(server, commands);
        let mut lines = vec![format!("{codes:?}")];
        for (milter, name) in milters.iter().zip(["one", "two"]) {
            lines.extend(milter.heard().iter().map(|packet| format!("{name}: {}", shown(packet))));
        }
        lines
    };
    wait_for("the policy", PATIENCE, || {
        (transcript(cluster.node(1).mx, &[]).len() > 1).then_some(())
    });
    let mut differences = String::new();
    for (script, commands) in cases() {
        milters[0].follow(&script);
        let [theirs, ours] = [postfix, cluster.node(1).mx].map(|to| transcript(to, &commands));
        assert!(theirs.len() > 3, "{theirs:?}");
        if ours != theirs {
            let same = ours.iter().zip(&theirs).take_while(|(ours, theirs)| ours == theirs).count();
            let [theirs, ours] = [&theirs, &ours].map(|all| &all[same..all.len().min(same + 6)]);
            differences += &format!("{script:?}\n Postfix:  {theirs:?}\n ppswitch: {ours:?}\n");
        }
    }
    assert!(differences.is_empty(), "{differences}");

    // A client that pipelines must not take greylisting for a permanent refusal.
    milters[0].follow(&answering(b'R', "", &[b"t"]));
    assert_eq!(session(cluster.node(1).mx, &[EHLO, MAIL, TO_A, "DATA"])[3..5], [451, 451]);

    // With an exception in the rules, a milter hears nothing before the message is complete. Even then,
    // its refusal of one recipient spares the others.
    let mut script = answering(b'R', "<a@", &[b"y550 5.1.1 Unknown\0"]);
    script.answers.push((b'E', "", vec![b"+<archive>\0", b"c"]));
    milters[0].follow(&script);
    use_policy(&cluster, &named, "accept header=\"X-Exempt\"; require passes=\"one\"");
    wait_for("the policy", PATIENCE, || {
        (transcript(cluster.node(1).mx, &[]).len() == 1).then_some(())
    });
    let (mut client, to) = (connect(&cluster, CLIENT), ["a@in.example.org", "b@in.example.org"]);
    let mut send =
        |to: &[&str], subject| client.send("s@example.org", to, &message(subject)).unwrap();
    assert_eq!(send(&to[..1], "refused").code, 550);
    assert_eq!(send(&to, "exempt\r\nX-Exempt: 1").code, 250);
    assert_eq!(send(&to, "late").code, 250);
    assert_eq!(delivered(&cluster, "exempt").recipients, to);
    let mut maildir = cluster.maildir();
    wait_for("the copies and the report", PATIENCE, || {
        let is_late = |m: &&Filed| field(&m.content, "Subject").as_deref() == Some("late");
        let mut got: Vec<_> =
            maildir.messages().filter(is_late).flat_map(|m| m.recipients.clone()).collect();
        got.sort();
        let is_report = |m: &Filed| String::from_utf8_lossy(&m.content).contains("5.1.1 Unknown");
        (got == ["archive@example.org", to[1]] && maildir.messages().any(is_report)).then_some(())
    });
}

/// Uses the settings of docs/guides/spam-and-viruses.md.
#[test]
#[ignore = "needs root, OpenDKIM and OpenDMARC"]
fn opendkim_signs_exact_bytes_and_opendmarc_trusts_our_results() {
    let cluster = Cluster::start_with(&["--nodes", "1"]);
    let (own, keys) = (IpAddr::from([127, 200, 1, 1]), tempfile::tempdir().unwrap());
    let zone = format!(
        "$TTL 5\n@ SOA ns.bank.example. postmaster.bank.example. 1 60 60 60 5\n@ NS ns.bank.example.\n\
         @ TXT \"v=spf1 ip4:{own} -all\"\n_dmarc TXT \"v=DMARC1; p=reject\"\n{}",
        new_key(keys.path())
    );
    fs::write(cluster.dir().join("dns/bank.example.zone"), zone).unwrap();
    ppsw_tests::hops::add_to_zone(&cluster, "later MX 10 mx.example.org.\n", "later");
    let dir = keys.path().display();
    let settings = format!(
        "Mode sv\nCanonicalization simple/simple\nKeepAuthResults yes\nDomain bank.example\n\
         Selector s1\nKeyFile {dir}/s1.key\nRequireSafeKeys no\nInternalHosts {own}\n"
    );
    let dkim = Filter::opendkim_with(Some(cluster.file.dns), &settings);
    let dmarc = Filter::opendmarc_with(cluster.file.dns, "");
    let milters = [("dkim", dkim.address), ("dmarc", dmarc.address)];
    let rules = "warn control=\"authentication-results\"; require passes=\"dkim dmarc\"";
    use_policy(&cluster, &milters, rules);
    let send = |from, message: &[u8]| {
        connect(&cluster, from).send("s@bank.example", &["a@in.example.org"], message).unwrap()
    };
    wait_for("the new zone and policy", PATIENCE, || {
        send(CLIENT, &message("forged")).text.contains("rejected by DMARC").then_some(())
    });

    // Only our own result of SPF can have convinced opendmarc.
    assert_eq!(send(own, &message("genuine")).code, 250);
    let signed = String::from_utf8(delivered(&cluster, "genuine").content).unwrap();
    assert!(
        signed.contains("c=simple/simple") && signed.contains("dmarc=pass (p=reject"),
        "{signed}"
    );
    let verify = "import dkim, sys; key = open('s1.dns', 'rb').read(); \
                  print(dkim.verify(sys.stdin.buffer.read(), dnsfunc=lambda *_, **__: key))";
    let verified = pass_through(keys.path(), &["/usr/bin/python3", "-c", verify], &signed);
    assert_eq!(verified.trim(), "True", "{signed}");

    // From elsewhere, only the signature counts.
    assert_eq!(send(CLIENT, format!("X-Again: x\r\n{signed}").as_bytes()).code, 250);
    let mut maildir = cluster.maildir();
    let again = wait_for("the forwarded message", PATIENCE, || {
        let again = maildir.messages().find(|m| field(&m.content, "X-Again").is_some())?;
        Some(String::from_utf8(again.content.clone()).unwrap())
    });
    assert!(again.contains("dkim=pass (2048-bit key"), "{again}");
    let reply = send(CLIENT, signed.replace("Cc:a@x.example ", "Cc:a@x.example").as_bytes());
    assert!(reply.code == 550 && reply.text.contains("DMARC"), "{reply:?}");
}
