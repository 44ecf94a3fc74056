//! Conversations with milters.
#![allow(clippy::disallowed_methods, reason = "tests use the machine as it is")]

use std::{sync::Mutex, time::Duration};

use bytes::Bytes;
use ppsw_policy::{Edit, EnvelopeAddress, Protocol};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream},
};

use super::{packet::packet, *};
use crate::{
    server::lock,
    testing::{Bodies, dialer, facts},
};

/// Returns the packets that answer a command, or none to close the connection. It also gets the letters
/// of all commands so far.
type Script = fn(u8, &[u8], &str) -> Vec<(u8, &'static [u8])>;

/// Starts a milter. Also returns the letters of the commands that it has answered.
async fn milter(name: &str, script: Script) -> (Arc<Filter>, Arc<Mutex<String>>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let servers = vec![listener.local_addr().unwrap().to_string()];
    let seen = Arc::<Mutex<String>>::default();
    let shared = Arc::clone(&seen);
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            tokio::spawn(serve(stream, script, Arc::clone(&shared)));
        }
    });
    let filter = Filter::new(name, Protocol::Milter, servers);
    (Arc::new(Filter { connections_max: 1, timeout: Duration::from_secs(60), ..filter }), seen)
}

async fn serve(mut stream: TcpStream, script: Script, seen: Arc<Mutex<String>>) -> Option<()> {
    loop {
        let mut data = vec![0; stream.read_u32().await.ok()? as usize];
        stream.read_exact(&mut data).await.ok()?;
        let answers = match data.remove(0) {
            b'D' | b'A' | b'Q' => continue,
            b'O' => vec![(b'O', &b"\0\0\0\x06\0\0\x01\xff\0\0\0\0"[..])],
            kind => {
                let mut seen = lock(&seen);
                seen.push(kind.into());
                script(kind, &data, &seen)
            }
        };
        answers.first()?;
        let packets: Vec<u8> =
            answers.iter().flat_map(|(kind, data)| packet(*kind, data)).collect();
        stream.write_all(&packets).await.ok()?;
    }
}

fn say(kind: u8) -> Vec<(u8, &'static [u8])> {
    vec![(kind, b"")]
}

async fn check(milters: &mut Milters, filter: &Arc<Filter>, new_bodies: &Bodies) -> MilterResult {
    let body = Bytes::from([&b"\r\n"[..], &[b'x'; 200_000]].concat());
    milters.check(filter, &facts(), Message { header: b"A: 1\r\n", body: &body, new_bodies }).await
}

/// Goes through a session up to `DATA`. Returns the positions of the commands that are refused.
async fn envelope(milters: &mut Milters, chain: &[Arc<Filter>]) -> Vec<usize> {
    milters.choose(chain).await;
    let (mut facts, mut refused) = (facts(), Vec::new());
    let mut recipients = std::mem::take(&mut facts.recipients).into_iter();
    let events = [Event::Connect, Event::Helo, Event::Mail, Event::Rcpt, Event::Rcpt, Event::Data];
    for (position, event) in events.into_iter().enumerate() {
        if matches!(event, Event::Rcpt) {
            facts.recipients.extend(recipients.next());
        }
        if milters.refusal(event, &facts).await.is_some() {
            refused.push(position);
            facts.recipients.pop();
        }
    }
    refused
}

#[tokio::test]
async fn milter_can_change_everything() {
    let (filter, seen) = milter("m", |kind, _, _| match kind {
        b'B' => say(b's'),
        b'E' => vec![
            (b'p', b""),
            (b'+', b"<c@example.org>\0"),
            (b'-', b"<a@example.org>\0"),
            (b'h', b"X-Seen\0yes\0"),
            (b'b', b"new "),
            (b'b', b"body\r\n"),
            (b'q', b"odd\0"),
            (b'c', b""),
        ],
        _ => say(b'c'),
    })
    .await;
    let bodies = Bodies::default();
    let opinion = check(&mut Milters::new(Filters::new(dialer())), &filter, &bodies).await;
    let expected = [
        Edit::AddRecipient(EnvelopeAddress::new("c@example.org")),
        Edit::RemoveRecipient("a@example.org".to_owned()),
        Edit::InsertField { at: usize::MAX, name: "X-Seen".to_owned(), value: b" yes".to_vec() },
        Edit::Hold { reason: "odd".to_owned(), score: None, recheck: None, is_spam: false },
        Edit::ReplaceBody("m".to_owned()),
    ];
    assert_eq!(opinion.result.edits, expected);
    assert_eq!(*lock(&bodies.0), b"new body\r\n");
    assert_eq!(*lock(&seen), "CHMRRTLNBE");
}

/// Refuses the first recipient, and accepts the message at the second.
const PICKY: Script = |kind, data, _| match kind {
    b'R' if data.starts_with(b"<a@") => say(b'r'),
    b'R' => say(b'a'),
    _ => say(b'c'),
};

#[tokio::test]
async fn refusal_of_a_recipient_stands_and_stops_the_chain() {
    let (first, seen_first) = milter("first", PICKY).await;
    let (second, seen_second) = milter("second", |_, _, _| say(b'c')).await;
    let mut milters = Milters::new(Filters::new(dialer()));
    assert_eq!(envelope(&mut milters, &[Arc::clone(&first), second]).await, [3]);
    assert_eq!(*lock(&seen_first), "CHMRR");
    assert_eq!(*lock(&seen_second), "CHMRT");

    let late = check(&mut Milters::new(Filters::new(dialer())), &first, &Bodies::default()).await;
    assert_eq!(late.result.verdict, Verdict::Accept);
    assert!(matches!(late.refused[..], [(0, FilterResult { verdict: Verdict::Deny(_), .. })]));
}

#[tokio::test]
async fn session_is_told_again_after_a_lost_connection() {
    let script: Script = |_, _, seen| if seen == "CHMRRTL" { Vec::new() } else { say(b'c') };
    let (filter, seen) = milter("m", script).await;
    let mut milters = Milters::new(Filters::new(dialer()));
    assert!(envelope(&mut milters, std::slice::from_ref(&filter)).await.is_empty());
    assert!(check(&mut milters, &filter, &Bodies::default()).await.result.checked);
    assert_eq!(*lock(&seen), "CHMRRTLCHMRRTLNBBBBE");
}

#[tokio::test]
async fn waiting_sessions_leave_room_for_messages() {
    let (filter, _) = milter("m", |_, _, _| say(b'c')).await;
    let filters = Filters::new(dialer());
    let mut sessions = [(); 3].map(|()| Milters::new(filters.clone()));
    for session in &mut sessions {
        assert!(envelope(session, std::slice::from_ref(&filter)).await.is_empty());
    }
    assert!(check(&mut sessions[2], &filter, &Bodies::default()).await.result.checked);
}

#[tokio::test]
async fn half_a_body_is_never_used() {
    let script: Script =
        |kind, _, _| if kind == b'E' { vec![(b'b', b"half"), (b'?', b"")] } else { say(b'c') };
    let (filter, seen) = milter("m", script).await;
    let servers = [filter.servers.clone(), milter("n", script).await.0.servers.clone()].concat();
    let (filter, bodies) =
        (Arc::new(Filter { servers, ..Filter::clone(&filter) }), Bodies::default());
    let opinion = check(&mut Milters::new(Filters::new(dialer())), &filter, &bodies).await;
    assert!(matches!(opinion.result.verdict, Verdict::Defer(_)), "{opinion:?}");
    assert_eq!(*lock(&bodies.0), b"half", "the second server is not asked");
    assert!(lock(&seen).ends_with('E'));
}
