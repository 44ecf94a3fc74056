use std::sync::Arc;

use async_trait::async_trait;
use ppsw_base::SystemClock;
use ppsw_policy::{
    Configuration,
    dns::FixedDns,
    route::{MessageContext, route},
};

use super::*;
use crate::https::{Fetch, FetchError, Fetched, Source, Validators};

/// Serves a policy that lists only `mx.strict.example`, except for `down.example`.
struct Web;

#[async_trait]
impl Fetch for Web {
    async fn fetch(&self, source: &Source, _: Option<&Validators>) -> Result<Fetched, FetchError> {
        if source.url.as_url().host_str() == Some("mta-sts.down.example") {
            return Err(FetchError::Status("503".to_owned()));
        }
        let content =
            b"version: STSv1\nmode: enforce\nmx: mx.strict.example\nmax_age: 999\n".into();
        Ok(Fetched::File { content, validators: Validators::default() })
    }
}

/// Routes mail for a domain, over `gateway` if it is not empty, and applies the publications.
async fn routed(
    domain: &str,
    gateway: &str,
    required: bool,
) -> ([Vec<Target>; 1], BTreeSet<PolicyFailure>) {
    let mut dns = FixedDns::default().broken("_mta-sts.servfail.example");
    for name in ["strict", "wrong", "down", "servfail", "open"] {
        let domain = format!("{name}.example");
        let host = format!("mx.{name}.example");
        dns = dns.with_mx(&domain, 10, &host).with_address(&host, [192, 0, 2, 1].into());
        if name != "open" {
            dns = dns.with_text(&format!("_mta-sts.{domain}"), "v=STSv1; id=1");
        }
    }
    let dns = Arc::new(dns.with_mx("strict.example", 20, "mx.open.example"));
    let router = match gateway {
        "" => "dnslookup \"out\"".to_owned(),
        _ => format!("manualroute \"out\" route=\"{gateway}\""),
    };
    let policy = format!(
        "qualify_domain \"d.example\"\nrouters {{ {router} transport=\"smtp\" }}\n\
         transports {{ smtp \"smtp\" }}"
    );
    let files = BTreeMap::from([("policy.kdl".to_owned(), policy.into_bytes())]);
    let configuration = Configuration::from_files(&files).unwrap();
    let context = MessageContext::default();
    let to = format!("a@{domain}");
    let mut routed = [route(configuration.routes(), &*dns, &context, &to).await];
    let sts = StsPolicies::new(Arc::clone(&dns) as _, Arc::new(Web), Arc::new(SystemClock), None);
    let failures =
        TlsPolicySources { dns: &*dns, sts: &sts }.apply_tls_policies(&mut routed, required).await;
    (routed, failures)
}

/// Returns the hosts that remain for ordinary mail, and the failures for reports.
async fn secured(
    domain: &str,
    gateway: &str,
) -> (Vec<(String, Sts)>, Vec<(String, TlsResultType)>) {
    let (routed, failures) = routed(domain, gateway, false).await;
    let hosts =
        hosts_with_policy_domains(&routed).map(|(_, host)| (host.name.clone(), host.demands.sts));
    (hosts.collect(), failures.into_iter().map(|it| (it.domain, it.failure)).collect())
}

fn host(name: &str, sts: Sts) -> (String, Sts) {
    (format!("mx.{name}.example"), sts)
}

#[tokio::test]
async fn smarthost_is_bound_only_by_its_own_policy() {
    let open = host("open", Sts::None);
    let strict = host("strict", Sts::Enforced);
    assert_eq!(secured("wrong.example", "open.example/mx").await, (vec![open.clone()], vec![]));
    assert_eq!(secured("open.example", "strict.example/mx").await.0, std::slice::from_ref(&strict));
    let both = secured("wrong.example", "open.example/mx strict.example/mx 192.0.2.9").await;
    assert_eq!(both.0, [open, strict]);
}

#[tokio::test]
async fn failures_of_policies_are_reported() {
    // The backup host is not listed, but it would not have been used.
    assert_eq!(secured("strict.example", "").await, (vec![host("strict", Sts::Enforced)], vec![]));
    let unlisted = vec![("wrong.example".to_owned(), TlsResultType::Validation)];
    assert_eq!(secured("wrong.example", "").await, (vec![], unlisted));
    let unfetched = vec![("down.example".to_owned(), TlsResultType::StsFetch)];
    assert_eq!(secured("down.example", "").await, (vec![host("down", Sts::None)], unfetched));
}

#[tokio::test]
async fn required_tls_waits_for_a_policy_that_is_unavailable() {
    let result = async |domain| routed(domain, "", true).await.0[0][0].result.clone();
    for domain in ["servfail.example", "down.example"] {
        let result = result(domain).await;
        assert!(matches!(&result, RouteResult::Defer(why) if why.contains("MTA-STS")), "{result}");
    }
    assert!(matches!(result("open.example").await, RouteResult::Fail(_)));
    assert!(matches!(result("strict.example").await, RouteResult::Deliver(_)));
    // Other mail goes out as if there were no policy (RFC 8461 §3.3).
    assert_eq!(secured("servfail.example", "").await, (vec![host("servfail", Sts::None)], vec![]));
}
