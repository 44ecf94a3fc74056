//! Faults that leave a node running and its heartbeats intact, but keep it from doing its work.

use std::fmt;

use clap::ValueEnum;

use super::{
    HarnessError,
    cluster::Cluster,
    names,
    network::{self, Network},
    scanner,
    sink::{self, Refusal, Shared},
};

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Ailment {
    BlockedPort,
    DeadResolver,
    LyingResolver,
    DeadScanner,
    Blocklisted,
    HangingDisk,
    MtuBlackHole,
}

impl Ailment {
    /// The cause that `status` must give.
    pub(super) const fn cause(self) -> &'static str {
        match self {
            Self::BlockedPort => "connect",
            Self::DeadResolver | Self::LyingResolver => "resolver",
            Self::DeadScanner => "scanner",
            Self::Blocklisted => "blocked",
            Self::HangingDisk => "disk",
            Self::MtuBlackHole => "links",
        }
    }

    /// Whether the node must stand aside, because all its mail is stuck. A leader whose disk hangs
    /// need not, because it still commits entries on the disks of its two followers.
    pub(super) const fn disables(self) -> bool {
        matches!(self, Self::MtuBlackHole)
    }

    /// Whether the node must go on accepting mail. Each message of the harness needs the scanner.
    pub(super) const fn lets_mail_in(self) -> bool {
        !self.disables() && !matches!(self, Self::DeadScanner)
    }

    /// Whether the result of a delivery can get lost, so that the delivery is repeated.
    pub(super) const fn excuses_duplicates(self) -> bool {
        matches!(self, Self::BlockedPort | Self::HangingDisk | Self::MtuBlackHole)
    }

    /// Gives the ailment to these nodes, and cures all others.
    pub(super) fn confine_to(
        self,
        sick: &[u16],
        cluster: &Cluster,
        network: Network,
        shared: &Shared,
    ) -> Result<(), HarnessError> {
        for node in cluster.nodes() {
            let is_sick = sick.contains(&node.number);
            match self {
                Self::LyingResolver => shared.refuse(Refusal::Names, node.number, is_sick),
                Self::Blocklisted => shared.refuse(Refusal::Address, node.number, is_sick),
                Self::HangingDisk => node.disk.hang(is_sick)?,
                Self::MtuBlackHole => {
                    network.send_single_packets(node.number)?;
                    let peers = (1..=cluster.size()).filter(|peer| is_sick || sick.contains(peer));
                    let rules = peers.map(|peer| {
                        let from = network::node(peer, 0).ip();
                        format!("iifname eth0 ip saddr {from} meta length > 1400 drop")
                    });
                    network.filter(node.number, "input", &rules.collect::<Vec<_>>())?;
                }
                _ if !is_sick => network.filter(node.number, "input", &[])?,
                Self::BlockedPort => {
                    // Open connections are reset, because a client must wait ten minutes for the
                    // answer to a final dot (RFC 5321 §4.5.3.2.6).
                    let new = format!("tcp dport {} tcp flags syn drop", sink::GOOD_PORT);
                    network.filter(node.number, "output", &[new, reset_rule(sink::GOOD_PORT)])?;
                }
                Self::DeadResolver => {
                    // Dropping the questions instead would give their sender an error at once.
                    let drop_answers = format!("th sport {} drop", names::PORT);
                    network.filter(node.number, "input", &[drop_answers])?;
                }
                Self::DeadScanner => {
                    network.filter(node.number, "output", &[reset_rule(scanner::PORT)])?;
                }
            }
        }
        Ok(())
    }
}

/// Returns the nftables rule that resets connections to a port.
fn reset_rule(port: u16) -> String {
    format!("tcp dport {port} reject with tcp reset")
}

impl fmt::Display for Ailment {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.to_possible_value().ok_or(fmt::Error)?.get_name())
    }
}
