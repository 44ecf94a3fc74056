//! Decides whether an address in `From` belongs to an authenticated user.

use ppsw_mail::{
    AddrSpec, canonical, canonical_address,
    local_part::unquoted,
    message::{Authors, FromForm, change::is_invitation},
};

use super::{
    connection::{Connection, PassedOn, Transaction},
    context::{Request, Verifier},
};
use crate::{
    accounts::ApplicationPassword,
    language::{definitions::Definitions, list::NamePattern},
    rewrite::Rewriting,
};

/// The table that grants users further addresses.
pub(crate) const SEND_AS: &str = "users/send_as";

/// The reason why an address counts as a user's.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ownership {
    /// It is the user's own, perhaps with a `+` extension.
    Own,
    /// The table `users/send_as` grants it, or it is a sender of an application.
    Granted,
    /// It is an alias that leads to the user.
    Alias,
}

/// An authenticated user, with everything that decides which addresses are theirs.
pub(crate) struct User<'a> {
    definitions: &'a Definitions,
    name: &'a str,
    /// The user's own address, in canonical form.
    address: String,
    /// The name of the ACL of the personality that serves the connection.
    personality: &'a str,
    /// The addresses in `From` that the policy has rewritten.
    rewritten: &'a [Rewriting],
    /// The key with which an application has logged in. Its senders are all that it owns.
    key: Option<&'a ApplicationPassword>,
}

impl<'a> User<'a> {
    /// Returns `None` if the client has not logged in.
    pub(crate) fn of(
        definitions: &'a Definitions,
        connection: &'a Connection,
        transaction: &'a Transaction,
    ) -> Option<Self> {
        let name = connection.authenticated.as_deref()?;
        let personality = definitions.personality(connection.ends());
        let address = if name.contains('@') {
            canonical_address(name).into_owned()
        } else {
            let domain = transaction.user_domain.as_ref().or(personality.domain.as_ref());
            format!("{name}@{}", canonical(domain.unwrap_or(&definitions.options.qualify_domain)))
        };
        Some(Self {
            definitions,
            name,
            address,
            personality: &personality.acl,
            rewritten: &transaction.rewritten_authors,
            key: connection.application_password.as_deref().filter(|it| it.application.is_some()),
        })
    }

    /// Returns the reason why the user may write as `author`, if there is one. An address that the
    /// policy has made from one of theirs is theirs too.
    pub(crate) async fn owns(&self, author: &str, verifier: &dyn Verifier) -> Option<Ownership> {
        let search = Box::pin(self.find_ownership(author, verifier));
        let (ownership, misses) = self.definitions.tables.watch_async(search).await;
        // One reason is enough, whatever other tables might add.
        if ownership.is_none() {
            misses.pass_on();
        }
        ownership
    }

    async fn find_ownership(&self, author: &str, verifier: &dyn Verifier) -> Option<Ownership> {
        let change = self.rewritten.iter().find(|change| change.new.eq_ignore_ascii_case(author));
        if let Some(change) = change
            && let Some(ownership) = self.owns_as_given(&change.old, verifier).await
        {
            return Some(ownership);
        }
        self.owns_as_given(author, verifier).await
    }

    /// Returns what the user passes on, if they say so by naming themselves in `Sender` or
    /// `Resent-From`. `Sender` is enough for a colleague's message only if that is an invitation.
    pub(crate) async fn passes_on(
        &self,
        transaction: &Transaction,
        verifier: &dyn Verifier,
    ) -> Option<PassedOn> {
        let is_user = async |field: &Authors| match field.addresses() {
            [address] if field.form() == FromForm::Valid => {
                self.owns(address, verifier).await.is_some()
            }
            _ => false,
        };
        if is_user(&transaction.agents).await {
            if !self.has_author_at_site(transaction) {
                return Some(PassedOn::Message);
            }
            if transaction.content_checks.as_ref().is_some_and(|it| is_invitation(it.parts())) {
                return Some(PassedOn::Invitation);
            }
        }
        if !is_user(&transaction.resenders).await {
            return None;
        }
        Some(if self.has_author_at_site(transaction) {
            PassedOn::ColleaguesMessage
        } else {
            PassedOn::Message
        })
    }

    /// Whether an author is a colleague, so that the message would pass DMARC.
    fn has_author_at_site(&self, transaction: &Transaction) -> bool {
        let own_addresses =
            transaction.agents.addresses().iter().chain([&self.address, &transaction.sender]);
        let own_domains =
            Vec::from_iter(own_addresses.map(|it| AddrSpec::new(it).canonical_domain()));
        transaction.authors.domains().into_iter().map(canonical).any(|domain| {
            own_domains.iter().any(|own| organisation(own) == organisation(&domain))
                || self.is_site_domain(&domain)
        })
    }

    /// Whether the policy knows a domain, or one of its parents.
    fn is_site_domain(&self, domain: &str) -> bool {
        let parents = domain.match_indices('.').map(|(dot, _)| &domain[dot + 1..]);
        let mut names = [domain].into_iter().chain(parents);
        names.any(|name| self.definitions.knows_domain(name))
    }

    /// Like [`Self::owns`], but without regard to rewriting. The address is tried with and without
    /// its `+` extension.
    async fn owns_as_given(&self, author: &str, verifier: &dyn Verifier) -> Option<Ownership> {
        if let Some(key) = self.key {
            return key.allows(author).then_some(Ownership::Granted);
        }
        let author = canonical_address(author);
        let (local, domain) = AddrSpec::new(&author).parts()?;
        let local = unquoted(local);
        let author = format!("{local}@{domain}");
        let base = local.split_once('+').map(|(base, _)| format!("{base}@{domain}"));
        let forms: &[&str] = match &base {
            Some(base) => &[author.as_str(), base.as_str()],
            None => &[author.as_str()],
        };

        if forms.iter().any(|form| form.to_lowercase() == self.address.to_lowercase()) {
            return Some(Ownership::Own);
        }
        if forms.iter().any(|form| self.is_granted(form)) && verifier.may_use(self.name, SEND_AS) {
            return Some(Ownership::Granted);
        }
        for &address in forms {
            let request = Request {
                address,
                is_sender: true,
                sender: "",
                user: "",
                personality: self.personality,
            };
            if verifier.leads_to(&request, &self.address).await {
                return Some(Ownership::Alias);
            }
        }

        // Only the routers know the suffixes of this site.
        let owner = verifier.owner_of(&author)?;
        if owner.address().eq_ignore_ascii_case(&self.address) {
            Some(Ownership::Own)
        } else {
            None
        }
    }

    /// Whether the user's line in the table has the address, `@DOMAIN`, or a pattern for it.
    fn is_granted(&self, author: &str) -> bool {
        let Some(line) = self.definitions.tables.get(SEND_AS, self.name) else { return false };
        let Some((local, domain)) = AddrSpec::new(author).parts() else { return false };
        for item in line.split([',', ' ', '\t']) {
            let Some((local_pattern, domain_pattern)) = AddrSpec::new(item).parts() else {
                continue;
            };
            if (local_pattern.is_empty()
                || NamePattern::new(local_pattern).matches(&local.to_lowercase()))
                && NamePattern::new(domain_pattern).matches_domain(domain)
            {
                return true;
            }
        }
        false
    }
}

/// Returns the organizational domain, which DMARC compares for relaxed alignment.
fn organisation(domain: &str) -> &str {
    psl::domain_str(domain).unwrap_or(domain)
}
