//! SPF and DMARC records. Every name has the same one, so `include` and `redirect` nest without end.
#![no_main]

use std::{
    borrow::Borrow,
    hash::Hash,
    net::{Ipv4Addr, Ipv6Addr},
    sync::{Arc, LazyLock},
    time::Instant,
};

use hickory_resolver::config::{ResolverConfig, ResolverOpts};
use mail_auth::{
    AuthenticatedMessage, MX, MessageAuthenticator, Parameters, RecordSet, ResolverCache, Txt,
    common::parse::TxtRecordParser as _,
    dmarc::{Dmarc, verify::DmarcParameters},
    spf::{Spf, verify::SpfParameters},
};
use ppsw_fuzz::generate;
use ppsw_policy::dns::FixedDns;
use tokio::runtime::{Builder, Runtime};

#[path = "../../../node/src/lists/author.rs"]
mod author;
#[allow(dead_code, reason = "only the part that needs no DNS server is used")]
#[path = "../../../node/src/dmarc/record.rs"]
mod record;

const PIECES: &[&str] = &[
    " ",
    "; ",
    " -all",
    " include:",
    " redirect=",
    " exp=",
    " exists:",
    " a:",
    " mx",
    " ptr",
    " ip4:192.0.2.1",
    " ip6:2001:db8::",
    "/24",
    "//64",
    "d#.example",
    "%{",
    "%{s}",
    "%{ir}",
    "%{l1r+-}",
    "%{D2}",
    "%{p}",
    "%{t}",
    "}",
    "%_",
    "4294967296",
    "p=reject",
    "sp=none",
    "np=quarantine",
    "adkim=s",
    "pct=",
    "psd=y",
    "t=y",
    "fo=0:1",
    "rua=mailto:a@x.example!10m,",
    "ä",
];

/// Longest record that fits into an answer.
const RECORD_BYTES_MAX: usize = 65_000;

static RUNTIME: LazyLock<Runtime> = LazyLock::new(|| {
    Builder::new_current_thread().enable_time().build().expect("a runtime starts")
});

/// Knows no servers, so it sends no questions.
static CHECKER: LazyLock<MessageAuthenticator> = LazyLock::new(|| {
    let nobody = ResolverConfig::from_parts(None, Vec::new(), Vec::new());
    MessageAuthenticator::new(nobody, ResolverOpts::default()).expect("a resolver starts")
});

/// Has the same answer for all names.
struct Always<V>(V);

impl<K, V: Clone> ResolverCache<K, V> for Always<V> {
    fn get<Q: Hash + Eq + ?Sized>(&self, _: &Q) -> Option<V>
    where
        K: Borrow<Q>,
    {
        Some(self.0.clone())
    }

    fn remove<Q: Hash + Eq + ?Sized>(&self, _: &Q) -> Option<V>
    where
        K: Borrow<Q>,
    {
        None
    }

    fn insert(&self, _: K, _: V, _: Instant) {}
}

fn always<T>(record: T) -> Always<RecordSet<T>> {
    Always(RecordSet { rrset: Arc::new([record]), dnssec_status: Default::default() })
}

libfuzzer_sys::fuzz_target!(|data: &[u8]| {
    let mut text = generate(data, PIECES);
    text.truncate(RECORD_BYTES_MAX);
    RUNTIME
        .block_on(check(&[b"v=spf1 ", &text[..]].concat(), &[b"v=DMARC1; ", &text[..]].concat()));
});

async fn check(spf: &[u8], dmarc: &[u8]) {
    let _ = record::referred(spf);
    let name = || Box::<str>::from("mx.x.example.");
    let (mx, ptr) = (always(MX { exchanges: Box::new([name()]), preference: 1 }), always(name()));
    let (ipv4, ipv6) = (always(Ipv4Addr::new(192, 0, 2, 2)), always(Ipv6Addr::LOCALHOST));
    let txt = Always(Txt::from(Spf::parse(spf)));
    let client = Ipv4Addr::new(192, 0, 2, 1).into();
    let sender =
        SpfParameters::verify_mail_from(client, "h.example", "mx.example", "a+b@x.example");
    let sender =
        Parameters::new(sender).with_txt_cache(&txt).with_mx_cache(&mx).with_ptr_cache(&ptr);
    let found = CHECKER.verify_spf(sender.with_ipv4_cache(&ipv4).with_ipv6_cache(&ipv6)).await;

    let txt = Always(Txt::from(Dmarc::parse(dmarc)));
    let message =
        AuthenticatedMessage::parse(b"From: a@sub.x.example\r\n\r\n").expect("it has a field");
    let author = Parameters::new(DmarcParameters::new(&message, &[], "x.example", &found));
    let _ = CHECKER.verify_dmarc(author.with_txt_cache(&txt).with_ipv4_cache(&ipv4)).await;

    let dns = FixedDns::default().with_text("_dmarc.x.example", &String::from_utf8_lossy(dmarc));
    let _ = author::forbids_changes(&dns, "sub.x.example").await;
}
