//! A policy service gets the same requests from ppswitch as from Postfix, and its answers have the
//! same effect on the replies.

use std::{
    collections::BTreeMap,
    fs,
    io::{BufRead, BufReader, Write},
    net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener, TcpStream},
    sync::{Arc, Mutex},
    thread,
};

use ppsw_tests::{
    client::{Client, Connection, tcp},
    cluster::{Cluster, PATIENCE},
    hops::{Dovecot, Postfix, Service, address},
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

/// The further attributes that the manual describes as those of Postfix.
const OF_THE_SESSION: &str = "size instance client_port server_address server_port sasl_method \
                              encryption_protocol encryption_keysize";

/// The attributes of a request, by name.
type Request = BTreeMap<String, String>;
type Requests = Arc<Mutex<Vec<Request>>>;

/// Starts a policy service. Returns its address, and the requests that it gets.
fn start_service() -> (SocketAddr, Requests) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let (service, heard) = (listener.local_addr().unwrap(), Requests::default());
    let shared = Arc::clone(&heard);
    thread::spawn(move || {
        for stream in listener.incoming() {
            let heard = Arc::clone(&shared);
            thread::spawn(move || serve(&stream.unwrap(), &heard));
        }
    });
    (service, heard)
}

/// Removes the requests that have been heard, and returns them with only the named attributes.
fn take(heard: &Requests, names: &str) -> Vec<Request> {
    let mut requests = std::mem::take(&mut *heard.lock().unwrap());
    for request in &mut requests {
        request.retain(|name, _| names.split_whitespace().any(|wanted| wanted == name));
    }
    requests
}

fn serve(stream: &TcpStream, heard: &Requests) -> std::io::Result<()> {
    let (mut request, mut writer) = (Request::new(), stream);
    for line in BufReader::new(stream).lines() {
        let line = line?;
        if let Some((name, value)) = line.split_once('=') {
            request.insert(name.to_owned(), value.to_owned());
            continue;
        }
        let number = request["sender"].strip_prefix('s');
        let number: usize = number.unwrap().trim_end_matches("@in.example.org").parse().unwrap();
        let is_rcpt = request["protocol_state"] == "RCPT";
        heard.lock().unwrap().push(std::mem::take(&mut request));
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

/// Starts a Postfix that asks the service at `RCPT`, at `DATA` and after the message.
fn start_postfix(address: SocketAddr, service: SocketAddr, more_options: &[&str]) -> Postfix {
    let options = ["recipient", "data", "end_of_data"]
        .map(|list| format!("smtpd_{list}_restrictions=check_policy_service,inet:{service}"));
    let options = [&options.each_ref().map(String::as_str), more_options].concat();
    Postfix::start(&[Service { address, options: &options }])
}

/// Starts a node that asks the service at the same points.
fn start_node(service: SocketAddr, heard: &Requests, more_options: &str) -> Cluster {
    let cluster = Cluster::start_with(&["--nodes", "1"]);
    let (check, sink) = (format!("check policy-service=\"{service}\""), cluster.file.sink.smtp);
    let policy = format!(
        r#"smtp_load_reserve 10000
        {more_options}
        acl "mx" {{
            auth {{ accept; }}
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
    wait_for("the policy", PATIENCE, || {
        session(cluster.node(1).mx, 3);
        take(heard, COMPARED).pop()
    });
    cluster
}

/// Logs in over TLS, and sends two messages. Returns the requests, in which the values that depend
/// on the connection or the server are replaced by what they stand for.
fn requests_of_a_login(server: SocketAddr, heard: &Requests) -> Vec<Request> {
    let stream = tcp(CLIENT, server).unwrap();
    let client_port = stream.local_addr().unwrap().port();
    let mut client = Client::over(stream).unwrap();
    client.ehlo().unwrap();
    client.start_tls().unwrap();
    client.ehlo().unwrap();
    client.auth_plain("anna", "any").unwrap();
    for parameter in ["", " SIZE=500"] {
        let mail = format!("MAIL FROM:<s0@in.example.org>{parameter}");
        let [first, second] = ["RCPT TO:<a@in.example.org>", "RCPT TO:<b@in.example.org>"];
        for command in [&mail, first, second, "DATA", "A: b\r\n\r\n..text\r\n."] {
            assert!(client.command(command).unwrap().code < 400, "{command}");
        }
    }

    let mut requests = take(heard, &format!("{COMPARED} {OF_THE_SESSION}"));
    let known = [
        ("client_port", client_port.to_string()),
        ("server_address", server.ip().to_string()),
        ("server_port", server.port().to_string()),
    ];
    let first_instance = requests[0]["instance"].clone();
    for request in &mut requests {
        for (name, value) in &known {
            assert_eq!(request.remove(*name).as_ref(), Some(value), "{name} of {server}");
        }
        let message = if request["instance"] == first_instance { "first" } else { "second" };
        request.insert("instance".to_owned(), message.to_owned());
    }
    requests
}

#[test]
#[ignore = "needs root and Postfix"]
fn policy_services_work_as_with_postfix() {
    let (service, heard) = start_service();
    let postfix = address(47, 1, 2525);
    let _postfix = start_postfix(postfix, service, &[]);
    let cluster = start_node(service, &heard, "");
    let transcript = |server, number| (session(server, number), take(&heard, COMPARED));
    for (number, action) in ACTIONS.iter().enumerate() {
        let expected = transcript(postfix, number);
        assert!(!expected.1.is_empty(), "{action}: {expected:?}");
        assert_eq!(transcript(cluster.node(1).mx, number), expected, "{action}");
    }
}

#[test]
#[ignore = "needs root, Postfix and Dovecot"]
fn policy_services_learn_of_the_session_as_from_postfix() {
    let (service, heard) = start_service();
    let dovecot = Dovecot::start(address(47, 4, 24), address(47, 5, 24).ip());
    dovecot.set_users(&[("anna", 0)]);
    let [_, logins] = dovecot.auth_sockets();
    let options = [
        "smtpd_tls_security_level=may",
        "smtpd_tls_cert_file={dir}/certificate",
        "smtpd_tls_key_file={dir}/key",
        "smtpd_sasl_auth_enable=yes",
        "smtpd_sasl_type=dovecot",
        &format!("smtpd_sasl_path=inet:{logins}"),
    ];
    let postfix = address(47, 3, 2525);
    let _postfix = start_postfix(postfix, service, &options);
    let cluster = start_node(service, &heard, &format!("dovecot_auth {logins:?}"));

    let expected = requests_of_a_login(postfix, &heard);
    assert_eq!(expected.len(), 8, "{expected:?}");
    assert_eq!(requests_of_a_login(cluster.node(1).mx, &heard), expected);
}
