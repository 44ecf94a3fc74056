//! Reads the entries that each format version wrote. Every later version must be able to.

#![allow(clippy::disallowed_methods, reason = "files of the repository")]

use std::{collections::BTreeSet, fmt::Write as _, fs, path::PathBuf};

use bytes::Bytes;
use ppsw_proto::queue as pb;
use prost::Message as _;

use super::*;
use crate::queue::{
    entry::{self, AttemptFlags, BodyBytes, Change, RecordChunks},
    message::CreatedBody,
};

fn golden(version: u32) -> PathBuf {
    let name = format!("tests/golden/entries-v{version}.txt");
    PathBuf::from(env!("CARGO_MANIFEST_DIR")).join(name)
}

/// An envelope in which every field of version 1 is set.
fn full_envelope() -> Envelope {
    let text = |text: &str| text.to_owned();
    let recipient = |local: &str| Recipient {
        address: format!("{local}@example.org"),
        notify: text("SUCCESS,FAILURE"),
        original: text("rfc822;o@example.org"),
        ..Recipient::default()
    };
    Envelope {
        sender: text("s@example.net"),
        recipients: vec![recipient("a"), recipient("b")],
        origin: Origin {
            client: text("[192.0.2.1]:1025"),
            client_name: text("c.example"),
            helo: text("helo.example"),
            server: text("[192.0.2.2]:25"),
            personality: text("mx"),
            protocol: text("ESMTPSA"),
            authenticated: text("user"),
            auth_sender: text("u@example.net"),
            tls: text("TLS1.3:TLS13_AES_128_GCM_SHA256"),
        },
        received: UnixMs(1_700_000_000_123),
        prepend: Bytes::from_static(b"Received: here\r\n"),
        eight_bit: true,
        smtputf8: true,
        nul_count: 3,
        ret: Some(ppsw_base::Ret::Headers),
        envelope_id: text("envid"),
        message_id_field: text("<m@example.net>"),
        received_count: 7,
        quarantine: None,
        tls: TlsDemand::Published,
        ..Envelope::default()
    }
}

fn message() -> QueuedMessage {
    let envelope = full_envelope();
    let attempt = |(number, state): (usize, RecipientState)| RecipientEntry {
        recipient: envelope.recipients[number].clone(),
        state,
        attempts: 2,
        last_error: "451 4.2.2 later".to_owned(),
        obstacle: None,
        reason: ppsw_base::Reason::Other,
        next_due: UnixMs(1_700_000_900_000),
        paused_until: UnixMs(0),
        done: BTreeSet::from(["x@example.com".to_owned()]),
        expansion: None,
        failed: <_>::default(),
        waits: <_>::default(),
        final_address: String::new(),
        is_held: false,
        announced: 0,
    };
    QueuedMessage {
        id: id(9),
        recipients: [(0, RecipientState::Deferred), (1, RecipientState::Failed)]
            .map(attempt)
            .into(),
        expansions: vec![],
        state: MessageState::Held,
        body: Body::Inline { index: 0 },
        size: 20,
        warned: true,
        not_before: UnixMs(0),
        envelope,
    }
}

/// One entry of each kind, and of each variant of a kind.
fn entries() -> Vec<Bytes> {
    let (envelope, due) = (full_envelope(), UnixMs(1_700_000_060_000));
    let small = || BodyBytes::Inline(Bytes::from_static(b"small"));
    let mut full = outcome(id(9), 0, AddressStatus::Deferred { next_due: due }, false);
    full.results.extend(outcome(id(9), 1, AddressStatus::Failed, true).results);
    full.results.extend(outcome(id(9), 2, AddressStatus::Delivered, true).results);
    full.finished = vec![1, 2];
    full.creates = vec![Created::new(id(10), full_envelope(), Bytes::from_static(b"sorry"))];
    (full.warned, full.partial) = (true, true);
    let tried = AttemptFlags { recorded: true, begun: true };
    let chunks = BodyBytes::Chunks { count: 2, bytes: 20 };
    vec![
        entry::chunk(id(9), 1, Bytes::from_static(b"ten bytes.")).payload(),
        entry::accept(id(9), envelope.clone(), small()).payload(),
        entry::accept(id(9), envelope.clone(), chunks.clone()).payload(),
        entry::abort(id(9), true),
        entry::outcome(&full),
        entry::expand(&Expand {
            message: id(9),
            from: Expansion { recipient: 1, ..Expansion::default() },
            into: envelope.recipients,
            due,
            ..Expand::default()
        }),
        entry::hold(id(9)),
        entry::release(id(9), None),
        entry::release(id(9), Some(due)),
        entry::edit(id(9), 1, "other@example.org", due, &[]),
        entry::carry(&message(), tried, 77, small()),
        entry::carry(&message(), AttemptFlags::default(), 77, chunks),
        entry::handover(2),
        entry::settle(55),
        entry::begin(&[id(9), id(10)]),
    ]
}

/// Entries that version 1 does not know: those that say from which expansion recipients come, and
/// imports.
fn entries_of_version_2() -> Vec<Bytes> {
    let from = Expansion {
        recipient: 1,
        address: "list-outgoing@example.org".to_owned(),
        parents: vec!["b@example.org".to_owned()],
        errors_to: Some("list-request@example.org".to_owned()),
    };
    let mut expanded = message();
    expanded.recipients[1].done.insert(Expansion::key(&from.address));
    expanded.recipients.push(RecipientEntry {
        recipient: Recipient { address: "m@example.net".to_owned(), ..Recipient::default() },
        state: RecipientState::New,
        attempts: 0,
        last_error: String::new(),
        obstacle: None,
        reason: ppsw_base::Reason::Other,
        next_due: UnixMs(1_700_000_000_123),
        paused_until: UnixMs(0),
        done: BTreeSet::new(),
        expansion: Some(0),
        failed: <_>::default(),
        waits: <_>::default(),
        final_address: String::new(),
        is_held: false,
        announced: 0,
    });
    expanded.expansions.push(from.clone());
    let expand = Expand {
        replaces: Vec::new(),
        message: id(9),
        from,
        into: full_envelope().recipients,
        due: UnixMs(1_700_000_060_000),
        first: 2,
        partial: true,
    };
    let last = Expand { first: 4, partial: false, ..expand.clone() };
    let small = BodyBytes::Inline(Bytes::from_static(b"small"));
    let chunks = BodyBytes::Chunks { count: 2, bytes: 20 };
    let (former, at) = (FormerId { cluster: "c0ffee".to_owned(), id: id(8) }, expand.due);
    let import = |body| {
        let record = entry::record(&message(), AttemptFlags { recorded: true, begun: false }, 0);
        entry::import(id(9), &former, at, record, body)
    };
    vec![
        entry::expand(&expand),
        entry::expand(&last),
        entry::carry(&expanded, AttemptFlags::default(), 77, small.clone()),
        import(small).payload(),
        import(chunks).payload(),
    ]
}

/// Messages that the policy holds.
fn entries_of_version_3() -> Vec<Bytes> {
    let quarantine =
        Quarantine { reason: "spam".to_owned(), score: Some(-250), ..Quarantine::default() };
    let unchecked = Quarantine { unchecked: vec!["virus".to_owned()], ..quarantine.clone() };
    let later = Envelope { quarantine: Some(unchecked), ..full_envelope() };
    let envelope = Envelope { quarantine: Some(quarantine.clone()), ..full_envelope() };
    let message = QueuedMessage { envelope: envelope.clone(), ..message() };
    let record = entry::record(&message, AttemptFlags::default(), 0);
    let former = FormerId { cluster: "c0ffee".to_owned(), id: id(8) };
    let small = || BodyBytes::Inline(Bytes::from_static(b"small"));
    vec![
        entry::accept(id(9), envelope, small()).payload(),
        entry::carry(&message, AttemptFlags::default(), 77, small()),
        entry::import(id(9), &former, UnixMs(1_700_000_060_000), record, small()).payload(),
        entry::accept(id(9), later, small()).payload(),
        entry::judge(id(9), &quarantine),
    ]
}

/// A message that must not travel without TLS.
fn entries_of_version_4() -> Vec<Bytes> {
    let envelope = Envelope { tls: TlsDemand::Required, ..full_envelope() };
    let message = QueuedMessage { envelope: envelope.clone(), ..message() };
    let small = || BodyBytes::Inline(Bytes::from_static(b"small"));
    vec![
        entry::accept(id(9), envelope, small()).payload(),
        entry::carry(&message, AttemptFlags::default(), 77, small()),
    ]
}

/// Outcomes that create a message from chunks or only once, and a rewrite with its record in chunks.
fn entries_of_version_5() -> Vec<Bytes> {
    let creating = |created: Created| {
        let creates = vec![Created { once: true, ..created }];
        entry::outcome(&AttemptOutcome {
            creates,
            ..outcome(id(9), 0, AddressStatus::Delivered, false)
        })
    };
    let chunks = CreatedBody::Chunks { count: 2, bytes: 20 };
    let small = BodyBytes::Inline(Bytes::from_static(b"small"));
    let mut rest = pb::Record::decode(entry::carried_rest(&message())).unwrap();
    forget_reasons(&mut rest);
    let rest = Bytes::from(rest.encode_to_vec());
    let place = RecordChunks { count: 1, checksum: crc32c::crc32c(&rest) };
    vec![
        creating(Created::new(id(10), full_envelope(), Bytes::from_static(b"sorry"))),
        creating(Created::with_body(id(10), full_envelope(), chunks)),
        entry::record_chunk(id(9), 0, rest),
        entry::carry_with_rest(&message(), AttemptFlags::default(), 77, small, place),
    ]
}

/// Wake-ups, and an outcome for one of several addresses.
fn entries_of_version_6() -> Vec<Bytes> {
    let due = UnixMs(1_700_000_060_000);
    let member = FinalAddress { recipient: 1, address: "m@example.net".to_owned() };
    let mut deferral = outcome(id(9), 0, AddressStatus::Deferred { next_due: due }, false);
    deferral.results[0].began = Some(UnixMs(1_700_000_000_123));
    deferral.results[0].has_siblings = true;
    deferral.obsolete = vec![FinalAddress::others(0)];
    vec![
        entry::wake(id(9), &[], due),
        entry::wake(id(9), &[member], due),
        entry::outcome(&deferral),
    ]
}

/// Changes of single members, and the mail of applications.
fn entries_of_version_7() -> Vec<Bytes> {
    let replaces = vec!["m@example.net".to_owned()];
    let selected =
        vec![Selected::whole(0), Selected { recipient: 1, members: Some(replaces.clone()) }];
    let release = MemberChange::Release { due: UnixMs(1_700_000_060_000), ends_quarantine: true };
    let changes = [MemberChange::Name, MemberChange::Hold, release];
    let mut entries = Vec::from(changes.map(|it| entry::members(id(9), selected.clone(), it)));
    entries.push(entry::expand(&Expand { message: id(9), replaces, ..Expand::default() }));

    let with = |mail| Envelope { application: Some(Box::new(mail)), ..full_envelope() };
    let pair = || vec![("name".to_owned(), "value".to_owned())];
    let sent = ppsw_base::Submission {
        application: "shop".to_owned(),
        email_id: id(8),
        wants_events: true,
        from: "Shop <shop@example.edu>".to_owned(),
        subject: "Your order".to_owned(),
        tags: pair(),
        headers: pair(),
        unnamed: vec!["archive@example.edu".to_owned()],
    };
    let key = (ppsw_base::RequestKey { hash: 1 << 64 | 2, digest: 3 }, UnixMs(1_700_000_000_000));
    let body = BodyBytes::Inline(Bytes::from_static(b"small"));
    let sent = with(ppsw_base::ApplicationMail::Sent(sent));
    entries.extend([
        entry::accept_with_key(id(9), sent, body, Some(key)).payload(),
        entry::close_keys(),
    ]);

    let envelope = with(ppsw_base::ApplicationMail::Event("shop".to_owned()));
    let mut event = Created::new(id(10), envelope, Bytes::from_static(b"{}"));
    event.announces = Some(Announcement { recipient: 0, kind: ppsw_base::EventKind::Delayed });
    let mut delivery = outcome(id(9), 0, AddressStatus::Delivered, true);
    delivery.creates.push(event);
    entries.push(entry::outcome(&delivery));
    entries.push(entry::edit(id(9), 1, "other@example.org", UnixMs(1_700_000_060_000), &[0, 2]));
    entries
}

fn entries_of_versions() -> [(u32, Vec<Bytes>); 7] {
    let (two, three) = (entries_of_version_2(), entries_of_version_3());
    [
        (1, entries()),
        (2, two),
        (3, three),
        (4, entries_of_version_4()),
        (5, entries_of_version_5()),
        (6, entries_of_version_6()),
        (7, entries_of_version_7()),
    ]
    .map(|(version, entries)| (version, entries.into_iter().map(without_reasons).collect()))
}

/// Returns an entry as versions before 0.5.0 see it, which skip the field `reason`.
fn without_reasons(payload: Bytes) -> Bytes {
    use pb::spool_entry::Kind;
    let mut entry = pb::SpoolEntry::decode(payload).unwrap();
    match &mut entry.kind {
        Some(Kind::Outcome(outcome)) => outcome.results.iter_mut().for_each(|it| it.reason = None),
        Some(Kind::Carry(pb::Carry { record, .. }) | Kind::Import(pb::Import { record, .. })) => {
            record.iter_mut().for_each(forget_reasons);
        }
        _ => {}
    }
    entry.encode_to_vec().into()
}

fn forget_reasons(record: &mut pb::Record) {
    record.recipients.iter_mut().for_each(|attempt| attempt.reason = None);
}

/// A line of the file: the bytes of an entry, and the decoded entry.
fn line(payload: &Bytes) -> String {
    let hex = payload.iter().fold(String::new(), |mut hex, byte| {
        // Writing to a string does not fail.
        _ = write!(hex, "{byte:02x}");
        hex
    });
    format!("{hex} {:?}\n", entry::decode(payload).unwrap())
}

/// Writes the files for a new version, or after a change of the decoded form. Never replace the
/// bytes that a released version wrote.
#[test]
#[ignore = "writes into the repository"]
fn write_by_hand() {
    for (version, entries) in entries_of_versions() {
        fs::write(golden(version), entries.iter().map(line).collect::<String>()).unwrap();
    }
}

#[test]
fn reads_the_entries_of_all_versions() {
    let text =
        [1, 2, 3, 4, 5, 6, 7].map(|version| fs::read_to_string(golden(version)).unwrap()).concat();
    let mut kinds = BTreeSet::new();
    for expected in text.lines() {
        let (hex, _) = expected.split_once(' ').unwrap();
        let byte = |at| u8::from_str_radix(&hex[at..at + 2], 16).unwrap();
        let payload: Bytes = (0..hex.len()).step_by(2).map(byte).collect();
        assert_eq!(line(&payload).trim_end(), expected);
        kinds.insert(match entry::decode(&payload).unwrap() {
            Change::Chunk { .. } => 0,
            Change::Accept { .. } => 1,
            Change::Abort { .. } => 2,
            Change::Outcome(_) => 3,
            Change::Expand(_) => 4,
            Change::Hold { .. } => 5,
            Change::Release { .. } => 6,
            Change::Edit { .. } => 7,
            Change::Carry { .. } => 8,
            Change::Handover { .. } => 9,
            Change::Settle { .. } => 10,
            Change::Begin { .. } => 11,
            Change::Import { .. } => 12,
            Change::RecordChunk { .. } => 13,
            Change::Wake { .. } => 14,
            Change::Members { .. } => 15,
            Change::CloseKeys => 16,
        });
    }
    assert_eq!(kinds.len(), 17, "one entry of each kind");
}

/// If the written bytes changed without a new version, nodes that are not yet upgraded would
/// misread them.
#[test]
fn entries_are_written_in_the_format_of_their_version() {
    for (version, entries) in entries_of_versions() {
        let text = fs::read_to_string(golden(version)).unwrap();
        assert!(entries.iter().map(line).eq(text.lines().map(|line| format!("{line}\n"))));
        for payload in entries {
            let entry = pb::SpoolEntry::decode(payload).unwrap();
            assert_eq!(entry.version, version, "older programs must not go on without it");
        }
    }
}
