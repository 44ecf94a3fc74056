//! Starts the site's own programs: those of `pipe` transports, table sources and ACME hooks.
//!
//! The node's systemd unit has a sandbox in which many programs cannot work, and where they could
//! read the queue. So the unit names a *runner*: a separate service that starts them outside the
//! sandbox. Without a runner, they are children of the node.
//!
//! Either way, a program goes through three stages: a [`Launch`] describes it, it is [`Prepared`]
//! once its user has been checked, and it becomes a [`Process`] when it is given its streams.

pub mod runner;
pub mod user;

use std::{collections::BTreeMap, io, os::fd::OwnedFd, path::PathBuf, process::ExitStatus};

use rustix::process::{Pid, Signal, geteuid, kill_process_group};
use serde::{Deserialize, Serialize};
use tokio::{
    net::unix::pipe::Receiver,
    process::{Child, Command},
};

use self::{runner::Connection, user::User};

/// The environment variable that names the runner's socket.
pub(crate) const RUNNER_VARIABLE: &str = "PPSW_RUNNER";

/// A program to start. It inherits nothing from our environment.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct Launch {
    /// The program and its arguments.
    pub words: Vec<String>,
    pub environment: BTreeMap<String, String>,
    pub purpose: Purpose,
}

/// Why a program runs, which decides about its user.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub enum Purpose {
    /// A command of `ppswd.toml`, which runs as the node's user.
    Command,
    /// A delivery. The program gets `USER`, `LOGNAME` and `HOME`.
    Pipe { user: Option<String> },
}

/// Standard input, output and error.
pub type Streams = [OwnedFd; 3];

/// A program that is permitted, and can start without further delay.
pub enum Prepared {
    Here(Box<Command>),
    AtRunner(Connection),
}

/// A program that has been started. Dropping this kills it.
pub enum Process {
    Here(Child),
    AtRunner(Connection),
}

impl Launch {
    /// Returns the name of the program.
    pub fn name(&self) -> &str {
        self.words.first().map_or("", String::as_str)
    }

    /// Looks up the program's user and checks that it is permitted, here or at the runner.
    ///
    /// # Errors
    /// A text that tells an administrator what to change.
    pub async fn prepare(&self) -> Result<Prepared, String> {
        if let Some(socket) = runner_socket() {
            let connection = Connection::prepare(&socket, self).await;
            return connection.map(Prepared::AtRunner).map_err(|error| error.to_string());
        }

        let own_uid = geteuid().as_raw();
        let user = match &self.purpose {
            Purpose::Command => return Ok(self.command(None)),
            Purpose::Pipe { user } => User::find(user.as_deref(), own_uid)?,
        };
        let new_ids = user.ids_to_switch_to(own_uid).map_err(|error| error.to_string())?;
        let mut prepared = self.command(Some(&user));
        if let Prepared::Here(command) = &mut prepared
            && let Some((uid, gid)) = new_ids
        {
            // The standard library also drops the supplementary groups.
            command.uid(uid).gid(gid);
        }
        Ok(prepared)
    }

    /// Prepares a child of this process, with the environment of `user`.
    pub fn command(&self, user: Option<&User>) -> Prepared {
        let mut command = Command::new(self.name());
        command
            .args(self.words.iter().skip(1))
            .env_clear()
            .envs(&self.environment)
            .current_dir("/")
            // In a group of its own, so that its children can be killed with it.
            .process_group(0)
            .kill_on_drop(true);
        if let Some(user) = user {
            command.env("USER", &user.name).env("LOGNAME", &user.name).env("HOME", &user.home);
        }
        Prepared::Here(Box::new(command))
    }
}

/// Returns the socket of the runner, if programs should go through it. A node that runs as root
/// does not use it, because it can change the user by itself, and needs no permission.
fn runner_socket() -> Option<PathBuf> {
    let socket = std::env::var_os(RUNNER_VARIABLE)?;
    if socket.is_empty() || geteuid().is_root() {
        return None;
    }
    Some(socket.into())
}

impl Prepared {
    /// Starts the program, and closes our copies of its streams.
    pub async fn start(self, streams: Streams) -> io::Result<Process> {
        match self {
            Self::Here(mut command) => {
                let [input, output, errors] = streams;
                command.stdin(input).stdout(output).stderr(errors).spawn().map(Process::Here)
            }
            Self::AtRunner(connection) => {
                connection.start(&streams).await?;
                Ok(Process::AtRunner(connection))
            }
        }
    }
}

impl Process {
    /// Waits for the end of the program. This can be cancelled and called again.
    pub async fn wait(&mut self) -> io::Result<ExitStatus> {
        match self {
            Self::Here(child) => child.wait().await,
            Self::AtRunner(connection) => connection.wait().await,
        }
    }

    /// Kills the program with all processes that it has started, and waits for its end.
    pub async fn kill(&mut self) -> io::Result<ExitStatus> {
        match self {
            Self::Here(child) => {
                let group = child.id().and_then(|id| Pid::from_raw(i32::try_from(id).ok()?));
                if let Some(group) = group {
                    // An error means that the group has already ended.
                    let _ = kill_process_group(group, Signal::KILL);
                }
                child.wait().await
            }
            Self::AtRunner(connection) => connection.kill().await,
        }
    }
}

/// Creates a pipe for the output of a program, and returns our end and the program's.
pub fn output_pipe() -> io::Result<(Receiver, OwnedFd)> {
    let (reader, writer) = io::pipe()?;
    Ok((Receiver::from_owned_fd(reader.into())?, writer.into()))
}
