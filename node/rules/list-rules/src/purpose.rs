//! Tells from an address which list it belongs to, and what it is for.

use ppsw_policy::lists::SHORT_NAME_PREFIX;

use crate::{List, member::LOCAL_PART_BYTES_MAX};

/// Purpose of an address of a list.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Purpose<'a> {
    /// `LIST@`: a message for the members.
    Post,
    /// `LIST-request@`: a command, which asks for help, to subscribe or to unsubscribe.
    Request,
    Subscribe,
    Unsubscribe,
    /// `LIST-confirm+KEY@`: the reply to a confirmation request.
    Confirm(&'a str),
    /// `LIST-moderate+KEY@`: a moderator decides about a held message.
    Moderate(&'a str),
    /// `LIST-bounces+MEMBER=DOMAIN@`: mail to a member has failed. If the address does not name the
    /// member, the text is empty, and the bounce itself has to name them.
    Bounces(&'a str),
}

/// Returns the name of the list to which a local part belongs, and the purpose of the address.
#[must_use]
pub fn purpose<'a>(
    local: &'a str,
    list_exists: impl Fn(&str) -> bool,
) -> Option<(&'a str, Purpose<'a>)> {
    if list_exists(local) {
        return Some((local, Purpose::Post));
    }
    let (base, subaddress) = local.split_once('+').unwrap_or((local, ""));
    let (name, ending) = base.rsplit_once('-')?;
    let purpose = match ending.to_ascii_lowercase().as_str() {
        "request" => Purpose::Request,
        "subscribe" | "join" => Purpose::Subscribe,
        "unsubscribe" | "leave" => Purpose::Unsubscribe,
        "confirm" => Purpose::Confirm(subaddress),
        "moderate" => Purpose::Moderate(subaddress),
        "bounces" => Purpose::Bounces(subaddress),
        _ => return None,
    };
    if list_exists(name) { Some((name, purpose)) } else { None }
}

/// Returns an address such as `LIST-confirm+KEY@DOMAIN`. If providers would refuse it as too long, a
/// short name takes the place of the list's.
#[must_use]
pub fn short_reply_address(list: &List<'_>, ending: &str) -> String {
    let short = short_name(list.name);
    let fits = list.name.len() + 1 + ending.len() <= LOCAL_PART_BYTES_MAX;
    let name = if fits || list.name.len() <= short.len() { list.name } else { &short };
    List { name, ..*list }.other(ending)
}

/// Replaces the short name in a local part by the full name of its list. Returns `None` unless it
/// has the short name of one of these lists.
#[must_use]
pub fn with_full_name<'a>(local: &str, mut lists: impl Iterator<Item = &'a str>) -> Option<String> {
    let (short, ending) = local.split_once('-')?;
    let short = short.to_ascii_lowercase();
    if !short.starts_with(SHORT_NAME_PREFIX) {
        return None;
    }
    let name = lists.find(|name| short_name(name) == short)?;
    Some(format!("{name}-{ending}"))
}

/// Derives a stand-in of fixed length from a list's name, with the hash FNV-1a. A collision does
/// not help an attacker, because the `KEY` in an address is valid for one list only.
fn short_name(name: &str) -> String {
    const FNV_OFFSET_BASIS: u64 = 0xcbf2_9ce4_8422_2325;
    const FNV_PRIME: u64 = 0x100_0000_01b3;
    const TEN_HEX_DIGITS: u64 = 0xff_ffff_ffff;

    let mut hash = FNV_OFFSET_BASIS;
    for byte in name.bytes() {
        hash = (hash ^ u64::from(byte)).wrapping_mul(FNV_PRIME);
    }
    format!("{SHORT_NAME_PREFIX}{:010x}", hash & TEN_HEX_DIGITS)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_name_is_shortened_and_found_again() {
        let ending = "moderate+6b2f7a10.3f.1.abcdefghijklmnop";
        let tea = List { name: "tea", domain: "l.example" };
        assert_eq!(short_reply_address(&tea, ending), tea.other(ending));
        let names = ["department-of-earth-sciences-staff", "department-of-earth-sciences-students"];
        let address = short_reply_address(&List { name: names[1], ..tea }, ending);
        let local = address.strip_suffix("@l.example").unwrap();
        assert!(local.len() <= LOCAL_PART_BYTES_MAX, "{local}");
        let full = with_full_name(&local.to_uppercase(), names.into_iter()).unwrap();
        assert_eq!(full.to_lowercase(), format!("{}-{ending}", names[1]));
        assert_eq!(with_full_name("tea-request", names.into_iter()), None);
    }

    #[test]
    fn endings_say_what_an_address_is_for() {
        let list_exists = |name: &str| ["punting", "club-request", "a-b"].contains(&name);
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
            assert_eq!(purpose(local, list_exists), expected, "{local}");
        }
    }
}
