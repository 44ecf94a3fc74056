//! Admits the members of the help desk, and logs what they do.

use ppsw_proto::control::UserLock;

use crate::{error::PageError, pages::Visitor, services::Actor, session::User, site::Site};

/// The suffix that marks a name as that of a help desk member. It cannot be confused with the name
/// of an operator, which never contains a space.
const TITLE_SUFFIX: &str = " (help desk)";

/// Whether it was a member of the help desk who locked the user.
pub(super) fn is_help_desk_lock(lock: &UserLock) -> bool {
    lock.by.ends_with(TITLE_SUFFIX)
}

/// A member of the help desk on one of its pages.
pub(super) struct Member<'a> {
    pub(super) site: &'a Site,
    pub(super) user: &'a User,
}

impl<'a> Member<'a> {
    /// Admits a user who belongs to the help desk.
    pub(super) fn admit(site: &'a Site, user: &'a User) -> Result<Self, PageError> {
        if !site.cluster.configuration().is_help_desk(&user.name) {
            return Err(PageError::Refused("This page is only for the help desk.".to_owned()));
        }
        Ok(Self { site, user })
    }

    /// Admits a member of the help desk or an operator of the console. Both may search for mail.
    pub(super) fn admit_including_operators(
        site: &'a Site,
        user: &'a User,
    ) -> Result<Self, PageError> {
        if site.cluster.configuration().may_use_console(&user.name) {
            return Ok(Self { site, user });
        }
        Self::admit(site, user)
    }

    /// Returns the name under which actions are recorded, such as `anna (help desk)`.
    pub(super) fn title(&self) -> String {
        format!("{}{TITLE_SUFFIX}", self.user.name)
    }

    /// Writes to the audit trail. `text` continues a sentence that begins with the user's name.
    pub(super) fn log(&self, text: &str) {
        let name = &self.user.name;
        let is_help_desk = self.site.cluster.configuration().is_help_desk(name);
        let actor = if is_help_desk { Actor::HelpDesk(name) } else { Actor::Operator(name) };
        self.site.cluster.audit(actor, text);
    }

    /// Logs an action with its result, and passes the result on. Failures are logged too, because
    /// the action may still have taken effect.
    pub(super) fn logged<T>(
        &self,
        action: &str,
        result: Result<T, PageError>,
    ) -> Result<T, PageError> {
        match &result {
            Ok(_) => self.log(&format!("asked to {action}: done")),
            Err(error) => self.log(&format!("asked to {action}: {error}")),
        }
        result
    }

    pub(super) fn visitor(&self) -> Visitor {
        Visitor::new(self.site, self.user)
    }
}
