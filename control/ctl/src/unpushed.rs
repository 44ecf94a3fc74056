//! Directories that are not pushed yet, for `route`, `session` and `tables diff`.

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
};

use bytes::Bytes;
use ppsw_base::levels::REHEARSAL_LEVEL;
use ppsw_control::{client, state::require_level};
use ppsw_policy::{POLICY, offline::Simulator};
use ppsw_proto::control::FileRef;

use crate::{
    Failure,
    address::{self, Admin, Target},
    args::Unpushed,
    import::Import,
    offline, status,
};

/// Explains routes and sessions.
pub(crate) enum Explainer {
    /// A node, with the files that replace its active version, if any.
    Node(Box<Admin>, Vec<FileRef>),
    Offline(Simulator),
}

impl Explainer {
    /// Uses the simulator for a directory if `--offline` is set or no cluster is configured.
    /// Otherwise connects to a node, and uploads the directory if there is one.
    pub(crate) async fn new(
        target: &Target,
        options: &Unpushed,
        has_sessions: bool,
    ) -> Result<Self, Failure> {
        let is_offline = options.offline || !address::is_given(target);
        if is_offline && let Some(dir) = &options.dir {
            let configuration = if has_sessions {
                offline::for_sessions(dir).await?
            } else {
                offline::configuration(dir)?
            };
            let simulator = Simulator::new(configuration, offline::zone(dir)?);
            note!(
                "ppswctl: offline: names without records in tests.kdl are assumed to exist, and no filter or other host is asked"
            );
            return Ok(Self::Offline(simulator));
        }
        let mut admin = target.connect().await?;
        let directory = match &options.dir {
            Some(dir) => upload(&mut admin, dir).await?,
            None => Vec::new(),
        };
        Ok(Self::Node(Box::new(admin), directory))
    }
}

/// The second side of a comparison.
pub(crate) enum Side {
    Version(String),
    Directory(PathBuf),
}

/// Interprets the arguments of `tables diff`. The names of versions win over those of directories.
pub(crate) fn sides(a: String, b: Option<String>, dir: Option<PathBuf>) -> (String, Side) {
    match (b, dir) {
        (_, Some(dir)) => (a, Side::Directory(dir)),
        (Some(b), None) if is_directory(&b) => (a, Side::Directory(b.into())),
        (None, None) if is_directory(&a) => ("pushed".to_owned(), Side::Directory(a.into())),
        // A directory can only be the second side.
        (Some(b), None) if is_directory(&a) && b == "active" => (b, Side::Directory(a.into())),
        (b, None) => (a, Side::Version(b.unwrap_or_else(|| "active".to_owned()))),
    }
}

fn is_directory(name: &str) -> bool {
    let is_version = matches!(name, "pushed" | "active") || name.parse::<u64>().is_ok();
    !is_version && Path::new(name).is_dir()
}

/// Sends a directory to the node without activating it, and returns the list of its files.
pub(crate) async fn upload(admin: &mut Admin, dir: &Path) -> Result<Vec<FileRef>, Failure> {
    let files = Import::read_all(dir)?.into_iter().map(|(path, file)| (path, Bytes::from(file)));
    let files: BTreeMap<String, Bytes> = files.collect();
    if !files.contains_key(POLICY) {
        return Err(Failure::Usage(format!(
            "{}: expected a directory with {POLICY}",
            dir.display()
        )));
    }
    let staged = client::stage(admin, &files).await?;
    // An older node would ignore the directory, and answer for its active version. Releases up to
    // 0.6.0 tell their level only in the status, which a pusher may not ask for.
    if staged.feature_level < REHEARSAL_LEVEL {
        let settings = status::ask(admin).await?.settings.unwrap_or_default();
        require_level(&settings, REHEARSAL_LEVEL).map_err(Failure::Refused)?;
    }
    Ok(staged.files)
}
