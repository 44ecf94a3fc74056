//! The steps of the milter protocol, and the negotiation of those that a milter wants.
//!
//! At the start of a connection, we offer a version and two bit masks: the actions (`SMFIF_*` in
//! libmilter) and the protocol options (`SMFIP_*`). The milter answers with those that it chooses.

/// The version of the protocol that we speak.
const VERSION: u32 = 6;

/// The oldest version that a milter may choose.
const VERSION_MIN: u32 = 2;

/// The bit mask of the changes that a milter may ask for. We allow all of them.
const ACTIONS: u32 = 0x1ff;

/// The bit mask of the options that a milter may choose. We offer all those of version 6.
const OPTIONS: u32 = 0x001f_ffff;

/// The milter also wants to hear of recipients that the rules have refused.
const REFUSED_RECIPIENTS: u32 = 0x800;

/// Values of fields include the space after the colon, in both directions.
const LEADING_SPACE: u32 = 0x10_0000;

/// Longest list of macros that a milter may ask for. It is sent again for each field of a header.
const MACRO_LIST_BYTES_MAX: usize = 4_096;

/// A command to the milter.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Step {
    Connect,
    Helo,
    Mail,
    Rcpt,
    Data,
    Field,
    EndOfHeader,
    Body,
    EndOfMessage,
}

/// How a step is represented in the protocol.
struct StepCodes {
    letter: u8,
    /// The option by which a milter asks not to be sent this step.
    omit: u32,
    /// The option by which a milter announces that it will not answer this step.
    no_reply: u32,
}

impl Step {
    const fn codes(self) -> StepCodes {
        match self {
            Self::Connect => StepCodes { letter: b'C', omit: 0x1, no_reply: 0x1000 },
            Self::Helo => StepCodes { letter: b'H', omit: 0x2, no_reply: 0x2000 },
            Self::Mail => StepCodes { letter: b'M', omit: 0x4, no_reply: 0x4000 },
            Self::Rcpt => StepCodes { letter: b'R', omit: 0x8, no_reply: 0x8000 },
            Self::Data => StepCodes { letter: b'T', omit: 0x200, no_reply: 0x1_0000 },
            Self::Field => StepCodes { letter: b'L', omit: 0x20, no_reply: 0x80 },
            Self::EndOfHeader => StepCodes { letter: b'N', omit: 0x40, no_reply: 0x4_0000 },
            Self::Body => StepCodes { letter: b'B', omit: 0x10, no_reply: 0x8_0000 },
            Self::EndOfMessage => StepCodes { letter: b'E', omit: 0, no_reply: 0 },
        }
    }

    pub(super) const fn letter(self) -> u8 {
        self.codes().letter
    }

    /// The number under which a milter asks for the macros of this step, and the default list. The
    /// lists are those of Postfix, with two more names for the connection.
    const fn macro_index_and_defaults(self) -> (usize, &'static str) {
        match self {
            Self::Connect => (0, "j {daemon_name} {daemon_addr} v _ {daemon_port} {client_addr}"),
            Self::Helo => (1, "{tls_version} {cipher} {cipher_bits} {cert_subject}"),
            Self::Mail => (
                2,
                "i {auth_type} {auth_authen} {auth_author} {mail_addr} {mail_host} {mail_mailer}",
            ),
            Self::Rcpt => (3, "i {rcpt_addr} {rcpt_host} {rcpt_mailer}"),
            Self::Data => (4, "i"),
            Self::Body | Self::EndOfMessage => (5, "i"),
            Self::Field | Self::EndOfHeader => (6, "i"),
        }
    }
}

/// The result of option negotiation.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Negotiated {
    version: u32,
    options: u32,
    /// The lists of macros that the milter has asked for, indexed by the number from
    /// [`Step::macro_index_and_defaults`]. An empty one means the default.
    macros: [String; 7],
}

impl Negotiated {
    /// Returns the data of the packet with which we open the negotiation.
    pub(super) fn offer() -> Vec<u8> {
        [VERSION, ACTIONS, OPTIONS].iter().flat_map(|number| number.to_be_bytes()).collect()
    }

    /// Reads the answer: three numbers, and then lists of macros.
    pub(super) fn read(data: &[u8]) -> Option<Self> {
        let (version, rest) = split_u32(data)?;
        let (_actions, rest) = split_u32(rest)?;
        let (options, mut rest) = split_u32(rest)?;
        if !(VERSION_MIN..=VERSION).contains(&version) {
            return None;
        }

        let mut negotiated = Self { version, options, ..Self::default() };
        // Each list is the number of a step, followed by a NUL-terminated string of names.
        while let Some((step, after_step)) = split_u32(rest) {
            let mut parts = after_step.splitn(2, |byte| *byte == 0);
            let names = parts.next().filter(|names| names.len() <= MACRO_LIST_BYTES_MAX)?;
            if let Some(list) = negotiated.macros.get_mut(step as usize) {
                *list = String::from_utf8_lossy(names).into_owned();
            }
            rest = parts.next().unwrap_or_default();
        }
        Some(negotiated)
    }

    /// Whether the milter's version has this step. Version 4 brought `DATA`.
    fn version_supports(&self, step: Step) -> bool {
        step != Step::Data || self.version >= 4
    }

    pub(super) fn wants(&self, step: Step) -> bool {
        self.version_supports(step) && self.options & step.codes().omit == 0
    }

    /// Whether the macros of a step are sent. A milter that leaves out a step of the envelope may
    /// still read them later.
    pub(super) fn gets_macros(&self, step: Step) -> bool {
        if step <= Step::Data { self.version_supports(step) } else { self.wants(step) }
    }

    pub(super) fn is_answered(&self, step: Step) -> bool {
        self.options & step.codes().no_reply == 0
    }

    pub(super) fn wants_refused_recipients(&self) -> bool {
        self.options & REFUSED_RECIPIENTS != 0
    }

    pub(super) fn has_leading_space(&self) -> bool {
        self.options & LEADING_SPACE != 0
    }

    /// Returns the names of the macros for a step.
    pub(super) fn macros(&self, step: Step) -> impl Iterator<Item = &str> {
        let (number, default) = step.macro_index_and_defaults();
        let list = match self.macros.get(number) {
            Some(requested) if !requested.is_empty() => requested,
            _ => default,
        };
        list.split([' ', ',', '\t']).filter(|name| !name.is_empty())
    }
}

/// Splits off a 32-bit number in network byte order.
pub(super) fn split_u32(data: &[u8]) -> Option<(u32, &[u8])> {
    data.split_first_chunk().map(|(number, rest)| (u32::from_be_bytes(*number), rest))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn answer(version: u32, lists: &[u8]) -> Option<Negotiated> {
        Negotiated::read(&[&[version, 0, 0].map(u32::to_be_bytes).concat(), lists].concat())
    }

    #[test]
    fn answers_of_other_versions_are_refused() {
        assert!(answer(6, b"").is_some_and(|new| new.wants(Step::Data)));
        assert!(answer(2, b"").is_some_and(|old| !old.gets_macros(Step::Data)));
        assert!(answer(7, b"").is_none() && Negotiated::read(b"\0").is_none());
    }

    #[test]
    fn requested_macros_replace_the_default_of_their_step() {
        let own = answer(6, b"\0\0\0\x63x\0\0\0\0\x05j, {client_name}\0").unwrap();
        assert!(own.macros(Step::EndOfMessage).eq(["j", "{client_name}"]));
        assert!(own.macros(Step::Data).eq(["i"]));
    }
}
