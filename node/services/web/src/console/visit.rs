//! Admits operators to the console, and logs what they do.

use std::fmt::Display;

use ppsw_base::levels::{MEMBERS_LEVEL, NO_USER_LEVEL};
use ppsw_control::Operator;
use ppsw_interface::parts::HookError;

use crate::{
    error::PageError,
    pages::{Visitor, console::Frame},
    services::Actor,
    session::User,
    site::Site,
};

/// An operator on a page of the console. The commands of the cluster can only be reached through
/// this.
#[derive(Clone)]
pub(super) struct Console {
    pub(super) site: Site,
    user: User,
    pub(super) operator: Operator,
}

impl Console {
    /// Admits a user who is listed in `users/console`.
    pub(super) fn admit(site: Site, user: User) -> Result<Self, PageError> {
        if !site.cluster.configuration().may_use_console(&user.name) {
            let text = "The console is only for the operators whom an administrator has listed in users/console.";
            return Err(PageError::Refused(text.to_owned()));
        }
        // Other operators act under the names of their credentials. Those cannot contain a space,
        // so this name cannot be mistaken for one.
        let operator = site.cluster.operator(format!("{} (console)", user.name));
        Ok(Self { operator: operator.ok_or(PageError::NoPage)?, site, user })
    }

    /// Records an action of this operator and its result in the audit trail.
    pub(super) fn log(&self, action: &str, result: impl Display) {
        self.site
            .cluster
            .audit(Actor::Operator(&self.user.name), &format!("asked to {action}: {result}"));
    }

    /// Runs an action in a task, so that it is completed and logged even if the browser leaves.
    pub(super) async fn run<Action>(
        &self,
        description: String,
        action: impl FnOnce(Operator) -> Action,
    ) -> Result<(), HookError>
    where
        Action: Future<Output = Result<(), HookError>> + Send + 'static,
    {
        let running = action(self.operator.clone());
        let console = self.clone();
        let task = tokio::spawn(async move {
            let result = running.await;
            match &result {
                Ok(()) => console.log(&description, "done"),
                Err(error) => console.log(&description, error),
            }
            result
        });
        task.await.map_err(|_| HookError::Unavailable("this node is stopping".to_owned()))?
    }

    /// Collects the facts that every page of the console needs.
    pub(super) fn frame(&self) -> Frame {
        Frame {
            visitor: Visitor::new(&self.site, &self.user),
            members: self.operator.members(),
            can_select_no_user: self.operator.has_level(NO_USER_LEVEL),
            can_select_final_domain: self.operator.has_level(MEMBERS_LEVEL),
            now_ms: self.site.cluster.now_ms(),
        }
    }
}
