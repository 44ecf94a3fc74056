//! Describes a set of mail by what it has in common. Pure.

/// Indexes of the parts of a pattern.
pub(super) const HOST: usize = 0;
pub(super) const DOMAIN: usize = 1;
pub(super) const RECIPIENT: usize = 2;
pub(super) const SENDER: usize = 3;
pub(super) const PARTS: usize = 4;

/// A set of parts, with one bit for each.
pub(super) type PartMask = u8;

pub(super) const fn bit(part: usize) -> PartMask {
    1 << part
}

/// A part that is `None` matches anything. The pattern of a transaction has the parts that all its recipients share.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct MailPattern<S = Box<str>> {
    /// The mail is for our own domains. No pattern matches both kinds.
    pub(super) is_own: bool,
    pub(super) parts: [Option<S>; PARTS],
}

impl<S: AsRef<str>> MailPattern<S> {
    pub(super) fn part(&self, part: usize) -> Option<&str> {
        self.parts[part].as_ref().map(AsRef::as_ref)
    }

    fn mask_of(is_in: impl Fn(usize) -> bool) -> PartMask {
        (0..PARTS).filter(|part| is_in(*part)).map(bit).sum()
    }

    pub(super) fn mask(&self) -> PartMask {
        Self::mask_of(|part| self.parts[part].is_some())
    }

    /// Returns the parts that both have, and that are equal. `None` if they are different kinds of mail.
    pub(super) fn shared_parts(&self, other: &MailPattern<impl AsRef<str>>) -> Option<PartMask> {
        let is_same = |part| {
            self.part(part).zip(other.part(part)).is_some_and(|(a, b)| a.eq_ignore_ascii_case(b))
        };
        (self.is_own == other.is_own).then(|| Self::mask_of(is_same))
    }

    pub(super) fn matches(&self, mail: &MailPattern<impl AsRef<str>>) -> bool {
        self.shared_parts(mail) == Some(self.mask())
    }

    /// Returns a pattern with only these parts.
    pub(super) fn with_only(&self, mask: PartMask) -> MailPattern {
        let kept = |part| self.part(part).filter(|_| mask & bit(part) != 0);
        let parts = std::array::from_fn(|part| kept(part).map(|it| it.to_ascii_lowercase().into()));
        MailPattern { is_own: self.is_own, parts }
    }

    pub(super) fn to_owned_pattern(&self) -> MailPattern {
        self.with_only(PartMask::MAX)
    }
}

impl MailPattern {
    /// Names this mail of a queue for other nodes. Nodes of release 0.3.0 have no such queue, and ignore it.
    pub(super) fn encode(&self, queue: &str) -> String {
        let part =
            |part: &Option<Box<str>>| part.as_ref().map_or(String::new(), |it| format!("={it}"));
        format!("{queue}\t{}\t{}", self.is_own, self.parts.each_ref().map(part).join("\t"))
    }

    /// Returns the queue and the pattern in a name from [`Self::encode`].
    pub(super) fn decode(name: &str) -> Option<(&str, Self)> {
        let mut words = name.splitn(2 + PARTS, '\t');
        let queue = words.next()?;
        let is_own = words.next()?.parse().ok()?;
        let parts = std::array::from_fn(|_| Some(words.next()?.strip_prefix('=')?.into()));
        Some((queue, Self { is_own, parts }))
    }

    /// Names this mail of a queue for operators, such as "google (mail to ben@gmail.com)".
    pub(super) fn describe(&self, queue: &str) -> String {
        let from = self.part(SENDER).map(|sender| format!(" from <{sender}>"));
        let host = self.part(HOST).filter(|host| !queue.starts_with(host));
        let to = self
            .part(RECIPIENT)
            .or_else(|| self.part(DOMAIN))
            .or(host)
            .map(|to| format!(" to {to}"));
        match (from, to) {
            (None, None) => queue.to_owned(),
            (from, to) => {
                format!("{queue} (mail{}{})", from.unwrap_or_default(), to.unwrap_or_default())
            }
        }
    }
}
