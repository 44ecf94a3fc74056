//! `ppswctl`: the command line tool for operators and scripts.
//!
//! As part of a program, it must not know anything below `tests`.
//!
//! [`run`] passes each command to the module that implements it. Most commands call a node over
//! gRPC, and turn the reply into a [`Report`], which is printed as text or, with `--json`, as JSON.
//!
//! This file has three parts: [`Failure`] with the exit codes, the functions through which all
//! output goes, and the dispatch of the commands. The command line itself is defined in [`args`].
//!
//! Output can quote text that strangers have chosen, such as addresses and SMTP replies. Reports
//! and notes therefore pass through [`terminal::without_overrides`], which escapes the Unicode
//! characters that would reverse the direction of the text on the operator's screen.

#![warn(clippy::print_stdout, clippy::print_stderr, reason = "`say!` and `note!` do not panic")]

/// Prints a line. Exits quietly if standard output is closed (`| head`).
macro_rules! say {
    ($($text:tt)*) => {
        $crate::write_line(format_args!($($text)*))
    };
}

/// Prints a line on standard error. Unlike `eprintln!`, it does not panic if that is closed, so the
/// command still ends with its own exit code.
macro_rules! note {
    ($($text:tt)*) => {
        $crate::write_note(format_args!($($text)*))
    };
}

mod address;
mod age;
mod application;
mod args;
mod backup;
mod balancer;
mod certificates;
mod clients;
mod credentials;
mod destination;
mod dkim;
mod dns;
mod domains;
mod drain;
mod events;
mod explain;
mod gaps;
mod grace;
mod impact;
mod import;
mod lists;
mod log;
mod look_up;
mod mail_log;
mod names;
mod node;
mod offline;
mod operate;
mod pages;
mod person;
mod policy;
mod postfix;
mod preview;
mod pull;
mod pushed_files;
mod queue;
mod refresh;
mod replay;
mod rolling;
mod route;
mod soft_bounce;
mod standing;
mod starter;
mod status;
mod tables;
mod terminal;
mod token;
mod top;
mod trace;
mod unpushed;
mod user;

use std::{
    error::Error as _,
    fmt,
    io::{self, Write},
    process::ExitCode,
};

use clap::{ArgMatches, CommandFactory as _, FromArgMatches as _};
use ppsw_control::{client, report::Report};
use ppsw_interface::Verb;
use tonic::Code;

use crate::{
    address::{Admin, Target},
    args::{
        Args, ClientsCommand, Command, DomainsCommand, ListsCommand, NodeCommand, PlacementCommand,
        PolicyCommand, QueueCommand, SecretsCommand, ShedCommand, TablesCommand, TokenCommand,
    },
};

/// Why a command failed. The kind determines the exit code.
#[derive(Debug, thiserror::Error)]
enum Failure {
    /// The cluster refused the command, or failed to carry it out.
    #[error("{0}")]
    Refused(String),
    /// The result was printed, and it shows a problem.
    #[error("{0}")]
    Found(String),
    /// The command line, or a file that it names, is invalid.
    #[error("{0}")]
    Usage(String),
    /// No node answered, or too few.
    #[error("{0}")]
    Unreachable(String),
    /// The command has not finished; the cluster may still carry it out.
    #[error("{0}")]
    TimedOut(String),
    /// The requested message may be in an unknown partition.
    #[error("{0}")]
    Unknown(String),
    /// The result was printed, but some partitions are unknown.
    #[error("{0}")]
    Incomplete(String),
    /// The result was printed, and it shows differences that the caller wants as an exit code.
    #[error("{0}")]
    Differs(String),
}

impl Failure {
    const fn exit_code(&self) -> u8 {
        match self {
            Self::Refused(_) | Self::Found(_) => 1,
            Self::Usage(_) => 2,
            Self::Unreachable(_) => 3,
            Self::TimedOut(_) => 4,
            Self::Unknown(_) | Self::Incomplete(_) => 5,
            Self::Differs(_) => 6,
        }
    }

    /// Fails if there are reasons why partitions are unknown. Call this after printing the result.
    fn if_unknown(reasons: &[String]) -> Result<(), Self> {
        if reasons.is_empty() {
            return Ok(());
        }
        Err(Self::Incomplete(format!(
            "{}\nTheir contents are unknown: start nodes that are down, try again, and delete no data. If they are \
             lost for good, use `ppswctl node remove --force`, or `ppswd recover` if the control group has no leader",
            reasons.join("\n")
        )))
    }
}

impl From<tonic::Status> for Failure {
    fn from(status: tonic::Status) -> Self {
        match status.code() {
            Code::Unavailable => Self::Unreachable(status.message().to_owned()),
            Code::DeadlineExceeded => Self::TimedOut(status.message().to_owned()),
            // A status that a node has sent has no source error. One with a source was made on this
            // side, from a failure of the connection, so we cannot tell how far the node has got.
            // `deepest` returns the innermost cause.
            _ if status.source().is_some() => Self::Unreachable(format!(
                "lost the connection to the node ({}). The command may have been carried out: check before you repeat it",
                client::deepest(&status)
            )),
            Code::Unimplemented => Self::Refused(
                "the node runs an older ppswd, which does not know this command: update it"
                    .to_owned(),
            ),
            _ => Self::Refused(status.message().to_owned()),
        }
    }
}

/// Returns the name of the command, such as `queue hold`.
fn command_name(matches: &ArgMatches) -> String {
    let subcommands =
        std::iter::successors(matches.subcommand(), |(_, nested)| nested.subcommand());
    subcommands.map(|(name, _)| name).collect::<Vec<_>>().join(" ")
}

fn main() -> ExitCode {
    let matches = args::with_grouped_help(Args::command()).get_matches();
    let args = Args::from_arg_matches(&matches).unwrap_or_else(|error| error.exit());
    let json = args.json;
    // Fails only if a provider is already installed, and nothing else installs one.
    let _ = rustls::crypto::aws_lc_rs::default_provider().install_default();

    // The connection runs on its own thread, so that it keeps answering HTTP/2 pings while a
    // command blocks on a large table or on output that nobody reads. A node closes a connection
    // whose pings go unanswered.
    let runtime =
        tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build();
    let runtime = match runtime {
        Ok(runtime) => runtime,
        Err(error) => {
            note!("ppswctl: cannot start: {error}");
            return ExitCode::FAILURE;
        }
    };

    match runtime.block_on(run(args)) {
        Ok(code) => code,
        Err(failure) => report_failure(&failure, &matches, json),
    }
}

/// Prints why the command has failed, and returns its exit code.
fn report_failure(failure: &Failure, matches: &ArgMatches, json: bool) -> ExitCode {
    // A node sees only the gRPC call, and not the command that the operator has typed. So where its
    // refusal says "this command needs ...", we make that "`queue hold` needs ...".
    let name = format!("`{}` needs", command_name(matches));
    let text = failure.to_string().replacen("this command needs", &name, 1);
    // If a result has been printed, a second object would make the output invalid JSON.
    if json && !matches!(failure, Failure::Incomplete(_) | Failure::Found(_) | Failure::Differs(_))
    {
        let code = failure.exit_code();
        say!("{}", serde_json::json!({ "error": text, "code": code }));
    }
    note!("ppswctl: {text}");
    ExitCode::from(failure.exit_code())
}

fn write_line(text: fmt::Arguments<'_>) {
    let text = terminal::without_overrides(&text.to_string());
    let mut out = io::stdout().lock();
    exit_on_write_error(writeln!(out, "{text}").and_then(|()| out.flush()));
}

/// Prints the result of a command.
fn print(report: &impl Report, as_json: bool) {
    exit_on_write_error(try_print(report, as_json));
}

/// Like [`print`], but returns if standard output is closed, so that the exit code still counts.
fn print_and_go_on(report: &impl Report, as_json: bool) {
    match try_print(report, as_json) {
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => {}
        result => exit_on_write_error(result),
    }
}

fn try_print(report: &impl Report, as_json: bool) -> io::Result<()> {
    // A `Value` sorts its keys, as released versions have printed them.
    let text =
        if as_json { format!("{}\n", serde_json::json!(report)) } else { report.to_string() };
    let mut out = io::stdout().lock();
    out.write_all(terminal::without_overrides(&text).as_bytes())?;
    out.flush()
}

/// Maps the empty string, which nodes send for an absent value, to `None` (`null` in JSON).
fn non_empty(text: &str) -> Option<&str> {
    if text.is_empty() { None } else { Some(text) }
}

/// Maps 0, which nodes send for an absent value, to `None` (`null` in JSON).
fn non_zero<T: PartialEq + From<u8>>(number: T) -> Option<T> {
    if number == T::from(0) { None } else { Some(number) }
}

fn write_bytes(bytes: &[u8]) {
    let mut out = io::stdout().lock();
    exit_on_write_error(out.write_all(bytes).and_then(|()| out.flush()));
}

/// Exits if the output could not be written. A closed pipe (`| head`) counts as success, and any
/// other error, such as a full disk, as failure.
fn exit_on_write_error(result: io::Result<()>) {
    let Err(error) = result else { return };
    if error.kind() == io::ErrorKind::BrokenPipe {
        std::process::exit(0);
    }
    note!("ppswctl: cannot write the output: {error}");
    std::process::exit(1);
}

fn write_note(text: fmt::Arguments<'_>) {
    let text = terminal::without_overrides(&text.to_string());
    // There is no other place to report this error.
    let _ = writeln!(io::stderr(), "{text}");
}

/// Runs the command. Those with exit codes of their own return early.
///
/// Each arm connects by itself, because some commands, such as `policy check`, need no cluster.
/// Most get one connection from `target.connect()`. Those that run for long, such as `drain`, get
/// the addresses from [`address::find`] instead, so that they can connect again if a node stops.
async fn run(args: Args) -> Result<ExitCode, Failure> {
    let Args { cluster, address, credentials, viewer, json, command } = args;
    let target = Target { cluster, address, credentials, viewer };
    match command {
        Command::Status { log: true } => {
            let mut admin = target.connect().await?;
            log::log(&mut admin, json).await?;
        }
        Command::Status { log: false } => {
            let mut admin = target.connect().await?;
            status::status(&mut admin, json).await?;
        }
        Command::Traffic { period } => {
            let mut admin = target.connect().await?;
            status::traffic(&mut admin, period, json).await?;
        }
        Command::Node { command } => run_node(&target, command, json).await?,
        Command::Placement { command } => run_placement(&target, command, json).await?,
        Command::Balancer { command } => balancer::run(&target, command, json).await?,
        Command::Drain { node, timeout, force } => {
            drain::drain(&address::find(&target)?, &node, timeout, force, json).await?;
        }
        Command::Undrain { node, timeout } => {
            drain::undrain(&address::find(&target)?, &node, timeout, json).await?
        }
        Command::RollingRestart { exec, nodes, timeout } => {
            let options = rolling::Options { exec, nodes, step_timeout: timeout };
            rolling::restart(&address::find(&target)?, &options, json).await?;
        }
        Command::Token { command } => run_token(&target, command, json).await?,
        Command::Credentials { command } => {
            let mut admin = target.connect().await?;
            credentials::run(&mut admin, command, json).await?;
        }
        Command::Ca { command } => {
            let mut admin = target.connect().await?;
            credentials::run_ca(&mut admin, command, json).await?;
        }
        Command::Queue { command } => {
            let mut admin = target.connect().await?;
            return run_queue(&mut admin, *command, json).await;
        }
        Command::Tables { command } => {
            let mut admin = target.connect().await?;
            return run_tables(&mut admin, command, json).await;
        }
        Command::Domains { command } => {
            let mut admin = target.connect().await?;
            return run_domains(&mut admin, command, json).await;
        }
        Command::Lists { command } => run_lists(&target, command, json).await?,
        Command::Suspend { destination, duration, reason } => {
            let mut admin = target.connect().await?;
            standing::suspend(&mut admin, &destination, duration, reason, json).await?;
        }
        Command::Shed { command } => run_shed(&target, command, json).await?,
        Command::User { command } => {
            let mut admin = target.connect().await?;
            user::run(&mut admin, command, json).await?;
        }
        Command::Application { command } => {
            let mut admin = target.connect().await?;
            application::run(&mut admin, command, json).await?;
        }
        Command::Destination { command } => {
            let mut admin = target.connect().await?;
            destination::run(&mut admin, command, json).await?;
        }
        Command::Clients { command } => {
            run_clients(&target, command.unwrap_or_default(), json).await?
        }
        Command::Backup(file) => {
            let mut admin = target.connect().await?;
            backup::backup(&mut admin, &file, json).await?;
        }
        Command::Dns { command } => {
            let mut admin = target.connect().await?;
            dns::run(&mut admin, command, json).await?;
        }
        Command::Certificates { command } => {
            let mut admin = target.connect().await?;
            certificates::run(&mut admin, command, json).await?;
        }
        Command::Dkim { command } => {
            let mut admin = target.connect().await?;
            dkim::run(&mut admin, command, json).await?;
        }
        Command::Secrets { command: SecretsCommand::Rotate } => {
            let mut admin = target.connect().await?;
            dkim::rotate_secret(&mut admin, json).await?;
        }
        Command::Resume { destination } => {
            let mut admin = target.connect().await?;
            // A suspension is a standing rule. `cancel` selects rules by number or by destination:
            // here the list of numbers is empty, and for `queue cancel` the destination is.
            standing::cancel(&mut admin, Vec::new(), &destination, json).await?;
        }
        Command::Log(filter) => {
            let mut admin = target.connect().await?;
            mail_log::log(&mut admin, filter, json).await?;
        }
        Command::Trace(filter) => {
            let mut admin = target.connect().await?;
            trace::trace(&mut admin, filter, json).await?;
        }
        Command::Events { since, node, duration } => {
            let options = events::Options { since, node, duration };
            events::events(&address::find(&target)?, options, json).await?;
        }
        Command::SoftBounce(options) => {
            let mut admin = target.connect().await?;
            soft_bounce::run(&mut admin, options, json).await?;
        }
        Command::Top { count } => top::top(&address::find(&target)?, count, json).await?,
        Command::Route(query) => {
            let mut explainer =
                unpushed::Explainer::new(&target, &query.unpushed, /* has_sessions */ false)
                    .await?;
            return route::route(&mut explainer, &query, json).await;
        }
        Command::Session(session) => {
            let explainer =
                unpushed::Explainer::new(&target, &session.unpushed, /* has_sessions */ true)
                    .await?;
            explain::session(explainer, &session, json).await?;
        }
        Command::Restore(restore) => backup::restore(&target, &restore, json).await?,
        Command::Policy { command } => return run_policy(&target, command, json).await,
        Command::Import { command } => return postfix::import(&command, json).await,
        Command::Completions { shell } => pages::completions(shell),
        Command::Man { dir } => pages::man(&dir, json)?,
    }
    Ok(ExitCode::SUCCESS)
}

async fn run_node(target: &Target, command: NodeCommand, json: bool) -> Result<(), Failure> {
    match command {
        NodeCommand::List => {
            let mut admin = target.connect().await?;
            status::nodes(&mut admin, json).await
        }
        NodeCommand::Remove { node, reason, force, give_up_entries, timeout } => {
            let removal = node::Removal { node, reason, force, give_up_entries };
            node::remove(&address::find(target)?, &removal, timeout, json).await
        }
    }
}

async fn run_placement(
    target: &Target,
    command: PlacementCommand,
    json: bool,
) -> Result<(), Failure> {
    let mut admin = target.connect().await?;
    match command {
        PlacementCommand::Show => node::show_placement(&mut admin, json).await,
        PlacementCommand::Set { voters, replace_after } => {
            node::set_placement(&mut admin, voters, replace_after, json).await
        }
    }
}

async fn run_token(target: &Target, command: TokenCommand, json: bool) -> Result<(), Failure> {
    let mut admin = target.connect().await?;
    match command {
        TokenCommand::Create { expires } => token::create(&mut admin, expires, json).await,
        TokenCommand::List => token::list(&mut admin, json).await,
        TokenCommand::Revoke { id } => token::revoke(&mut admin, &id, json).await,
    }
}

async fn run_lists(target: &Target, command: ListsCommand, json: bool) -> Result<(), Failure> {
    let mut admin = target.connect().await?;
    match command {
        ListsCommand::List => lists::list(&mut admin, json).await,
        ListsCommand::Set { list, members, moderators, managers, settings, reason, force } => {
            let files = [
                ("members", members),
                ("moderators", moderators),
                ("managers", managers),
                ("settings", settings),
            ];
            tables::set(&mut admin, &format!("lists/{list}"), &files, reason, force, json).await
        }
        ListsCommand::Reset { list, reason } => {
            let names = ["members", "moderators", "managers"];
            tables::reset(&mut admin, &format!("lists/{list}"), &names, reason, json).await
        }
    }
}

async fn run_shed(target: &Target, command: ShedCommand, json: bool) -> Result<(), Failure> {
    let mut admin = target.connect().await?;
    match command {
        ShedCommand::Set { personality, percent, duration, reason } => {
            standing::shed(&mut admin, personality, percent, duration, reason, json).await
        }
        ShedCommand::List => standing::list_shed(&mut admin, json).await,
        ShedCommand::Clear { personality } => {
            let personality = personality.unwrap_or_else(|| "*".to_owned());
            standing::stop_shedding(&mut admin, personality, json).await
        }
    }
}

async fn run_clients(target: &Target, command: ClientsCommand, json: bool) -> Result<(), Failure> {
    let mut admin = target.connect().await?;
    match command {
        ClientsCommand::List(filter) => clients::list(&mut admin, filter, json).await,
        ClientsCommand::Forget { client } => clients::forget(&mut admin, client, json).await,
    }
}

async fn run_policy(
    target: &Target,
    command: PolicyCommand,
    json: bool,
) -> Result<ExitCode, Failure> {
    match command {
        PolicyCommand::New(options) => starter::write(&options, json),
        PolicyCommand::Pull(options) => pull::pull(target, &options, json).await,
        PolicyCommand::Check { dir } => Ok(policy::check(&dir, json).await),
        PolicyCommand::Test(options) => offline::test(&options, json).await,
        PolicyCommand::Replay(options) => replay::replay(&options, json).await,
        PolicyCommand::Diff(options) => {
            let mut admin = target.connect().await?;
            tables::diff(&mut admin, options, json).await?;
            Ok(ExitCode::SUCCESS)
        }
        PolicyCommand::Confirm => {
            grace::confirm(&mut target.connect().await?, json).await?;
            Ok(ExitCode::SUCCESS)
        }
        PolicyCommand::Push(options) => {
            let mut admin = target.connect().await?;
            tables::push(&mut admin, options, json).await?;
            route::warn_of_postmaster(&mut admin).await;
            Ok(ExitCode::SUCCESS)
        }
    }
}

async fn run_queue(
    admin: &mut Admin,
    command: QueueCommand,
    json: bool,
) -> Result<ExitCode, Failure> {
    match command {
        QueueCommand::Summary(filter) => queue::summary(admin, filter, json).await?,
        QueueCommand::Groups { by, filter } => {
            queue::groups(admin, by, filter, json).await?;
        }
        QueueCommand::List(filter) => queue::list(admin, filter, json).await?,
        QueueCommand::Show { id } => queue::show(admin, &id, json).await?,
        QueueCommand::Cat { id } => queue::cat(admin, id).await?,
        QueueCommand::Rules => standing::list(admin, json).await?,
        QueueCommand::Cancel { rules } => standing::cancel(admin, rules, "", json).await?,
        QueueCommand::Retry(selection) => {
            return operate::operate(admin, Verb::Retry, &selection, json).await;
        }
        QueueCommand::Hold(selection) => {
            return operate::operate(admin, Verb::Hold, &selection, json).await;
        }
        QueueCommand::Release(selection) => {
            return operate::operate(admin, Verb::Release, &selection, json).await;
        }
        QueueCommand::Bounce(selection) => {
            return operate::operate(admin, Verb::Bounce, &selection, json).await;
        }
        QueueCommand::Drop(selection) => {
            return operate::operate(admin, Verb::Drop, &selection, json).await;
        }
        QueueCommand::Redirect { selection, to } => {
            return operate::operate(admin, Verb::Redirect { to }, &selection, json).await;
        }
    }
    Ok(ExitCode::SUCCESS)
}

async fn run_tables(
    admin: &mut Admin,
    command: TablesCommand,
    json: bool,
) -> Result<ExitCode, Failure> {
    match command {
        TablesCommand::Push(options) => {
            tables::push(admin, options, json).await?;
            route::warn_of_postmaster(admin).await;
        }
        TablesCommand::Versions => tables::versions(admin, json).await?,
        TablesCommand::Diff(options) => tables::diff(admin, options, json).await?,
        TablesCommand::Export { table } => tables::export(admin, &table, json).await?,
        TablesCommand::Rollback { version, reason, author, yes } => {
            // An old version can bring back passwords or rights that have since been withdrawn.
            // With this flag, the node lists them instead of rolling back, so it is set only if
            // somebody is there to confirm.
            let asks_first = !yes && !json && preview::is_interactive();
            let request =
                ppsw_proto::control::RollbackRequest { version, author, reason, asks_first };
            tables::roll_back(admin, request, json).await?;
        }
        TablesCommand::Status => tables::status(admin, json).await?,
        TablesCommand::Set { table, file, reason, force } => {
            let (directory, name) = tables::place(&table);
            tables::set(admin, directory, &[(name, Some(file))], reason, force, json).await?;
        }
        TablesCommand::Refresh { tables, force } => {
            refresh::refresh(admin, tables, force, json).await?;
        }
        TablesCommand::Reset { table, reason } => {
            let (directory, name) = tables::place(&table);
            tables::reset(admin, directory, &[name], reason, json).await?;
        }
        TablesCommand::Get { table, key, search } => {
            return look_up::get(admin, &table, &key, search.as_deref(), json).await;
        }
    }
    Ok(ExitCode::SUCCESS)
}

async fn run_domains(
    admin: &mut Admin,
    command: DomainsCommand,
    json: bool,
) -> Result<ExitCode, Failure> {
    match command {
        DomainsCommand::List => domains::list(admin, json).await?,
        DomainsCommand::Show { domain } => domains::show(admin, &domain, json).await?,
        DomainsCommand::Set(set) => domains::set(admin, set, json).await?,
        DomainsCommand::Reset { domain, reason } => {
            let names = ["aliases", "managers"];
            tables::reset(admin, &format!("domains/{domain}"), &names, reason, json).await?;
        }
        DomainsCommand::Unset { domain } => domains::unset(admin, &domain, json).await?,
        DomainsCommand::Check { domain, mail } => {
            domains::check(admin, &domain, mail, json).await?
        }
        DomainsCommand::Fetch { domain, force } => {
            return domains::fetch(admin, &domain, force, json).await;
        }
    }
    Ok(ExitCode::SUCCESS)
}
