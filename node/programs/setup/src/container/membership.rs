//! Gives a node with an empty volume its identity, by founding a cluster or by joining one.
//!
//! An empty volume does not say whether the cluster is new or the volume was lost. A second cluster
//! would take mail with the wrong policy and a single copy, so the node waits when in doubt.

use std::{net::SocketAddr, path::PathBuf, time::Duration};

use ppsw_config::{NodeConfig, parse_peer};
use ppsw_control::{
    Applicant,
    client::{Credentials, Operator},
    founding::{self, Answer, Callers, Newcomer},
    identity,
    token::{self, Token},
};
use ppsw_sys::{Failure, files, owner::for_owner};
use rustix::process::geteuid;
use tokio::time::{Instant, sleep};

use super::{
    survey,
    variables::{self, var},
    volume::{Unexamined, Volume},
};

/// Default of `PPSW_JOIN_LIMIT`, in seconds. The startup probe in Kubernetes waits longer.
const JOIN_LIMIT_SECONDS: u32 = 480;

/// Time between two rounds of questions.
const QUESTION_INTERVAL: Duration = Duration::from_secs(1);

/// Time between two requests to join, each of which the cluster logs.
const JOIN_INTERVAL: Duration = Duration::from_secs(5);

/// Lifetime of a token that the node creates for itself.
const TOKEN_LIFETIME: Duration = Duration::from_secs(600);

/// This file exists while the node founds a cluster. It shows after a crash that the credentials
/// are those of the unfinished cluster, and may be replaced.
const FOUNDING_MARK: &str = "founding";

/// The meaning of `PPSW_FOUND` for this node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Order {
    Join,
    /// Found a cluster if all peers say that there is none.
    Found,
    /// The same, but without waiting for peers that are silent.
    Force,
}

/// The conclusion from one round of questions.
#[derive(Debug, PartialEq, Eq)]
enum Step {
    Found,
    /// Try to join at these addresses.
    Join(Vec<SocketAddr>),
    /// The text says for what.
    Wait(String),
}

/// The reason why a cluster may exist, whatever the peers say.
enum Sign {
    /// Only an earlier cluster can have left this file.
    File(PathBuf),
    /// This may be such a file, or may name further peers.
    Unknown(Unexamined),
}

/// The node's way into a cluster, as the variables describe it.
pub(super) struct Plan<'a> {
    config: &'a NodeConfig,
    order: Order,
    peers: Vec<String>,
    /// The directory with the credentials `admin` and `viewer`.
    credentials: PathBuf,
    token_file: Option<PathBuf>,
    /// The files with settings that had to be skipped.
    skipped: &'a [Unexamined],
}

impl<'a> Plan<'a> {
    pub(super) fn new(config: &'a NodeConfig, volume: &Volume, skipped: &'a [Unexamined]) -> Self {
        let order = match var("PPSW_FOUND").as_deref() {
            Some("force") => Order::Force,
            Some(value) if value == "yes" || value == config.name => Order::Found,
            _ => Order::Join,
        };
        // A mistyped peer stays, so that its silence prevents a second cluster.
        let given = variables::peers().into_iter().map(|peer| parse_peer(&peer).unwrap_or(peer));
        let mut peers = Vec::from_iter(given.chain(config.peers.iter().cloned()));
        peers.sort();
        peers.dedup();
        let token_file = var("PPSW_TOKEN_FILE").map(PathBuf::from);
        Self { config, order, peers, credentials: volume.credentials(), token_file, skipped }
    }

    pub(super) fn credential_for_drains(&self) -> PathBuf {
        var("CREDENTIALS").map_or_else(|| self.admin(), PathBuf::from)
    }

    fn admin(&self) -> PathBuf {
        self.credentials.join("admin")
    }

    fn viewer(&self) -> PathBuf {
        self.credentials.join("viewer")
    }

    /// Founds or joins a cluster, unless the node has an identity already.
    pub(super) async fn become_member(&self) -> Result<(), Failure> {
        let data = &self.config.data;
        if !files::exists(&identity::dir(data)) {
            let callers = Callers::default();
            let answers = founding::answer(self.config.control, || self.describe(), &callers)?;
            tokio::select! {
                result = for_owner(data, self.ask_until_member(&callers)) => result?,
                () = answers => return Err("cannot answer the peers any longer".into()),
            }
        }
        let mark = data.join(FOUNDING_MARK);
        if files::exists(&mark) {
            files::remove(&mark)?;
        }
        Ok(())
    }

    fn describe(&self) -> Newcomer {
        let may_found = self.order != Order::Join && self.sign_of_cluster().is_none();
        Newcomer { name: self.config.name.clone(), control: self.config.control, may_found }
    }

    fn sign_of_cluster(&self) -> Option<Sign> {
        let mut credentials = vec![self.credential_for_drains(), self.admin(), self.viewer()];
        if files::exists(&self.config.data.join(FOUNDING_MARK)) {
            credentials.retain(|it| *it != self.admin() && *it != self.viewer());
        }
        let keys = credentials.into_iter().map(|credential| credential.join("key.pem"));
        let mut signs = keys.chain(var("PPSW_FOUND_UNLESS").map(PathBuf::from));
        let sign = signs.find_map(|file| match file.metadata() {
            Ok(metadata) => (metadata.len() > 0).then_some(Sign::File(file)),
            Err(error) => Unexamined::unless_missing(&file, &error).map(Sign::Unknown),
        });
        sign.or_else(|| self.skipped.first().cloned().map(Sign::Unknown))
    }

    async fn ask_until_member(&self, callers: &Callers) -> Result<(), Failure> {
        let limit = join_limit()?;
        let begun = Instant::now();
        let mut last_reason = String::new();
        loop {
            let own = self.describe();
            let mut peers = self.peers.clone();
            if peers.is_empty() {
                peers.extend(self.peer_in_token());
            }
            let answers = survey::ask(&peers, &own, callers).await;
            check_address(&own, &answers)?;

            let (reason, pause) = match decide(&own, self.order, &answers) {
                Step::Found => return self.found(answers.len()).await,
                Step::Join(members) => match self.join(&members).await {
                    Ok(()) => return Ok(()),
                    Err(error) => (format!("cannot join yet: {error}"), JOIN_INTERVAL),
                },
                Step::Wait(reason) => {
                    (reason + &self.why_not_founding(&answers), QUESTION_INTERVAL)
                }
            };
            if self.order == Order::Join && peers.is_empty() && self.token_file.is_none() {
                return Err(reason.into());
            }
            if begun.elapsed() >= limit {
                let seconds = limit.as_secs();
                return Err(
                    format!("not a member after {seconds} s (PPSW_JOIN_LIMIT): {reason}").into()
                );
            }
            if reason != last_reason {
                tracing::info!("{reason}");
                last_reason = reason;
            }
            sleep(pause).await;
        }
    }

    /// Returns a further sentence if the node would not found a cluster even with all answers.
    fn why_not_founding(&self, answers: &[Answer]) -> String {
        let is_joiner = |answer: &Answer| matches!(answer, Answer::Newcomer(it) if !it.may_found);
        match self.sign_of_cluster() {
            None if self.order == Order::Join && answers.iter().all(is_joiner) => {
                let found = var("PPSW_FOUND")
                    .map_or_else(|| "it is unset".to_owned(), |it| format!("it is {it:?}"));
                format!(" For a new cluster, PPSW_FOUND must be `yes` on one node; here {found}.")
            }
            Some(Sign::File(sign)) if self.order != Order::Join => format!(
                " This node founds no cluster, because {} shows that there is one. If that \
                 cluster is gone for good, remove its credentials and tokens.",
                sign.display()
            ),
            Some(Sign::Unknown(unexamined)) if self.order != Order::Join => format!(
                " This node founds no cluster, because it {unexamined}. Give user {} access to \
                 that path, and restart the container.",
                geteuid().as_raw()
            ),
            _ => String::new(),
        }
    }

    async fn found(&self, peers_asked: usize) -> Result<(), Failure> {
        let NodeConfig { data, control, .. } = self.config;
        files::create_marker(&data.join(FOUNDING_MARK))?;
        let credentials = self.credentials.display();
        ppsw_control::init(data, *control, &self.admin(), &self.viewer()).await.map_err(|error| {
            format!("cannot found the cluster: {error}. This user must be able to write to {credentials}")
        })?;
        tracing::info!(
            peers_asked,
            "cluster created; this is node 1. Its credentials are in {credentials}"
        );
        Ok(())
    }

    /// Asks the members in turn, and returns the first failure if none lets the node in.
    async fn join(&self, members: &[SocketAddr]) -> Result<(), Failure> {
        let mut first_failure = None;
        for member in members {
            match self.join_at(&member.to_string()).await {
                Ok(()) => return Ok(()),
                Err(error) => first_failure = first_failure.or(Some(error)),
            }
        }
        Err(first_failure.unwrap_or_else(|| "no member answers".into()))
    }

    async fn join_at(&self, member: &str) -> Result<(), Failure> {
        let token = match &self.token_file {
            Some(file) => token::read_file(file).map_err(|error| {
                format!("expected the output of `ppswctl token create` in PPSW_TOKEN_FILE: {error}")
            })?,
            None => self.create_token(member).await?,
        };
        let NodeConfig { data, control, name, .. } = self.config;
        let applicant = Some(Applicant::Named(name.clone()));
        let node = ppsw_control::join(data, *control, &token, Some(member), applicant).await?;
        tracing::info!("joined the cluster as node {node}");
        Ok(())
    }

    async fn create_token(&self, member: &str) -> Result<String, Failure> {
        let credentials = Credentials::load(&self.admin()).map_err(|error| {
            format!(
                "{error}. Put an administrator's credential there, or set PPSW_TOKEN_FILE to a \
                 file with the output of `ppswctl token create`"
            )
        })?;
        let operator = Operator::connect(member, &credentials).await.map_err(|error| {
            let admin = self.admin();
            format!("{error}. If the cluster's CA was replaced, replace {} too", admin.display())
        })?;
        let token = operator.create_token(TOKEN_LIFETIME).await;
        token.map_err(|status| format!("{member} makes no token: {}", status.message()).into())
    }

    fn peer_in_token(&self) -> Option<String> {
        let token = Token::parse(&token::read_file(self.token_file.as_ref()?).ok()?).ok()?;
        token.peer.map(|peer| peer.to_string())
    }
}

/// The other nodes are told the control address, so only a node that is alone can listen on all.
fn check_address(own: &Newcomer, answers: &[Answer]) -> Result<(), Failure> {
    let address = own.control.ip();
    if address.is_unspecified() && answers.iter().any(|it| !matches!(it, Answer::Silent(_))) {
        return Err(format!(
            "expected the address at which the other nodes reach this one, found {address}; \
             correct or unset PPSW_ADDRESS, or the setting `control`"
        )
        .into());
    }
    Ok(())
}

fn join_limit() -> Result<Duration, Failure> {
    let seconds = match var("PPSW_JOIN_LIMIT") {
        Some(text) => text
            .parse()
            .map_err(|_| format!("PPSW_JOIN_LIMIT must be a number of seconds, not {text}"))?,
        None => JOIN_LIMIT_SECONDS,
    };
    Ok(Duration::from_secs(seconds.into()))
}

/// Decides what the node `own` does after the answers of its peers.
fn decide(own: &Newcomer, order: Order, answers: &[Answer]) -> Step {
    let mut members = Vec::new();
    let mut silences = Vec::new();
    let mut founders = Vec::new();
    for answer in answers {
        match answer {
            Answer::Occupied(address) => members.push(*address),
            Answer::Silent(why) => silences.push(why.as_str()),
            Answer::Newcomer(other) if other.may_found => founders.push(other),
            Answer::Newcomer(_) => {}
        }
    }
    if !members.is_empty() {
        return Step::Join(members);
    }

    let silences = silences.join("; ");
    let founder = founders.into_iter().min().filter(|other| !own.may_found || *other < own);
    Step::Wait(match founder {
        Some(other) if own.may_found || silences.is_empty() => {
            format!("waiting for {} to found the cluster.", other.name)
        }
        None if own.may_found && (silences.is_empty() || order == Order::Force) => {
            return Step::Found;
        }
        None if own.may_found => format!(
            "waiting for all peers to say that there is no cluster: {silences}. Start them, or correct PPSW_PEER. If \
             you are sure that there is none, set PPSW_FOUND=force on this node."
        ),
        _ if answers.is_empty() => "no cluster to join: name other nodes in PPSW_PEER.".to_owned(),
        _ if silences.is_empty() => "no cluster to join: no peer belongs to one.".to_owned(),
        _ => format!("waiting for a peer that belongs to a cluster: {silences}."),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn newcomer(name: &str, may_found: bool) -> Newcomer {
        Newcomer { name: name.to_owned(), control: "192.0.2.1:2590".parse().unwrap(), may_found }
    }

    #[test]
    fn cluster_is_founded_only_if_no_peer_can_have_one() {
        let address = "192.0.2.9:2590".parse().unwrap();
        let member = Answer::Occupied(address);
        let silent = Answer::Silent("c does not answer".to_owned());
        let [earlier, later, joiner] = [("a", true), ("c", true), ("a", false)]
            .map(|(name, may_found)| Answer::Newcomer(newcomer(name, may_found)));
        for (order, answers, founds) in [
            (Order::Found, vec![], true),
            (Order::Found, vec![&joiner, &later], true),
            (Order::Found, vec![&earlier, &later], false),
            (Order::Found, vec![&joiner, &silent], false),
            (Order::Found, vec![&joiner, &member], false),
            (Order::Force, vec![&joiner, &silent], true),
            (Order::Force, vec![&earlier, &silent], false),
            (Order::Force, vec![&silent, &member], false),
            (Order::Join, vec![], false),
            (Order::Join, vec![&joiner], false),
        ] {
            let answers = Vec::from_iter(answers.into_iter().cloned());
            let step = decide(&newcomer("b", order != Order::Join), order, &answers);
            assert_eq!(step == Step::Found, founds, "{order:?} {answers:?}: {step:?}");
            assert_eq!(step == Step::Join(vec![address]), answers.contains(&member));
        }
    }
}
