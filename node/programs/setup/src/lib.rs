//! `ppswd init` and `ppswd join`. With `--config`, they only give the node its identity. Without
//! it, they set up a machine that has the package, and start the service.
//!
//! As part of a program, it must not know anything below `tests`.
//!
//! Each step first checks whether it has been done, so that a command can be repeated.

mod args;
mod balancer;
pub mod container;
mod first;
mod further;
mod host;
mod local_mail;
mod operator;
mod other_servers;
mod policy;
mod service;
mod settings;
mod shell;
mod survey;

use ppsw_config::NodeConfig;
use ppsw_sys::{Failure, owner::for_owner};

pub use self::args::{InitArgs, JoinArgs};
use self::shell::say;

/// Runs `ppswd init`.
///
/// # Errors
/// The step that has failed, and what to do.
pub async fn init(args: InitArgs) -> Result<(), Failure> {
    let InitArgs { domain, hostname, policy, balancer, machine, config, admin, viewer } = args;
    let Some(config) = config else {
        service::check_machine()?;
        let (domain, hostname) = domain.zip(hostname).ok_or("expected --domain and --hostname")?;
        return first::set_up(&domain, &hostname, policy, &machine, &balancer).await;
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
    let token = args.read_token()?;
    match &args.config {
        Some(path) => further::enrol(&NodeConfig::read(path)?, &args, &token, None).await.map(drop),
        None => further::set_up(&args, &token).await,
    }
}
