//! Writes the first policy, or checks that an existing one agrees with the command line.

use std::{
    fs::{self, DirBuilder, Permissions},
    os::unix::fs::{DirBuilderExt as _, PermissionsExt as _},
    path::Path,
    process::Command,
    sync::Arc,
};

use ppsw_config::NodeConfig;
use ppsw_control::versions::active_files;
use ppsw_mail::canonical;
use ppsw_policy::Configuration;
use ppsw_sys::{Failure, files};

use super::{
    args::PolicyArgs,
    operator::ppswctl_command,
    shell::{output, say},
};

pub(super) const POLICY_DIR: &str = "/etc/ppswd/policy";

/// A new policy is written and checked here, and then renamed to [`POLICY_DIR`].
const STAGING_DIR: &str = "/etc/ppswd/policy.unfinished";

/// The file that `ppswctl policy new --provider-user` names.
pub(super) const PROVIDER_PASSWORD_FILE: &str = "/etc/ppswd/relay-password";

/// The policy that the command line asks for.
pub(super) struct RequestedPolicy<'a> {
    pub(super) domain: &'a str,
    pub(super) hostname: &'a str,
    pub(super) args: PolicyArgs,
}

impl RequestedPolicy<'_> {
    /// Writes the policy directory unless it exists, and loads it.
    pub(super) fn write(&self) -> Result<Arc<Configuration>, Failure> {
        if !exists() {
            self.create()?;
        } else if !self.args.network.is_empty() || self.args.provider.is_some() {
            say(&format!(
                "Kept {POLICY_DIR}. To change the networks or the provider, edit and push it."
            ));
        }

        let policy = ppsw_policy_dir::load(Path::new(POLICY_DIR)).map_err(|_| {
            format!("{POLICY_DIR} has errors, which `ppswctl policy check {POLICY_DIR}` shows")
        })?;
        let Some(description) = self.describe_if_different(&policy) else { return Ok(policy) };
        Err(format!(
            "{POLICY_DIR} is a policy for {description}, and is not overwritten. Correct the command, or move the \
             directory away to get a new one"
        )
        .into())
    }

    fn create(&self) -> Result<(), Failure> {
        if self.args.provider_user.is_some() {
            protect_password()?;
        }
        let staging = Path::new(STAGING_DIR);
        if files::exists(staging) {
            files::remove_dir(staging)?;
        }
        // The directory is going to have password hashes.
        DirBuilder::new().mode(0o700).create(staging)?;

        let written =
            output(ppswctl_command().args(["policy", "new", STAGING_DIR]).args(self.flags()));
        let checked =
            written.and_then(|_| output(ppswctl_command().args(["policy", "check", STAGING_DIR])));
        if let Err(why) = checked {
            files::remove_dir(staging)?;
            return Err(why.into());
        }
        fs::rename(staging, POLICY_DIR)?;
        say(&format!("Wrote the starter policy to {POLICY_DIR}."));
        Ok(())
    }

    fn flags(&self) -> Vec<String> {
        let Self { domain, hostname, args } = self;
        let mut flags = vec![format!("--domain={domain}"), format!("--hostname={hostname}")];
        flags.push("--no-examples".to_owned());
        if args.relay_only {
            flags.push("--relay-only".to_owned());
        }
        flags.extend(args.network.iter().map(|network| format!("--network={network}")));
        flags.extend(args.provider.iter().map(|server| format!("--provider={server}")));
        flags.extend(args.provider_user.iter().map(|user| format!("--provider-user={user}")));
        flags
    }

    /// Fails if the active policy differs from the requested one, because the DNS records that
    /// `init` prints are derived from it.
    pub(super) fn check_active(&self, config: &NodeConfig) -> Result<(), Failure> {
        let Some(description) =
            active(config)?.and_then(|policy| self.describe_if_different(&policy))
        else {
            return Ok(());
        };
        Err(format!(
            "the cluster runs a policy for {description}. To replace it, run `ppswctl policy push {POLICY_DIR} \
             --force --reason TEXT`, and repeat this command. `ppswctl dkim remove` deletes the key of a mistyped domain"
        )
        .into())
    }

    /// Returns `None` if `policy` matches the request. Otherwise returns words that complete the
    /// phrase "a policy for".
    fn describe_if_different(&self, policy: &Configuration) -> Option<String> {
        let domain = &policy.options().qualify_domain;
        let hosts = policy.submission_names();
        if *domain != canonical(self.domain) || !hosts.contains(&*canonical(self.hostname)) {
            return Some(format!("{domain} and {}", Vec::from_iter(hosts).join(", ")));
        }

        let only_relays = only_relays(policy);
        if only_relays && self.args.receive {
            return Some("a site that only relays".to_owned());
        }
        if !only_relays && self.args.relay_only {
            return Some("a site that receives mail".to_owned());
        }
        None
    }
}

pub(super) fn exists() -> bool {
    files::exists(Path::new(POLICY_DIR))
}

pub(super) fn only_relays(policy: &Configuration) -> bool {
    policy.mail_exchangers().is_empty()
}

/// Returns the policy that this node runs, if one has been pushed.
pub(super) fn active(config: &NodeConfig) -> Result<Option<Arc<Configuration>>, Failure> {
    Ok(active_files(&config.data)?.and_then(|files| Configuration::from_files(&files).ok()))
}

/// Lets only the node read the provider's password.
fn protect_password() -> Result<(), Failure> {
    if !files::exists(Path::new(PROVIDER_PASSWORD_FILE)) {
        return Err(format!(
            "--provider-user: expected the password in {PROVIDER_PASSWORD_FILE}. Write it there, and repeat this command"
        )
        .into());
    }
    fs::set_permissions(PROVIDER_PASSWORD_FILE, Permissions::from_mode(0o600))?;
    output(Command::new("chown").args(["ppswd:", PROVIDER_PASSWORD_FILE]))?;
    Ok(())
}
