//! `ppswd container`: the first process of a container. It writes the node's settings, founds or
//! joins a cluster if the volume is empty, and then runs the node, or the command that it is given.
//!
//! `docs/reference/deployment.md` describes the variables.

mod health;
mod membership;
mod patterns;
mod settings;
mod supervisor;
mod survey;
mod variables;
mod volume;

use std::{
    ffi::OsString,
    io::{self, Write as _},
    path::{Path, PathBuf},
    process::Command,
};

use ppsw_config::NodeConfig;
use ppsw_sys::{Failure, files, lock};
use tokio::{runtime::Builder, task::spawn_blocking};

pub use self::health::health;
use self::{
    membership::Plan,
    settings::Settings,
    supervisor::Supervisor,
    variables::{Variables, var},
    volume::Volume,
};

/// Drains a node before a stop, and ends that drain after the next start.
const DRAIN_SCRIPT: &str = "/usr/lib/ppswitch/ppswd-drain";

/// The exit codes of shells and container engines for a command that cannot be started.
const EXIT_NOT_EXECUTABLE: u8 = 126;
const EXIT_NOT_FOUND: u8 = 127;

/// The arguments of `ppswd container`.
#[derive(Debug, clap::Args)]
pub struct ContainerArgs {
    /// Only print the settings that the files and variables give.
    #[arg(long, conflicts_with = "command")]
    print_settings: bool,
    /// Directory for the node's settings, data and logs.
    #[arg(long, value_name = "DIR", default_value = "/var/lib/ppswd")]
    volume: PathBuf,
    /// Command to run instead of the node, such as `ppswd check`.
    #[arg(trailing_var_arg = true)]
    command: Vec<OsString>,
}

/// Runs `ppswd container`, and returns the exit code of the node or the command.
///
/// # Errors
/// If the settings are wrong, or the node cannot become a member.
pub fn run(args: &ContainerArgs) -> Result<u8, Failure> {
    let volume = Volume(std::path::absolute(&args.volume)?);
    if args.print_settings {
        io::stdout().write_all(Settings::gather(&volume)?.text.as_bytes())?;
        return Ok(0);
    }

    // The children must be started by the main thread, because the node ends with that thread.
    let runtime = Builder::new_current_thread().enable_all().build()?;
    let code = runtime.block_on(async {
        let supervisor = Supervisor::new()?;
        if asks_for_node(&args.command, &volume.settings()) {
            run_node(supervisor, &volume).await
        } else {
            run_command(supervisor, &volume, &args.command).await
        }
    });
    // A lookup that hangs must not delay the stop.
    runtime.shutdown_background();
    code
}

/// Whether the command is empty, or only spells out what the container does anyway.
fn asks_for_node(command: &[OsString], settings: &Path) -> bool {
    let [program, verb, options @ ..] = command else { return command.is_empty() };
    let has_our_settings = match options {
        [] => true,
        [option, file] => option == "--config" && file == settings,
        _ => false,
    };
    Path::new(program).ends_with("ppswd") && verb == "run" && has_our_settings
}

async fn run_node(mut supervisor: Supervisor, volume: &Volume) -> Result<u8, Failure> {
    let Some(prepared) = supervisor.until_stopped(prepare_node(volume)).await else { return Ok(0) };
    let environment = prepared?;

    // Nobody waits for the end of the drain, because that needs a majority.
    let mut undrain = Command::new(DRAIN_SCRIPT);
    undrain.arg("start").envs(&environment).env("START_LIMIT", "0");
    match supervisor::start(&mut undrain) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            tracing::warn!(%error, "cannot run {DRAIN_SCRIPT}; end a drain with `ppswctl undrain`");
        }
        _ => {}
    }

    let mut node = Command::new(std::env::current_exe()?);
    node.args(["run", "--die-with-parent", "--config"]).arg(volume.settings()).envs(&environment);
    let node = supervisor::start(&mut node)?;
    Ok(supervisor.wait_for_node(node).await)
}

/// Writes the settings and gives the node an identity. Returns further variables for its processes.
async fn prepare_node(volume: &Volume) -> Result<Variables, Failure> {
    let settings = gather(volume).await?;
    // A second container on this volume must change nothing that the first one uses.
    let _lock = lock::lock(&settings.data).await.map_err(|error| volume.explain(&error))?;
    volume.store_settings(&settings.text)?;
    let config = NodeConfig::read(&volume.settings())?;

    let plan = Plan::new(&config, volume, &settings.unexamined);
    plan.become_member().await?;

    let mut environment = Variables::from([
        ("PPSWD_CONFIG", volume.settings()),
        ("CREDENTIALS", plan.credential_for_drains()),
    ]);
    environment.extend(volume.temporary_directory()?.map(|directory| ("TMPDIR", directory)));
    Ok(environment)
}

async fn gather(volume: &Volume) -> Result<Settings, Failure> {
    let volume = volume.clone();
    spawn_blocking(move || Settings::gather(&volume)).await?
}

async fn run_command(
    mut supervisor: Supervisor,
    volume: &Volume,
    words: &[OsString],
) -> Result<u8, Failure> {
    let [program, arguments @ ..] = words else { return Ok(0) };
    let mut command = Command::new(program);
    command.args(arguments);

    // Without a name or a file, the image serves only as a toolbox.
    if var("PPSW_NAME").is_some() || settings::has_sources() {
        command.env("PPSWD_CONFIG", volume.settings());
        match supervisor.until_stopped(prepare_command(volume)).await {
            Some(Ok(())) => {}
            // The command may be a shell with which somebody looks for this fault.
            Some(Err(error)) => tracing::warn!("the settings were not written: {error}"),
            None => return Err("stopped before the command was started".into()),
        }
    }

    match supervisor::start(&mut command) {
        Ok(child) => Ok(supervisor.wait_for(child).await),
        Err(error) => {
            let program = program.display();
            eprintln!(
                "ppswd: cannot run {program}: {error}. Give a whole command, such as `ppswd \
                 check`, or none to run the node"
            );
            let is_missing = error.kind() == io::ErrorKind::NotFound;
            Ok(if is_missing { EXIT_NOT_FOUND } else { EXIT_NOT_EXECUTABLE })
        }
    }
}

/// Writes the settings for a command, unless a node is running on the volume.
async fn prepare_command(volume: &Volume) -> Result<(), Failure> {
    let settings = gather(volume).await;
    let data = settings.as_ref().map_or(&volume.0, |settings| &settings.data);
    let _lock = match files::lock(data) {
        Ok(lock) => lock,
        Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
            return Err("a node is running on this volume, so the command gets its settings".into());
        }
        Err(error) => return Err(volume.explain(&error)),
    };
    if settings.is_err() && files::exists(&volume.settings()) {
        // `ppswd check` must not call the settings of an earlier start good.
        files::remove(&volume.settings())?;
    }
    volume.store_settings(&settings?.text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_may_be_asked_for_by_its_command() {
        for (command, expected) in [
            ("", true),
            ("ppswd run", true),
            ("/usr/bin/ppswd run --config /v/ppswd.toml", true),
            ("ppswd run --config /etc/other.toml", false),
            ("ppswd run --help", false),
            ("ppswd check", false),
            ("ppswd", false),
        ] {
            let words = Vec::from_iter(command.split_whitespace().map(OsString::from));
            assert_eq!(asks_for_node(&words, Path::new("/v/ppswd.toml")), expected, "{command}");
        }
    }
}
