//! Sets up the first machine of a new cluster. Changes to the cluster itself are made by running
//! `ppswctl`, just as an operator would.

use std::{
    fs,
    path::{Path, PathBuf},
};

use ppsw_config::NodeConfig;
use ppsw_control::token::Token;
use ppsw_mail::canonical;
use ppsw_policy::Configuration;
use ppsw_sys::{Failure, files, owner::for_owner};
use serde_json::Value;

use super::{
    args::{BalancerArgs, MachineArgs, PolicyArgs},
    balancer, local_mail,
    operator::{self, ADMIN_DIR, run_ppswctl},
    other_servers,
    policy::{self, POLICY_DIR, PROVIDER_PASSWORD_FILE, RequestedPolicy},
    service,
    settings::Settings,
    shell::{ask, retry_during_start, say},
    survey,
};

const VIEWER_DIR: &str = "/etc/ppswd/viewer";

/// Writes the settings and the policy, creates the cluster, and starts its first node. A repeated
/// run skips the steps that are done.
pub(super) async fn set_up(
    domain: &str,
    hostname: &str,
    args: PolicyArgs,
    machine: &MachineArgs,
    balancer: &BalancerArgs,
) -> Result<(), Failure> {
    let settings = Settings::plan(machine, None)?;
    let config = &settings.config;
    let balancer = balancer::check(balancer, config)?;
    let identity = settings.identity()?;
    let is_member = identity.is_some();
    if identity.is_some_and(|identity| !identity.founder) && !policy::exists() {
        return Err("this machine is already a node, and `init` would create a new cluster. To finish its set-up, repeat \
                    `ppswd join`"
            .into());
    }
    check_credentials(is_member)?;

    // Write the policy and the settings.
    let mut requested = RequestedPolicy { domain, hostname, args };
    if !is_member {
        survey_site(config, &mut requested).await?;
    }
    let policy = requested.write()?;
    for warning in policy.relay_warnings().await {
        say(&format!("Warning: {warning}"));
    }
    settings.save()?;

    if !is_member {
        other_servers::disable_stopped();
        create_cluster(config).await?;
    }
    install_credentials()?;
    operator::write_settings(config)?;

    // The remaining steps need a running node.
    service::start()?;
    if is_member {
        requested.check_active(config)?;
    }
    let domain = &policy.options().qualify_domain;
    retry_during_start(|| activate_policy(config)).await?;
    retry_during_start(|| ensure_dkim_key(config, domain)).await?;
    retry_during_start(|| balancer::record(config, balancer.as_ref())).await?;
    balancer::acquire_addresses(config);
    local_mail::connect_sendmail(config, domain)?;
    if policy::only_relays(&policy) {
        check_route(config, domain);
    }

    print_next_steps(&settings, &requested, &policy)
}

/// Reports on the existing DNS records and on the network. If the domain's mail goes elsewhere,
/// asks whether this cluster should receive it or only relay.
async fn survey_site(
    config: &NodeConfig,
    requested: &mut RequestedPolicy<'_>,
) -> Result<(), Failure> {
    let domain = canonical(requested.domain);
    let args = &mut requested.args;
    local_mail::mention_import();
    let exchangers = survey::report_domain_records(config, &domain).await;
    if args.provider.is_none() {
        survey::check_sending_addresses(config).await;
        survey::check_outbound_smtp(config, &exchangers).await;
    }

    let mx_points_here = exchangers.iter().any(|host| *host == canonical(requested.hostname));
    let is_decided = args.receive || args.relay_only || policy::exists();
    if exchangers.is_empty() || mx_points_here || is_decided {
        return Ok(());
    }
    let question = format!(
        "Should this cluster receive the mail of {domain}, or only relay for your machines? [receive/relay]"
    );
    let wants_relay_only = ask(&question, |answer| match answer {
        "receive" => Some(false),
        "relay" => Some(true),
        _ => None,
    })?;
    match wants_relay_only {
        Some(relay_only) => args.relay_only = relay_only,
        None => say(&format!(
            "Warning: this cluster is going to treat {domain} as its own, and refuse recipients that it does not know. If the \
             mailboxes stay where they are, move {POLICY_DIR} away, repeat this command with --relay-only, and push \
             the new policy as it then says."
        )),
    }
    Ok(())
}

/// Warns if mail for the postmaster cannot be routed, which suggests a mistyped domain or provider.
fn check_route(config: &NodeConfig, domain: &str) {
    if let Err(why) = run_ppswctl(config, &["route", &format!("postmaster@{domain}")]) {
        say(&format!("Warning: mail for {domain} cannot be routed, so check the names. {why}"));
    }
}

fn print_next_steps(
    settings: &Settings,
    requested: &RequestedPolicy<'_>,
    policy: &Configuration,
) -> Result<(), Failure> {
    let config = &settings.config;
    let domain = &policy.options().qualify_domain;
    let mut token = Token::parse(&run_ppswctl(config, &["token", "create"])?)?;
    token.peer = Some(config.control);

    say("\n1. Within an hour, run this on each of the other machines:\n");
    say(&format!("ppswd join --token {}\n", token.to_line()));
    say(&settings.firewall_advice());
    if requested.args.provider_user.is_some() {
        say(&format!(
            "Each machine needs {PROVIDER_PASSWORD_FILE}, readable only by the user ppswd."
        ));
    }

    say(&format!(
        "\n2. These files in {POLICY_DIR} say whom the cluster serves. Edit and push them.\n"
    ));
    say("   tables/inside: the networks that may relay without a password");
    if policy::only_relays(policy) {
        say("   users/passwd: any devices and people that log in");
    } else {
        say("   users/stores, users/passwd: your users, their mail stores and their passwords");
        say(&format!(
            "   domains/{domain}/aliases: postmaster, which is required, and other aliases"
        ));
    }
    if policy.awaits_users() {
        say(&format!(
            "\n   Mail for {domain} is deferred for now. Push all users and aliases together, because the first one ends that."
        ));
    }
    say(&format!(
        "\nppswctl policy test {POLICY_DIR} && ppswctl policy push {POLICY_DIR} --reason \"our users\"\n\n\
         3. Publish these DNS records. Once the other machines have joined, `ppswctl dns records {domain}` includes them."
    ));
    if policy::only_relays(policy) {
        let hostname = requested.hostname;
        say(&format!("   Leave the MX records as they are, and let {hostname} lead to the nodes."));
    }
    if requested.args.provider.is_some() {
        say(
            "   Your mail leaves from the provider's addresses, so the SPF record must also have the term that it gives you.",
        );
    }
    say(&format!("\n{}", run_ppswctl(config, &["dns", "records", domain])?));
    say("\n4. Get a certificate, and set up backups: /usr/share/doc/ppswitch/guides/install.md");
    Ok(())
}

/// Gives the credentials their final names. A repeated run also does this, in case an earlier one
/// was interrupted after it had created the cluster.
fn install_credentials() -> Result<(), Failure> {
    for path in [VIEWER_DIR, ADMIN_DIR] {
        if !files::exists(Path::new(path)) && files::exists(&staging_path(path)) {
            fs::rename(staging_path(path), path)?;
        }
    }
    Ok(())
}

/// Returns the temporary name under which a directory is written. Anything found there was left by
/// an interrupted run.
fn staging_path(path: &str) -> PathBuf {
    format!("{path}.unfinished").into()
}

#[derive(Debug, thiserror::Error)]
enum CredentialsError {
    #[error(
        "this machine is already a node, and has no credential in {ADMIN_DIR}. `init` creates a new \
         cluster. To go on with the existing one, run `systemctl enable --now ppswd`; `ppswd credentials` \
         creates a credential. To start over, and lose its queue, stop ppswd and empty its data directory"
    )]
    Missing,
    #[error(
        "{path} is the credential of an existing cluster. Use `ppswd join` to add this machine \
         to it, or move that directory away to create a new cluster"
    )]
    OfExistingCluster { path: &'static str },
}

/// Checks that a member has the administrator's credential, and that a new machine has none.
fn check_credentials(is_member: bool) -> Result<(), CredentialsError> {
    let has_admin = files::exists(Path::new(ADMIN_DIR));
    if is_member && !has_admin && !files::exists(&staging_path(ADMIN_DIR)) {
        return Err(CredentialsError::Missing);
    }
    match [ADMIN_DIR, VIEWER_DIR].into_iter().find(|path| files::exists(Path::new(path))) {
        Some(path) if !is_member => Err(CredentialsError::OfExistingCluster { path }),
        _ => Ok(()),
    }
}

async fn create_cluster(config: &NodeConfig) -> Result<(), Failure> {
    let admin = staging_path(ADMIN_DIR);
    let viewer = staging_path(VIEWER_DIR);
    for_owner(&config.data, ppsw_control::init(&config.data, config.control, &admin, &viewer))
        .await?;
    say(&format!(
        "Created the cluster. Its credentials are {ADMIN_DIR} (administrator) and {VIEWER_DIR} (read-only)."
    ));
    Ok(())
}

/// Pushes the policy only if none is active yet, because the directory may have unfinished edits.
fn activate_policy(config: &NodeConfig) -> Result<(), Failure> {
    let versions: Value =
        serde_json::from_str(&run_ppswctl(config, &["--json", "tables", "versions"])?)?;
    match versions["active"].as_u64().ok_or("ppswctl has not named the active version")? {
        0 => {
            run_ppswctl(config, &["policy", "push", POLICY_DIR, "--reason", "starter policy"])?;
            say("Activated the policy.");
        }
        active => say(&format!(
            "Version {active} of the policy stays active. Changes in {POLICY_DIR} take effect only when you push them."
        )),
    }
    Ok(())
}

fn ensure_dkim_key(config: &NodeConfig, domain: &str) -> Result<(), Failure> {
    let keys: Vec<Value> =
        serde_json::from_str(&run_ppswctl(config, &["--json", "dkim", "list"])?)?;
    if !keys.iter().any(|key| key["domain"] == domain) {
        run_ppswctl(config, &["dkim", "add", domain])?;
        say(&format!("Created a DKIM key for {domain}, which signs once its record is published."));
    }
    Ok(())
}
