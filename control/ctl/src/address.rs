//! Finds the cluster's addresses and credentials, and connects to a node.

use std::path::{Path, PathBuf};

use ppsw_control::{
    client::{ConnectError, Credentials, Operator},
    identity,
};
use ppsw_proto::control::admin_client::AdminClient;
use serde::Deserialize;
use tonic::transport::Channel;

use crate::Failure;

/// A connection to any node of the cluster.
pub(crate) type Admin = AdminClient<Channel>;

/// The global options that say where the cluster is. The files that they name are read only when a
/// command needs the cluster.
pub(crate) struct Target {
    /// The `cluster.json` of a development cluster.
    pub(crate) cluster: Option<PathBuf>,
    pub(crate) address: Vec<String>,
    pub(crate) credentials: Option<PathBuf>,
    /// Whether to use the read-only credentials that the cluster file names.
    pub(crate) viewer: bool,
}

impl Target {
    pub(crate) async fn connect(&self) -> Result<Admin, Failure> {
        connect(&find(self)?).await
    }
}

/// Addresses to try, and where our credentials come from.
#[derive(Clone, Debug)]
pub(crate) struct Cluster {
    addresses: Vec<String>,
    credentials: Source,
}

#[derive(Clone, Debug)]
enum Source {
    /// The directory of a credential.
    Directory(PathBuf),
    /// The data directory of the node beside which this program runs.
    Node(PathBuf),
}

/// The parts of a node's `ppswd.toml` that we need.
#[derive(Deserialize)]
struct NodeSettings {
    control: String,
    data: PathBuf,
}

/// The parts of a development cluster's `cluster.json` that we need.
#[derive(Deserialize)]
struct ClusterFile {
    nodes: Vec<ClusterNode>,
    credentials: PathBuf,
    viewer: Option<PathBuf>,
}

#[derive(Deserialize)]
struct ClusterNode {
    /// The address of the node's control port.
    control: String,
}

/// `~/.config/ppswctl.toml`.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct UserConfig {
    address: Vec<String>,
    credentials: PathBuf,
}

/// Whether the command line or the user's configuration file names a cluster. The node of a container
/// does not count, so that commands which can work offline still do so there.
pub(crate) fn is_given(target: &Target) -> bool {
    target.cluster.is_some() || !target.address.is_empty() || user_config_path().exists()
}

/// Reads the settings in `PPSWD_CONFIG`. The container image sets that variable, but the file exists
/// only in the container of a node.
fn local_node() -> Result<Option<NodeSettings>, Failure> {
    let path = std::env::var_os("PPSWD_CONFIG").map(PathBuf::from);
    // If the user may not look there, the attempt to read the file says so.
    let Some(path) = path.filter(|path| path.try_exists().unwrap_or(true)) else { return Ok(None) };
    let NodeSettings { control, data } = toml::from_str(&read(&path)?)
        .map_err(|error| Failure::Usage(format!("{}: {error}", path.display())))?;
    Ok(Some(NodeSettings { control, data: path.with_file_name("").join(data) }))
}

impl NodeSettings {
    fn into_cluster(self, target: &Target) -> Result<Cluster, Failure> {
        if !identity::dir(&self.data).exists() {
            return Err(Failure::Unreachable(
                "this node has not founded or joined a cluster yet; its log says what it waits for"
                    .to_owned(),
            ));
        }
        let given = target.credentials.clone().map(Source::Directory);
        let credentials = given.unwrap_or(Source::Node(self.data));
        Ok(Cluster { addresses: vec![self.control], credentials })
    }
}

fn user_config_path() -> PathBuf {
    std::env::var_os("HOME").map(PathBuf::from).unwrap_or_default().join(".config/ppswctl.toml")
}

/// Takes the addresses and credentials from the command line, or else from the user's settings, or
/// else from the node that is here.
pub(crate) fn find(target: &Target) -> Result<Cluster, Failure> {
    if let Some(path) = &target.cluster {
        return read_cluster_file(path, target);
    }
    if !target.address.is_empty() {
        let credentials = target.credentials.clone().ok_or_else(|| {
            Failure::Usage(
                "--address needs --credentials DIR (ca.pem, cert.pem, key.pem)".to_owned(),
            )
        })?;
        let credentials = Source::Directory(credentials);
        return Ok(Cluster { addresses: target.address.clone(), credentials });
    }

    let path = user_config_path();
    if !path.exists()
        && let Some(node) = local_node()?
    {
        return node.into_cluster(target);
    }
    let text = read(&path).map_err(|_| {
        Failure::Usage(format!(
            "no cluster given; use --cluster FILE, or --address HOST:PORT with --credentials DIR, or write {}",
            path.display()
        ))
    })?;
    let file: UserConfig =
        toml::from_str(&text).map_err(|e| Failure::Usage(format!("{}: {e}", path.display())))?;
    let credentials = Source::Directory(target.credentials.clone().unwrap_or(file.credentials));
    Ok(Cluster { addresses: file.address, credentials })
}

/// Reads the `cluster.json` of a development cluster. `--credentials` overrides what it names.
fn read_cluster_file(path: &Path, target: &Target) -> Result<Cluster, Failure> {
    let file: ClusterFile = serde_json::from_str(&read(path)?).map_err(|error| {
        Failure::Usage(format!(
            "{}: {error}; expected a cluster.json written by `ppswd dev`",
            path.display()
        ))
    })?;

    let credentials_in_file = if target.viewer {
        file.viewer.ok_or_else(|| {
            Failure::Usage("--viewer: the cluster file names no viewer credentials".to_owned())
        })?
    } else {
        file.credentials
    };
    let credentials =
        target.credentials.clone().unwrap_or_else(|| resolve_directory(path, credentials_in_file));
    let addresses = file.nodes.into_iter().map(|node| node.control).collect();
    Ok(Cluster { addresses, credentials: Source::Directory(credentials) })
}

/// Resolves a directory that a cluster file names. It is relative to the working directory if it
/// exists there, and otherwise relative to the file.
fn resolve_directory(file: &Path, name: PathBuf) -> PathBuf {
    match file.parent() {
        Some(dir) if name.is_relative() && !name.exists() => dir.join(name),
        _ => name,
    }
}

/// Connects to the first node that answers. A node that is still waiting to start answers nothing
/// but `status`, so it is used only if there is no other.
pub(crate) async fn connect(cluster: &Cluster) -> Result<Admin, Failure> {
    let credentials = match &cluster.credentials {
        Source::Directory(directory) => Credentials::load(directory),
        Source::Node(data) => Credentials::of_node(data),
    };
    let credentials = credentials.map_err(|error| {
        Failure::Usage(format!("{error}; use --credentials DIR to choose others"))
    })?;

    let mut reasons = Vec::new();
    let mut has_foreign_ca = false;
    let mut waiting_node = None;
    for address in &cluster.addresses {
        match Operator::connect(address, &credentials).await {
            Ok(operator) if operator.is_waiting().await => waiting_node = Some((address, operator)),
            Ok(operator) => return Ok(operator.admin()),
            Err(error) => {
                has_foreign_ca |= matches!(error, ConnectError::Foreign { .. });
                reasons.push(error.to_string());
            }
        }
    }
    if let Some((address, operator)) = waiting_node {
        // The address may be a host name that also resolves to other nodes.
        return Ok(running_node_at(address, &credentials).await.unwrap_or(operator).admin());
    }

    let reasons = reasons.join("; ");
    Err(if has_foreign_ca {
        Failure::Refused(format!(
            "{reasons}; use --credentials DIR with credentials of this cluster, and with newer ones if its CA was replaced"
        ))
    } else {
        Failure::Unreachable(format!("no node answered: {reasons}"))
    })
}

/// Looks for a node that has started among all addresses of a host name.
#[allow(
    clippy::disallowed_methods,
    reason = "the connection itself uses the system's resolver too"
)]
async fn running_node_at(name: &str, credentials: &Credentials) -> Option<Operator> {
    for address in tokio::net::lookup_host(name).await.ok()? {
        if let Ok(operator) = Operator::connect(&address.to_string(), credentials).await
            && !operator.is_waiting().await
        {
            return Some(operator);
        }
    }
    None
}

/// Reads a file if one is given. A request uses the empty string for "no file", so an empty file is
/// an error.
pub(crate) fn read_optional(
    file: Option<PathBuf>,
    reader: fn(&Path) -> Result<String, Failure>,
) -> Result<String, Failure> {
    let Some(file) = file else { return Ok(String::new()) };
    let text = reader(&file)?;
    if text.is_empty() {
        return Err(Failure::Usage(format!("{} is empty", file.display())));
    }
    Ok(text)
}

/// Reads a file of certificates or keys that the user names.
#[allow(clippy::disallowed_methods, reason = "the program's own small files, read once")]
pub(crate) fn read_pem(path: &Path) -> Result<String, Failure> {
    let file = path.display();
    match std::fs::read_to_string(path) {
        Ok(text) => Ok(text.trim_start_matches('\u{feff}').to_owned()),
        Err(error) if error.kind() == std::io::ErrorKind::InvalidData => {
            Err(Failure::Usage(format!(
                "{file}: expected PEM, found binary data: convert a certificate with `openssl x509 -inform DER -in {file}`, \
             or a key with `openssl pkey -inform DER -in {file}`"
            )))
        }
        Err(error) => Err(Failure::Usage(format!("cannot read {file}: {error}"))),
    }
}

/// Reads a small file that the user names.
#[allow(clippy::disallowed_methods, reason = "the program's own small files, read once")]
pub(crate) fn read(path: &Path) -> Result<String, Failure> {
    std::fs::read_to_string(path)
        .map_err(|e| Failure::Usage(format!("cannot read {}: {e}", path.display())))
}
