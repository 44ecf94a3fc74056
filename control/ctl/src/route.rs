//! `route`: shows how mail for an address would be routed, and what each router decides.
//!
//! Routers may replace an address by others, so the addresses form a tree, whose nodes are called
//! *stops*. The output shows this tree, and then the final addresses.
//!
//! For an alias with one target, the text has this layout. The numbers are lines of `policy.kdl`.
//!
//! ```text
//! info@example.org
//!    40  aliases: OUTCOME
//!   anna@example.org
//!      40  aliases: OUTCOME
//!      52  users: OUTCOME
//! => anna@example.org: router users, transport lmtp
//!    host store.example.org [192.0.2.7]:24 preference 0
//!    by way of info@example.org
//! ```
//!
//! As in the mail log, `=>` marks a delivery, `==` a deferral, and `**` a failure.

use std::{fmt, process::ExitCode, time::Duration};

use ppsw_policy::{
    offline::{ASSUMED_ADDRESS, Simulator},
    route::{self, MessageContext},
    wire,
};
use ppsw_proto::control::{
    RouteChange, RouteHost, RouteReply, RouteRequest, RouteStop, RouteTarget, RouteTls,
    TriedRouter, route_target::Fate,
};
use serde::Serialize;
use serde_json::{Value, json};

use crate::{Failure, address::Admin, args::Route, non_empty, unpushed::Explainer};

const EXIT_DELIVERABLE: u8 = 0;
const EXIT_DEFERRED: u8 = 1;
const EXIT_UNROUTABLE: u8 = 2;

/// Routing never goes this deep, so a deeper tree comes from a broken reply.
const DEPTH_MAX: usize = 64;

/// The longest time for which a push waits for the route of `postmaster`, which may need the DNS.
const POSTMASTER_WAIT_MAX: Duration = Duration::from_secs(2);

/// Warns after a push if all mail for `postmaster` fails. The node is asked, because the pushed files
/// lack the tables that were changed in the cluster or come from a source.
pub(crate) async fn warn_of_postmaster(admin: &mut Admin) {
    // The node adds `qualify_domain`.
    let request = RouteRequest { address: "postmaster".to_owned(), ..RouteRequest::default() };
    // The push has succeeded, so a missing answer must not turn it into a failure.
    let Ok(Ok(reply)) = tokio::time::timeout(POSTMASTER_WAIT_MAX, admin.route(request)).await
    else {
        return;
    };
    let RouteReply { stops, targets } = reply.into_inner();
    let originals = Vec::from_iter(targets.iter().filter(|target| target.copy.is_empty()));
    if let Some(first) = originals.first()
        && let Some(Fate::Fail(why)) = &first.fate
        && originals.iter().all(|target| exit_code(target) == EXIT_UNROUTABLE)
        && let Some(address) = stops.iter().map(|stop| &stop.address).find(|it| it.contains('@'))
        // Without `qualify_domain`, the policy names no domain that needs a postmaster.
        && !address.ends_with("@localhost")
    {
        note!(
            "warning: mail for {address} fails ({why}), but RFC 5321 requires that address; give it \
             an alias for somebody who reads it, and check with `ppswctl route {address}`"
        );
    }
}

/// Explains the routing of each address, and returns the exit code of the worst result.
pub(crate) async fn route(
    explainer: &mut Explainer,
    query: &Route,
    as_json: bool,
) -> Result<ExitCode, Failure> {
    let mut worst_exit_code = EXIT_DELIVERABLE;
    let mut json_reports = Vec::new();
    let personality = if query.local { "local" } else { &query.personality };
    for address in &query.addresses {
        let request = RouteRequest {
            address: address.clone(),
            verify: query.verify,
            sender: query.from.trim_matches(['<', '>']).to_owned(),
            personality: personality.to_owned(),
            message: query.id.clone(),
            tls: query.tls,
            label: query.label.clone().unwrap_or_default(),
            directory: Vec::new(),
        };
        let reply = match explainer {
            Explainer::Node(admin, directory) => {
                let request = RouteRequest { directory: directory.clone(), ..request };
                admin.route(request).await?.into_inner()
            }
            Explainer::Offline(simulator) => route_offline(simulator, &request).await?,
        };
        let code = reply.targets.iter().map(exit_code).max().unwrap_or(EXIT_UNROUTABLE);
        worst_exit_code = worst_exit_code.max(code);

        let report = Routing::new(&reply, address, query.short);
        // People see each address at once, but scripts get one array.
        if as_json {
            json_reports.push(json!(report));
        } else {
            crate::print(&report, false);
        }
    }
    if as_json {
        say!("{}", Value::from(json_reports));
    }
    Ok(ExitCode::from(worst_exit_code))
}

/// Routes an address in the simulator, and returns the result in the form of a node's reply.
async fn route_offline(
    simulator: &Simulator,
    request: &RouteRequest,
) -> Result<RouteReply, Failure> {
    if request.tls {
        return Err(Failure::Usage(
            "--tls needs the DNS: leave it out, or use a cluster".to_owned(),
        ));
    }
    let RouteRequest { address, sender, personality, message, verify, label, .. } = request;
    let context =
        MessageContext { id: message.parse().ok(), sender, personality, label, ..<_>::default() };
    let routes = simulator.configuration().routes();
    let (targets, stops) =
        route::explain(routes, simulator.dns(), &context, address, *verify).await;
    let mut reply = wire::route(targets, stops);
    hide_assumed_address(&mut reply);
    Ok(reply)
}

/// Hides the simulator's placeholder IP address, which could be mistaken for a real one.
///
/// The simulator does not ask the DNS. It assumes that a host without records in `tests.kdl`
/// exists, and gives it [`ASSUMED_ADDRESS`], which is an ordinary public address.
fn hide_assumed_address(reply: &mut RouteReply) {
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
}

/// Returns the exit code for one target. An additional copy that a router has made never counts as
/// a failure.
fn exit_code(target: &RouteTarget) -> u8 {
    match target.fate {
        _ if !target.copy.is_empty() => EXIT_DELIVERABLE,
        Some(Fate::Deliver(_)) => EXIT_DELIVERABLE,
        Some(Fate::Defer(_)) => EXIT_DEFERRED,
        Some(Fate::Fail(_)) | None => EXIT_UNROUTABLE,
    }
}

#[derive(Serialize)]
struct Routing<'a> {
    address: &'a str,
    stops: Vec<Stop<'a>>,
    targets: Vec<Target<'a>>,
    /// Whether the text shows only the routers that have decided.
    #[serde(skip)]
    short: bool,
}

impl<'a> Routing<'a> {
    fn new(reply: &'a RouteReply, address: &'a str, short: bool) -> Self {
        Self {
            address,
            stops: reply.stops.iter().map(Stop::new).collect(),
            targets: reply.targets.iter().map(Target::new).collect(),
            short,
        }
    }

    /// Writes the tree of addresses below `parent`, each with the routers that were tried for it.
    fn write_stops(
        &self,
        f: &mut fmt::Formatter<'_>,
        parent: Option<u32>,
        depth: usize,
    ) -> fmt::Result {
        if depth > DEPTH_MAX {
            return Ok(());
        }
        let indent = 2 * depth;
        for (index, stop) in (0_u32..).zip(&self.stops).filter(|(_, stop)| stop.parent == parent) {
            writeln!(f, "{:indent$}{}", "", stop.address)?;
            for router in stop.routers.iter().filter(|router| !self.short || router.decides) {
                writeln!(
                    f,
                    "{:indent$} {:>4}  {}: {}",
                    "", router.line, router.router, router.outcome
                )?;
                for lookup in router.lookups {
                    writeln!(f, "{:indent$}         {lookup}", "")?;
                }
            }
            self.write_stops(f, Some(index), depth + 1)?;
        }
        Ok(())
    }
}

impl fmt::Display for Routing<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.write_stops(f, None, 0)?;
        for target in &self.targets {
            write!(f, "{target}")?;
        }
        Ok(())
    }
}

/// An address that routing has passed through, with the routers that were tried for it.
#[derive(Serialize)]
struct Stop<'a> {
    address: &'a str,
    /// The index of the stop that has produced this address, or `None` for the root.
    parent: Option<u32>,
    routers: Vec<Router<'a>>,
}

impl<'a> Stop<'a> {
    fn new(stop: &'a RouteStop) -> Self {
        Self {
            address: &stop.address,
            // The reply counts stops from 1, and uses 0 for "no parent".
            parent: stop.parent.checked_sub(1),
            routers: stop.routers.iter().map(Router::new).collect(),
        }
    }
}

#[derive(Serialize)]
struct Router<'a> {
    router: &'a str,
    line: u32,
    outcome: &'a str,
    lookups: &'a [String],
    decides: bool,
}

impl<'a> Router<'a> {
    fn new(tried: &'a TriedRouter) -> Self {
        Self {
            router: &tried.name,
            line: tried.line,
            outcome: &tried.outcome,
            lookups: &tried.lookups,
            decides: tried.decides,
        }
    }
}

/// A final address, and what would become of its mail.
#[derive(Serialize)]
struct Target<'a> {
    address: &'a str,
    /// The addresses that have led to this one, beginning with the recipient. The list is empty if
    /// no router has changed the address.
    parents: &'a [String],
    /// The address for bounces, if routing has set one. Otherwise it is empty.
    errors_to: &'a str,
    /// Whether routing has set the null sender, so that failures cause no bounce.
    discards_errors: bool,
    /// If this delivery is an additional copy, the router that has made it.
    #[serde(skip_serializing_if = "Option::is_none")]
    copy: Option<&'a str>,
    /// `None` if the reply has no result that this release knows, which counts as unroutable.
    #[serde(flatten)]
    outcome: Option<TargetResult<'a>>,
}

impl<'a> Target<'a> {
    fn new(target: &'a RouteTarget) -> Self {
        Self {
            address: &target.address,
            parents: &target.parents,
            errors_to: target.errors_to.as_deref().unwrap_or_default(),
            discards_errors: target.errors_to.as_deref() == Some(""),
            copy: non_empty(&target.copy),
            outcome: target.fate.as_ref().map(TargetResult::new),
        }
    }
}

impl fmt::Display for Target<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // An empty address has two meanings. Usually routing has left the sender alone, and there
        // is nothing to say. With `discards_errors`, it is the null sender, and is shown as `<>`.
        let errors_note = match self.errors_to {
            "" if !self.discards_errors => String::new(),
            address => format!(", errors to <{address}>"),
        };
        let copy = if self.copy.is_some() { " (a copy)" } else { "" };
        match &self.outcome {
            Some(TargetResult::Deliver { router, transport, hosts, command, changes }) => {
                writeln!(
                    f,
                    "=> {}{copy}: router {router}, transport {transport}{errors_note}",
                    self.address
                )?;
                for host in hosts {
                    write!(f, "{host}")?;
                }
                if let Some(command) = command {
                    let words: Vec<String> = command.iter().map(|word| quoted(word)).collect();
                    writeln!(f, "   command {}", words.join(" "))?;
                }
                for change in changes {
                    writeln!(f, "   {change}")?;
                }
            }
            Some(TargetResult::Defer { reason }) => {
                writeln!(f, "== {}{copy}: {reason}{errors_note}", self.address)?
            }
            Some(TargetResult::Fail { reason }) => {
                writeln!(f, "** {}{copy}: {reason}{errors_note}", self.address)?
            }
            None => {}
        }
        if !self.parents.is_empty() {
            writeln!(f, "   by way of {}", self.parents.join(", "))?;
        }
        Ok(())
    }
}

/// Quotes a program's argument as for a shell, unless it is a plain word.
fn quoted(word: &str) -> String {
    let is_plain = word.chars().all(|c| c.is_alphanumeric() || "@.-_+/:=,%".contains(c));
    if is_plain && !word.is_empty() {
        return word.to_owned();
    }
    format!("'{}'", word.replace('\'', r"'\''"))
}

#[derive(Serialize)]
#[serde(tag = "result", rename_all = "lowercase")]
enum TargetResult<'a> {
    Deliver {
        router: &'a str,
        transport: &'a str,
        hosts: Vec<Host<'a>>,
        #[serde(skip_serializing_if = "Option::is_none")]
        command: Option<&'a [String]>,
        #[serde(skip_serializing_if = "Vec::is_empty")]
        changes: Vec<Change<'a>>,
    },
    Defer {
        reason: &'a str,
    },
    Fail {
        reason: &'a str,
    },
}

impl<'a> TargetResult<'a> {
    fn new(fate: &'a Fate) -> Self {
        match fate {
            Fate::Deliver(to) => Self::Deliver {
                router: &to.router,
                transport: &to.transport,
                hosts: to.hosts.iter().map(Host::new).collect(),
                command: if to.command.is_empty() { None } else { Some(&to.command) },
                changes: to.changes.iter().map(Change::new).collect(),
            },
            Fate::Defer(reason) => Self::Defer { reason },
            Fate::Fail(reason) => Self::Fail { reason },
        }
    }
}

/// An option by which the transport changes mail. Whether it applies depends on the client and on the
/// content, which routing does not see.
#[derive(Serialize)]
struct Change<'a> {
    option: &'a str,
    value: &'a str,
}

impl<'a> Change<'a> {
    fn new(change: &'a RouteChange) -> Self {
        Self { option: &change.option, value: &change.value }
    }
}

impl fmt::Display for Change<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { option, value } = self;
        match *option {
            "external-tag" => write!(f, "mail from outside gets the tag {value:?}"),
            "external-banner" => write!(f, "mail from outside gets the banner {value:?}"),
            "disclaimer" => write!(f, "own mail gets a disclaimer if {value:?} lists its author"),
            "forward-from" => write!(f, "forwarded mail may be sent as from {value}"),
            "original-recipient" => write!(f, "all mail gets the field {value}"),
            _ => write!(f, "{option}={value:?}"),
        }
    }
}

#[derive(Serialize)]
struct Host<'a> {
    name: &'a str,
    addresses: &'a [String],
    port: u32,
    preference: u32,
    #[serde(skip_serializing_if = "Option::is_none")]
    tls: Option<Tls<'a>>,
}

impl<'a> Host<'a> {
    fn new(host: &'a RouteHost) -> Self {
        Self {
            name: &host.name,
            addresses: &host.addresses,
            port: host.port,
            preference: host.preference,
            tls: host.tls.as_ref().map(Tls::new),
        }
    }
}

impl fmt::Display for Host<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { name, port, preference, .. } = self;
        let addresses = self.addresses.join("] [");
        writeln!(f, "   host {name} [{addresses}]:{port} preference {preference}")?;
        if let Some(tls) = &self.tls {
            write!(f, "{tls}")?;
        }
        Ok(())
    }
}

#[derive(Serialize)]
struct Tls<'a> {
    dane: &'a [String],
    dane_error: Option<&'a str>,
    mta_sts: Option<&'a str>,
    /// The level of TLS that a delivery to the host requires, such as `optional` or `verified`.
    accepted: &'a str,
}

impl<'a> Tls<'a> {
    fn new(tls: &'a RouteTls) -> Self {
        Self {
            dane: &tls.dane,
            dane_error: non_empty(&tls.dane_error),
            mta_sts: non_empty(&tls.mta_sts),
            accepted: &tls.accepted,
        }
    }
}

impl fmt::Display for Tls<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let dane = match (self.dane, self.dane_error) {
            ([], None) => "no signed TLSA records",
            ([], Some(error)) => error,
            (records, _) => &records.join("; "),
        };
        writeln!(f, "     DANE: {dane}")?;
        let policy = self.mta_sts.unwrap_or("no policy");
        writeln!(f, "     MTA-STS: {policy}")?;
        let accepted = match self.accepted {
            "none" => "mail is sent without TLS",
            "optional" => "TLS with any certificate if the host offers it, otherwise none",
            "required" => "TLS with any certificate",
            "verified" => "TLS with a certificate for the host's name from a trusted CA",
            "dane" => "TLS with a certificate that matches a TLSA record",
            "refused" => "nothing: the host gets no mail",
            other => other,
        };
        writeln!(f, "     accepted: {accepted}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn arguments_are_quoted_unless_they_are_plain() {
        let words = ["/bin/save", "--to=a@b.test", "two words", "", "o'neil"].map(quoted);
        assert_eq!(words.join(" "), r"/bin/save --to=a@b.test 'two words' '' 'o'\''neil'");
    }
}
