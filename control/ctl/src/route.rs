//! `route`: shows how mail for an address would be routed, and what each router decides.

use std::process::ExitCode;

use ppsw_policy::{
    offline::{ASSUMED_ADDRESS, Simulator},
    route::{self, MessageContext},
    wire,
};
use ppsw_proto::control::{
    RouteHost, RouteReply, RouteRequest, RouteStop, RouteTarget, RouteTls, TriedRouter,
    route_target::Fate,
};
use serde_json::{Value, json};

use crate::{Failure, args::Route, unpushed::Explainer};

pub(crate) async fn route(
    explainer: &mut Explainer,
    query: &Route,
    as_json: bool,
) -> Result<ExitCode, Failure> {
    let (mut worst, mut all) = (0, Vec::new());
    let personality = if query.local { "local" } else { &query.personality };
    for address in &query.addresses {
        let request = RouteRequest {
            address: address.clone(),
            verify: query.verify,
            sender: query.from.trim_matches(['<', '>']).to_owned(),
            personality: personality.to_owned(),
            message: query.id.clone(),
            tls: query.tls,
            directory: Vec::new(),
        };
        let reply = match explainer {
            Explainer::Node(admin, directory) => {
                let request = RouteRequest { directory: directory.clone(), ..request };
                admin.route(request).await?.into_inner()
            }
            Explainer::Offline(simulator) => offline(simulator, &request).await?,
        };
        worst = reply.targets.iter().map(exit_code).max().unwrap_or(2).max(worst);
        if as_json {
            all.push(in_json(address, &reply));
        } else {
            print(&reply, query.short);
        }
    }
    if as_json {
        say!("{}", Value::from(all));
    }
    Ok(ExitCode::from(worst))
}

async fn offline(simulator: &Simulator, request: &RouteRequest) -> Result<RouteReply, Failure> {
    if request.tls {
        return Err(Failure::Usage(
            "--tls needs the DNS: leave it out, or use a cluster".to_owned(),
        ));
    }
    let RouteRequest { address, sender, personality, message, verify, .. } = request;
    let context =
        MessageContext { id: message.parse().ok(), sender, personality, ..<_>::default() };
    let routes = simulator.configuration().routes();
    let (targets, stops) =
        route::explain(routes, simulator.dns(), &context, address, *verify).await;
    let mut reply = wire::route(targets, stops);
    // Nobody should take the stand-in for the address of a host.
    let assumed = ASSUMED_ADDRESS.to_string();
    let routers = reply.stops.iter_mut().flat_map(|stop| &mut stop.routers);
    let hosts = reply.targets.iter_mut().flat_map(|target| match &mut target.fate {
        Some(Fate::Deliver(to)) => to.hosts.as_mut_slice(),
        _ => &mut [],
    });
    let lookups = routers.flat_map(|router| &mut router.lookups);
    for text in lookups.chain(hosts.flat_map(|host| &mut host.addresses)) {
        *text = text.replace(&assumed, "assumed");
    }
    Ok(reply)
}

/// The exit code for one target. Copies do not count.
fn exit_code(target: &RouteTarget) -> u8 {
    match target.fate {
        _ if !target.copy.is_empty() => 0,
        Some(Fate::Deliver(_)) => 0,
        Some(Fate::Defer(_)) => 1,
        Some(Fate::Fail(_)) | None => 2,
    }
}

fn print(reply: &RouteReply, short: bool) {
    for number in children(reply, 0) {
        print_stop(reply, number, 0, short);
    }
    for target in &reply.targets {
        print_target(target);
    }
}

/// Indices (from 0) of the stops that stop number `parent` (from 1) produced.
fn children(reply: &RouteReply, parent: u32) -> impl Iterator<Item = usize> {
    let stops = reply.stops.iter().enumerate();
    stops.filter(move |(_, stop)| stop.parent == parent).map(|(number, _)| number)
}

/// Prints an address, the routers that were tried, and the addresses that they produced.
fn print_stop(reply: &RouteReply, number: usize, depth: usize, short: bool) {
    let Some(stop) = reply.stops.get(number) else { return };
    // Routing never goes this deep: a deeper tree comes from a broken reply.
    if depth > 64 {
        return;
    }
    let indent = 2 * depth;
    say!("{:indent$}{}", "", stop.address);
    for router in stop.routers.iter().filter(|router| !short || router.decides) {
        say!("{:indent$} {:>4}  {}: {}", "", router.line, router.name, router.outcome);
        for lookup in &router.lookups {
            say!("{:indent$}         {lookup}", "");
        }
    }
    let number = u32::try_from(number + 1).unwrap_or(u32::MAX);
    for child in children(reply, number) {
        print_stop(reply, child, depth + 1, short);
    }
}

fn print_target(target: &RouteTarget) {
    let from = match target.errors_to.as_deref() {
        None => String::new(),
        Some(from) => format!(", errors to <{from}>"),
    };
    let copy = if target.copy.is_empty() { "" } else { " (a copy)" };
    match &target.fate {
        Some(Fate::Deliver(to)) => {
            let (router, transport) = (&to.router, &to.transport);
            say!("=> {}{copy}: router {router}, transport {transport}{from}", target.address);
            for host in &to.hosts {
                let addresses = host.addresses.join("] [");
                let (name, port, preference) = (&host.name, host.port, host.preference);
                say!("   host {name} [{addresses}]:{port} preference {preference}");
                if let Some(tls) = &host.tls {
                    print_tls(tls);
                }
            }
            if !to.command.is_empty() {
                say!("   command {}", to.command.join(" "));
            }
        }
        Some(Fate::Defer(why)) => say!("== {}{copy}: {why}{from}", target.address),
        Some(Fate::Fail(why)) => say!("** {}{copy}: {why}{from}", target.address),
        None => {}
    }
    if !target.parents.is_empty() {
        say!("   by way of {}", target.parents.join(", "));
    }
}

fn print_tls(tls: &RouteTls) {
    let dane = match (tls.dane.as_slice(), tls.dane_error.as_str()) {
        ([], "") => "no signed TLSA records",
        ([], error) => error,
        (records, _) => &records.join("; "),
    };
    say!("     DANE: {dane}");
    let policy = if tls.mta_sts.is_empty() { "no policy" } else { &tls.mta_sts };
    say!("     MTA-STS: {policy}");
    let accepted = match tls.accepted.as_str() {
        "none" => "mail is sent without TLS",
        "optional" => "TLS with any certificate if the host offers it, otherwise none",
        "required" => "TLS with any certificate",
        "verified" => "TLS with a certificate for the host's name from a trusted CA",
        "dane" => "TLS with a certificate that matches a TLSA record",
        "refused" => "nothing: the host gets no mail",
        other => other,
    };
    say!("     accepted: {accepted}");
}

fn in_json(address: &str, reply: &RouteReply) -> Value {
    let router = |tried: &TriedRouter| {
        json!({
            "router": tried.name,
            "line": tried.line,
            "outcome": tried.outcome,
            "lookups": tried.lookups,
            "decides": tried.decides,
        })
    };
    let stop = |stop: &RouteStop| {
        json!({
            "address": stop.address,
            "parent": stop.parent.checked_sub(1),
            "routers": Value::from_iter(stop.routers.iter().map(router)),
        })
    };
    json!({
        "address": address,
        "stops": Value::from_iter(reply.stops.iter().map(stop)),
        "targets": Value::from_iter(reply.targets.iter().map(target_json)),
    })
}

fn host_json(host: &RouteHost) -> Value {
    let mut shown = json!({
        "name": host.name,
        "addresses": host.addresses,
        "port": host.port,
        "preference": host.preference,
    });
    if let Some(RouteTls { dane, dane_error, mta_sts, accepted }) = &host.tls {
        let optional = |text: &String| Some(text.clone()).filter(|text| !text.is_empty());
        shown["tls"] = json!({
            "dane": dane,
            "dane_error": optional(dane_error),
            "mta_sts": optional(mta_sts),
            "accepted": accepted,
        });
    }
    shown
}

fn target_json(target: &RouteTarget) -> Value {
    let mut shown = json!({
        "address": target.address,
        "parents": target.parents,
        "errors_to": target.errors_to.as_deref().unwrap_or_default(),
        "discards_errors": target.errors_to.as_deref() == Some(""),
    });
    if !target.copy.is_empty() {
        shown["copy"] = target.copy.clone().into();
    }
    match &target.fate {
        Some(Fate::Deliver(to)) => {
            shown["result"] = "deliver".into();
            shown["router"] = to.router.clone().into();
            shown["transport"] = to.transport.clone().into();
            shown["hosts"] = Value::from_iter(to.hosts.iter().map(host_json));
            if !to.command.is_empty() {
                shown["command"] = to.command.clone().into();
            }
        }
        Some(Fate::Defer(why)) => {
            shown["result"] = "defer".into();
            shown["reason"] = why.clone().into();
        }
        Some(Fate::Fail(why)) => {
            shown["result"] = "fail".into();
            shown["reason"] = why.clone().into();
        }
        None => {}
    }
    shown
}
