//! Collects the answers of a new node's peers. Their list may include the node itself, whose
//! silence means nothing, and names that all nodes share, which hide the silence of others.

use std::net::SocketAddr;

use ppsw_control::founding::{self, Answer, Callers, Newcomer};

use super::variables::var;

/// Asks the peers, and returns the answers of other machines.
pub(super) async fn ask(peers: &[String], own: &Newcomer, callers: &Callers) -> Vec<Answer> {
    let (selves, others): (Vec<_>, Vec<_>) = peers.iter().cloned().partition(|it| is_own(it, own));
    // A loopback address may also be a tunnel to a member.
    let (mut local, mut answers) =
        tokio::join!(founding::ask(&selves, own), founding::ask(&others, own));
    local.retain(|answer| !matches!(answer, Answer::Silent(_)));
    answers.append(&mut local);
    if !answers.is_empty() {
        return answers;
    }

    if !own.may_found {
        // The founder of a cluster often names no peer but itself. A stranger gains nothing by
        // calling, because a join checks the certificate of the cluster first.
        return founding::ask(&callers.as_peers(own.control.port()), own).await;
    }

    // All peers lead to this node. If none is meant for it alone, they are shared names, from which
    // the DNS of an engine leaves out the nodes that are stopped.
    if !selves.is_empty() || others.iter().any(|peer| first_label(peer) == first_label(&own.name)) {
        return Vec::new();
    }
    let silences = others.iter().map(|peer| format!("{peer} leads only to this node so far"));
    silences.map(Answer::Silent).collect()
}

/// Whether a peer is written as the address or the name of this node or its machine.
fn is_own(peer: &str, own: &Newcomer) -> bool {
    let Some(host) = peer.strip_suffix(&format!(":{}", own.control.port())) else { return false };
    if let Ok(address) = peer.parse::<SocketAddr>() {
        return address == own.control
            || address.ip().is_loopback() && !own.control.ip().is_loopback();
    }
    let machine = rustix::system::uname().nodename().to_string_lossy().into_owned();
    let address = var("PPSW_ADDRESS").unwrap_or_default();
    let names = [own.name.as_str(), first_label(&own.name), &machine, &address, "localhost"];
    names.iter().any(|name| name.eq_ignore_ascii_case(host))
}

fn first_label(name: &str) -> &str {
    name.split(['.', ':']).next().unwrap_or(name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_other_machine_is_taken_for_the_node_itself() {
        let control = "192.0.2.1:2590".parse().unwrap();
        let own = Newcomer { name: "mx.example.org".to_owned(), control, may_found: true };
        for peer in ["192.0.2.1:2590", "MX:2590", "mx.example.org:2590", "127.0.0.1:2590"] {
            assert!(is_own(peer, &own), "{peer}");
        }
        for peer in ["192.0.2.10:2590", "mx.example.net:2590", "mx:2591", "127.0.0.1:2591"] {
            assert!(!is_own(peer, &own), "{peer}");
        }
    }
}
