//! The global options and the top-level commands. The submodules define the subcommands.
//!
//! clap turns the doc comments in these files into the help text and the man pages.

use std::{path::PathBuf, time::Duration};

use clap::{Parser, Subcommand, builder::NonEmptyStringValueParser as NonEmpty};
use ppsw_interface::Pattern;

use crate::age;

mod application;
mod backup;
mod balancer;
mod certificates;
mod clients;
mod credentials;
mod destination;
mod dkim;
mod dns;
mod domains;
mod groups;
mod log;
mod membership;
mod postfix;
mod queue;
mod rehearsal;
mod tables;
mod trace;
mod user;

pub(crate) use application::{ApplicationCommand, ApplicationSettings};
pub(crate) use backup::{BackupFile, Restore};
pub(crate) use balancer::{BalancerCommand, BalancerTest, SetBalancer};
pub(crate) use certificates::{CertificateOrder, CertificatesCommand, Challenge};
pub(crate) use clients::{ClientFilter, ClientsCommand, Period};
pub(crate) use credentials::{CaCommand, CredentialsCommand};
pub(crate) use destination::DestinationCommand;
pub(crate) use dkim::{DkimCommand, NewKey};
pub(crate) use dns::DnsCommand;
pub(crate) use domains::{DomainsCommand, SetDomain};
pub(crate) use groups::with_grouped_help;
pub(crate) use log::LogFilter;
pub(crate) use membership::{NodeCommand, PlacementCommand, TokenCommand};
pub(crate) use postfix::ImportCommand;
pub(crate) use queue::{Filter, Grouping, QueueCommand, Selection};
pub(crate) use rehearsal::{
    NewPolicy, PolicyCommand, PolicyTest, Pull, Replay, Route, Session, SoftBounce, Unpushed,
};
pub(crate) use tables::{Comparison, ListsCommand, Push, TablesCommand};
pub(crate) use trace::Trace;
pub(crate) use user::{UserChange, UserCommand};

/// Heading of the options that every command has.
const GLOBAL: &str = "Global options";

/// Operate a ppswitch cluster.
#[derive(Debug, Parser)]
#[command(
    name = "ppswctl",
    version,
    after_help = "Exit codes: 0 success; 1 refused or failed; 2 usage error; 3 no node answered; 4 timeout; 5 partitions \
                  are unknown; 6 `diff --exit-code` has found differences. `route` has its own.\n\
                  Commands that manage things accept the singular and the plural: `node list` or `nodes list`.\n\
                  TIME is a duration such as 30s, 5m, 2h or 1d, or a number of seconds. NODE is a node's number or name:\n\
                  `2`, `node-2`, `ppsw-2.example.org` as in its ppswd.toml, or `ppsw-2`.\n\
                  Without --cluster or --address, ppswctl reads ~/.config/ppswctl.toml: `address = [\"HOST:PORT\"]` and \
                  `credentials = \"DIR\"`.\n\
                  Without that file, it uses the node whose ppswd.toml is in $PPSWD_CONFIG, as in a container."
)]
pub(crate) struct Args {
    /// The cluster.json of a development cluster (`ppswd dev`).
    #[arg(long, global = true, help_heading = GLOBAL, value_name = "FILE", conflicts_with = "address")]
    pub(crate) cluster: Option<PathBuf>,
    /// Control address of a node. Repeat it to name several: the first one that answers is used.
    #[arg(long, global = true, help_heading = GLOBAL, value_name = "HOST:PORT")]
    pub(crate) address: Vec<String>,
    /// Directory with ca.pem, cert.pem and key.pem.
    #[arg(long, global = true, help_heading = GLOBAL, value_name = "DIR")]
    pub(crate) credentials: Option<PathBuf>,
    /// Use the read-only credentials that the cluster file names.
    #[arg(long, global = true, help_heading = GLOBAL)]
    pub(crate) viewer: bool,
    /// Print JSON.
    #[arg(long, global = true, help_heading = GLOBAL)]
    pub(crate) json: bool,
    #[command(subcommand)]
    pub(crate) command: Command,
}

#[derive(Clone, Copy, Debug, clap::ValueEnum)]
pub(crate) enum TrafficPeriod {
    Day,
    Week,
    Month,
}

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Say whether mail is flowing, and show nodes, partitions and their leaders.
    Status {
        /// Show the size of each node's log instead, and what keeps old segments from being deleted.
        #[arg(long)]
        log: bool,
    },
    /// Show live rates, leaders and the queue; one snapshot if not on a terminal.
    Top {
        /// Number of refreshes, one per second [default: 1 with --json or if not on a terminal].
        #[arg(long, value_parser = clap::value_parser!(u32).range(1..))]
        count: Option<u32>,
    },
    /// Show the mail of a period by outcome and reason of refusal, with the busiest senders and destinations.
    Traffic {
        /// The period, which ends now.
        #[arg(long, value_enum, default_value = "day")]
        period: TrafficPeriod,
    },
    /// List or remove nodes.
    #[command(alias = "nodes")]
    Node {
        #[command(subcommand)]
        command: NodeCommand,
    },
    /// Show or change the number of replicas, and when an unreachable node is replaced.
    Placement {
        #[command(subcommand)]
        command: PlacementCommand,
    },
    /// Set and test the service address, at which clients reach the nodes through a load balancer.
    Balancer {
        #[command(subcommand)]
        command: BalancerCommand,
    },
    /// Take a node out of service, and wait until it is safe to stop.
    ///
    /// The node refuses new mail, and hands over its queue.
    Drain {
        #[arg(value_parser = NonEmpty::new())]
        node: String,
        /// Stop waiting after this time; the drain continues.
        #[arg(long, value_name = "TIME", value_parser = age::duration, default_value = "5m")]
        timeout: Duration,
        /// Drain even if another node is already drained, or if the other nodes cannot do without this one.
        #[arg(long)]
        force: bool,
    },
    /// Return a drained node to service.
    ///
    /// Waits until the node leads its own partition again.
    Undrain {
        #[arg(value_parser = NonEmpty::new())]
        node: String,
        /// Stop waiting after this time; the node stays in service.
        #[arg(long, value_name = "TIME", value_parser = age::duration, default_value = "2m")]
        timeout: Duration,
    },
    /// Restart nodes one at a time, and stop at the first problem.
    ///
    /// For each node: drain it, run a command that restarts it, wait for its return, and undrain it.
    RollingRestart {
        /// Shell command that restarts a node. `{host}` becomes its control address without the port, `{host_name}` its name in
        /// ppswd.toml, `{id}` its number, `{name}` `node-` and its number.
        #[arg(long, value_name = "COMMAND", value_parser = NonEmpty::new())]
        exec: String,
        /// Restart only these nodes, in this order [default: all, site by site].
        #[arg(long, value_name = "NODE", value_delimiter = ',', value_parser = NonEmpty::new())]
        nodes: Vec<String>,
        /// Time limit for each step: the drain, the command, the return.
        #[arg(long, value_name = "TIME", value_parser = age::duration, default_value = "5m")]
        timeout: Duration,
    },
    /// Manage the tokens with which new nodes join.
    #[command(alias = "tokens")]
    Token {
        #[command(subcommand)]
        command: TokenCommand,
    },
    /// Manage the credentials of people and programs that use ppswctl.
    #[command(alias = "credential")]
    Credentials {
        #[command(subcommand)]
        command: CredentialsCommand,
    },
    /// Replace the certificate authority (CA) of the cluster.
    Ca {
        #[command(subcommand)]
        command: CaCommand,
    },
    /// Show and change queued messages on all nodes.
    Queue {
        #[command(subcommand)]
        command: Box<QueueCommand>,
    },
    /// Find messages in the mail logs of all nodes.
    ///
    /// Shows what became of each message, or which rule rejected it.
    /// If a node is down, its replicas replace its log for the last seven days.
    Log(LogFilter),
    /// Suspend deliveries to a domain or host.
    ///
    /// Its messages stay queued and do not expire.
    Suspend {
        /// Domain or host name; `*` matches any characters.
        #[arg(value_parser = Pattern::destination)]
        destination: Pattern,
        /// Duration of the suspension.
        #[arg(long = "for", value_name = "TIME", value_parser = age::duration, default_value = "1d")]
        duration: Duration,
        /// Reason; shown to operators and logged.
        #[arg(long)]
        reason: String,
    },
    /// Turn all rejections and bounces into deferrals for some time.
    ///
    /// A wrong policy then loses no mail, and no message expires. `status` shows when it ends.
    SoftBounce(SoftBounce),
    /// Shed load: reject a share of a personality's SMTP sessions.
    ///
    /// This applies to all nodes. Reserved hosts (`smtp_reserve_hosts`) are exempt.
    Shed {
        #[command(subcommand)]
        command: ShedCommand,
    },
    /// Show, rename or remove a person, or lock users whose accounts send spam.
    #[command(alias = "users")]
    User {
        #[command(subcommand)]
        command: UserCommand,
    },
    /// Manage the applications that send mail by HTTP or SMTP, and their webhooks.
    #[command(alias = "applications")]
    Application {
        #[command(subcommand)]
        command: ApplicationCommand,
    },
    /// Show what clients have sent, and their reputation, or forget it.
    #[command(
        after_help = "A reputation is `good`, `bad` or `unknown`. It counts for rules with `reputation` or `greylist`."
    )]
    #[command(alias = "client")]
    Clients {
        #[command(subcommand)]
        command: Option<ClientsCommand>,
    },
    /// Show what the cluster has learned about a destination, or forget it.
    #[command(alias = "destinations")]
    Destination {
        #[command(subcommand)]
        command: DestinationCommand,
    },
    /// Print or check the DNS records of your domains.
    Dns {
        #[command(subcommand)]
        command: DnsCommand,
    },
    /// Manage the TLS certificates that all nodes show to mail clients.
    #[command(alias = "certificate")]
    Certificates {
        #[command(subcommand)]
        command: CertificatesCommand,
    },
    /// Manage the keys that sign mail (DKIM).
    Dkim {
        #[command(subcommand)]
        command: DkimCommand,
    },
    /// Write everything but the queue into an encrypted file.
    ///
    /// This includes the policy, tables, edits, DKIM keys and secrets.
    Backup(BackupFile),
    /// Load a backup into a new cluster.
    Restore(Restore),
    /// Replace the secret that signs return paths (SRS and BATV).
    #[command(alias = "secret")]
    Secrets {
        #[command(subcommand)]
        command: SecretsCommand,
    },
    /// Resume deliveries to a suspended destination. Its messages are retried at once.
    Resume {
        #[arg(value_parser = NonEmpty::new())]
        destination: String,
    },
    /// Show live SMTP dialogue with clients and next hops on all nodes.
    ///
    /// Message content and passwords are left out.
    #[command(
        after_help = "A session must match all given conditions. `*` in a pattern matches any characters, `<>` the null sender.\n\
                      `<-` received from the peer, `->` sent by the node, `--` connection event."
    )]
    Trace(Trace),
    /// Show cluster events as they happen: nodes, leaders, drains, rules, versions.
    Events {
        /// Start with the events of this past period; 0 starts with none [default: the last 10 events].
        #[arg(long, value_name = "TIME", value_parser = age::duration)]
        since: Option<Duration>,
        /// Show only events about this node.
        #[arg(long, value_name = "NODE", value_parser = NonEmpty::new())]
        node: Option<String>,
        /// Exit after this time, at most 31d; 0 exits after the past events.
        #[arg(long = "for", value_name = "TIME", value_parser = age::duration, default_value = "1d")]
        duration: Duration,
    },
    /// Manage the domains whose aliases their own managers maintain.
    #[command(alias = "domain")]
    Domains {
        #[command(subcommand)]
        command: DomainsCommand,
    },
    /// Show how each router would handle an address, without sending mail.
    #[command(
        after_help = "Exit codes: 0 deliverable, 1 deferred, 2 unroutable; with several addresses, the worst result."
    )]
    Route(Route),
    /// Simulate an SMTP session, and explain the replies.
    ///
    /// Reads SMTP commands from standard input, and prints each ACL rule that was evaluated and why it matched. Accepts and sends
    /// nothing, counts nothing towards rate limits, and shows delays instead of waiting.
    Session(Session),
    /// Manage versions of the policy and its tables.
    #[command(alias = "table")]
    Tables {
        #[command(subcommand)]
        command: TablesCommand,
    },
    /// List mailing lists, or change their members and settings.
    #[command(alias = "list")]
    Lists {
        #[command(subcommand)]
        command: ListsCommand,
    },
    /// Translate the configuration of another mail server.
    Import {
        #[command(subcommand)]
        command: ImportCommand,
    },
    /// Print shell completions.
    Completions { shell: clap_complete::Shell },
    /// Write man pages, one per command, into a directory.
    Man { dir: PathBuf },
    /// Create, check, test and activate a policy.
    Policy {
        #[command(subcommand)]
        command: PolicyCommand,
    },
}

#[derive(Debug, Subcommand)]
pub(crate) enum SecretsCommand {
    /// Use a new secret. Bounces to return paths with the old one are accepted for a month.
    Rotate,
}

#[derive(Debug, Subcommand)]
pub(crate) enum ShedCommand {
    /// Reject this percentage of a personality's sessions, as in `shed set mx 50%`.
    Set {
        personality: String,
        #[arg(value_parser = percentage)]
        percent: u32,
        /// Stop shedding after this time.
        #[arg(long = "for", value_name = "TIME", value_parser = age::duration, default_value = "1h")]
        duration: Duration,
        /// Reason; shown to operators and logged.
        #[arg(long)]
        reason: String,
    },
    /// List active rules.
    List,
    /// Stop shedding for a personality [default: for all].
    #[command(visible_alias = "cancel")]
    Clear {
        #[arg(value_parser = NonEmpty::new())]
        personality: Option<String>,
    },
}

#[derive(Debug, thiserror::Error)]
#[error("expected a percentage from 1% to 100%")]
struct InvalidPercentage;

/// Parses `50%` or `50`.
fn percentage(text: &str) -> Result<u32, InvalidPercentage> {
    let digits = text.strip_suffix('%').unwrap_or(text);
    match digits.parse() {
        Ok(percent @ 1..=100) => Ok(percent),
        _ => Err(InvalidPercentage),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn json_flag_works_before_and_after_the_command() {
        use clap::CommandFactory;
        Args::command().debug_assert();
        for line in
            ["ppswctl --json queue list", "ppswctl queue list --json", "ppswctl queue --json list"]
        {
            let args = Args::try_parse_from(line.split(' ')).unwrap();
            assert!(args.json, "{line}");
        }
    }

    #[test]
    fn aliases_mean_the_same_as_the_released_names() {
        let parse = |line: &str| {
            let words = ["ppswctl"].into_iter().chain(line.split(' '));
            format!("{:?}", Args::try_parse_from(words).unwrap())
        };
        for (alias, released) in [
            ("tokens create --for 2h", "token create --expires 2h"),
            ("queue hold --all --for 2h", "queue hold --all --standing 2h"),
            ("session --client ::1 --user ada", "session --client ::1 --auth ada"),
            ("route a@b.test --sender c@d.test", "route a@b.test --from c@d.test"),
            ("trace --limit 5", "trace --count 5"),
            ("shed cancel mx", "shed clear mx"),
            ("soft-bounce --cancel", "soft-bounce --end"),
            ("domain list", "domains list"),
        ] {
            assert_eq!(parse(alias), parse(released));
        }
    }

    #[test]
    fn version_names_the_program() {
        use clap::CommandFactory;
        assert!(Args::command().render_version().starts_with("ppswctl "));
    }

    #[test]
    fn every_command_rejects_empty_conditions() {
        for line in [
            "queue list --sender",
            "queue list --recipient",
            "queue summary --domain",
            "queue drop --all --sender",
            "queue drop --domain example.org --reason x --sender",
            "queue bounce --domain example.org --node",
            "queue hold --standing 1h --reason x --recipient",
            "queue retry --state",
            "queue release --age",
            "log --sender",
            "log --recipient",
            "log --user",
            "log --client",
            "log --id",
            "log --message-id",
            "log --since",
            "trace --client",
            "trace --sender",
            "trace --recipient",
            "trace --host",
            "trace --node",
            "events --node",
            "session --client 192.0.2.1 --server 192.0.2.2 --auth",
            "rolling-restart --exec true --nodes",
            "suspend --reason x",
            "resume",
            "shed clear",
            "user unlock",
            "user lock --reason x",
            "queue list --user",
            "queue drop --all --client",
            "domains show",
            "drain",
            "undrain",
            "node remove --reason x",
            "credentials revoke",
        ] {
            let words = ["ppswctl"].into_iter().chain(line.split(' ')).chain([""]);
            assert!(Args::try_parse_from(words).is_err(), "{line} \"\"");
        }
    }
}
