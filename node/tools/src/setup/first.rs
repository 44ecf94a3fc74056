//! Sets up the first machine. What concerns the cluster is done with `ppswctl`, as an operator would.

use std::{
    fs::{self, DirBuilder},
    os::unix::fs::DirBuilderExt as _,
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

use ppsw_config::NodeConfig;
use ppsw_control::{token::Token, versions::active_files};
use ppsw_mail::canonical;
use ppsw_policy::Configuration;
use ppsw_sys::{Failure, files, owner::for_owner};
use serde_json::Value;
use tokio::time::{Instant, sleep};

use super::{MachineArgs, output, say, settings::Settings, start_service};

const ADMIN: &str = "/etc/ppswd/admin";
const VIEWER: &str = "/etc/ppswd/viewer";
const POLICY: &str = "/etc/ppswd/policy";

/// How long a new cluster may need to elect its leader, and to find out which features it has.
const START_TIMEOUT: Duration = Duration::from_secs(30);
const START_POLL: Duration = Duration::from_millis(500);

pub(super) async fn set_up(
    domain: &str,
    hostname: &str,
    args: &MachineArgs,
) -> Result<(), Failure> {
    let settings = Settings::plan(args, None)?;
    let config = &settings.config;
    let is_member = settings.identity()?.is_some();
    check_credentials(is_member)?;
    let domain = write_policy(domain, hostname)?;
    settings.save()?;
    if !is_member {
        found(config).await?;
    }
    for path in [VIEWER, ADMIN] {
        if !files::exists(Path::new(path)) && files::exists(&unfinished(path)) {
            fs::rename(unfinished(path), path)?;
        }
    }
    write_ctl_settings(config)?;
    start_service()?;
    if is_member {
        check_active_policy(config, &domain, hostname)?;
    }
    patiently(|| activate_policy(config)).await?;
    patiently(|| create_key(config, &domain)).await?;
    let mut token = Token::parse(&ctl(config, &["token", "create"])?)?;
    token.peer = Some(config.control);
    say(&format!(
        "\n1. Within an hour, run this on each of the other machines:\n\n\
         ppswd join --token {}\n\n\
         {}\n\n\
         2. Edit these files in {POLICY}. Until then, nobody may relay or log in, and every recipient is unknown.\n\n\
         \x20  tables/inside: the networks that may relay without a password\n\
         \x20  users/stores, users/passwd: your users, their mail stores and their passwords\n\
         \x20  domains/{domain}/aliases: postmaster, which is required, and other aliases\n\n\
         ppswctl policy test {POLICY} && ppswctl policy push {POLICY} --reason \"our users\"\n\n\
         3. Publish these DNS records. Once the other machines have joined, `ppswctl dns records {domain}` includes them.\n",
        token.to_line(),
        settings.firewall(),
    ));
    say(&ctl(config, &["dns", "records", &domain])?);
    say("\n4. Get a certificate, and set up backups: /usr/share/doc/ppswitch/guides/install.md");
    Ok(())
}

/// Where a directory is written before it gets its name. What is there belongs to an interrupted run.
fn unfinished(path: &str) -> PathBuf {
    format!("{path}.unfinished").into()
}

fn check_credentials(is_member: bool) -> Result<(), String> {
    let has_admin = files::exists(Path::new(ADMIN));
    if is_member && !has_admin && !files::exists(&unfinished(ADMIN)) {
        return Err(format!(
            "this machine is already a node, and has no credential in {ADMIN}. `init` creates a new \
             cluster. To go on with the existing one, run `systemctl enable --now ppswd`; `ppswd credentials` \
             creates a credential. To start over, and lose its queue, stop ppswd and empty its data directory"
        ));
    }
    match [ADMIN, VIEWER].into_iter().find(|path| files::exists(Path::new(path))) {
        Some(path) if !is_member => Err(format!(
            "{path} is the credential of an existing cluster. Use `ppswd join` to add this machine \
             to it, or move that directory away to create a new cluster"
        )),
        _ => Ok(()),
    }
}

/// Writes the policy directory unless it exists, and returns the domain as the policy spells it.
fn write_policy(domain: &str, hostname: &str) -> Result<String, Failure> {
    if !files::exists(Path::new(POLICY)) {
        let new = unfinished(POLICY);
        if files::exists(&new) {
            files::remove_dir(&new)?;
        }
        // The directory is going to have password hashes.
        DirBuilder::new().mode(0o700).create(&new)?;
        let names = [format!("--domain={domain}"), format!("--hostname={hostname}")];
        if let Err(why) =
            output(ppswctl().args(["policy", "new", "--no-examples"]).args(names).arg(&new))
        {
            files::remove_dir(&new)?;
            return Err(why.into());
        }
        fs::rename(new, POLICY)?;
        say(&format!("Wrote the starter policy to {POLICY}."));
    }
    let policy = Configuration::load(Path::new(POLICY))
        .map_err(|_| format!("{POLICY} has errors, which `ppswctl policy check {POLICY}` shows"))?;
    check_names(&policy, domain, hostname).map_err(|names| {
        format!(
            "{POLICY} is a policy for {names}, and is not overwritten. Use those names, or move the \
             directory away to get a new one"
        )
    })?;
    Ok(policy.options().qualify_domain.clone())
}

/// The DNS records come from the active policy, and must be those for the names that were given.
fn check_active_policy(config: &NodeConfig, domain: &str, hostname: &str) -> Result<(), Failure> {
    let active =
        active_files(&config.data)?.and_then(|files| Configuration::from_files(&files).ok());
    let Some(Err(names)) = active.map(|policy| check_names(&policy, domain, hostname)) else {
        return Ok(());
    };
    Err(format!(
        "the cluster runs a policy for {names}. To replace it, run `ppswctl policy push {POLICY} \
         --reason TEXT`, and repeat this command. `ppswctl dkim remove` deletes the key of a mistyped domain"
    )
    .into())
}

/// Fails with the names that the policy has instead.
fn check_names(policy: &Configuration, domain: &str, hostname: &str) -> Result<(), String> {
    let found = &policy.options().qualify_domain;
    let hosts = policy.submission_names();
    if *found == canonical(domain) && hosts.contains(&*canonical(hostname)) {
        return Ok(());
    }
    Err(format!("{found} and {}", Vec::from_iter(hosts).join(", ")))
}

async fn found(config: &NodeConfig) -> Result<(), Failure> {
    let admin = unfinished(ADMIN);
    let viewer = unfinished(VIEWER);
    for_owner(&config.data, ppsw_control::init(&config.data, config.control, &admin, &viewer))
        .await?;
    say(&format!(
        "Created the cluster. Its credentials are {ADMIN} (administrator) and {VIEWER} (read-only)."
    ));
    Ok(())
}

fn write_ctl_settings(config: &NodeConfig) -> Result<(), Failure> {
    let path = std::env::home_dir().unwrap_or_else(|| "/root".into()).join(".config/ppswctl.toml");
    let address = config.control;
    let shown = path.display();
    let text = format!("address = [\"{address}\"]\ncredentials = \"{ADMIN}\"\n");
    if files::exists(&path) {
        if !files::read(&path, text.len() as u64).is_ok_and(|found| found == text.as_bytes()) {
            say(&format!(
                "Kept {shown}. If that is for another cluster, give ppswctl `--address {address} --credentials {ADMIN}`."
            ));
        }
        return Ok(());
    }
    files::write(&path, text.as_bytes())
        .map_err(|error| format!("cannot write {shown}: {error}"))?;
    say(&format!("Wrote {shown}."));
    Ok(())
}

/// Pushes the first version. A later push could activate edits that are not finished.
fn activate_policy(config: &NodeConfig) -> Result<(), Failure> {
    let versions: Value = serde_json::from_str(&ctl(config, &["--json", "tables", "versions"])?)?;
    match versions["active"].as_u64().ok_or("ppswctl has not named the active version")? {
        0 => {
            ctl(config, &["policy", "push", POLICY, "--reason", "starter policy"])?;
            say("Activated the policy.");
        }
        active => say(&format!("Version {active} of the policy stays active; nothing was pushed.")),
    }
    Ok(())
}

fn create_key(config: &NodeConfig, domain: &str) -> Result<(), Failure> {
    let keys: Vec<Value> = serde_json::from_str(&ctl(config, &["--json", "dkim", "list"])?)?;
    if !keys.iter().any(|key| key["domain"] == domain) {
        ctl(config, &["dkim", "add", domain])?;
        say(&format!("Created a DKIM key for {domain}, which signs once its record is published."));
    }
    Ok(())
}

async fn patiently(step: impl Fn() -> Result<(), Failure>) -> Result<(), Failure> {
    let deadline = Instant::now() + START_TIMEOUT;
    loop {
        match step() {
            Err(_) if Instant::now() < deadline => sleep(START_POLL).await,
            done => return done,
        }
    }
}

fn ctl(config: &NodeConfig, arguments: &[&str]) -> Result<String, String> {
    let address = config.control.to_string();
    output(ppswctl().args(["--address", &address, "--credentials", ADMIN]).args(arguments))
}

/// Prefers the program beside this one, which has the same version.
fn ppswctl() -> Command {
    let beside = std::env::current_exe().ok().map(|own| own.with_file_name("ppswctl"));
    Command::new(beside.filter(|path| files::exists(path)).unwrap_or_else(|| "ppswctl".into()))
}
