//! Odd authors, parameters and spellings of addresses cost no mail, and gain no trust.

use ppsw_tests::{client::Client, sink::field};

use super::{ANNA, BEN, STRANGER, Site, USER, arrived, letter, text_of};

const INVITATION: &str = "Content-Type: multipart/alternative; boundary=b\r\n\r\n--b\r\n\r\nJoin\r\n\
    --b\r\nContent-Type: text/calendar; method=REQUEST\r\n\r\nBEGIN:VEVENT\r\n--b--\r\n";

#[test]
fn user_passes_on_invitations_and_marked_messages() {
    let site = Site::new();
    site.cluster.apply_config();
    let [sender, resent] = ["Sender", "Resent-From"].map(|name| format!("{name}: {USER}\r\n"));
    for (subject, author, fields, mark) in [
        ("meeting", BEN, sender.clone() + INVITATION, Some("")),
        ("redirected", BEN, resent, Some("[EXT] [Resent by spqr1] ")),
        ("bank", "security@bank.example", sender.clone(), Some("[EXT] ")),
        ("boss", BEN, sender, None),
        ("unnamed", BEN, INVITATION.to_owned(), None),
    ] {
        let code = site.submit(ANNA, &letter(author, subject, &fields));
        assert_eq!(code, if mark.is_some() { 250 } else { 550 }, "{subject}");
        if let Some(mark) = mark {
            let seen = field(&arrived(&site.store, subject).data, "Subject");
            assert_eq!(seen.unwrap(), format!("{mark}{subject}"));
        }
    }
}

#[test]
fn odd_input_is_delivered_and_spellings_count_as_one_address() {
    let site = Site::new();
    site.write("tables/aliases", "news: club\nben.miller: ben\n");
    site.write("lists/club/members", "ben.miller@example.edu\n");
    site.write("lists/club/managers", ANNA);
    site.cluster.apply_config();

    let mut client = Client::connect(site.cluster.node(1).mx).unwrap();
    client.ehlo().unwrap();
    let mut code = |line: &str| client.command(line).unwrap().code;
    assert_eq!(code(&format!("MAIL FROM:<{STRANGER}> AUTH={STRANGER} ENVID=bm90ZQ==")), 250);
    assert_eq!(code("RCPT TO:<limited@example.edu> ORCPT=rfc822;a=b@far.example"), 250);
    let codes = [1, 2, 3].map(|number| code(&format!("RCPT TO:<limited+{number}@example.net>")));
    assert_eq!(codes[2], 451, "{codes:?}");

    let author = format!(r#""Offers for 24" screens" <{STRANGER}>"#);
    site.send_from_outside(STRANGER, BEN, &letter(&author, "quotes", ""));
    arrived(&site.store, "quotes");
    site.send_from_outside(STRANGER, "news+shop@example.edu", &letter(STRANGER, "suffix", ""));
    arrived(&site.store, "suffix");

    let name = "=?utf-8?q?Scanner_B=C3=BCro?=";
    let fields = "Comments: one\rtwo\r\nBcc: hidden@far.example\r\nX-Last: 1\r\n";
    site.send_from_inside(ANNA, BEN, letter(name, "scan", fields).as_bytes());
    let copy = arrived(&site.store, "scan");
    assert!(text_of(&copy).contains(&format!("From: {name}\r\n <{ANNA}>\r\n")), "{copy:?}");
    assert_eq!(field(&copy.data, "Comments").unwrap(), "one two");
    assert_eq!(field(&copy.data, "X-Last").unwrap(), "1");

    site.send_from_inside(BEN, "club-leave@example.edu", letter(BEN, "leave", "").as_bytes());
    ppsw_tests::wait_for("the question", ppsw_tests::cluster::PATIENCE, || {
        let mut subjects =
            site.store.complete().into_iter().filter_map(|it| field(&it.data, "Subject"));
        subjects.find(|subject| subject.contains("Confirm"))
    });
}
