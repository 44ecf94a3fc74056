//! The addresses of a list.

/// Purpose of an address of a list.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Purpose<'a> {
    /// `LIST@`: a message for the members.
    Post,
    /// `LIST-request@`: asks for help, or for one of the next two.
    Request,
    Subscribe,
    Unsubscribe,
    /// `LIST-confirm+KEY@`: the reply to a confirmation request.
    Confirm(&'a str),
    /// `LIST-moderate+KEY@`: a moderator decides about a held message.
    Moderate(&'a str),
    /// `LIST-bounces+MEMBER=DOMAIN@`: mail to a member has failed. Empty: the bounce has to say which.
    Bounces(&'a str),
}

/// Finds the list to which a local part belongs, and its purpose. `exists` says whether there is a list with a name.
#[must_use]
pub fn purpose<'a>(
    local: &'a str,
    exists: impl Fn(&str) -> bool,
) -> Option<(&'a str, Purpose<'a>)> {
    if exists(local) {
        return Some((local, Purpose::Post));
    }
    let (base, extra) = local.split_once('+').unwrap_or((local, ""));
    let (name, ending) = base.rsplit_once('-')?;
    let purpose = match ending.to_ascii_lowercase().as_str() {
        "request" => Purpose::Request,
        "subscribe" | "join" => Purpose::Subscribe,
        "unsubscribe" | "leave" => Purpose::Unsubscribe,
        "confirm" => Purpose::Confirm(extra),
        "moderate" => Purpose::Moderate(extra),
        "bounces" => Purpose::Bounces(extra),
        _ => return None,
    };
    exists(name).then_some((name, purpose))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn endings_say_what_an_address_is_for() {
        let exists = |name: &str| ["punting", "club-request", "a-b"].contains(&name);
        for (local, expected) in [
            ("punting", Some(("punting", Purpose::Post))),
            ("club-request", Some(("club-request", Purpose::Post))),
            ("punting-Request", Some(("punting", Purpose::Request))),
            ("a-b-leave", Some(("a-b", Purpose::Unsubscribe))),
            ("punting-confirm+x+y", Some(("punting", Purpose::Confirm("x+y")))),
            ("punting-bounces", Some(("punting", Purpose::Bounces("")))),
            ("punting-bounces+a-b=c-d.org", Some(("punting", Purpose::Bounces("a-b=c-d.org")))),
            ("punting-outgoing", None),
            ("rowing-request", None),
            ("punting+x", None),
            ("", None),
        ] {
            assert_eq!(purpose(local, exists), expected, "{local}");
        }
    }
}
