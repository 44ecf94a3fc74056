//! Writes `ppswd.toml`, unless somebody has already changed it.

use std::{
    io,
    net::{IpAddr, SocketAddr},
    path::Path,
};

use ppsw_config::{CONTROL_PORT, NODE_CONFIG_BYTES_MAX, NodeConfig};
use ppsw_control::identity::{self, Identity};
use ppsw_mail::canonical;
use ppsw_sys::{Failure, files, net, sandbox::Sandbox};

use super::{
    args::MachineArgs,
    host,
    local_mail::{self, LOCALHOST},
    other_servers,
    shell::say,
};

/// The file that the unit of the package names.
pub(super) const PATH: &str = "/etc/ppswd/ppswd.toml";

const DEFAULT_DATA_DIR: &str = "/var/lib/ppswd";

const STATUS_PORT: u16 = 2580;

/// The settings of this node.
pub(super) struct Settings {
    pub(super) config: NodeConfig,
    /// The content for `PATH`, unless the file is kept.
    new_content: Option<String>,
}

impl Settings {
    /// Decides on the settings, and checks that the node can run with them. Nothing is written yet,
    /// so that a command that has failed can be repeated with other flags.
    pub(super) fn plan(args: &MachineArgs, peer: Option<IpAddr>) -> Result<Self, Failure> {
        let path = Path::new(PATH);
        let settings = if let Some(found) = read_edited_file()? {
            let config = NodeConfig::parse(path, &found)?;
            check_flags(args, &config)?;
            say(&format!("Using the existing settings in {PATH}."));
            Self { config, new_content: None }
        } else {
            let text = compose(args, peer)?;
            Self { config: NodeConfig::parse(path, text.as_bytes())?, new_content: Some(text) }
        };
        settings.check()?;
        Ok(settings)
    }

    /// Checks that the systemd unit allows the configured paths, and that the ports are free.
    fn check(&self) -> Result<(), Failure> {
        let unit = Sandbox::of_node(Path::new(PATH));
        let forbidden = unit.map(|unit| unit.forbidden(self.config.paths())).unwrap_or_default();
        if !forbidden.is_empty() {
            return Err(forbidden.join("\n").into());
        }
        // A member may be running, and use the ports itself.
        if self.identity()?.is_none() {
            self.config.addresses().try_for_each(check_port_free)?;
        }
        Ok(())
    }

    /// Returns the identity, if this machine is already a node.
    pub(super) fn identity(&self) -> io::Result<Option<Identity>> {
        let data = &self.config.data;
        if !files::exists(&identity::dir(data)) {
            return Ok(None);
        }
        Identity::load(data).map(Some)
    }

    pub(super) fn save(&self) -> io::Result<()> {
        let Some(text) = &self.new_content else { return Ok(()) };
        ppsw_control::write_public_file(Path::new(PATH), text.as_bytes())?;
        let NodeConfig { name, control, .. } = &self.config;
        say(&format!("Wrote {PATH} for {name}, which the other nodes reach at {}.", control.ip()));
        Ok(())
    }

    /// Says which ports must not be public.
    pub(super) fn firewall_advice(&self) -> String {
        let http = self.config.http.port();
        let control = self.config.control.port();
        format!(
            "In your firewall, open the ports {http} and {control} only to nodes, operators and monitoring."
        )
    }
}

/// Reads [`PATH`]. Returns `None` if it is missing, or is still the unedited, annotated example.
fn read_edited_file() -> Result<Option<Vec<u8>>, Failure> {
    let found = match files::read(Path::new(PATH), NODE_CONFIG_BYTES_MAX) {
        Ok(found) => found,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(format!("cannot read {PATH}: {error}").into()),
    };
    let is_example = found == ppsw_config::annotated()?.as_bytes();
    Ok(if is_example { None } else { Some(found) })
}

fn check_port_free(address: SocketAddr) -> Result<(), Failure> {
    let Err(error) = net::listen(address) else { return Ok(()) };
    let advice = match (error.source.kind(), other_servers::running().first()) {
        (io::ErrorKind::AddrNotAvailable, _) => {
            "Behind NAT, give the router's address with --public-address".to_owned()
        }
        (io::ErrorKind::AddrInUse, Some(server)) => {
            local_mail::mention_import();
            format!(
                "{} is running. When `mailq` shows that its queue is empty, {}, and repeat this command",
                server.unit,
                server.how_to_stop()
            )
        }
        _ => return Err(error.into()),
    };
    Err(format!("{error}.\n{advice}").into())
}

fn is_in_use(address: SocketAddr) -> bool {
    net::listen(address).is_err_and(|error| error.source.kind() == io::ErrorKind::AddrInUse)
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "{flag} differs from the value in {PATH}, which is not overwritten; edit that file, or leave out the flag"
)]
struct ConflictingFlag {
    flag: &'static str,
}

fn has_public_address(config: &NodeConfig, address: IpAddr) -> bool {
    config.sources().0.iter().any(|source| source.public_address == Some(address))
}

/// Fails if a flag contradicts the existing file. The file is never changed, and the flag must not
/// be silently ignored.
fn check_flags(args: &MachineArgs, config: &NodeConfig) -> Result<(), ConflictingFlag> {
    let MachineArgs { name, address, cluster_address, status_address, public_address, data, site } =
        args;
    let differences = [
        ("--name", name.as_ref().is_some_and(|name| canonical(name) != canonical(&config.name))),
        ("--address", address.is_some_and(|ip| config.addresses().all(|own| own.ip() != ip))),
        ("--cluster-address", cluster_address.is_some_and(|ip| ip != config.control.ip())),
        ("--status-address", status_address.is_some_and(|ip| ip != config.http.ip())),
        ("--public-address", public_address.is_some_and(|ip| !has_public_address(config, ip))),
        ("--data", data.as_ref().is_some_and(|data| *data != config.data)),
        ("--site", site.as_ref().is_some_and(|site| *site != config.location().site)),
    ];
    match differences.into_iter().find(|(_, differs)| *differs) {
        Some((flag, _)) => Err(ConflictingFlag { flag }),
        None => Ok(()),
    }
}

/// Returns the text of a new `ppswd.toml`. Values without a flag are detected or asked for.
fn compose(args: &MachineArgs, peer: Option<IpAddr>) -> Result<String, Failure> {
    let name = choose_name(args)?;
    let address = choose_mail_address(args, peer)?;
    let data =
        std::path::absolute(args.data.as_deref().unwrap_or_else(|| Path::new(DEFAULT_DATA_DIR)))?;
    let machine = Machine {
        name: &canonical(&name),
        address,
        data: data.to_str().ok_or("--data: expected a path in UTF-8")?,
        has_web_server: is_in_use(SocketAddr::new(address, 80)),
        has_local_mail_server: is_in_use(LOCALHOST),
        needs_source: host::needs_source(address)?,
    };
    if machine.has_web_server {
        say("Port 80 is in use, so certificates need the challenge dns-01 or another ACME client.");
    }
    if machine.has_local_mail_server {
        say(&format!(
            "Another server listens on {LOCALHOST}, and gets the mail of local programs."
        ));
    }
    Ok(render_toml(args, &machine))
}

/// Returns the given or detected host name, which must have a domain.
fn choose_name(args: &MachineArgs) -> Result<String, Failure> {
    let name = match &args.name {
        Some(name) => name.clone(),
        None => host::name()?,
    };
    if !host::is_qualified(&name) {
        return Err(format!("--name: expected a name with its domain, found {name:?}").into());
    }
    Ok(name)
}

/// Returns the address for mail. Fails if a flag gives a wildcard for it or for the cluster.
fn choose_mail_address(args: &MachineArgs, peer: Option<IpAddr>) -> Result<IpAddr, Failure> {
    let address = match args.address {
        Some(address) => address,
        // The peer uses the cluster address, so it does not restrict the address for mail.
        None if args.cluster_address.is_some() => host::address(None)?,
        None => host::address(peer)?,
    };
    for (flag, given) in [("--address", args.address), ("--cluster-address", args.cluster_address)]
    {
        if let Some(any) = given.filter(IpAddr::is_unspecified) {
            return Err(format!("{flag}: expected one address of this machine, found {any}").into());
        }
    }
    Ok(address)
}

/// The facts about this machine that its settings depend on.
struct Machine<'a> {
    name: &'a str,
    /// The address for mail.
    address: IpAddr,
    data: &'a str,
    has_web_server: bool,
    has_local_mail_server: bool,
    /// Whether a `[[source]]` section is needed to make mail leave from `address`.
    needs_source: bool,
}

fn render_toml(args: &MachineArgs, machine: &Machine<'_>) -> String {
    let mail = machine.address;
    let cluster = args.cluster_address.unwrap_or(mail);
    let status = args.status_address.unwrap_or(cluster);

    let mut text =
        "# Settings of this node. `ppswd config` and ppswd.toml(5) describe all of them.\n"
            .to_owned();
    text += &toml_line("name", machine.name);
    if let Some(site) = &args.site {
        text += &toml_line("site", site);
    }
    text += &toml_line("data", machine.data);
    text += &toml_line("log", "/var/log/ppswd");
    text += &toml_line("config", "/etc/ppswd/config");
    text += &toml_line("certificates", "/etc/ppswd/certs");
    text += &toml_line("control", SocketAddr::new(cluster, CONTROL_PORT));
    text += &toml_line("http", SocketAddr::new(status, STATUS_PORT));
    if !machine.has_web_server {
        text += &toml_line("acme_http", SocketAddr::new(mail, 80));
    }
    text += "# Users that pipe transports may run programs as.\npipe_users = []\n";

    for (service, port) in [("smtp", 25), ("submission", 587), ("submissions", 465)] {
        text += &listener_section(service, SocketAddr::new(mail, port));
    }
    if !machine.has_local_mail_server && mail != LOCALHOST.ip() {
        text += &listener_section("smtp", LOCALHOST);
    }
    if machine.needs_source || args.public_address.is_some() {
        text += "\n[[source]]\n";
        text += &toml_line("personality", "*");
        text += &toml_line("address", mail);
        if let Some(public) = args.public_address {
            text += &toml_line("public_address", public);
        }
    }
    text
}

fn listener_section(service: &str, address: SocketAddr) -> String {
    format!("\n[[listener]]\n{}{}", toml_line("service", service), toml_line("address", address))
}

fn toml_line(setting: &str, value: impl ToString) -> String {
    format!("{setting} = {}\n", toml::Value::from(value.to_string()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn written_settings_agree_with_the_flags() {
        let address = "2001:db8::1".parse().unwrap();
        let mut args = MachineArgs {
            name: Some("a.example.edu".into()),
            address: Some(address),
            cluster_address: "10.0.0.1".parse().ok(),
            status_address: "127.0.0.1".parse().ok(),
            public_address: "2001:db8::2".parse().ok(),
            data: Some("/srv/\"mail\"".into()),
            site: Some("north".into()),
        };
        let machine = Machine {
            name: "a.example.edu",
            address,
            data: "/srv/\"mail\"",
            has_web_server: false,
            has_local_mail_server: false,
            needs_source: false,
        };
        let text = render_toml(&args, &machine);
        let config = NodeConfig::parse(Path::new(PATH), text.as_bytes()).unwrap();
        assert_eq!(config.control.to_string(), "10.0.0.1:2590");
        assert_eq!(config.listener[0].address.to_string(), "[2001:db8::1]:25");
        assert_eq!(check_flags(&args, &config), Ok(()));
        args.site = Some("south".into());
        assert!(check_flags(&args, &config).unwrap_err().to_string().starts_with("--site differs"));
    }
}
