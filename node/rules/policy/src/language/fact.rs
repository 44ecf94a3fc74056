//! The facts of a session that conditions and placeholders read.
//!
//! Each fact is declared here once, with the stages that know it and with who chooses it. The stage
//! check, the open-relay check and the replay of logs all rely on these declarations.

use std::ops::RangeInclusive;

use super::stage::Stage;

/// The party that decides the value of a fact.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Chooser {
    /// The site assigns or verifies it, so it can make a client trusted.
    Site,
    /// Any client can choose it, or bring it about.
    Anybody,
    /// Any client can choose it, but only within a domain that is the client's own.
    DomainOwner,
}

/// Defines [`Fact`] from a table. Each row has the variant, its noun for diagnostics, the range of
/// stages in which it is known, and its [`Chooser`].
macro_rules! facts {
    ($($(#[$doc:meta])* $fact:ident $noun:literal $first:ident..=$last:ident $chooser:ident;)*) => {
        /// Something that rules can know about a session.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
        pub(crate) enum Fact { $($(#[$doc])* $fact),* }

        impl Fact {
            const ALL: &[Self] = &[$(Self::$fact),*];

            /// Names the fact for a person.
            pub(crate) const fn noun(self) -> &'static str {
                match self { $(Self::$fact => $noun),* }
            }

            /// The stages in which the fact is known.
            pub(crate) const fn stages(self) -> RangeInclusive<Stage> {
                match self { $(Self::$fact => Stage::$first..=Stage::$last),* }
            }

            pub(crate) const fn chooser(self) -> Chooser {
                match self { $(Self::$fact => Chooser::$chooser),* }
            }
        }
    };
}

facts! {
    /// The IP address of the client.
    Client "a client" Connect..=NotQuit Site;
    /// The verified name of the client.
    ClientName "the client's name" Connect..=NotQuit DomainOwner;
    /// The PTR records of the client, and whether they lead back to it.
    ReverseDns "the client's name" Connect..=NotQuit Anybody;
    /// The address, service and personality that the client has connected to.
    Server "a server" Connect..=NotQuit Site;
    Tls "a connection" Connect..=NotQuit Anybody;
    /// The verified certificate of the client.
    Certificate "a connection" Connect..=NotQuit Site;
    Helo "a HELO name" Helo..=NotQuit Anybody;
    User "a login" Helo..=NotQuit Site;
    Sender "a sender" Mail..=Data Anybody;
    /// The size of the message, which is announced together with the sender.
    Size "a sender" Mail..=Data Anybody;
    Recipient "a recipient" Rcpt..=Rcpt Anybody;
    /// The number of recipients that have been accepted.
    RecipientCount "a recipient" Rcpt..=NotQuit Anybody;
    /// The header and the body, and what filters make of them.
    Content "a message" Data..=Data Anybody;
    /// The personal settings of the recipients.
    Settings "the settings of the recipients" Data..=Data Anybody;
    /// The answers of DNS lists.
    DnsList "a client" Connect..=NotQuit Site;
    /// Rates, greylisting, reputation and load. A client changes them by sending mail, or by waiting.
    History "a client" Connect..=NotQuit Anybody;
    /// The finding of an earlier condition: its reason, or the DNS list that matched.
    Finding "an earlier condition" Connect..=NotQuit Anybody;
}

impl Fact {
    /// Whether a stranger has a say in the fact.
    pub(crate) fn is_chosen(self) -> bool {
        self.chooser() != Chooser::Site
    }

    pub(crate) fn is_known_in(self, stage: Stage) -> bool {
        self.stages().contains(&stage)
    }
}

/// A set of facts, with one bit for each.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct FactSet(u32);

impl FactSet {
    pub(crate) fn of(facts: &[Fact]) -> Self {
        facts.iter().copied().collect()
    }

    pub(crate) const fn union(self, other: Self) -> Self {
        Self(self.0 | other.0)
    }

    pub(crate) const fn has(self, fact: Fact) -> bool {
        self.0 & (1 << fact as u32) != 0
    }

    pub(crate) const fn is_empty(self) -> bool {
        self.0 == 0
    }

    pub(crate) fn iter(self) -> impl Iterator<Item = Fact> {
        Fact::ALL.iter().copied().filter(move |fact| self.has(*fact))
    }

    /// Returns the facts that a stranger chooses, and that this stage knows.
    pub(crate) fn chosen_in(self, stage: Stage) -> Self {
        let known = self.iter().filter(|fact| fact.is_known_in(stage));
        known.filter(|fact| fact.is_chosen()).collect()
    }
}

impl FromIterator<Fact> for FactSet {
    fn from_iter<I: IntoIterator<Item = Fact>>(facts: I) -> Self {
        Self(facts.into_iter().fold(0, |bits, fact| bits | (1 << fact as u32)))
    }
}
