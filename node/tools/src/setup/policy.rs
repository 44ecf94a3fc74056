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
    operator::ppswctl,
    shell::{output, say},
};

pub(super) const POLICY: &str = "/etc/ppswd/policy";

/// The directory is written here before it gets its name.
const UNFINISHED: &str = "/etc/ppswd/policy.unfinished";

/// The file that `ppswctl policy new --provider-user` names.
pub(super) const PROVIDER_PASSWORD: &str = "/etc/ppswd/relay-password";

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
                "Kept {POLICY}. To change the networks or the provider, edit and push it."
            ));
        }

        let policy = Configuration::load(Path::new(POLICY)).map_err(|_| {
            format!("{POLICY} has errors, which `ppswctl policy check {POLICY}` shows")
        })?;
        let Some(found) = self.difference(&policy) else { return Ok(policy) };
        Err(format!(
            "{POLICY} is a policy for {found}, and is not overwritten. Correct the command, or move the \
             directory away to get a new one"
        )
        .into())
    }

    fn create(&self) -> Result<(), Failure> {
        if self.args.provider_user.is_some() {
            protect_password()?;
        }
        let new = Path::new(UNFINISHED);
        if files::exists(new) {
            files::remove_dir(new)?;
        }
        // The directory is going to have password hashes.
        DirBuilder::new().mode(0o700).create(new)?;

        let written = output(ppswctl().args(["policy", "new", UNFINISHED]).args(self.flags()));
        let checked = written.and_then(|_| output(ppswctl().args(["policy", "check", UNFINISHED])));
        if let Err(why) = checked {
            files::remove_dir(new)?;
            return Err(why.into());
        }
        fs::rename(new, POLICY)?;
        say(&format!("Wrote the starter policy to {POLICY}."));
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
        let Some(found) = active(config)?.and_then(|policy| self.difference(&policy)) else {
            return Ok(());
        };
        Err(format!(
            "the cluster runs a policy for {found}. To replace it, run `ppswctl policy push {POLICY} \
             --force --reason TEXT`, and repeat this command. `ppswctl dkim remove` deletes the key of a mistyped domain"
        )
        .into())
    }

    /// Says what a policy is for, if that is not what was asked for.
    fn difference(&self, policy: &Configuration) -> Option<String> {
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
    files::exists(Path::new(POLICY))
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
    if !files::exists(Path::new(PROVIDER_PASSWORD)) {
        return Err(format!(
            "--provider-user: expected the password in {PROVIDER_PASSWORD}. Write it there, and repeat this command"
        )
        .into());
    }
    fs::set_permissions(PROVIDER_PASSWORD, Permissions::from_mode(0o600))?;
    output(Command::new("chown").args(["ppswd:", PROVIDER_PASSWORD]))?;
    Ok(())
}
