//! Builds the router for late bounces and complaints about the mail of applications.

use kdl::KdlNode;

use super::lists::only_domains;
use crate::{
    language::{compiler::Compiler, source::place},
    route::{
        Protocol,
        router::{Action, Precondition, Router, Routing, Transport},
    },
};

/// The kind of the router, and the name of the transport that it implies.
pub(super) const WORD: &str = "applications";

/// Returns the router, and adds its transport to `routing`. Returns `None` after reporting an error.
pub(super) fn router(
    node: &KdlNode,
    routing: &mut Routing,
    compiler: &mut Compiler<'_>,
) -> Option<Router> {
    let name = compiler.name(node)?.to_owned();
    let (domains, text) = only_domains(node, WORD, compiler)?;
    let action = Action::Accept { transport: Some(routing.transports.len()) };
    // This transport makes no connection, so its port 0 is never used.
    routing.transports.push(Transport::new(WORD, Protocol::Application, 0));
    let conditions = vec![
        (Precondition::Domains(domains), text),
        (Precondition::TakesReports, "a signed return path, or complaints".into()),
    ];
    Some(Router { conditions, ..Router::new(name, place(node, &compiler.errors), action) })
}
