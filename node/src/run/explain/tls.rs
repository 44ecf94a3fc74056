//! Tells which TLS a node would demand from the hosts of an address.

use ppsw_client::secured::TlsPolicySources;
use ppsw_mail::AddrSpec;
use ppsw_policy::route::{Destination, Host, RouteResult, Target, Tls};
use ppsw_proto::control::{self as pb, route_target::Fate};

/// Adds to each host in `reply` its DANE records and MTA-STS mode, and the level of TLS that this
/// node would require as a result.
pub(super) async fn add(
    sources: TlsPolicySources<'_>,
    targets: Vec<Target>,
    reply: &mut pb::RouteReply,
) {
    let mut secured = [targets.clone()];
    sources.apply_tls_policies(&mut secured, false).await;
    let [secured] = secured;

    for ((target, routed), secured) in reply.targets.iter_mut().zip(&targets).zip(&secured) {
        let Some(Fate::Deliver(to)) = &mut target.fate else { continue };
        let domain = AddrSpec::new(&target.address).domain();
        for host in &mut to.hosts {
            let gateway =
                find(routed, &host.name).and_then(|(_, it)| it.demands.gateway.as_deref());
            let policy = sources.sts.published(gateway.unwrap_or(domain)).await;
            let port = u16::try_from(host.port).unwrap_or_default();
            let (records, error) = match sources.dns.tlsa(&host.name, port).await {
                Ok(dane) => (dane.records, String::new()),
                Err(error) => (Vec::new(), error.to_string()),
            };

            host.tls = Some(pb::RouteTls {
                dane: records.iter().map(ToString::to_string).collect(),
                dane_error: error,
                mta_sts: policy.as_ref().map_or("", |policy| policy.mode()).to_owned(),
                accepted: accepted(secured, &host.name).to_owned(),
            });
        }
    }
}

fn find<'a>(target: &'a Target, name: &str) -> Option<(&'a Destination, &'a Host)> {
    let RouteResult::Deliver(to) = &target.result else { return None };
    Some((to, to.hosts.iter().find(|host| host.name == name)?))
}

/// Names the weakest TLS that is accepted from a host. A host that the TLS policies have removed
/// from the target is refused.
fn accepted(secured: &Target, name: &str) -> &'static str {
    let Some((to, Host { demands, .. })) = find(secured, name) else { return "refused" };
    match demands.raise(to.tls) {
        _ if demands.dane.records.iter().any(ppsw_client::dane::is_usable) => "dane",
        Tls::Verify => "verified",
        Tls::Must => "required",
        Tls::May => "optional",
        Tls::Never => "none",
    }
}
