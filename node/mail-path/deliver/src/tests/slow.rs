//! A slow lookup or a large message delays only itself.

use std::{collections::BTreeMap, net::IpAddr, sync::Arc, time::Duration};

use async_trait::async_trait;
use ppsw_base::{Envelope, Provenance, Recipient, SenderKind, SystemClock};
use ppsw_client::{
    https::{Fetch, FetchError, Fetched, Source, Validators},
    sts::StsPolicies,
};
use ppsw_mail::smtp::scope::Step;
use ppsw_policy::{
    Configuration,
    dns::{Dane, Dns, DnsError, FixedDns, Mx},
};
use tokio::{sync::watch, time::sleep};

use super::{
    fake::id,
    world::{Site, ip, pass, routes, via},
};
use crate::traits::ConfiguredRouter;

/// Answers about one name, or fetches of a policy, take nine seconds.
struct Slow(FixedDns, &'static str);

impl Slow {
    async fn wait(&self, name: &str) {
        if name == self.1 {
            sleep(Duration::from_secs(9)).await;
        }
    }
}

#[async_trait]
impl Dns for Slow {
    async fn mx(&self, domain: &str) -> Result<Vec<Mx>, DnsError> {
        self.wait(domain).await;
        self.0.mx(domain).await
    }
    async fn addresses(&self, host: &str) -> Result<Vec<IpAddr>, DnsError> {
        self.wait(host).await;
        self.0.addresses(host).await
    }
    async fn names(&self, address: IpAddr) -> Result<Vec<String>, DnsError> {
        self.0.names(address).await
    }
    async fn texts(&self, name: &str) -> Result<Vec<String>, DnsError> {
        self.wait(name).await;
        self.0.texts(name).await
    }
    async fn tlsa(&self, host: &str, _: u16) -> Result<Dane, DnsError> {
        self.wait(&format!("_25._tcp.{host}")).await;
        Ok(Dane::default())
    }
}

#[async_trait]
impl Fetch for Slow {
    async fn fetch(&self, _: &Source, _: Option<&Validators>) -> Result<Fetched, FetchError> {
        self.wait("the policy").await;
        let content =
            b"version: STSv1\nmode: enforce\nmx: mx.strict.example\nmax_age: 999\n".into();
        Ok(Fetched::File { content, validators: Validators::default() })
    }
}

fn site(slow: &'static str) -> Site {
    let mut dns = FixedDns::default().with_text("_mta-sts.strict.example", "v=STSv1; id=1");
    for (number, name) in (1..).zip(["slow", "fast", "strict"]) {
        let host = format!("mx.{name}.example");
        let address = IpAddr::from([198, 51, 100, number]);
        dns = dns.with_mx(&format!("{name}.example"), 10, &host).with_address(&host, address);
    }
    let slow = Arc::new(Slow(dns, slow));
    let policy = r#"
        qualify_domain "own.example"
        routers {
            bcc "journal" senders="kept@x" to="journal@own.example"
            redirect "team" local-parts="team" to="a@slow.example, c@own.example"
            redirect "both" local-parts="both" to="a@slow.example, b@fast.example"
            manualroute "store" domains="own.example" route="192.0.2.9" transport="smtp"
            dnslookup "out" transport="smtp"
        }
        transports { smtp "smtp" }"#;
    let files = BTreeMap::from([("policy.kdl".to_owned(), policy.into())]);
    let configuration = watch::channel(Configuration::from_files(&files).unwrap()).1;
    let sts = StsPolicies::new(slow.clone(), slow.clone(), Arc::new(SystemClock), None);
    let router = ConfiguredRouter::new(configuration, slow).with_sts(sts, <_>::default());
    Site::routed(Arc::new(router), |_, _| None)
}

fn arrived(site: &Site) -> Vec<String> {
    let mut all: Vec<String> = site.delivered().into_iter().flat_map(|it| it.recipients).collect();
    all.sort();
    all
}

#[tokio::test(start_paused = true)]
async fn slow_lookup_delays_only_its_own_address() {
    for slow in
        ["slow.example", "mx.slow.example", "_mta-sts.slow.example", "_25._tcp.mx.slow.example"]
    {
        for to in [&["a@slow.example", "b@fast.example"][..], &["both@own.example"]] {
            let site = site(slow);
            let number = site.send("s@x", &[to, &["c@own.example"]].concat(), "");
            pass(2.0).await;
            assert_eq!(arrived(&site), ["b@fast.example", "c@own.example"], "{slow}");
            let recorded = site.setting.outcomes().into_iter().flat_map(|it| it.results).count();
            assert_eq!(recorded, 2, "a crash would repeat them");
            pass(10.0).await;
            assert_eq!(arrived(&site), ["a@slow.example", "b@fast.example", "c@own.example"]);
            assert!(site.setting.queue.get(id(number)).is_none(), "{slow}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn recipient_who_is_also_a_member_gets_one_copy_at_once() {
    let site = site("slow.example");
    let asking = |address: &str| Recipient {
        address: address.into(),
        notify: "SUCCESS".into(),
        ..<_>::default()
    };
    let envelope = Envelope {
        sender: "kept@x".into(),
        recipients: vec![
            asking("team@own.example"),
            asking("c@own.example"),
            asking("both@own.example"),
        ],
        received: site.setting.clock_now(),
        provenance: Some(Provenance { kind: SenderKind::User, ..<_>::default() }),
        ..Envelope::default()
    };
    site.setting.put_envelope(1, envelope);
    pass(2.0).await;
    assert_eq!(arrived(&site), ["b@fast.example", "c@own.example", "journal@own.example"]);
    pass(30.0).await;
    assert_eq!(
        arrived(&site),
        ["a@slow.example", "b@fast.example", "c@own.example", "journal@own.example"]
    );
    let outcomes = site.setting.outcomes();
    let reports = outcomes.iter().flat_map(|outcome| &outcome.creates);
    let text: String =
        reports.map(|it| String::from_utf8_lossy(it.content().unwrap()).into_owned()).collect();
    assert_eq!(text.matches("Action: expanded").count(), 2);
    assert_eq!(text.matches("Action: relayed").count(), 1);
}

#[tokio::test(start_paused = true)]
async fn slow_lookup_does_not_split_a_bounce() {
    let site = site("slow.example");
    site.world.judge_by(|step, seen| {
        let is_refused = step == Step::Rcpt && seen.recipient() != "c@own.example";
        is_refused.then(|| "550 5.1.1 Unknown user".to_owned())
    });
    let number =
        site.send("c@own.example", &["a@slow.example", "b@fast.example", "c@own.example"], "");
    pass(2.0).await;
    assert!(!site.setting.queue.are_open(id(number), &[(2, "c@own.example")]));
    pass(20.0).await;
    let reports = Vec::from_iter(site.delivered().into_iter().filter(|it| it.sender.is_empty()));
    assert_eq!(
        Vec::from_iter(reports.iter().map(|it| it.content.matches("Action: failed").count())),
        [2]
    );
    assert!(site.setting.queue.is_empty() && site.refusals() == 2);
}

#[tokio::test(start_paused = true)]
async fn slow_policy_is_still_obeyed() {
    for slow in ["_mta-sts.strict.example", "the policy"] {
        let site = site(slow);
        site.send("s@x", &["a@strict.example", "c@own.example"], "");
        pass(2.0).await;
        assert_eq!(arrived(&site), ["c@own.example"], "{slow}");
        pass(20.0).await;
        assert_eq!(arrived(&site), ["c@own.example"], "the host offers no TLS");
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn small_message_passes_any_number_of_large_ones() {
    let there = via(&[("mx.far.example", &[ip(1)])]);
    let site = Site::new(routes("", [("a@far.example".to_owned(), there)]), |_, _| None);
    let filler = format!("X-Filler: {}\r\n", "x".repeat(900)).repeat(330);
    for _ in 0..150 {
        site.send("s@x", &["a@far.example"], &filler);
    }
    // At first the window is small, and later it is at its maximum.
    for pause in [1.0, 130.0] {
        pass(pause).await;
        let small = site.send("s@x", &["a@far.example"], "");
        pass(1.0).await;
        assert!(site.has_arrived(small), "after {pause} s");
        assert!(site.delivered().len() < 140, "large messages are still waiting");
    }
    pass(600.0).await;
    assert_eq!(site.delivered().len(), 152);
    assert!(site.world.connections.lock().unwrap()[&ip(1)].1 <= 20);
}
