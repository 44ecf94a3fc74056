//! Tells which TLS a node would demand from the hosts of an address.

use ppsw_client::secured::TlsPolicySources;
use ppsw_mail::AddrSpec;
use ppsw_policy::route::{Destination, Host, RouteResult, Target, Tls};
use ppsw_proto::control::{self as pb, route_target::Fate};

/// Adds to each host in `reply` its DANE records and MTA-STS mode, and the level of TLS that this
/// node would require as a result.
pub(super) async fn add_requirements(
    sources: TlsPolicySources<'_>,
    targets: Vec<Target>,
    reply: &mut pb::RouteReply,
) {
    // The policies may remove hosts, so they are applied to a copy, as a batch of one. Below,
    // `routed` is a target before the policies, and `secured` is the same target after them.
    let mut secured = [targets.clone()];
    sources.apply_tls_policies(&mut secured, /* requires_tls */ false).await;
    let [secured] = secured;

    for ((target, routed), secured) in reply.targets.iter_mut().zip(&targets).zip(&secured) {
        let Some(Fate::Deliver(destination)) = &mut target.fate else { continue };
        let domain = AddrSpec::new(&target.address).domain();
        for host in &mut destination.hosts {
            // If the route goes through a gateway domain, its policy replaces the recipient's.
            let gateway = find_host(routed, &host.name)
                .and_then(|(_, routed_host)| routed_host.demands.gateway.as_deref());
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
                accepted: weakest_accepted_tls(secured, &host.name).to_owned(),
            });
        }
    }
}

fn find_host<'a>(target: &'a Target, name: &str) -> Option<(&'a Destination, &'a Host)> {
    let RouteResult::Deliver(destination) = &target.result else { return None };
    Some((destination, destination.hosts.iter().find(|host| host.name == name)?))
}

/// Names the weakest TLS that is accepted from a host. A host that the TLS policies have removed
/// from the target is refused.
fn weakest_accepted_tls(secured: &Target, name: &str) -> &'static str {
    let Some((destination, Host { demands, .. })) = find_host(secured, name) else {
        return "refused";
    };
    match demands.raise(destination.tls) {
        _ if demands.dane.records.iter().any(ppsw_client::dane::is_usable) => "dane",
        Tls::Verify => "verified",
        Tls::Must => "required",
        Tls::May => "optional",
        Tls::Never => "none",
    }
}
