//! Tracks authenticated sessions, so that they can be ended when their user is locked, or when
//! their password is changed or revoked.

use std::{
    collections::HashMap,
    sync::{Arc, Mutex},
};

use ppsw_base::MutexExt as _;
use ppsw_policy::accounts::ApplicationPassword;
use tokio_util::sync::CancellationToken;

use super::FrontEnd;

/// The open logins of a node.
#[derive(Default)]
pub(crate) struct Logins(Mutex<OpenLogins>);

#[derive(Default)]
struct OpenLogins {
    /// Number of the last login.
    last_number: u64,
    /// The account of each open login, by the login's number.
    accounts: HashMap<u64, Account>,
}

struct Account {
    user: String,
    /// Identifies the person who had the user name at the time of the login. See
    /// [`ppsw_policy::Configuration::holder_mark`].
    holder: String,
    proof: Proof,
    /// Cancelling this token ends the session.
    revoked: CancellationToken,
}

/// The means by which a user has logged in.
pub(crate) enum Proof {
    /// Another machine has checked the user.
    Elsewhere,
    /// The password with this hash in `users/passwd`.
    Password(String),
    /// A separate password that was issued for one application.
    Application(Arc<ApplicationPassword>),
}

impl From<Option<String>> for Proof {
    fn from(hash: Option<String>) -> Self {
        hash.map_or(Self::Elsewhere, Self::Password)
    }
}

/// The login of one session. Dropping it logs out.
pub(crate) struct Login {
    front: Arc<FrontEnd>,
    number: u64,
    /// When the application password expires.
    expiry_ms: Option<u64>,
}

impl Login {
    /// Begins a login. The token is cancelled when the session has to end.
    pub(crate) fn new(
        front: &Arc<FrontEnd>,
        user: String,
        proof: Proof,
    ) -> (Self, CancellationToken) {
        let revoked = CancellationToken::new();
        let expiry_ms = match &proof {
            Proof::Application(password) => password.validity.expiry.map(|expiry| expiry.at_ms),
            Proof::Elsewhere | Proof::Password(_) => None,
        };
        let holder = front.rules.current().holder_mark(&user);
        let account = Account { user, holder, proof, revoked: revoked.clone() };

        let mut open = front.activity.logins.0.locked();
        open.last_number += 1;
        let number = open.last_number;
        let entry = open.accounts.entry(number).insert_entry(account);
        // The user may have been locked, or the password changed, during the authentication.
        front.end_if_revoked(entry.get());
        (Self { front: Arc::clone(front), number, expiry_ms }, revoked)
    }

    /// Whether the password has expired. Sessions have to poll this, because nothing cancels their
    /// token at the moment of the expiry.
    pub(crate) fn has_expired(&self) -> bool {
        self.expiry_ms.is_some_and(|at| at <= self.front.clock.now().0)
    }
}

impl Drop for Login {
    fn drop(&mut self) {
        self.front.activity.logins.0.locked().accounts.remove(&self.number);
    }
}

impl std::fmt::Debug for Logins {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Logins").finish_non_exhaustive()
    }
}

impl FrontEnd {
    /// Ends the sessions of users that are locked, or whose password differs from the one that was
    /// used. Call it after each change of locks and passwords.
    pub fn end_revoked(&self) {
        let open = self.activity.logins.0.locked();
        for account in open.accounts.values() {
            self.end_if_revoked(account);
        }
    }

    /// Ends a session if its password is no longer valid, its user has left (is *shut out*) or is
    /// locked, or its user name has passed to another person.
    fn end_if_revoked(&self, account: &Account) {
        let policy = self.rules.current();
        let is_proof_valid = match &account.proof {
            Proof::Elsewhere => !policy.is_shut_out(&account.user),
            Proof::Password(hash) => policy.password_hash(&account.user) == Some(hash.as_str()),
            Proof::Application(password) => {
                !password.validity.has_expired(self.clock.now().0)
                    && policy.is_valid_password(&account.user, password)
            }
        };
        let is_same_person = policy.holder_mark(&account.user) == account.holder;
        if !is_proof_valid || !is_same_person || (self.is_locked)(&account.user) {
            account.revoked.cancel();
        }
    }
}
