//! A node follows the cluster's service address, and tells each balancer the truth about itself.

use std::{
    io::{Read as _, Write as _},
    net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener},
    thread,
};

use ppsw_tests::{
    client::{Client, send_message, tcp},
    cluster::{Cluster, PATIENCE, http_get, http_status},
    wait_for,
};

/// The nodes of a development cluster trust this address in their `proxy_from`.
const TRUSTED: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);
const MISTYPED: IpAddr = IpAddr::V4(Ipv4Addr::new(127, 0, 0, 77));
const STRANGER: IpAddr = IpAddr::V4(Ipv4Addr::new(127, 200, 1, 1));

/// Sends a request, and returns everything that arrives until the connection ends.
fn exchange(source: IpAddr, server: SocketAddr, request: &str) -> String {
    let mut stream = tcp(source, server).unwrap();
    stream.write_all(request.as_bytes()).unwrap();
    let mut answer = Vec::new();
    // A server that refuses us may reset the connection.
    let _ = stream.read_to_end(&mut answer);
    String::from_utf8(answer).unwrap()
}

fn header(cluster: &Cluster) -> String {
    format!("PROXY TCP4 127.200.1.9 {} 4000 25\r\n", cluster.file.service.mx.ip())
}

/// Connects as a balancer, and returns the greeting.
fn greeting(cluster: &Cluster, balancer: IpAddr, listener: SocketAddr) -> String {
    let mut stream = tcp(balancer, listener).unwrap();
    stream.write_all(header(cluster).as_bytes()).unwrap();
    Client::over(stream).map_or_else(|error| error.to_string(), |_| "220".to_owned())
}

fn is_ready_for(cluster: &Cluster, asker: IpAddr, header: &str) -> bool {
    let request = format!("{header}GET /readyz HTTP/1.0\r\n\r\n");
    match &exchange(asker, cluster.node(1).http, &request)[9..12] {
        "200" => true,
        "503" => false,
        other => panic!("status {other}"),
    }
}

fn wait_for_status(cluster: &Cluster, text: &str) -> String {
    wait_for(text, PATIENCE, || Some(cluster.ctl(&["status"]).1).filter(|it| it.contains(text)))
}

fn set_balancer(cluster: &Cluster, flags: &str) {
    let arguments = Vec::from_iter(["balancer", "set"].into_iter().chain(flags.split(' ')));
    // A new cluster reaches its feature level in a moment.
    wait_for(flags, PATIENCE, || (cluster.ctl(&arguments).0 == 0).then_some(()));
}

/// Restarts node 1 with only those listeners whose sections pass a test, 1,000 ports higher.
fn keep_listeners(cluster: &mut Cluster, is_kept: fn(&str) -> bool) {
    cluster.terminate(1);
    let path = cluster.node_dir(1).join("ppswd.toml");
    let text = std::fs::read_to_string(&path).unwrap();
    let sections = text.split("\n\n").filter(|it| !it.starts_with("[[listener]]") || is_kept(it));
    // The ports of a test's cluster happen to be those that a node opens for PROXY headers.
    let moved = sections.map(|it| match it.starts_with("[[listener]]") {
        true => it.replace(":3", ":4"),
        false => it.to_owned(),
    });
    let text = Vec::from_iter(moved).join("\n\n");
    let lines = text.lines().filter(|line| !line.starts_with("local_smtp"));
    std::fs::write(&path, Vec::from_iter(lines).join("\n")).unwrap();
    cluster.restart(1);
}

#[test]
fn refused_balancer_is_reported_and_only_it_is_sent_away() {
    let cluster = Cluster::start_with(&["--nodes", "1"]);
    let node = cluster.node(1);
    assert!(is_ready_for(&cluster, MISTYPED, ""));
    assert!(greeting(&cluster, MISTYPED, node.proxy.mx).contains("421"));
    assert!(!is_ready_for(&cluster, MISTYPED, ""));
    assert!(!is_ready_for(&cluster, MISTYPED, &header(&cluster)));
    assert_eq!(exchange(MISTYPED, node.agent, ""), "drain\n");
    let status = wait_for_status(&cluster, "Clients cannot reach any node");
    assert!(status.contains("127.0.0.77") && status.contains("proxy_from"), "{status}");
    wait_for("the gauge", PATIENCE, || {
        cluster.figure(1, "ppsw_refused_balancers", "").filter(|count| *count == 1.0)
    });

    // Neither that balancer nor a stranger takes the node away from one that it trusts.
    assert!(greeting(&cluster, STRANGER, node.proxy.mx).contains("421"));
    assert!(is_ready_for(&cluster, TRUSTED, ""));
    assert!(is_ready_for(&cluster, TRUSTED, &header(&cluster)));
    assert!(exchange(TRUSTED, node.agent, "").starts_with("up ready"));
    assert_eq!(greeting(&cluster, TRUSTED, node.proxy.mx), "220");
    wait_for_status(&cluster, "Mail is flowing, but");

    // A balancer that names a port is told before any client has been refused.
    let request = format!("GET /readyz?port={} HTTP/1.0\r\n\r\n", node.proxy.submission.port());
    let newcomer = IpAddr::from([127, 0, 0, 78]);
    assert!(exchange(newcomer, node.http, &request).contains(" 503 "));
    assert!(exchange(TRUSTED, node.http, &request).contains(" 200 "));
    assert!(is_ready_for(&cluster, newcomer, ""));
    assert!(!cluster.ctl(&["status"]).1.contains("127.0.0.78"), "anybody may try the URL");
    set_balancer(&cluster, "--balancer proxy --service-address 127.9.9.9 --proxy-from 127.0.0.78");
    wait_for("the cluster's balancer to be reported", PATIENCE, || {
        exchange(newcomer, node.http, &request);
        cluster.ctl(&["status"]).1.contains("headers that 127.0.0.78 sends").then_some(())
    });
}

#[test]
fn listeners_follow_the_balancer_of_the_cluster() {
    let mut cluster = Cluster::start_with(&["--nodes", "1"]);
    keep_listeners(&mut cluster, |section| !section.contains("proxy_from"));
    cluster.wait_ready(1);
    let node = cluster.node(1).clone();
    let service = cluster.file.service.mx.ip();
    let proxied = SocketAddr::new(node.mx.ip(), 3525);
    let proxy = format!("--balancer proxy --service-address {service} --proxy-from");

    set_balancer(&cluster, &format!("{proxy} 127.0.0.78"));
    wait_for("the listener", PATIENCE, || tcp(MISTYPED, proxied).ok());
    assert!(greeting(&cluster, MISTYPED, proxied).contains("421"));
    assert!(!is_ready_for(&cluster, MISTYPED, ""));
    wait_for_status(&cluster, "ppswctl balancer set");
    let challenge = header(&cluster) + "GET /.well-known/acme-challenge/x HTTP/1.0\r\n\r\n";
    let acme = SocketAddr::new(node.mx.ip(), 3080);
    assert_eq!(exchange(MISTYPED, acme, &challenge), "");

    set_balancer(&cluster, &format!("{proxy} {MISTYPED}"));
    wait_for("readiness", PATIENCE, || is_ready_for(&cluster, MISTYPED, "").then_some(()));
    assert_eq!(greeting(&cluster, MISTYPED, proxied), "220");
    assert!(exchange(MISTYPED, acme, &challenge).contains(" 404 "));
    assert!(cluster.ctl(&["balancer", "show"]).1.contains(&proxied.to_string()));

    // Another process has the port at first.
    let direct = SocketAddr::new(service, node.mx.port() + 1000);
    let other_process = TcpListener::bind(direct).unwrap();
    set_balancer(&cluster, &format!("--balancer ipvs --service-address {service}"));
    wait_for_status(&cluster, &format!("cannot listen on {direct}"));
    let for_director = format!("/readyz?address={service}");
    assert_eq!(http_status(node.http, &for_director), Some(503));
    assert_eq!(http_status(node.http, "/readyz"), Some(200));
    drop(other_process);
    wait_for("the address", PATIENCE, || {
        http_status(node.http, &for_director).filter(|it| *it == 200)
    });
    assert!(tcp(MISTYPED, proxied).is_err());
    assert_eq!(http_get(node.http, "/service-addresses").unwrap().1, format!("ipvs {service}\n"));
    let port = direct.port().to_string();
    let (code, text) = cluster.ctl(&["balancer", "test", "--port", &port]);
    assert!(code == 0 && text.contains("saw 127.0.0.1, this machine's real address"), "{text}");

    assert_eq!(cluster.ctl(&["balancer", "test", "--port", "465"]).0, 2);

    // A node greets even at an address for which the policy has no service.
    set_balancer(&cluster, "--balancer ipvs --service-address 127.9.9.9");
    wait_for_status(&cluster, "Clients cannot reach any node");
    let (code, text) = cluster.ctl(&["balancer", "test", "--port", &port]);
    assert!(code == 1 && text.contains("has no personality"), "{text}");

    assert_eq!(cluster.ctl(&["balancer", "unset"]).0, 0);
    let last = SocketAddr::from(([127, 9, 9, 9], direct.port()));
    wait_for("the port to close", PATIENCE, || tcp(TRUSTED, last).err());
    let (code, text) = cluster.ctl(&[
        "balancer",
        "test",
        "--service-address",
        &service.to_string(),
        "--port",
        &port,
    ]);
    assert!(code == 1 && text.contains("3 connections failed"), "{text}");
    Client::connect(SocketAddr::new(node.mx.ip(), direct.port())).unwrap().quit();
}

#[test]
fn node_without_a_listener_says_so_and_gets_no_clients() {
    let mut cluster = Cluster::start_with(&["--nodes", "1"]);
    keep_listeners(&mut cluster, |_| false);
    let status = wait_for_status(&cluster, "Clients cannot reach any node");
    assert!(status.contains("has no SMTP listener"), "{status}");
    assert_eq!(exchange(TRUSTED, cluster.node(1).agent, ""), "drain\n");
    assert!(is_ready_for(&cluster, TRUSTED, ""), "it may be meant only to deliver");
    set_balancer(&cluster, "--balancer anycast --service-address 127.9.9.9");
    wait_for("503", PATIENCE, || (!is_ready_for(&cluster, TRUSTED, "")).then_some(()));
}

#[test]
#[ignore = "needs root, for a port below 1024"]
fn anycast_address_is_kept_until_the_last_transaction_has_ended() {
    let cluster = Cluster::start();
    let node = cluster.node(2);
    let announce = format!("/readyz?announce={}", node.smart.ip());
    let is_announced = || http_status(node.http, &announce) == Some(200);
    assert_eq!(http_status(node.http, "/readyz?announce=127.9.9.9"), Some(503), "no listener");
    let local_proxy = TcpListener::bind("127.9.9.9:587").unwrap();
    assert_eq!(http_status(node.http, "/readyz?announce=127.9.9.9"), Some(200));
    drop(local_proxy);

    let mut slow = Client::connect(node.smart).unwrap();
    slow.ehlo().unwrap();
    slow.envelope("a@example.org", &["b@example.org"]).unwrap().want(354).unwrap();
    thread::scope(|scope| {
        // This plays the program that announces the address.
        assert!(is_announced());
        let announcer = scope.spawn(|| {
            wait_for("the withdrawal", 4 * PATIENCE, || (!is_announced()).then_some(()));
        });
        let drain = scope.spawn(|| cluster.ctl(&["drain", "2"]));
        wait_for("the drain", PATIENCE, || {
            http_status(node.http, "/readyz").filter(|it| *it == 503)
        });

        // New clients are delayed but served, for longer than the notice and the first hold.
        let begun = std::time::Instant::now();
        while begun.elapsed().as_secs() < 10 {
            send_message(node.smart, "a@example.org", &["b@example.org"], b"\r\nx\r\n").unwrap();
            thread::sleep(std::time::Duration::from_millis(200));
        }
        assert!(!announcer.is_finished());
        slow.command("\r\nx\r\n.").unwrap().want(250).unwrap();
        let (code, text) = drain.join().unwrap();
        assert_eq!(code, 0, "{text}");
    });

    assert_eq!(cluster.ctl(&["undrain", "2"]).0, 0);
    wait_for("the announcement", PATIENCE, || is_announced().then_some(()));
    Client::connect(node.smart).unwrap().quit();
}
