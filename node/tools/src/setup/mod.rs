//! `ppswd init` and `ppswd join`. With `--config`, they only give the node its identity. Without it,
//! they set up a machine that has the package, and start the service.
//!
//! Each step first looks whether it has been done, so that a command can be repeated.

mod first;
mod host;
mod settings;

use std::{
    io::Write as _,
    net::IpAddr,
    path::{Path, PathBuf},
    process::{Command, Stdio},
};

use clap::Args;
use ppsw_config::NodeConfig;
use ppsw_control::{identity::Identity, token::Token};
use ppsw_sys::{
    Failure,
    owner::for_owner,
    sandbox::{Sandbox, UNIT},
};

use self::settings::Settings;

/// Arguments of `ppswd init`.
#[derive(Debug, Args)]
pub struct InitArgs {
    /// Your main mail domain, such as example.edu.
    #[arg(long, requires = "hostname", required_unless_present = "config")]
    domain: Option<String>,
    /// The host name that clients and MX records use, such as mx.example.edu.
    #[arg(long, value_name = "NAME", requires = "domain")]
    hostname: Option<String>,
    #[command(flatten)]
    machine: MachineArgs,
    /// Use this ppswd.toml, and only create the node's identity and the credentials.
    #[arg(long, value_name = "FILE", conflicts_with_all = ["domain", "hostname", "MachineArgs"])]
    config: Option<PathBuf>,
    /// With --config: directory to write the administrator's credentials to.
    #[arg(long, value_name = "DIR", default_value = "admin", conflicts_with = "domain")]
    admin: PathBuf,
    /// With --config: directory to write read-only credentials to.
    #[arg(long, value_name = "DIR", default_value = "viewer", conflicts_with = "domain")]
    viewer: PathBuf,
}

/// Arguments of `ppswd join`.
#[derive(Debug, Args)]
pub struct JoinArgs {
    /// Join token, from `ppswd init` or `ppswctl token create`.
    #[arg(long)]
    token: String,
    /// Control address of any node in the cluster [default: the one in the token].
    #[arg(long, value_name = "HOST:PORT")]
    peer: Option<String>,
    #[command(flatten)]
    machine: MachineArgs,
    /// Use this ppswd.toml, and only obtain the node's identity.
    #[arg(long, value_name = "FILE", conflicts_with = "MachineArgs")]
    config: Option<PathBuf>,
}

/// Values for a new `ppswd.toml`.
#[derive(Debug, Args)]
struct MachineArgs {
    /// Fully qualified name of this machine [default: what `hostname --fqdn` prints].
    #[arg(long)]
    name: Option<String>,
    /// Address of this machine, for mail and for the other nodes [default: its only address].
    #[arg(long, value_name = "IP")]
    address: Option<IpAddr>,
    /// Behind NAT: the address that other mail servers see.
    #[arg(long, value_name = "IP")]
    public_address: Option<IpAddr>,
    /// Directory for the queue and the keys [default: /var/lib/ppswd].
    #[arg(long, value_name = "DIR")]
    data: Option<PathBuf>,
    /// Data centre or other place whose machines may fail together.
    #[arg(long, value_name = "NAME")]
    site: Option<String>,
}

/// Runs `ppswd init`.
///
/// # Errors
/// The step that has failed, and what to do.
pub async fn init(args: InitArgs) -> Result<(), Failure> {
    let InitArgs { domain, hostname, machine, config, admin, viewer } = args;
    let Some(config) = config else {
        check_machine()?;
        let (domain, hostname) = domain.zip(hostname).ok_or("expected --domain and --hostname")?;
        return first::set_up(&domain, &hostname, &machine).await;
    };
    let config = NodeConfig::read(&config)?;
    let init = ppsw_control::init(&config.data, config.control, &admin, &viewer);
    for_owner(&config.data, init).await?;
    say(&format!(
        "cluster created; this is node 1. Credentials: {} (administrator), {} (read-only)",
        admin.display(),
        viewer.display()
    ));
    Ok(())
}

/// Runs `ppswd join`.
///
/// # Errors
/// The step that has failed, and what to do.
pub async fn join(args: JoinArgs) -> Result<(), Failure> {
    let enrol = async |config: &NodeConfig| {
        let peer = args.peer.as_deref();
        let join = ppsw_control::join(&config.data, config.control, &args.token, peer);
        let node = for_owner(&config.data, join).await?;
        say(&format!("joined the cluster as node {node}"));
        Ok::<(), Failure>(())
    };
    if let Some(path) = &args.config {
        return enrol(&NodeConfig::read(path)?).await;
    }
    let token = Token::parse(&args.token)?;
    check_machine()?;
    let peer = args.peer.as_ref().map_or(token.peer, |peer| peer.parse().ok());
    let settings = Settings::plan(&args.machine, peer.map(|peer| peer.ip()))?;
    match settings.identity()? {
        None => enrol(&settings.config).await?,
        Some(identity) => check_cluster(&identity, &token, &settings.config.data)?,
    }
    settings.save()?;
    start_service()?;
    say(&settings.firewall());
    say(
        "On the first machine, `ppswctl status` shows this node, and `ppswctl dns records DOMAIN` includes its address.",
    );
    Ok(())
}

fn check_cluster(identity: &Identity, token: &Token, data: &Path) -> Result<(), Failure> {
    let Identity { node, cluster, .. } = identity;
    if !token.is_of(&identity.ca) {
        return Err(format!(
            "this machine is node {node} of the cluster {cluster}, but the token belongs to another one. \
             To move it, make sure that {} has no mail that you need, stop ppswd, and empty that directory",
            data.display()
        )
        .into());
    }
    say(&format!("This machine has already joined as node {node}."));
    Ok(())
}

/// Checks what all steps need, before any of them changes something.
fn check_machine() -> Result<(), Failure> {
    const OTHERWISE: &str = "or write a ppswd.toml and name it with --config";
    if !rustix::process::geteuid().is_root() {
        return Err(format!("expected to run as root: use sudo, {OTHERWISE}").into());
    }
    if Sandbox::of_node(Path::new(settings::PATH)).is_none() {
        return Err(format!(
            "expected systemd to have the unit {UNIT} for {}: install the package, {OTHERWISE}",
            settings::PATH
        )
        .into());
    }
    // The service has to read the settings, however strict root's own mask is.
    rustix::process::umask(rustix::fs::Mode::from_raw_mode(0o022));
    Ok(())
}

fn start_service() -> Result<(), Failure> {
    let is_running = output(Command::new("systemctl").args(["is-active", UNIT])).is_ok();
    output(Command::new("systemctl").args(["enable", "--now", UNIT])).map_err(|error| {
        format!(
            "{error}\n`journalctl -u ppswd` has the reason. Correct that, and repeat this command"
        )
    })?;
    say(&match is_running {
        true => format!("{UNIT} is already running. If you have changed its settings, restart it."),
        false => format!("Started {UNIT}, which also starts at boot."),
    });
    Ok(())
}

/// Runs a program, and returns what it prints.
fn output(command: &mut Command) -> Result<String, String> {
    let name = command.get_program().display().to_string();
    let done = command.stdin(Stdio::null()).output();
    let done = done.map_err(|error| format!("cannot run {name}: {error}"))?;
    if !done.status.success() {
        let said = [done.stderr, done.stdout].concat();
        return Err(format!("{name} has failed:\n{}", String::from_utf8_lossy(&said).trim()));
    }
    Ok(String::from_utf8_lossy(&done.stdout).trim().to_owned())
}

/// Prints a line. A closed output must not interrupt the set-up.
fn say(line: &str) {
    let _ = writeln!(std::io::stdout(), "{line}");
}
