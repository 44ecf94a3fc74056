//! Tests the resolver with real name servers.

mod peers;
mod server;

use std::{net::IpAddr, time::Duration};

use hickory_resolver::proto::op::ResponseCode;
use ppsw_policy::dns::{Dns as _, DnsError, Mx};
use tokio::time::Instant;

use self::server::{Behaviour, NameServer};
use super::resolver::Resolver;

fn ip(text: &str) -> IpAddr {
    text.parse().unwrap()
}

fn mx(preference: u16, host: &str) -> Mx {
    Mx { preference, host: host.to_owned() }
}

async fn with(behaviour: Behaviour) -> (NameServer, Resolver) {
    let server = NameServer::start(behaviour).await;
    let dns = Resolver::new(&[server.address]).unwrap();
    (server, dns)
}

#[tokio::test]
async fn answers_of_a_real_name_server_are_parsed() {
    let (server, dns) = with(Behaviour::Good).await;
    let found = dns.mx("Example.org").await.unwrap();
    assert_eq!(found, [mx(10, "a.example.org"), mx(20, "b.example.org")]);
    assert_eq!(dns.mx("null.example.org").await.unwrap(), [mx(0, "")]);
    let address = ip("192.0.2.1");
    assert_eq!(dns.addresses("a.example.org.").await.unwrap(), [address]);
    assert_eq!(dns.names(address).await.unwrap(), ["a.example.org"]);
    assert_eq!(dns.texts("a.example.org").await.unwrap(), ["one text"]);
    assert_eq!(dns.mx("a.example.org").await, Err(DnsError::NoRecord));
    assert_eq!(dns.mx("nosuch.example.org").await, Err(DnsError::NoName));
    assert_eq!(dns.addresses("nosuch.example.org").await, Err(DnsError::NoName));
    for bad in ["", ".", "a..b", &"x".repeat(300), &"x".repeat(64)] {
        assert_eq!(dns.addresses(bad).await, Err(DnsError::NoName), "{bad:?}");
    }
    let broken = dns.mx("broken.example.org").await;
    assert_eq!(broken, Err(DnsError::Temporary("SERVFAIL".to_owned())));
    server.stop();
    // Still in the cache.
    assert_eq!(dns.texts("a.example.org").await.unwrap(), ["one text"]);
    assert_eq!(dns.names(address).await.unwrap(), ["a.example.org"]);
}

#[tokio::test]
async fn dane_follows_signed_aliases_and_never_ignores_a_failure() {
    let (server, dns) = with(Behaviour::Good).await;
    for (host, base) in [
        ("mx.signed.example", "mx.signed.example"),
        ("to-mx.signed.example", "mx.signed.example"),
        ("to-bare.signed.example", "to-bare.signed.example"),
        ("outward.signed.example", "outward.signed.example"),
        ("bare.signed.example", ""),
        ("to-mx.example.org", ""),
        ("a.example.org", ""),
        ("192.0.2.1", ""),
    ] {
        let dane = dns.tlsa(host, 25).await.unwrap();
        assert_eq!((&*dane.base, dane.records.is_empty()), (base, base.is_empty()), "{host}");
    }
    assert!(!server.asked().iter().any(|asked| asked.ends_with(".org. TLSA")));
    for host in ["lame.signed.example", "broken.signed.example"] {
        assert!(matches!(dns.tlsa(host, 25).await, Err(DnsError::Temporary(_))), "{host}");
    }
    let owner = dns.signed_mx("to-mx.signed.example").await.unwrap();
    assert_eq!(owner.as_deref(), Some("mx.signed.example"));
    assert_eq!(dns.signed_mx("example.org").await, Ok(None));
}

#[tokio::test]
async fn dns_list_is_asked_only_for_a_records() {
    let (server, dns) = with(Behaviour::Good).await;
    assert_eq!(dns.listing("a.example.org").await.unwrap(), [ip("192.0.2.1")]);
    assert_eq!(server.asked(), ["a.example.org. A"]);
}

#[tokio::test]
async fn aliases_are_followed() {
    let (_server, dns) = with(Behaviour::Good).await;
    for alias in ["alias.example.org", "far.example.org"] {
        assert_eq!(dns.addresses(alias).await.unwrap(), [ip("192.0.2.1")], "{alias}");
    }
    assert_eq!(dns.addresses("loop.example.org").await, Err(DnsError::NoRecord));
}

#[tokio::test]
async fn underscores_in_names_are_resolved() {
    let (_server, dns) = with(Behaviour::Good).await;
    assert_eq!(dns.mx("my_dept.example.org").await.unwrap(), [mx(10, "mail_gw.example.org")]);
    let address = ip("192.0.2.2");
    assert_eq!(dns.addresses("mail_gw.example.org").await.unwrap(), [address]);
    assert_eq!(dns.names(address).await.unwrap(), ["mail_gw.example.org"]);
    assert_eq!(dns.texts("mail_gw.example.org").await.unwrap(), ["listed"]);
}

#[tokio::test]
async fn odd_characters_are_asked_for_and_utf8_becomes_punycode() {
    let (server, dns) = with(Behaviour::Good).await;
    assert_eq!(dns.addresses("3/4.example.org").await.unwrap(), [ip("192.0.2.3")]);
    assert_eq!(dns.addresses("Bücher.example.org").await.unwrap(), [ip("192.0.2.4")]);
    assert_eq!(dns.mx("a+b (c).example.org").await, Err(DnsError::NoName));
    let asked = server.asked();
    assert!(asked.iter().any(|name| name.ends_with("\\).example.org. MX")), "{asked:?}");
}

/// Asks a broken and a good server, in both orders. Returns the durations of the first and the
/// second question.
async fn beside(broken: Behaviour, good: Behaviour) -> Vec<[Duration; 2]> {
    let mut times = Vec::new();
    for broken_first in [true, false] {
        let servers = [NameServer::start(broken).await, NameServer::start(good).await];
        let mut addresses = servers.each_ref().map(|server| server.address);
        if !broken_first {
            addresses.reverse();
        }
        let dns = Resolver::new(&addresses).unwrap();
        let begun = Instant::now();
        let found = dns.addresses("a.example.org").await;
        assert_eq!(found, Ok(vec![ip("192.0.2.1")]), "{broken:?} first: {broken_first}");
        let first = begun.elapsed();
        // The second question is not delayed.
        let found = dns.mx("example.org").await;
        assert_eq!(found.map(|found| found.len()), Ok(2), "{broken:?} first: {broken_first}");
        times.push([first, begun.elapsed() - first]);
    }
    times
}

#[tokio::test]
async fn refusing_server_does_not_hide_a_good_one() {
    for code in [ResponseCode::Refused, ResponseCode::ServFail] {
        for [first, second] in beside(Behaviour::Code(code), Behaviour::Slow).await {
            assert!(first < Duration::from_secs(1) && second < Duration::from_secs(1), "{code}");
        }
    }
}

#[tokio::test]
async fn referral_is_not_a_denial() {
    beside(Behaviour::Refers, Behaviour::Slow).await;
    let (_server, dns) = with(Behaviour::Refers).await;
    let error = dns.mx("example.org").await.unwrap_err();
    assert!(matches!(&error, DnsError::Temporary(why) if why.contains("referral")), "{error}");
    let dane = dns.tlsa("mx.signed.example", 25).await;
    assert!(matches!(dane, Err(DnsError::Temporary(_))), "{dane:?}");
}

#[tokio::test]
async fn server_without_edns_answers_and_dane_still_holds() {
    let codes = [ResponseCode::FormErr, ResponseCode::NotImp, ResponseCode::ServFail];
    for behaviour in codes.map(Behaviour::RefusesEdns).into_iter().chain([Behaviour::DropsEdns]) {
        let (_server, dns) = with(behaviour).await;
        assert_eq!(dns.mx("example.org").await.map(|found| found.len()), Ok(2), "{behaviour:?}");
        let dane = dns.tlsa("mx.signed.example", 25).await.unwrap();
        assert_eq!(dane.records.len(), 1, "{behaviour:?}");
        assert_eq!(dns.mx("nosuch.example.org").await, Err(DnsError::NoName), "{behaviour:?}");
    }
}

#[tokio::test]
async fn dane_does_not_give_up_edns_at_a_server_that_has_it() {
    let (server, dns) = with(Behaviour::RefusesEdnsForTlsa).await;
    let dane = dns.tlsa("mx.signed.example", 25).await;
    assert_eq!(dane, Err(DnsError::Temporary("FORMERR".to_owned())));
    assert_eq!(server.asked().iter().filter(|asked| asked.ends_with("TLSA")).count(), 1);
}

#[tokio::test]
async fn broken_name_is_not_asked_again_without_edns() {
    let (server, dns) = with(Behaviour::Good).await;
    dns.mx("example.org").await.unwrap();
    dns.mx("broken.example.org").await.unwrap_err();
    assert_eq!(server.asked(), ["example.org. MX", "broken.example.org. MX"]);
}

#[tokio::test(start_paused = true)]
async fn silent_server_delays_only_one_question() {
    for broken in [Behaviour::Silent, Behaviour::Closed] {
        for [first, second] in beside(broken, Behaviour::Slow).await {
            assert!(first < super::servers::DNS_ATTEMPT_TIMEOUT * 2, "{broken:?}: {first:?}");
            assert!(second < Duration::from_secs(1), "{broken:?}: {second:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn tcp_is_used_when_datagrams_are_lost() {
    let (_server, dns) = with(Behaviour::TcpOnly).await;
    assert_eq!(dns.addresses("a.example.org").await, Ok(vec![ip("192.0.2.1")]));
    let begun = Instant::now();
    assert_eq!(dns.mx("example.org").await.map(|found| found.len()), Ok(2));
    assert!(begun.elapsed() < Duration::from_secs(1), "{:?}", begun.elapsed());
    // TCP is also used after a server that is completely dead.
    beside(Behaviour::Silent, Behaviour::TcpOnly).await;
}

#[tokio::test]
async fn truncated_answers_are_fetched_by_tcp() {
    let (_server, dns) = with(Behaviour::Truncated).await;
    assert_eq!(dns.addresses("a.example.org").await, Ok(vec![ip("192.0.2.1")]));
}

#[tokio::test(start_paused = true)]
async fn unanswered_questions_time_out() {
    let mut servers = Vec::new();
    for _ in 0..4 {
        servers.push(NameServer::start(Behaviour::Silent).await);
        let addresses: Vec<_> = servers.iter().map(|server| server.address).collect();
        let dns = Resolver::new(&addresses).unwrap();
        let begun = Instant::now();
        let answer = dns.mx("example.org").await;
        assert!(matches!(answer, Err(DnsError::Temporary(_))), "{answer:?}");
        let time = begun.elapsed();
        assert!(
            time >= super::servers::DNS_ATTEMPT_TIMEOUT * 2,
            "{} servers: {time:?}",
            servers.len()
        );
        assert!(
            time <= super::resolver::DNS_QUESTION_TIMEOUT + Duration::from_millis(10),
            "{time:?}"
        );
    }
}

#[tokio::test]
async fn servers_are_asked_for_loopback_addresses() {
    let (_server, dns) = with(Behaviour::Good).await;
    assert_eq!(dns.names(ip("127.200.0.5")).await, Ok(vec!["client.example.org".to_owned()]));
    assert_eq!(dns.names(ip("127.200.128.5")).await, Err(DnsError::NoName));
    assert_eq!(dns.names(ip("::1")).await, Ok(vec!["client6.example.org".to_owned()]));
    assert_eq!(dns.addresses("relay.localhost").await, Ok(vec![ip("192.0.2.5")]));
}

#[tokio::test]
async fn localhost_is_resolved_even_if_servers_do_not_know_it() {
    for behaviour in [Behaviour::Good, Behaviour::Code(ResponseCode::ServFail)] {
        let (_server, dns) = with(behaviour).await;
        let own = Ok(vec![ip("::1"), ip("127.0.0.1")]);
        assert_eq!(dns.addresses("localhost").await, own, "{behaviour:?}");
        assert_eq!(dns.names(ip("127.0.0.1")).await, Ok(vec!["localhost".to_owned()]));
        assert_eq!(dns.mx("localhost").await, Err(DnsError::NoRecord), "{behaviour:?}");
    }
}

#[tokio::test]
async fn onion_and_invalid_names_are_never_asked_for() {
    let (server, dns) = with(Behaviour::Good).await;
    for name in ["example.onion", "x.invalid"] {
        assert_eq!(dns.mx(name).await, Err(DnsError::NoName), "{name}");
    }
    assert_eq!(server.asked(), [""; 0]);
}

/// Such addresses are only another notation for IPv4 addresses, which a host has in its A records.
#[tokio::test]
async fn ipv4_addresses_in_aaaa_records_are_left_out() {
    let (_server, dns) = with(Behaviour::Good).await;
    assert_eq!(dns.addresses("mapped.example.org").await, Ok(vec![ip("2001:db8::1")]));
}

#[tokio::test]
async fn many_addresses_of_one_family_do_not_hide_the_other() {
    let (_server, dns) = with(Behaviour::Good).await;
    let found = dns.addresses("many.example.org").await.unwrap();
    assert!(found.contains(&ip("192.0.2.6")), "{found:?}");
    assert!(found.len() <= 2 * ppsw_policy::limits::HOST_ADDRESSES_MAX, "{}", found.len());
}
