//! `ppswd runner`: starts one program for the node, outside the node's sandbox.
//!
//! systemd starts this as root for each connection to `ppswd-runner.socket`. It trusts only
//! `ppswd.toml`, which the node cannot change, and gives up root before the program starts. The
//! process has a single thread, so the system calls that change one thread change all of it.

use std::{
    io,
    os::{
        fd::AsFd as _,
        unix::{fs::MetadataExt as _, net::UnixStream, process::ExitStatusExt as _},
    },
    path::{Path, PathBuf},
    process::ExitStatus,
};

use ppsw_config::NodeConfig;
use ppsw_control::identity;
use ppsw_sys::{
    files,
    program::{
        Launch, Purpose, Streams,
        runner::{Connection, Reply},
        user::User,
    },
};
use rustix::{
    fs::{FileType, Gid, Uid, fchown, fstat},
    io::Errno,
    mount::{MountFlags, MountPropagationFlags, mount, mount_bind, mount_change},
    net::{UCred, sockopt::socket_peercred},
    thread::{
        UnshareFlags, set_no_new_privs, set_thread_groups, set_thread_res_gid, set_thread_res_uid,
    },
};
use tokio::signal::unix::{SignalKind, signal};

/// The entries of `data` with mail, keys or password hashes. A dot and a suffix may follow, as in
/// `log.aside-1`. The rest of `data` stays visible, because it is also the home of the node's user.
///
/// Linux drops a mount over a file when that file is replaced, so files that the node replaces must
/// be inside one of the directories.
const PRIVATE_ENTRIES: [&str; 9] = [
    "identity",
    "log",
    "sled",
    "blobs",
    "edits",
    "history",
    "learned",
    "joining-key",
    "rejoining-key",
];

/// The identity that a program gets.
struct Account {
    user: User,
    groups: Vec<Gid>,
}

/// Why a program could not be run. The text is sent to the node.
#[derive(Debug, thiserror::Error)]
enum RunError {
    #[error(transparent)]
    Settings(#[from] ppsw_config::ConfigError),
    #[error(
        "the runner expected to be called by the node of {settings}, but the user {uid} does not own its `data`; \
         if the node has other settings, name them in a drop-in for ppswd-runner@.service"
    )]
    WrongCaller { settings: PathBuf, uid: u32 },
    /// The user does not exist, or the settings do not permit it.
    #[error("{0}")]
    User(String),
    #[error("cannot find out the groups of the node")]
    UnknownGroups,
    #[error("cannot hide the queue from the program: {0}; give it a `user` of its own")]
    CannotHide(io::Error),
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// Serves the connection on standard input.
///
/// # Errors
/// Standard input is not a socket, or the result cannot be sent to the node.
pub fn serve(settings: &Path) -> io::Result<()> {
    let stream = UnixStream::from(io::stdin().as_fd().try_clone_to_owned()?);
    let caller = socket_peercred(&stream).map_err(|error| {
        io::Error::other(format!("expected a connection of ppswd-runner.socket as input: {error}"))
    })?;
    stream.set_nonblocking(true)?;

    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(async {
        let mut connection = Connection::new(stream.try_into()?);
        let launch = connection.receive().await?;
        let reply = match run(&mut connection, &launch, settings, caller).await {
            Ok(Some(status)) => Reply::Ended(status.into_raw()),
            Ok(None) => return Ok(()),
            Err(error) => Reply::Refused(error.to_string()),
        };
        match connection.send(&reply).await {
            // The node has stopped, and will try again.
            Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Ok(()),
            sent => sent,
        }
    })
}

/// Returns how the program has ended, or `None` if the node did not start it.
async fn run(
    connection: &mut Connection,
    launch: &Launch,
    settings: &Path,
    caller: UCred,
) -> Result<Option<ExitStatus>, RunError> {
    let config = NodeConfig::read(settings)?;
    check_caller(&config, settings, caller)?;
    let account = choose_account(launch, &config, caller)?;
    if account.user.uid == caller.uid.as_raw() {
        hide_private_data(&config.data).map_err(RunError::CannotHide)?;
    }
    Ok(supervise(connection, launch, caller, &account).await?)
}

/// Receives the program's streams, gives up root, starts the program, and waits for its end.
async fn supervise(
    connection: &mut Connection,
    launch: &Launch,
    caller: UCred,
    account: &Account,
) -> io::Result<Option<ExitStatus>> {
    connection.send(&Reply::Ready).await?;
    let Some(streams) = connection.streams().await? else { return Ok(None) };
    chown_streams(&streams, caller, &account.user)?;
    drop_privileges(account)?;

    let user = match launch.purpose {
        Purpose::Pipe { .. } => Some(&account.user),
        Purpose::Command => None,
    };
    let mut terminate = signal(SignalKind::terminate())?;
    let mut process = launch.command(user).start(streams).await?;
    tokio::select! {
        status = process.wait() => status.map(Some),
        () = connection.closed() => process.kill().await.map(Some),
        // If the program outlived us, the node could not learn its result, and would run it again.
        _ = terminate.recv() => process.kill().await.map(Some),
    }
}

/// Checks that the caller is the node: a user other than root who owns the identity directory.
/// Other members of the socket's group, such as readers of the mail log, may not start programs.
fn check_caller(config: &NodeConfig, settings: &Path, caller: UCred) -> Result<(), RunError> {
    let owner = identity::dir(&config.data).metadata().map(|metadata| metadata.uid());
    if owner.is_ok_and(|owner| owner == caller.uid.as_raw()) && !caller.uid.is_root() {
        return Ok(());
    }
    Err(RunError::WrongCaller { settings: settings.to_owned(), uid: caller.uid.as_raw() })
}

/// Chooses the user and groups of a program. A user other than the node's must be in `pipe_users`.
fn choose_account(
    launch: &Launch,
    config: &NodeConfig,
    caller: UCred,
) -> Result<Account, RunError> {
    let requested_user = match &launch.purpose {
        Purpose::Command => None,
        Purpose::Pipe { user } => user.as_deref(),
    };
    let user = User::find(requested_user, caller.uid.as_raw()).map_err(RunError::User)?;
    if user.uid != caller.uid.as_raw() {
        config.permit_pipe_user(requested_user.unwrap_or_default()).map_err(RunError::User)?;
        return Ok(Account { user, groups: Vec::new() });
    }

    // The program may need the node's groups, for example to read a password file.
    let user = User { gid: caller.gid.as_raw(), ..user };
    let status = files::read_proc(&format!("{}/status", caller.pid.as_raw_pid()));
    let status = status.ok_or(RunError::UnknownGroups)?;
    let groups = status.lines().find_map(|line| line.strip_prefix("Groups:")).unwrap_or_default();
    let groups = groups.split_whitespace().filter_map(|id| id.parse().ok());
    Ok(Account { user, groups: groups.map(Gid::from_raw).collect() })
}

/// Mounts empty files and directories over the private ones, for this process and its children.
/// File permissions keep other users out, but not the node's own.
fn hide_private_data(data: &Path) -> io::Result<()> {
    // Enter a new mount namespace, and keep our mounts from propagating back to the host.
    #[allow(deprecated, reason = "it is unsound only with the flag for file descriptors")]
    rustix::thread::unshare(UnshareFlags::NEWNS)?;
    mount_change("/", MountPropagationFlags::DOWNSTREAM | MountPropagationFlags::REC)?;

    for entry in data.read_dir()? {
        let path = entry?.path();
        let is_private = path
            .file_prefix()
            .is_some_and(|name| PRIVATE_ENTRIES.iter().any(|private| name == *private));
        if !is_private {
            continue;
        }
        let mount_result = if path.is_dir() {
            mount("hidden", &path, "tmpfs", MountFlags::RDONLY, c"mode=0")
        } else {
            mount_bind("/dev/null", &path)
        };
        // The node may just have renamed a temporary file.
        if mount_result != Err(Errno::NOENT) {
            mount_result?;
        }
    }
    // Otherwise the program could use crontab(1) to run outside this namespace.
    Ok(set_no_new_privs(true)?)
}

/// Lets the program open its streams again, as `/dev/stdin` or `/dev/stderr`.
fn chown_streams(streams: &Streams, caller: UCred, user: &User) -> io::Result<()> {
    for stream in streams {
        let metadata = fstat(stream)?;
        let is_pipe = FileType::from_raw_mode(metadata.st_mode) == FileType::Fifo;
        // Change only the node's own pipes and anonymous files (those without a link).
        // The node must not be able to give away a file that it has merely opened.
        if metadata.st_uid == caller.uid.as_raw() && (is_pipe || metadata.st_nlink == 0) {
            fchown(stream, Some(Uid::from_raw(user.uid)), None)?;
        }
    }
    Ok(())
}

/// Gives up root for good.
fn drop_privileges(account: &Account) -> io::Result<()> {
    let uid = Uid::from_raw(account.user.uid);
    let gid = Gid::from_raw(account.user.gid);
    set_thread_groups(&account.groups)?;
    set_thread_res_gid(gid, gid, gid)?;
    Ok(set_thread_res_uid(uid, uid, uid)?)
}
