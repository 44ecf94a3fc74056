//! Describes a set of mail by what it has in common.
//!
//! A pattern has up to four *parts*: the host, the recipient's domain, the recipient and the
//! sender. The fewer it has, the more mail it matches. Throttles use patterns to say which mail
//! they slow.

/// Indexes of the parts of a pattern.
pub(super) const HOST: usize = 0;
pub(super) const DOMAIN: usize = 1;
pub(super) const RECIPIENT: usize = 2;
pub(super) const SENDER: usize = 3;
pub(super) const PARTS: usize = 4;

/// A set of parts, with one bit for each.
pub(super) type PartMask = u8;

pub(super) const fn mask_of_part(part: usize) -> PartMask {
    1 << part
}

/// A part that is `None` matches anything. The pattern of a transaction has the parts that all its
/// recipients share.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct MailPattern<S = Box<str>> {
    /// The mail is for our own domains. No pattern matches both such mail and outside mail.
    pub(super) is_own: bool,
    pub(super) parts: [Option<S>; PARTS],
}

/// The pattern of a waiting transaction, in one allocation: a node may have a million of these.
#[derive(Debug)]
pub(super) struct PackedPattern {
    pub(super) is_own: bool,
    /// All parts, one after another.
    text: Box<str>,
    lengths: [u16; PARTS],
    present: PartMask,
}

impl PackedPattern {
    pub(super) fn new(pattern: &MailPattern<&str>) -> Self {
        let mut values = [""; PARTS];
        let mut lengths = [0; PARTS];
        let mut present = 0;
        for part in 0..PARTS {
            // Addresses and host names are far shorter than this limit.
            if let Some(value) = pattern.part(part)
                && let Ok(length) = u16::try_from(value.len())
            {
                values[part] = value;
                lengths[part] = length;
                present |= mask_of_part(part);
            }
        }
        Self { is_own: pattern.is_own, text: values.concat().into(), lengths, present }
    }

    pub(super) fn unpack(&self) -> MailPattern<&str> {
        let mut parts = [None; PARTS];
        let mut rest = &*self.text;
        for (part, length) in self.lengths.into_iter().enumerate() {
            let (value, following) = rest.split_at(length.into());
            if self.present & mask_of_part(part) != 0 {
                parts[part] = Some(value);
            }
            rest = following;
        }
        MailPattern { is_own: self.is_own, parts }
    }
}

impl<S: AsRef<str>> MailPattern<S> {
    pub(super) fn part(&self, part: usize) -> Option<&str> {
        self.parts[part].as_ref().map(AsRef::as_ref)
    }

    /// Returns the set of the parts that are present.
    pub(super) fn mask(&self) -> PartMask {
        let mut mask = 0;
        for (part, value) in self.parts.iter().enumerate() {
            if value.is_some() {
                mask |= mask_of_part(part);
            }
        }
        mask
    }

    /// Returns the parts that both have, and that are equal. `None` if only one of the two is for
    /// our own domains.
    pub(super) fn shared_parts(&self, other: &MailPattern<impl AsRef<str>>) -> Option<PartMask> {
        if self.is_own != other.is_own {
            return None;
        }
        let mut shared = 0;
        for part in 0..PARTS {
            if let Some(value) = self.part(part)
                && let Some(other_value) = other.part(part)
                && value.eq_ignore_ascii_case(other_value)
            {
                shared |= mask_of_part(part);
            }
        }
        Some(shared)
    }

    pub(super) fn matches(&self, mail: &MailPattern<impl AsRef<str>>) -> bool {
        self.shared_parts(mail) == Some(self.mask())
    }

    /// Returns a pattern with only these parts.
    pub(super) fn keeping_only_parts(&self, mask: PartMask) -> MailPattern {
        let mut parts: [Option<Box<str>>; PARTS] = Default::default();
        for (part, slot) in parts.iter_mut().enumerate() {
            if mask & mask_of_part(part) != 0
                && let Some(value) = self.part(part)
            {
                *slot = Some(value.to_ascii_lowercase().into());
            }
        }
        MailPattern { is_own: self.is_own, parts }
    }
}

impl MailPattern {
    /// Joins a queue name and this pattern into the name by which other nodes know the throttle.
    /// The fields are separated by tabs, and a part that is present begins with `=`. Nodes of
    /// release 0.3.0 take it for the name of an unused queue.
    pub(super) fn encode(&self, queue: &str) -> String {
        let mut name = format!("{queue}\t{}", self.is_own);
        for part in &self.parts {
            name.push('\t');
            if let Some(value) = part {
                name.push('=');
                name.push_str(value);
            }
        }
        name
    }

    /// Returns the queue and the pattern in a name from [`Self::encode`].
    pub(super) fn decode(name: &str) -> Option<(&str, Self)> {
        let mut fields = name.splitn(2 + PARTS, '\t');
        let queue = fields.next()?;
        let is_own = fields.next()?.parse().ok()?;
        let mut parts: [Option<Box<str>>; PARTS] = Default::default();
        for (part, field) in parts.iter_mut().zip(fields) {
            *part = field.strip_prefix('=').map(Box::from);
        }
        Some((queue, Self { is_own, parts }))
    }

    /// Names this mail of a queue for operators, such as "google (mail to ben@gmail.com)".
    pub(super) fn describe(&self, queue: &str) -> String {
        let mut details = String::new();
        if let Some(sender) = self.part(SENDER) {
            details += &format!(" from <{sender}>");
        }
        if let Some(to) = self.part(RECIPIENT).or_else(|| self.part(DOMAIN)) {
            details += &format!(" to {to}");
        } else if let Some(host) = self.part(HOST)
            && !queue.starts_with(host)
        {
            details += &format!(" to {host}");
        }
        if details.is_empty() { queue.to_owned() } else { format!("{queue} (mail{details})") }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn packing_tells_the_null_sender_from_an_open_part() {
        let parts = [Some("mx.example"), Some("bücher.example"), None, Some("")];
        let pattern = MailPattern { is_own: true, parts };
        assert_eq!(PackedPattern::new(&pattern).unpack(), pattern);
    }
}
