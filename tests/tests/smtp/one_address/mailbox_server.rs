//! The usual companions of Postfix: amavisd-new, saslauthd, and Dovecot's Unix socket.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use ppsw_tests::{
    client::Client,
    cluster::PATIENCE,
    hops::{Amavis, Dovecot, Saslauthd, queue, wait_for_mail, wait_for_queue},
    sink::field,
    wait_for,
};

use super::{INSIDE, NAME, STRANGER, Site, is_signed};

const FILTER: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::new(127, 42, 0, 3)), 10_024);

fn send(mut client: Client, sender: &str, to: &str, subject: &str, fields: &str) {
    let content = format!(
        "{fields}From: anna@example.edu\r\nDate: Thu, 1 Jan 2026 12:00:00 +0000\r\n\
         Subject: {subject}\r\n\r\nHello.\r\n"
    );
    client.send(sender, &[to], content.as_bytes()).unwrap().want(250).unwrap();
}

fn about(subject: &str, all: Vec<Vec<u8>>) -> Option<Vec<u8>> {
    all.into_iter().find(|it| field(it, "Subject").is_some_and(|found| found.starts_with(subject)))
}

fn at_sink(site: &Site, subject: &str) -> Vec<u8> {
    wait_for_mail(subject, || {
        about(subject, site.cluster.maildir().messages().map(|it| it.content.clone()).collect())
    })
}

fn wait_for_deferral(site: &Site, reason: &str) {
    wait_for(reason, PATIENCE, || {
        queue(&site.cluster).into_iter().find(|it| it.last_error.contains(reason))
    });
}

#[test]
#[ignore = "needs root, amavisd-new, saslauthd and Dovecot"]
fn filtered_mail_keeps_its_provenance() {
    let mut site = Site::start();
    site.add_dkim_key();
    let saslauthd = Saslauthd::start();
    let dovecot = Dovecot::start(([127, 42, 0, 1], 2_424).into(), [127, 42, 0, 2].into());
    dovecot.set_users(&[("ben", 0)]);
    let redirect = "@addr_extension_bad_header_maps = ('added'); $recipient_delimiter = '+';";
    let amavis = Amavis::start(FILTER, site.cluster.node(1).mx, redirect);
    let routers = format!(
        r#"routers {{
        manualroute "users" content-filter=#true personality="submit" route="{FILTER}" transport="lmtp"
        manualroute "filter" content-filter=#true route="{FILTER}" transport="smtp"
        manualroute "outside" domains="!+local" route="{}" transport="smtp"
        accept "socket" local-parts="ben" personality="mx smart submit" transport="socket"
        accept "gone" local-parts="gone" transport="gone""#,
        site.cluster.file.sink.smtp
    );
    let socket = dovecot.lmtp_socket();
    let transports = format!(
        r#"transports {{ lmtp "lmtp"
        lmtp "socket" socket="{socket}"; lmtp "gone" socket="{socket}-gone""#
    );
    site.policy = site.policy.replace("routers {", &routers).replace("transports {", &transports);
    let push = |is_reinjection: bool| {
        let more = format!(
            r#"saslauthd "{}"; saslauthd_realm "example.edu"
            personality "back" name="{NAME}" hosts="{}" reinjection=#{is_reinjection}
            acl "back" {{ rcpt {{ accept }} }}"#,
            saslauthd.socket(),
            FILTER.ip()
        );
        let (code, text) = site.push(&more, &["--force"]);
        assert_eq!(code, 0, "{text}");
    };

    // An ordinary personality would take the filter for a relay host, and sign the forgery.
    push(false);
    let anna = "anna@example.edu";
    let ben = "ben@example.edu";
    send(site.connect(STRANGER), anna, ben, "stranger", "Ppswitch-Ticket: 1 forged\r\n");
    wait_for_deferral(&site, "personality with reinjection");
    push(true);
    ppsw_tests::hops::retry(&site.cluster);

    // The outage of one socket must not affect another.
    send(site.connect(INSIDE), anna, "gone@example.edu", "gone", "");
    wait_for_deferral(&site, "lmtp-gone");
    send(site.connect(INSIDE), anna, ben, "host", "");
    send(site.log_in(anna, "secret").unwrap(), anna, ben, "user", "");
    for (subject, signatures) in [("stranger", 0), ("host", 1), ("user", 1)] {
        let message = wait_for_mail(subject, || about(subject, dovecot.mail("ben", "")));
        let text = String::from_utf8_lossy(&message);
        assert_eq!(text.matches("DKIM-Signature:").count(), signatures, "{text}");
        assert_eq!(text.matches("(amavis").count(), 1, "{text}");
        assert_eq!(field(&message, "Ppswitch-Ticket"), None);
    }
    // Only XFORWARD tells the filter the client's port.
    wait_for("XFORWARD", PATIENCE, || amavis.log().find(&format!("[{STRANGER}]:")));
    send(site.log_in("anna", "secret").unwrap(), anna, "friend@example.com", "outgoing", "");
    assert!(is_signed(&at_sink(&site, "outgoing")));

    filter_has_no_rights_of_its_own(&site);
    let refusal = |user, password| site.log_in(user, password).err().unwrap_or_default();
    for (user, password) in [("anna", "wrong"), ("anna@other.example", "secret")] {
        assert!(refusal(user, password).contains("535"), "{user}");
    }
    drop(saslauthd);
    assert!(refusal("anna", "secret").contains("454"));
}

fn filter_has_no_rights_of_its_own(site: &Site) {
    let anna = "anna@example.edu";
    let program = "Content-Type: application/octet-stream; name=\"a.exe\"\r\n";
    send(site.connect(INSIDE), "friend@example.com", anna, "program", program);
    at_sink(site, "BANNED");
    send(site.connect(FILTER.ip()), anna, anna, "notice", "");
    assert!(!is_signed(&at_sink(site, "notice")));

    // The filter changes the recipient of a message with a bad header.
    send(site.connect(INSIDE), anna, "friend@example.com", "changed", "Subject: twice\r\n");
    let waiting = ["friend@example.com", "gone@example.edu"].map(str::to_owned);
    let waiting = wait_for_queue(&site.cluster, &waiting);
    assert!(waiting[0].last_error.contains("may relay only"), "{waiting:?}");
}
