//! The name server of the nodes. It knows the root zone, the domains below [`LIVE`], and some
//! broken ones below [`DEAD`]. All other names get NXDOMAIN, so that nodes do not wait for a
//! timeout when they look up their clients.

use std::{
    net::{IpAddr, UdpSocket},
    sync::Arc,
};

use super::{
    HarnessError, network,
    sink::{Refusal, Shared},
};

pub(super) const PORT: u16 = 2553;
pub(super) const LIVE: &str = "live.example";
pub(super) const DEAD: &str = "dead.example";
/// The zones below [`DEAD`], each of which fails in its own way.
pub(super) const DEATHS: [&str; 5] = ["missing", "failing", "silent", "closed", "dark"];
/// The machines of the `closed` and the `dark` domains. A cluster of three leaves them empty.
const CLOSED_HOST: u16 = 4;
pub(super) const DARK_HOST: u16 = 5;

const HEADER: usize = 12;
pub(super) const TYPE_A: u8 = 1;
pub(super) const NOERROR: u8 = 0;
const SERVFAIL: u8 = 2;
pub(super) const NXDOMAIN: u8 = 3;

/// Serves until the process ends.
pub(super) fn start(shared: &Arc<Shared>) -> Result<(), HarnessError> {
    let address = network::harness(PORT);
    let socket =
        UdpSocket::bind(address).map_err(|error| HarnessError::Listen { address, error })?;
    let shared = Arc::clone(shared);
    std::thread::spawn(move || {
        let mut question = [0; 512];
        loop {
            let Ok((length, from)) = socket.recv_from(&mut question) else { continue };
            let lies = shared.refuses(Refusal::Names, network::node_of(from));
            if let Some(answer) = answer(&question[..length], lies) {
                let _ = socket.send_to(&answer, from);
            }
        }
    });
    Ok(())
}

/// Returns the response code for a name, and its address. `None` if its servers are silent.
fn look_up(name: &str) -> Option<(u8, Option<IpAddr>)> {
    let death = name.strip_suffix(DEAD).and_then(|rest| rest.rsplit('.').nth(1));
    Some(match death {
        Some("silent") => return None,
        Some("failing") => (SERVFAIL, None),
        Some("closed") => (NOERROR, Some(network::node(CLOSED_HOST, 0).ip())),
        Some("dark") => (NOERROR, Some(network::node(DARK_HOST, 0).ip())),
        None if name.ends_with(LIVE) => (NOERROR, Some(network::harness(0).ip())),
        None if name.is_empty() => (NOERROR, None),
        _ => (NXDOMAIN, None),
    })
}

/// Answers a question. `None` if it is not valid, or gets no answer.
fn answer(question: &[u8], lies: bool) -> Option<Vec<u8>> {
    respond(question, |name, kind| {
        let (code, address) = if lies { (NXDOMAIN, None) } else { look_up(name)? };
        Some((code, address.filter(|_| kind == TYPE_A).map(address_data)))
    })
}

pub(super) fn address_data(address: IpAddr) -> Vec<u8> {
    match address {
        IpAddr::V4(address) => address.octets().into(),
        IpAddr::V6(address) => address.octets().into(),
    }
}

/// Builds the response to a question (RFC 1035 §4.1). `look_up` gets its name and type, and returns the response code and the
/// data of a record.
pub(super) fn respond(
    question: &[u8],
    look_up: impl FnOnce(&str, u8) -> Option<(u8, Option<Vec<u8>>)>,
) -> Option<Vec<u8>> {
    let mut end = HEADER;
    let mut labels = Vec::new();
    while let length @ 1.. = usize::from(*question.get(end)?) {
        labels.push(String::from_utf8_lossy(question.get(end + 1..=end + length)?));
        end += 1 + length;
    }
    // Include the root label, type and class.
    let mut answer = question.get(..end + 5)?.to_vec();
    let kind = answer[end + 2];
    let (code, data) = look_up(&labels.join(".").to_ascii_lowercase(), kind)?;
    let records = u8::from(data.is_some());
    // Flags: response, recursion desired and available. The counts of the four sections follow.
    answer[2..HEADER].copy_from_slice(&[0x81, 0x80 | code, 0, 1, 0, records, 0, 0, 0, 0]);
    if let Some(data) = data {
        // The record lives for one second, so that no cache hides a broken resolver.
        answer.extend([0xc0, 12, 0, kind, 0, 1, 0, 0, 0, 1, 0, u8::try_from(data.len()).ok()?]);
        answer.extend(data);
    }
    Some(answer)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn question_is_answered_with_a_name_error() {
        let question =
            b"\x12\x34\x01\x00\x00\x01\x00\x00\x00\x00\x00\x01\x01a\x00\x00\x0c\x00\x01OPT";
        assert_eq!(
            answer(question, false).unwrap(),
            b"\x12\x34\x81\x83\x00\x01\x00\x00\x00\x00\x00\x00\x01a\x00\x00\x0c\x00\x01"
        );
        assert_eq!(answer(&question[..14], false), None);
    }
}
