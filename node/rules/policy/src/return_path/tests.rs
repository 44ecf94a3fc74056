use std::{
    sync::atomic::{AtomicU64, Ordering},
    time::Instant,
};

use ppsw_base::UnixMs;
use proptest::prelude::*;

use super::*;

const US: &str = "ppsw.example";

struct Days(AtomicU64);

impl Clock for Days {
    fn now(&self) -> UnixMs {
        UnixMs(self.0.load(Ordering::Relaxed) * DAY_MS + 5)
    }
    fn instant(&self) -> Instant {
        SystemClock.instant()
    }
}

fn paths(numbers: &[u32]) -> (Arc<Days>, ReturnPaths) {
    let clock = Arc::new(Days(AtomicU64::new(20_000)));
    let paths = ReturnPaths::new(Arc::clone(&clock) as _);
    paths.set(numbers.iter().map(|n| PathSecret::new(*n, &n.to_be_bytes())).collect());
    (clock, paths)
}

#[test]
fn bounces_to_forwarded_mail_come_back() {
    let (clock, us) = paths(&[1]);
    let sent = us.forwarded("Anna@x.example", US).unwrap();
    assert!(sent.starts_with("SRS0=") && sent.ends_with("=x.example=Anna@ppsw.example"), "{sent}");
    let restored = |address: &str| us.restore(address, Some(US));
    assert_eq!(restored(&sent).as_deref(), Some("Anna@x.example"));
    assert_eq!(restored(&sent.to_lowercase()).as_deref(), Some("anna@x.example"));
    for wrong in [
        sent.replace("x.example", "y.example"),
        sent.replace("ppsw", "other"),
        sent.replace("SRS0", "SRS1"),
        "SRS0=@ppsw.example".to_owned(),
        "SRS0=AAAA=AA=x=y@ppsw.example".to_owned(),
    ] {
        assert_eq!(restored(&wrong), None, "{wrong}");
    }
    assert_eq!(us.restore(&sent, None), None);

    // The next forwarder has other secrets.
    let (_, next) = paths(&[7]);
    let again = next.forwarded(&sent, "next.example").unwrap();
    assert!(again.starts_with("SRS1=") && again.contains("=ppsw.example=="), "{again}");
    assert_eq!(next.restore(&again, Some("next.example")).as_deref(), Some(sent.as_str()));
    let third = us.forwarded(&again, US).unwrap();
    assert_eq!(third.len() - US.len(), again.len() - "next.example".len(), "{third}");
    assert_eq!(restored(&third).as_deref(), Some(sent.as_str()));

    clock.0.store(20_021, Ordering::Relaxed);
    assert!(restored(&sent).is_some());
    clock.0.store(20_022, Ordering::Relaxed);
    assert!(restored(&sent).is_none());
}

#[test]
fn tags_survive_midnight_and_a_new_secret() {
    let (clock, us) = paths(&[9]);
    let sent = us.tagged("anna@x.example").unwrap();
    // Day 20,000 and a week.
    assert!(sent.starts_with("prvs=9007") && sent.ends_with("=anna@x.example"), "{sent}");
    us.set([9, 10].map(|n: u32| PathSecret::new(n, &n.to_be_bytes())).to_vec());
    assert!(us.tagged("anna@x.example").unwrap().starts_with("prvs=0007"));
    for (day, valid) in [(19_999, true), (20_000, true), (20_007, true), (20_008, false)] {
        clock.0.store(day, Ordering::Relaxed);
        let restored = us.restore(&sent, None);
        assert_eq!(restored.as_deref(), valid.then_some("anna@x.example"), "{day}");
    }
    clock.0.store(20_000, Ordering::Relaxed);
    for wrong in ["prvs=", "prvs=9007@x", "prvs=é=a@x", "prvs=9007000000=anna@x.example"] {
        assert_eq!(us.restore(wrong, None), None, "{wrong}");
    }
    assert_eq!(us.restore(&sent.replace("anna", "bo"), None), None);
}

#[test]
fn senders_that_do_not_fit_are_kept() {
    let (_, us) = paths(&[1]);
    let long = format!("{}@x.example", "a".repeat(220));
    for sender in [long.as_str(), "", "postmaster", "\"a b\"@x.example"] {
        assert_eq!(us.forwarded(sender, US), None, "{sender}");
    }
    assert_eq!(ReturnPaths::default().forwarded("a@x.example", US), None, "no secret");
    assert_eq!(us.tagged(&format!("{}@x.example", "a".repeat(60))), None);
    let ours = us.forwarded("a@x.example", US).unwrap();
    assert_eq!(us.forwarded(&ours, US), None, "a bounce would have to be restored twice");
}

#[test]
fn long_senders_are_rewritten() {
    let (_, us) = paths(&[1]);
    for length in [52, 64, 219] {
        let sender = format!("{}@x.example", "a".repeat(length - 1));
        let sent = us.forwarded(&sender, US).unwrap();
        assert_eq!(us.restore(&sent, Some(US)), Some(sender));
    }
}

#[test]
fn hashes_have_no_slash() {
    let (clock, us) = paths(&[1]);
    let mut sent = Vec::new();
    for number in 0..2_000 {
        for sender in [format!("u{number}@x.example"), format!("SRS0=h=AB=y=u{number}@x.example")] {
            let path = us.forwarded(&sender, US).unwrap();
            assert!(!path.contains('/'), "{path}");
            sent.push((path, sender));
        }
    }
    clock.0.store(20_014, Ordering::Relaxed);
    for (path, sender) in sent {
        assert_eq!(us.restore(&path, Some(US)), Some(sender));
    }
}

#[test]
fn addresses_of_the_released_version_stay_valid() {
    let (_, us) = paths(&[1]);
    assert_eq!(
        us.restore("SRS0=2/ui=RA=x.example=u4@ppsw.example", Some(US)).as_deref(),
        Some("u4@x.example")
    );
    // That version writes the same address for this sender.
    assert_eq!(
        us.forwarded("anna@x.example", US).unwrap(),
        "SRS0=59yO=RA=x.example=anna@ppsw.example"
    );
}

#[test]
fn slashes_and_quotes_are_escaped_once_all_nodes_can_decode_that() {
    let (_, us) = paths(&[1]);
    assert!(us.forwarded("a/b@x.example", US).unwrap().contains("=x.example=a/b@"));
    us.allow_escaping(true);
    assert!(us.forwarded("a+b@x.example", US).unwrap().contains("=x.example=a+b@"));
    for local in ["a/b+2f", "srs0=a/cd=ab=y.example=é", r#""front \"desk\"@ (1)""#] {
        let sender = format!("{local}@x.example");
        let sent = us.forwarded(&sender, US).unwrap();
        assert!(!sent.contains(['/', '"', ' ']), "{sent}");
        assert_eq!(us.restore(&sent.to_lowercase(), Some(US)), Some(sender));
    }
}

proptest! {
    #[test]
    fn arbitrary_addresses_do_not_panic(rest in "\\PC{0,20}", tag in "[=0-9a-zA-Z+-]{0,20}") {
        let (_, us) = paths(&[1]);
        for start in ["SRS0", "SRS1", "prvs", "prvs="] {
            for text in [&rest, &tag] {
                us.restore(&format!("{start}{text}@{US}"), Some(US));
                us.forwarded(&format!("{start}{text}@{US}"), US);
            }
        }
    }
}

#[test]
fn bounces_come_back_whatever_their_quoting() {
    let (_, us) = paths(&[1]);
    let sender = "taro..yamada@x.example";
    for tagged in [us.forwarded(sender, US), us.tagged(sender)] {
        let quoted = format!("\"{}", tagged.unwrap().replace('@', "\"@"));
        assert_eq!(us.restore(&quoted, Some(US)).as_deref(), Some(sender), "{quoted}");
    }
}

#[test]
fn tags_never_make_a_sender_need_smtputf8() {
    let (_, us) = paths(&[1]);
    for tagged in [us.forwarded("a@bücher.example", US), us.tagged("a@bücher.example")] {
        let restored = us.restore(&tagged.unwrap(), Some(US));
        assert_eq!(restored.as_deref(), Some("a@xn--bcher-kva.example"));
    }
}
