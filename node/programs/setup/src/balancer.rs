//! Tells a new cluster its service address, and lets a new machine acquire that address.

use std::net::IpAddr;

use ppsw_config::NodeConfig;
use ppsw_control::state::{Balancer, BalancerError};
use ppsw_proto::control as pb;
use ppsw_sys::Failure;
use serde::Deserialize;

use super::{
    args::BalancerArgs,
    operator::run_ppswctl,
    shell::{say, systemctl},
};

/// The unit that puts the service addresses on the machine, for IPVS and for anycast.
const ADDRESS_UNIT: &str = "ppsw-anycast.service";

#[derive(Debug, thiserror::Error)]
pub(super) enum FlagError {
    #[error(transparent)]
    Invalid(#[from] BalancerError),
    #[error(
        "{0} is this node's own address, so it cannot be the service address too. Choose another \
         one, or name the node's own with --address"
    )]
    OwnAddress(IpAddr),
}

/// The output of `ppswctl --json balancer show`, as far as it is needed here.
#[derive(Deserialize)]
struct Shown {
    balancer: Option<String>,
    service_addresses: Vec<String>,
    proxy_from: Vec<String>,
    public_service_addresses: Vec<String>,
}

/// Checks the flags before anything is changed. Returns `None` if they name no balancer.
pub(super) fn check(
    args: &BalancerArgs,
    config: &NodeConfig,
) -> Result<Option<Balancer>, FlagError> {
    let Some(kind) = &args.balancer else { return Ok(None) };
    let balancer = Balancer::from_proto(&pb::Balancer {
        kind: Balancer::kind_named(kind).into(),
        addresses: args.service_address.clone(),
        proxy_from: args.proxy_from.clone(),
        public_addresses: args.public_service_address.clone(),
    })?;
    // A balancer would need the ports that the node has there.
    match config.addresses().find(|own| balancer.addresses.contains(&own.ip())) {
        Some(own) => Err(FlagError::OwnAddress(own.ip())),
        None => Ok(Some(balancer)),
    }
}

/// Returns the balancer that the cluster knows.
fn of_cluster(config: &NodeConfig) -> Result<Option<Balancer>, Failure> {
    let shown: Shown =
        serde_json::from_str(&run_ppswctl(config, &["--json", "balancer", "show"])?)?;
    let Some(kind) = shown.balancer else { return Ok(None) };
    Ok(Some(Balancer::from_proto(&pb::Balancer {
        kind: Balancer::kind_named(&kind).into(),
        addresses: shown.service_addresses,
        proxy_from: shown.proxy_from,
        public_addresses: shown.public_service_addresses,
    })?))
}

/// Tells the cluster its balancer. A repeated `init` keeps one that the cluster knows already.
pub(super) fn record(config: &NodeConfig, wanted: Option<&Balancer>) -> Result<(), Failure> {
    let Some(wanted) = wanted else { return Ok(()) };
    if let Some(known) = of_cluster(config)? {
        if known != *wanted {
            say(
                "Warning: the cluster keeps its balancer, which differs from these flags. To change it, run `ppswctl balancer set`.",
            );
        }
        return Ok(());
    }

    let pb::Balancer { addresses, proxy_from, public_addresses, .. } = wanted.to_proto();
    let mut arguments = vec!["balancer", "set", "--balancer", wanted.kind_name()];
    for (flag, values) in [
        ("--service-address", &addresses),
        ("--proxy-from", &proxy_from),
        ("--public-service-address", &public_addresses),
    ] {
        arguments.extend(values.iter().flat_map(|value| [flag, value.as_str()]));
    }
    run_ppswctl(config, &arguments)?;
    say(
        "Recorded the service address. Once the other machines have joined, `ppswctl balancer config` prints the balancer's configuration.",
    );
    Ok(())
}

/// Starts the unit that acquires the service addresses, if the cluster's balancer needs them here.
/// The node works without them, and `status` reports that they are missing, so this only warns.
pub(super) fn acquire_addresses(config: &NodeConfig) {
    match of_cluster(config) {
        Ok(Some(balancer)) if !config.witness && !balancer.addresses_on_nodes().is_empty() => {}
        Ok(_) => return,
        Err(error) => {
            return say(&format!(
                "Warning: cannot find out whether the cluster has a service address: {error}"
            ));
        }
    }
    match systemctl(&["enable", "--now", ADDRESS_UNIT]) {
        Ok(_) => {
            say(&format!("Started {ADDRESS_UNIT}, which gives this machine the service address."))
        }
        Err(error) => {
            say(&format!("Warning: this machine lacks the service address, because {error}"))
        }
    }
}
