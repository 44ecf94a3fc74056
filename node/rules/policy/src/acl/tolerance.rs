//! The allowances that the server makes for the site's own clients, which often have no queue.

/// An allowance that `control="strict"` can withdraw.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Tolerance {
    /// `MAIL` needs no greeting.
    Helo,
    /// A line may end with a bare CR or LF.
    LineEnds,
    /// The client need not wait for replies.
    Sync,
    /// While the DNS does not answer, an address passes verification, and the client needs no name.
    Dns,
    /// Mail that is not accepted does not count for a rate.
    Rates,
}

impl Tolerance {
    pub(crate) const WORDS: [(&str, Self); 5] = [
        ("helo", Self::Helo),
        ("line-ends", Self::LineEnds),
        ("sync", Self::Sync),
        ("dns", Self::Dns),
        ("rates", Self::Rates),
    ];
}

/// The allowances that rules have withdrawn from a connection.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Strictness([bool; Tolerance::WORDS.len()]);

impl Strictness {
    pub(crate) fn withdraw(&mut self, tolerance: Tolerance) {
        self.0[tolerance as usize] = true;
    }

    pub(crate) fn allows(self, tolerance: Tolerance) -> bool {
        !self.0[tolerance as usize]
    }
}
