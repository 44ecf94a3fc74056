//! Implements [`Cluster`], through which the web pages read and change the state of the cluster.

use std::{collections::BTreeMap, net::IpAddr, sync::Arc, time::Duration};

use async_trait::async_trait;
use bytes::Bytes;
use ppsw_control::{
    Compiled, Plane,
    versions::{NewLines, Stamp, VersionError},
};
use ppsw_deliver::reports::own_mail::OwnMail;
use ppsw_list_rules::{List, holder_in};
use ppsw_list_server::{Asked, Lists, held_recipients};
use ppsw_mail::canonical_user;
use ppsw_policy::{
    Configuration,
    dns::Dns,
    route::{self, MessageContext, Verified},
};
use ppsw_proto::control as pb;
use ppsw_smtp::{FrontEnd, Login, check_password};
use ppsw_web::{Cluster, Decision, Held, Operation, SignInError, Waiting, WriteError};
use tokio::{
    sync::watch,
    time::{sleep, timeout},
};
use zeroize::Zeroizing;

/// Delay after a wrong password, which slows down guessing.
const FAILURE_DELAY: Duration = Duration::from_secs(2);

/// The time limit for verifying an address. It is short because a user is waiting for the page.
const ROUTE_TIMEOUT: Duration = Duration::from_secs(3);

/// Precedes the name of a change's author in the cluster's audit trail.
const AUTHOR_PREFIX: &str = "manager";

/// The limit on the number of held messages in one query of the queue.
const HELD_MAX: usize = 10_000;

/// The time limit for counting held messages. The start page is useful without their number.
const COUNT_TIMEOUT: Duration = Duration::from_secs(2);

/// The longest author name in the audit trail.
const AUTHOR_BYTES_MAX: usize = 200;

/// The parts of this node that the web pages use.
pub(super) struct Node {
    pub(super) plane: Plane,
    pub(super) front: Arc<FrontEnd>,
    pub(super) configuration: watch::Receiver<Arc<Configuration>>,
    /// Extracts the policy from a compiled version, which is opaque to the control plane.
    pub(super) configuration_of: fn(&dyn Compiled) -> Option<Arc<Configuration>>,
    pub(super) dns: Arc<dyn Dns>,
    pub(super) lists: Lists,
    pub(super) own_mail: OwnMail,
    /// See [`super::user_domains`].
    pub(super) user_domains: Vec<String>,
}

fn to_write_error(error: VersionError) -> WriteError {
    match error {
        VersionError::Changed(_) => WriteError::Changed,
        VersionError::Refused { lines, .. } => WriteError::Refused(lines),
        error => WriteError::Unable(error.to_string()),
    }
}

/// Describes a held message without `list_prefix`, the list's address at the start of the reason.
fn held_message(item: pb::QueueItem, list_prefix: &str) -> Held {
    Held {
        reason: item.reason.strip_prefix(list_prefix).unwrap_or(&item.reason).to_owned(),
        id: item.id,
        received_ms: item.received_ms,
        sender: item.sender,
        size: item.size,
    }
}

#[async_trait]
impl Cluster for Node {
    fn configuration(&self) -> Arc<Configuration> {
        self.configuration.borrow().clone()
    }

    fn user_domains(&self) -> Vec<String> {
        super::user_domains(&self.user_domains, &self.configuration.borrow())
    }

    async fn read(&self, path: &str) -> Result<Option<Bytes>, String> {
        if !self.plane.versions().any() {
            let text = "An administrator must push the tables first: ppswctl policy push";
            return Err(text.to_owned());
        }
        let file = self.plane.file(path).await.map_err(|error| error.to_string())?;
        Ok(file.map(|file| file.content))
    }

    fn stamp(&self) -> Stamp {
        self.plane.stamp()
    }

    async fn write(&self, new: NewLines) -> Result<(), WriteError> {
        let mut by = format!("{AUTHOR_PREFIX} {}", new.by);
        by.truncate(by.floor_char_boundary(AUTHOR_BYTES_MAX));
        self.plane.edit(NewLines { by, ..new }).await.map_err(to_write_error)
    }

    async fn change_people(
        &self,
        by: &str,
        reason: &str,
        operation: Operation,
    ) -> Result<(), WriteError> {
        let configuration_of = self.configuration_of;
        let changed = self.plane.change_people(by, reason, move |compiled, moment| {
            let configuration = configuration_of(compiled).ok_or("this node has no policy yet")?;
            operation(&configuration, moment)
        });
        changed.await.map_err(to_write_error)
    }

    fn has_login_ended(&self, user: &str, login: &str, revision: u64) -> bool {
        self.plane.has_login_ended(user, login, revision)
    }

    async fn end_login(&self, user: &str, login: &str) -> Result<(), WriteError> {
        let ended = self.plane.end_login(user.to_owned(), login.to_owned()).await;
        ended.map_err(|error| WriteError::Unable(error.to_string()))
    }

    async fn check_password(
        &self,
        client: IpAddr,
        user: &str,
        password: Zeroizing<String>,
    ) -> Result<(), SignInError> {
        let password = Zeroizing::new(password.as_bytes().to_vec());
        let login = check_password(&self.front, "manage", client, user.to_owned(), password).await;
        super::count_login("manage", login);
        match login {
            Login::Right => Ok(()),
            Login::Blocked => Err(SignInError::Blocked),
            Login::Unavailable => Err(SignInError::Unavailable),
            Login::Wrong => {
                sleep(FAILURE_DELAY).await;
                Err(SignInError::Wrong)
            }
        }
    }

    async fn check_dns(&self, domain: &str) -> Option<Vec<pb::DnsFinding>> {
        self.plane.check_dns(domain).await.ok()
    }

    fn reports(&self, domain: &str) -> Vec<pb::ReportedSource> {
        /// The most sources of each kind that the page names. `ppswctl dns reports` shows more.
        const SOURCES_MAX: usize = 100;
        ppsw_soft_state::received::condense(self.plane.reports(domain), SOURCES_MAX)
    }

    fn is_locked(&self, user: &str) -> bool {
        (self.front.is_locked)(&canonical_user(user))
    }

    /// Returns why an address is undeliverable, or `None` if routing does not reject it in time.
    async fn fault(&self, address: &str) -> Option<String> {
        let configuration = self.configuration();
        let context = MessageContext::default();
        let verified = route::verify(configuration.routes(), &*self.dns, &context, address);
        match timeout(ROUTE_TIMEOUT, verified).await {
            Ok(Verified::No(why)) => Some(why),
            _ => None,
        }
    }

    fn fetched_from(&self, domain: &str) -> Option<String> {
        let domains = &self.plane.state().https_domains;
        domains.get(domain).map(|domain| domain.url.clone())
    }

    /// Lists the messages that a mailing list holds for moderation.
    async fn held(&self, list: &List<'_>) -> Waiting {
        // A partition may lose its leader, or get one, while the queue is listed.
        let was_complete = self.plane.are_all_partitions_led().await;
        let mut items = Vec::new();
        for recipient in held_recipients(list) {
            items.extend(self.plane.held(recipient, HELD_MAX).await);
        }
        let has_more = items.len() >= HELD_MAX;
        // During a handover, two nodes can list the same message.
        items.sort_by(|one, other| one.id.cmp(&other.id));
        items.dedup_by(|one, other| one.id == other.id);

        let list_prefix = format!("{}: ", list.address());
        let is_complete = was_complete && self.plane.are_all_partitions_led().await;
        let messages = items.into_iter().map(|item| held_message(item, &list_prefix)).collect();
        Waiting { messages, is_complete, has_more }
    }

    /// Counts the held messages of each mailing list in a domain, by the name of the list.
    async fn held_counts(&self, domain: &str) -> BTreeMap<String, usize> {
        let items = timeout(COUNT_TIMEOUT, self.plane.held(format!("*@{domain}"), HELD_MAX)).await;
        let mut counts = BTreeMap::new();
        for item in items.unwrap_or_default() {
            if let Some((list, _)) = holder_in(&item.reason)
                && list.domain == domain
            {
                *counts.entry(list.name.to_owned()).or_default() += 1;
            }
        }
        counts
    }

    async fn held_content(&self, id: &str, bytes_max: usize) -> Option<Vec<u8>> {
        self.plane.read_message(id.to_owned(), bytes_max).await
    }

    async fn decide(
        &self,
        list: &List<'_>,
        id: &str,
        decision: Decision,
        by: &str,
        reason: &str,
    ) -> Result<bool, String> {
        let Ok(id) = id.parse() else { return Ok(false) };
        self.lists.decide(list, id, decision, by, reason).await
    }

    async fn ask_to_subscribe(&self, list: &List<'_>, address: &str) -> Result<(), String> {
        match self.lists.ask_to_subscribe(list, address).await? {
            // The page must not reveal that the confirmation mail was withheld.
            Asked::Sent | Asked::Withheld => Ok(()),
            Asked::InvalidAddress => Err(format!(
                "{address} cannot confirm by mail. Ask {} to add it.",
                list.other("owner")
            )),
        }
    }

    fn now_ms(&self) -> u64 {
        self.front.clock.now().0
    }
}
