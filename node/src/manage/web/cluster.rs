//! The cluster as the pages see it.

use std::{net::IpAddr, sync::Arc, time::Duration};

use async_trait::async_trait;
use bytes::Bytes;
use ppsw_control::{
    Plane,
    state::canonical_user,
    versions::{BlobHash, Expected, NewContent, NewContents, VersionError},
};
use ppsw_lists::List;
use ppsw_manage::{Cluster, Decision, Held, NewFile, SignInError, WriteError};
use ppsw_policy::{
    Configuration,
    dns::Dns,
    route::{self, MessageContext, Verified},
};
use ppsw_proto::control as pb;
use tokio::{
    sync::watch,
    time::{sleep, timeout},
};
use zeroize::Zeroizing;

use crate::{
    lists::Lists,
    smtp::{FrontEnd, Login, check_password},
};

/// Delay after a wrong password, which slows down guessing.
const FAILURE_DELAY: Duration = Duration::from_secs(2);

/// Time to find out whether an address exists. Somebody waits for the page.
const ROUTE_TIME: Duration = Duration::from_secs(3);

/// The author of a change, in the cluster's audit trail.
const MANAGER: &str = "manager";

/// Held messages of a list that a page shows.
const HELD_MAX: usize = 100;

/// Bytes of each: the header, and enough of the text to decide.
const HELD_BYTES_MAX: usize = 64 << 10;

/// Longest name in these records.
const NAME_BYTES_MAX: usize = 200;

pub(super) struct Node {
    pub(super) plane: Plane,
    pub(super) front: Arc<FrontEnd>,
    pub(super) configuration: watch::Receiver<Arc<Configuration>>,
    pub(super) dns: Arc<dyn Dns>,
    pub(super) lists: Lists,
    /// See [`super::user_domains`].
    pub(super) user_domains: Vec<String>,
}

impl Node {
    /// Whether a file still has the content that a change expects.
    async fn is_unchanged(&self, path: &str, before: Expected) -> bool {
        let now = self.plane.file(path).await.ok().flatten().map(|file| file.hash);
        match before {
            Expected::Anything => true,
            Expected::Nothing => now.is_none(),
            Expected::Content(hash) => now == Some(hash),
        }
    }
}

fn refused(error: VersionError) -> WriteError {
    match error {
        VersionError::Refused { lines, .. } => WriteError::Refused(lines),
        error => WriteError::Unable(error.to_string()),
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
            let text = "An administrator must push the tables first: ppswctl tables push";
            return Err(text.to_owned());
        }
        let file = self.plane.file(path).await.map_err(|error| error.to_string())?;
        Ok(file.map(|file| file.content))
    }

    async fn write(&self, new: Vec<NewFile>, by: &str, reason: &str) -> Result<(), WriteError> {
        let file = |file: NewFile| NewContent {
            expected: file
                .before
                .map_or(Expected::Nothing, |content| Expected::Content(BlobHash::of(&content))),
            path: file.path,
            content: Some(file.after),
        };
        let files: Vec<NewContent> = new.into_iter().map(file).collect();
        let expected: Vec<_> =
            files.iter().map(|file| (file.path.clone(), file.expected)).collect();
        let mut by = format!("{MANAGER} {by}");
        by.truncate(by.floor_char_boundary(NAME_BYTES_MAX));
        let new = NewContents {
            files,
            by,
            author: String::new(),
            reason: reason.to_owned(),
            source: pb::Source::Edit,
            // The pages ask the manager before they remove much.
            force: true,
        };
        let Err(error) = self.plane.change(new).await else { return Ok(()) };
        for (path, before) in expected {
            if !self.is_unchanged(&path, before).await {
                return Err(WriteError::Changed);
            }
        }
        Err(refused(error))
    }

    async fn check_password(
        &self,
        client: IpAddr,
        user: &str,
        password: Zeroizing<String>,
    ) -> Result<(), SignInError> {
        let password = Zeroizing::new(password.as_bytes().to_vec());
        let login = check_password(&self.front, client, user.to_owned(), password).await;
        super::count("manage", login);
        match login {
            Login::Right => Ok(()),
            Login::Blocked => Err(SignInError::Blocked),
            Login::Wrong => {
                sleep(FAILURE_DELAY).await;
                Err(SignInError::Wrong)
            }
        }
    }

    fn is_locked(&self, user: &str) -> bool {
        (self.front.is_locked)(&canonical_user(user))
    }

    async fn fault(&self, address: &str) -> Option<String> {
        let configuration = self.configuration();
        let context = MessageContext::default();
        let verified = route::verify(configuration.routes(), &*self.dns, &context, address);
        match timeout(ROUTE_TIME, verified).await {
            Ok(Verified::No(why)) => Some(why),
            _ => None,
        }
    }

    fn fetched_from(&self, domain: &str) -> Option<String> {
        let domains = &self.plane.state().https_domains;
        domains.get(domain).map(|domain| domain.url.clone())
    }

    async fn held(&self, list: &List<'_>) -> Vec<Held> {
        let mut items = Vec::new();
        for recipient in [list.other("outgoing"), list.other("confirm+*")] {
            items.extend(self.plane.held(recipient, HELD_MAX).await);
        }
        let mut all = Vec::new();
        for item in items.into_iter().take(HELD_MAX) {
            let content = self.plane.read_message(item.id.clone(), HELD_BYTES_MAX).await;
            all.push(Held {
                id: item.id,
                received_ms: item.received_ms,
                reason: item.reason,
                content: content.unwrap_or_default(),
            });
        }
        all
    }

    async fn decide(
        &self,
        list: &List<'_>,
        id: &str,
        decision: Decision,
        by: &str,
    ) -> Result<bool, String> {
        let Ok(id) = id.parse() else { return Ok(false) };
        self.lists.decide(list, id, decision, by, "").await
    }

    fn now_ms(&self) -> u64 {
        self.front.clock.now().0
    }
}
