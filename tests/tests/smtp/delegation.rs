//! A policy service gets the same requests from ppswitch as from Postfix, and its answers have the
//! same effect on the replies.

use std::{
    fs,
    io::{BufRead, BufReader, Write},
    net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener, TcpStream},
    sync::{Arc, Mutex},
    thread,
};

use ppsw_tests::{
    client::{Connection, tcp},
    cluster::{Cluster, PATIENCE},
    hops::{Postfix, Service, address},
    patient, wait_for,
};

/// A client without a name in the DNS.
const CLIENT: IpAddr = IpAddr::V4(Ipv4Addr::new(127, 200, 128, 5));

/// The attributes that do not depend on the server.
const COMPARED: &str = "request protocol_state protocol_name client_address client_name helo_name \
                        reverse_client_name sender recipient recipient_count sasl_username";

/// The answers to `RCPT`. The number in the sender's local part selects one.
const ACTIONS: [&str; 16] = [
    "DUNNO",
    "OK",
    "12345",
    "REJECT",
    "reject 5.7.9 Go away",
    "DEFER Later",
    "DEFER_IF_PERMIT Greylisted",
    "DEFER_IF_REJECT Unsure",
    "452 4.2.2 Full",
    "553 No",
    "DISCARD",
    "WARN Hello",
    "PREPEND X-Checked: yes",
    "reject_non_fqdn_helo_hostname",
    "permit_sasl_authenticated, reject",
    "no_such_restriction",
];

type Requests = Arc<Mutex<Vec<String>>>;

fn serve(stream: &TcpStream, heard: &Requests) -> std::io::Result<()> {
    let (mut request, mut writer) = (Vec::new(), stream);
    for line in BufReader::new(stream).lines() {
        let line = line?;
        if let Some((name, _)) = line.split_once('=') {
            if COMPARED.split_whitespace().any(|compared| compared == name) {
                request.push(line);
            }
            continue;
        }
        let number = request.iter().find_map(|line| line.strip_prefix("sender=s"));
        let number: usize = number.unwrap().trim_end_matches("@in.example.org").parse().unwrap();
        let is_rcpt = request.iter().any(|line| line == "protocol_state=RCPT");
        request.sort();
        heard.lock().unwrap().push(std::mem::take(&mut request).join(" "));
        let action = if is_rcpt { ACTIONS[number] } else { "DUNNO" };
        writer.write_all(format!("action={action}\n\n").as_bytes())?;
    }
    Ok(())
}

/// Tries to send a message. Returns the replies that refuse, and the codes of the others.
fn session(server: SocketAddr, number: usize) -> Vec<String> {
    let mut connection = Connection::over(tcp(CLIENT, server).unwrap());
    connection.set_max_wait(patient(PATIENCE)).unwrap();
    let mut exchange = |text: &str| {
        connection.send(text.as_bytes()).unwrap();
        let mut lines = std::iter::repeat_with(|| connection.line().unwrap());
        let reply = lines.find(|line| line.as_bytes()[3] != b'-').unwrap();
        if reply.starts_with(['4', '5']) { reply } else { reply[..3].to_owned() }
    };
    let mail = format!("MAIL FROM:<s{number}@in.example.org>\r\n");
    let commands = [
        "",
        "EHLO pc\r\n",
        &mail,
        "RCPT TO:<a@in.example.org>\r\n",
        "DATA\r\n",
        "A: b\r\n\r\n.\r\n",
    ];
    let mut replies: Vec<String> = Vec::new();
    for command in commands {
        if replies.last().is_none_or(|last| last.len() == 3) {
            replies.push(exchange(command));
        }
    }
    replies
}

#[test]
#[ignore = "needs root and Postfix"]
fn policy_services_work_as_with_postfix() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let (service, heard) = (listener.local_addr().unwrap(), Requests::default());
    let shared = Arc::clone(&heard);
    thread::spawn(move || {
        for stream in listener.incoming() {
            let heard = Arc::clone(&shared);
            thread::spawn(move || serve(&stream.unwrap(), &heard));
        }
    });
    let options = ["recipient", "data", "end_of_data"]
        .map(|list| format!("smtpd_{list}_restrictions=check_policy_service,inet:{service}"));
    let postfix = address(47, 1, 2525);
    let options = options.each_ref().map(String::as_str);
    let _postfix = Postfix::start(&[Service { address: postfix, options: &options }]);

    let cluster = Cluster::start_with(&["--nodes", "1"]);
    let (check, sink) = (format!("check policy-service=\"{service}\""), cluster.file.sink.smtp);
    let policy = format!(
        r#"smtp_load_reserve 10000
        acl "mx" {{
            rcpt {{ require domains="in.example.org"; {check}; accept; }}
            predata {{ {check}; accept; }}
            data {{ {check}; accept; }}
        }}
        acl "smart" {{ rcpt {{ deny; }}; }}
        acl "submit" {{ rcpt {{ deny; }}; }}
        routers {{ manualroute "all" route="{sink}" transport="smtp"; }}
        transports {{ smtp "smtp"; }}
        "#
    );
    fs::write(cluster.dir().join("config/policy.kdl"), policy).unwrap();
    cluster.apply_config();
    let transcript = |server, number| {
        let replies = session(server, number);
        (replies, std::mem::take(&mut *heard.lock().unwrap()))
    };
    let ours = cluster.node(1).mx;
    wait_for("the policy", PATIENCE, || (!transcript(ours, 3).1.is_empty()).then_some(()));
    for (number, action) in ACTIONS.iter().enumerate() {
        let expected = transcript(postfix, number);
        assert!(!expected.1.is_empty(), "{action}: {expected:?}");
        assert_eq!(transcript(ours, number), expected, "{action}");
    }
}
