use std::{io::Write as _, net::IpAddr, sync::Arc, time::Duration};

use ppsw_base::SystemClock;
use ppsw_client::{
    https::{Fetch, FetchError, Fetched, Source, Validators},
    sts::StsPolicies,
};
use ppsw_policy::dns::FixedDns;
use ppsw_proto::control::{self as pb, dns_finding::State};
use rustls::pki_types::UnixTime;

use super::{
    finding::Checked,
    present::PresentRecords,
    receiving::{self, Host},
    sending,
    site::{NodeCertificate, Site},
    sources, tls, zone,
};

const DOMAIN: &str = "college.example";
const MX: &str = "mx.college.example";
const PUBLIC: &str = "203.0.113.25";

fn ip(text: &str) -> IpAddr {
    text.parse().unwrap()
}

/// Makes a site from the local address, the public address and the HELO name of each node.
fn site(nodes: &[[&str; 3]]) -> Site {
    let mut site = Site::default();
    site.exchangers.insert(MX.to_owned(), nodes.iter().map(|node| ip(node[0])).collect());
    let appearances = nodes.iter().map(|node| {
        let [local_address, address, helo_name] = node.map(str::to_owned);
        Some(pb::NodeAppearance {
            listeners: vec![address.clone()],
            sources: vec![pb::SourceAddress { address, helo_name, local_address }],
            ..<_>::default()
        })
    });
    site.add_nodes((1..).zip(appearances).collect());
    site
}

/// Asserts that one finding has this state and text, and that all others are good.
#[track_caller]
fn expect(checked: Checked, state: State, text: &str) {
    let found = Vec::from_iter(checked.unwrap().into_iter().map(|it| it.into_proto(DOMAIN, "")));
    let is_expected = |it: &pb::DnsFinding| it.state() == state && it.message.contains(text);
    assert!(found.iter().any(is_expected), "{text}: {found:?}");
    assert!(found.iter().all(|it| is_expected(it) || it.state() == State::Ok), "{found:?}");
}

#[tokio::test]
async fn private_addresses_are_neither_passed_nor_suggested() {
    for address in ["172.20.0.5", "100.70.0.5", "fd12::5"] {
        let site = site(&[[address, address, MX]]);
        let record = "v=spf1 ip4:172.20.0.5 ip4:100.70.0.5 ip6:fd12::5 -all";
        let dns = FixedDns::default().with_host(MX, ip(address)).with_text(DOMAIN, record);
        let source = &site.private_sources[0];
        expect(sending::spf(&dns, &site, DOMAIN).await, State::Warning, "public_address");
        expect(sources::ptr(&dns, &site, source).await, State::Warning, "public_address");
        expect(sources::dnsbl(&dns, &site, source).await, State::Warning, "public_address");
        assert!(receiving::unreachable_warning(&site, MX, &[ip(address)]).is_some());
        let records = zone::all(&site, DOMAIN, &PresentRecords::default());
        assert!(records.contains("INCOMPLETE"), "{records}");
        assert!(!records.contains(address) && !records.contains("v=spf1"), "{records}");
    }
}

#[tokio::test]
async fn failed_query_does_not_mean_that_spf_excludes_a_node() {
    let dns = FixedDns::default()
        .with_text(DOMAIN, "v=spf1 exists:%{i}.spf.example -all")
        .broken(&format!("{PUBLIC}.spf.example"));
    let checked = sending::spf(&dns, &site(&[[PUBLIC, PUBLIC, MX]]), DOMAIN).await;
    assert!(checked.is_err());
}

#[tokio::test]
async fn printed_records_extend_the_present_ones() {
    let dns = FixedDns::default()
        .with_address(MX, ip("203.0.113.99"))
        .with_text(DOMAIN, "v=spf1 include:provider.example -all")
        .with_text("_dmarc.college.example", "v=DMARC1; p=reject");
    let mut present = PresentRecords::of(&dns, DOMAIN, &[MX.to_owned()]).await.unwrap();
    present.mx.push("mx.provider.example".to_owned());
    let records = zone::all(&site(&[[PUBLIC, PUBLIC, MX]]), DOMAIN, &present);
    for text in [
        "now has MX records for mx.provider.example",
        "now leads to 203.0.113.99",
        "v=spf1 ip4:203.0.113.25 include:provider.example -all",
        "v=DMARC1; p=reject",
    ] {
        assert!(records.contains(text), "{text}: {records}");
    }
}

#[tokio::test]
async fn printed_records_do_not_weaken_the_dmarc_policy_of_a_parent() {
    let dns = FixedDns::default().with_text("_dmarc.college.example", "v=DMARC1; p=reject");
    let present = PresentRecords::of(&dns, "lab.college.example", &[]).await.unwrap();
    let records = zone::all(&site(&[[PUBLIC, PUBLIC, MX]]), "lab.college.example", &present);
    assert!(!records.contains("v=DMARC1"), "{records}");
}

#[tokio::test]
async fn nodes_behind_one_gateway_can_pass() {
    let second = "two.college.example";
    let mut site = site(&[["172.20.0.5", PUBLIC, MX], ["172.20.0.6", PUBLIC, second]]);
    site.exchangers.get_mut(MX).unwrap().insert(ip("127.0.1.1"));
    let records = zone::all(&site, DOMAIN, &PresentRecords::default());
    assert!(!records.contains("127.0.1.1"), "{records}");
    assert!(!records.contains("172.20") && !records.contains("INCOMPLETE"), "{records}");
    assert_eq!(site.exchanger("other.example", &[ip(PUBLIC)]), Some(MX));
    assert!(receiving::unreachable_warning(&site, MX, &[ip(PUBLIC)]).is_none());
    assert!(receiving::unreachable_warning(&site, MX, &[ip("127.0.1.1")]).is_some());
    assert!(receiving::unreachable_warning(&site, "mx.college.internal", &[ip(PUBLIC)]).is_some());

    let dns = FixedDns::default().with_host(MX, ip(PUBLIC));
    expect(sources::ptr(&dns, &site, &site.sources[0]).await, State::Warning, second);
    let dns =
        dns.with_address(second, ip(PUBLIC)).with_text(DOMAIN, "v=spf1 ip4:203.0.113.25 -all");
    expect(sources::ptr(&dns, &site, &site.sources[0]).await, State::Ok, "leads back");
    expect(sending::spf(&dns, &site, DOMAIN).await, State::Ok, "allows all");
    site.unresponsive_nodes.push(3);
    expect(sending::spf(&dns, &site, DOMAIN).await, State::Warning, "have answered");
}

#[tokio::test]
async fn answer_from_the_hosts_file_is_not_taken_for_the_zone() {
    for address in [PUBLIC, "2001:db8::25"] {
        let site = site(&[[address, address, MX]]);
        for (answer, state) in [("127.0.1.1", State::Warning), ("203.0.113.9", State::Error)] {
            let dns =
                FixedDns::default().with_pointer(ip(address), MX).with_address(MX, ip(answer));
            let text = if address == PUBLIC { answer } else { address };
            expect(sources::ptr(&dns, &site, &site.sources[0]).await, state, text);
        }
        for (record, state, text) in [
            ("v=spf1 mx -all", State::Warning, "/etc/hosts"),
            ("v=spf1 a:mx.college.example -all", State::Warning, "/etc/hosts"),
            ("v=spf1 ip4:203.0.113.9 -all", State::Error, "does not allow"),
        ] {
            let dns = FixedDns::default().with_mx(DOMAIN, 10, MX).with_text(DOMAIN, record);
            let dns = dns.with_address(MX, ip("127.0.1.1"));
            expect(sending::spf(&dns, &site, DOMAIN).await, state, text);
        }
    }
}

#[tokio::test]
async fn blocklist_must_have_its_test_entry() {
    let site = site(&[[PUBLIC, PUBLIC, MX]]);
    for (entry, answer, state, text) in [
        ("2.0.0.127", "127.0.0.2", State::Ok, "is not listed"),
        ("2.0.0.127", "127.255.255.254", State::Warning, "no answer"),
        ("other", "127.0.0.2", State::Warning, "no answer"),
        ("25.113.0.203", "127.0.0.4", State::Error, "is listed"),
    ] {
        let dns =
            FixedDns::default().with_address(&format!("{entry}.zen.spamhaus.org"), ip(answer));
        expect(sources::dnsbl(&dns, &site, &site.sources[0]).await, state, text);
    }
}

#[tokio::test]
async fn key_must_be_usable_and_aligned() {
    let value = "v=DKIM1; p=MIGJAoGBAM1jTD/JXkN2MUj9/UT7VOKEa+Fi1EFDlcBZZQfL4n4iObJkaJfgMzhdFXbaoiMJ\
        h2nHB0vZI/xVcBn/bNW15aruuNlCbyguvpUwLqJa4Ptah3MpuReryUAYdp9gO+ar5Or9RzDu\
        wPR5kxoE/sbrj9R6dpQvocwTNBeVCKb27a25AgMBAAE=";
    let key = pb::DkimKey {
        domain: DOMAIN.to_owned(),
        selector: "s".to_owned(),
        algorithm: "rsa".to_owned(),
        value: value.to_owned(),
        ..<_>::default()
    };
    let site = Site { keys: vec![key], ..Site::default() };
    for (domain, key_tags, dmarc_tags, state, text) in [
        (DOMAIN, "", "adkim=s", State::Ok, "right key"),
        ("news.college.example", "", "", State::Ok, "right key"),
        ("news.college.example", "", "adkim=s", State::Warning, "not aligned"),
        (DOMAIN, "t=s:y", "", State::Warning, "t=y"),
        (DOMAIN, "s=tlsrpt", "", State::Error, "another use"),
        (DOMAIN, "k=ed25519", "", State::Error, "another use"),
    ] {
        let dns = FixedDns::default()
            .with_text("s._domainkey.college.example", &format!("{value}; {key_tags}"))
            .with_text("_dmarc.college.example", &format!("v=DMARC1; p=reject; {dmarc_tags}"));
        expect(sending::dkim(&dns, &site, domain).await, state, text);
    }
}

#[tokio::test]
async fn faulty_tags_and_report_addresses_are_found() {
    for (domain, tags, state, text) in [
        (DOMAIN, "pct=30; rua=mailto:d@college.example!5m;", State::Ok, "30%"),
        (DOMAIN, "adkim=strict", State::Warning, "adkim=strict"),
        (DOMAIN, "rua=mailto:postmaster", State::Warning, "no reports"),
        ("news.college.example", "rua=mailto:d@else.example", State::Warning, "not agreed"),
    ] {
        let record = format!("v=DMARC1; p=reject; {tags}");
        let dns = FixedDns::default().with_text("_dmarc.college.example", &record);
        expect(sending::dmarc(&dns, domain).await, state, text);
    }
    for (record, state, text) in [
        ("v=tlsrptv1; rua=mailto:t@college.example", State::Warning, "this case"),
        ("v=TLSRPTv1; rua=mailto:", State::Error, "Expected"),
    ] {
        let dns = FixedDns::default().with_text("_smtp._tls.college.example", record);
        expect(tls::tlsrpt(&dns, DOMAIN).await, state, text);
    }
}

#[test]
fn certificates_are_verified_as_senders_do() {
    let mut parameters = rcgen::CertificateParams::new([MX.to_owned()]).unwrap();
    parameters.not_before = rcgen::date_time_ymd(1970, 1, 11);
    parameters.not_after = rcgen::date_time_ymd(1970, 4, 11);
    let certificate = parameters.self_signed(&rcgen::KeyPair::generate().unwrap()).unwrap();
    let file = tempfile::NamedTempFile::new().unwrap();
    file.as_file().write_all(certificate.pem().as_bytes()).unwrap();
    let check = |site: &Site, name: &str, is_trusted: bool, day: u64| -> Checked {
        let authorities = ppsw_client::tls::verifier(is_trusted.then(|| file.path())).unwrap();
        let host = Host { name: name.to_owned(), preference: 0, addresses: vec![ip(PUBLIC)] };
        let now = UnixTime::since_unix_epoch(Duration::from_secs(day * 86_400));
        Ok(tls::certificate_problems(site, &host, &*authorities, now))
    };
    expect(check(&Site::default(), MX, true, 50), State::Warning, "not checked");
    let mut site = site(&[[PUBLIC, PUBLIC, MX], ["203.0.113.26", "203.0.113.26", MX]]);
    expect(check(&site, MX, true, 50), State::Error, "have none");
    let chain = vec![certificate.der().clone()];
    site.certificates.push(NodeCertificate { node: 1, name: MX.to_owned(), chain });
    assert!(check(&site, MX, true, 50).unwrap().is_empty(), "node 2 gets no mail");
    expect(check(&site, MX, false, 50), State::Error, "not trusted");
    expect(check(&site, "in.college.example", true, 50), State::Error, "lacks this name");
    expect(check(&site, MX, true, 5), State::Error, "not valid yet");
    expect(check(&site, MX, true, 95), State::Warning, "expires soon");
    expect(check(&site, MX, true, 105), State::Error, "has expired");
    site.listeners.insert(2, [ip(PUBLIC)].into());
    expect(check(&site, MX, true, 50), State::Error, "Node 2 has no certificate");
}

struct Web {
    is_trusted: bool,
}

#[async_trait::async_trait]
impl Fetch for Web {
    async fn fetch(&self, _: &Source, _: Option<&Validators>) -> Result<Fetched, FetchError> {
        if !self.is_trusted {
            return Err(FetchError::Unusable("unknown CA".to_owned()));
        }
        let content = b"version: STSv1\nmode: none\nmax_age: 86400\n".to_vec();
        Ok(Fetched::File { content, validators: Validators::default() })
    }
}

#[tokio::test]
async fn policy_must_be_available_outside() {
    for (address, is_trusted, state, text) in [
        (PUBLIC, true, State::Ok, "mode none"),
        (PUBLIC, false, State::Warning, "public CAs"),
        ("192.168.4.4", true, State::Warning, "private address"),
    ] {
        let dns = FixedDns::default()
            .with_text("_mta-sts.college.example", "v=STSv1; id=7")
            .with_address("mta-sts.college.example", ip(address));
        let ours = Arc::new(Web { is_trusted: true });
        let sts = StsPolicies::new(Arc::new(dns.clone()), ours, Arc::new(SystemClock), None);
        let theirs = Web { is_trusted };
        expect(
            tls::mta_sts(&dns, &sts, &theirs, None, &Site::default(), DOMAIN).await,
            state,
            text,
        );
    }
}

#[test]
fn mx_host_has_the_service_address_and_spf_has_the_nodes() {
    for (inner, public) in [("203.0.113.10", None), ("10.0.0.10", Some(ip("203.0.113.10")))] {
        let mut site = Site::default();
        site.exchangers.insert(MX.to_owned(), [].into());
        site.add_balancer(&ppsw_control::state::Balancer {
            kind: pb::BalancerKind::Ipvs,
            addresses: vec![ip(inner)],
            proxy_from: Vec::new(),
            public_addresses: public.into_iter().collect(),
        });
        let [address, local_address, helo_name] =
            [PUBLIC, PUBLIC, "a.college.example"].map(str::to_owned);
        let node = pb::NodeAppearance {
            listeners: vec![PUBLIC.to_owned()],
            sources: vec![pb::SourceAddress { address, helo_name, local_address }],
            ..<_>::default()
        };
        site.add_nodes([(1, Some(node))].into_iter().collect());

        let records = zone::all(&site, DOMAIN, &PresentRecords::default());
        let of_mx = Vec::from_iter(records.lines().filter(|line| line.starts_with(MX)));
        assert_eq!(of_mx, ["mx.college.example. IN A 203.0.113.10"]);
        assert!(records.contains("\"v=spf1 ip4:203.0.113.25 ~all"), "{records}");

        site.exchangers.clear();
        site.relay_names.insert(MX.to_owned());
        let records = zone::all(&site, DOMAIN, &PresentRecords::default());
        assert!(records.contains(of_mx[0]) && !records.contains(" MX "), "{records}");
    }
}

#[tokio::test]
async fn nodes_behind_a_provider_need_no_records_for_sending() {
    let dns = FixedDns::default().with_text(DOMAIN, "v=spf1 ip4:198.51.100.0/24 -all");
    let present = PresentRecords::of(&dns, DOMAIN, &[]).await.unwrap();
    let mut site = site(&[[PUBLIC, PUBLIC, MX], ["172.20.0.6", "172.20.0.6", MX]]);
    let asks_for_records = |site: &Site| {
        let records = zone::all(site, DOMAIN, &present);
        ["ip4:203.0.113.25", " PTR ", "public_address"].map(|text| records.contains(text))
    };
    assert_eq!(asks_for_records(&site), [true; 3]);

    site.has_provider = true;
    assert_eq!(asks_for_records(&site), [false; 3]);
    expect(sending::spf(&dns, &site, DOMAIN).await, State::Ok, "was not checked whether");
    expect(sending::spf(&FixedDns::default(), &site, DOMAIN).await, State::Error, "no SPF record");
}

#[tokio::test]
async fn name_of_a_relay_is_printed_and_checked() {
    let name = "relay.college.example";
    for (address, prefix) in [(PUBLIC, "\n"), ("172.20.0.5", "\n; ")] {
        let mut site = site(&[[address, address, MX]]);
        site.exchangers.clear();
        site.relay_names.insert(name.to_owned());
        let records = zone::all(&site, DOMAIN, &PresentRecords::default());
        assert!(records.contains(&format!("{prefix}{name}. IN A {address}\n")), "{records}");

        let unknown = FixedDns::default();
        expect(receiving::relay(&unknown, &site, name).await, State::Warning, "has no address");
        for (published, state, text) in [
            (address, State::Ok, "leads to"),
            ("203.0.113.99", State::Warning, "not a node"),
            ("127.0.1.1", State::Warning, "/etc/hosts"),
        ] {
            let dns = FixedDns::default().with_address(name, ip(published));
            expect(receiving::relay(&dns, &site, name).await, state, text);
        }
    }
}

#[tokio::test]
async fn address_of_a_removed_node_is_pointed_out() {
    let record = "v=spf1 ip4:203.0.113.25 ip4:203.0.113.26 ip4:198.51.100.0/24 -all";
    let dns = FixedDns::default().with_text(DOMAIN, record);
    let present = PresentRecords::of(&dns, DOMAIN, &[]).await.unwrap();
    let [first, second] = [PUBLIC, "203.0.113.26"].map(|address| [address, address, MX]);
    assert!(!zone::all(&site(&[first, second]), DOMAIN, &present).contains("retired"));
    let records = zone::all(&site(&[first]), DOMAIN, &present);
    assert!(records.contains("; No node is known to send from 203.0.113.26. "), "{records}");
    assert!(records.contains(record), "{records}");
}
