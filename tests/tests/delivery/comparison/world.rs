//! The DNS and the next hops, which both servers share.

use std::{
    collections::{BTreeSet, HashMap},
    io::{self, BufRead, BufReader, Read, Write},
    net::{Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, TcpStream, UdpSocket},
    sync::{Arc, Mutex},
    thread,
};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use mail_parser::Encoding;
use ppsw_tests::client::server::path;

use super::secure::{Tls, wait_for_starttls};

/// The name server. The resolver of the C library can use no other port.
pub(crate) const RESOLVER: &str = "127.20.0.53:53";
/// The address on which Postfix or Exim listens. No next hop has it.
pub(crate) const PEER: Ipv4Addr = Ipv4Addr::new(127, 20, 0, 1);
pub(crate) const ID_FIELD: &str = "X-Test-Id";

const TRACE_FIELDS: [&str; 4] =
    ["Received:", "Delivered-To:", "Ppswitch-Passed:", "Ppswitch-Stamp:"];

/// The fields that a message gains if its long lines are encoded, where other servers fold them.
const ENCODING_FIELDS: [&str; 2] =
    ["Content-Transfer-Encoding: quoted-printable", "MIME-Version: 1.0"];

/// The ports of each next hop.
const PORTS: [u16; 7] = [24, 25, 587, 2525, SMTPUTF8_PORT, IMPLICIT_TLS_PORT, STARTTLS_PORT];
const SMTPUTF8_PORT: u16 = 2526;
const IMPLICIT_TLS_PORT: u16 = 465;
/// This port requires `STARTTLS`, and then offers `AUTH`.
const STARTTLS_PORT: u16 = 588;

/// The next hops whose addresses begin like this defer every recipient.
const BUSY_HOSTS: &str = "127.30.8.";

/// The deliveries of each message, by its id.
type Deliveries = Arc<Mutex<HashMap<String, BTreeSet<Delivery>>>>;

/// A message as a next hop has received it for one recipient.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Delivery {
    /// The protocol, the address and port, and any login.
    pub(crate) hop: String,
    pub(crate) sender: String,
    pub(crate) recipient: String,
    /// The header fields, sorted.
    pub(crate) fields: Vec<String>,
    body: String,
}

pub(crate) struct World {
    deliveries: Deliveries,
    tls: Arc<Tls>,
}

impl World {
    /// Serves a zone with lines of the form `NAME TYPE DATA`, and accepts mail at its hosts.
    pub(crate) fn start(zone: &str) -> Self {
        let records: Vec<Vec<String>> =
            zone.lines().map(|line| line.split_whitespace().map(str::to_owned).collect()).collect();
        let records: Vec<_> = records.into_iter().filter(|record| record.len() >= 3).collect();
        let hosts = records
            .iter()
            .filter(|record| record[1] == "A")
            .map(|record| record[2].parse().unwrap());
        let hosts: BTreeSet<Ipv4Addr> = hosts
            .filter(|host: &Ipv4Addr| matches!(host.octets(), [127, 20 | 30, ..]) && *host != PEER)
            .collect();
        let deliveries = Deliveries::default();
        let tls = Arc::new(Tls::new());
        for address in hosts.into_iter().flat_map(|host| PORTS.map(|port| (host, port))) {
            let (listener, deliveries) = (TcpListener::bind(address).unwrap(), deliveries.clone());
            let tls = Arc::clone(&tls);
            thread::spawn(move || {
                for stream in listener.incoming().flatten() {
                    let deliveries = deliveries.clone();
                    let tls = Arc::clone(&tls);
                    thread::spawn(move || serve(stream, &tls, &deliveries));
                }
            });
        }
        let socket = UdpSocket::bind(RESOLVER).unwrap();
        thread::spawn(move || {
            let mut question = [0; 1_500];
            while let Ok((length, client)) = socket.recv_from(&mut question) {
                socket.send_to(&answer(&question[..length], &records), client).unwrap();
            }
        });
        Self { deliveries, tls }
    }

    /// Returns the certificate of the CA that has signed for the next hops, in PEM.
    pub(crate) fn authority(&self) -> &str {
        &self.tls.authority
    }

    /// Returns the deliveries of a message and of its bounces.
    pub(crate) fn deliveries(&self, id: &str) -> BTreeSet<Delivery> {
        self.deliveries.lock().unwrap().remove(id).unwrap_or_default()
    }
}

/// Finds the id of a message, also in a bounce of it or in a queue file.
pub(crate) fn id_in(text: &str) -> Option<String> {
    let rest = text.split_once(ID_FIELD)?.1.strip_prefix(": ")?;
    let (name, rest) = rest.split_at(rest.find("-peer-").or_else(|| rest.find("-node-"))?);
    let digits = rest.find(|c: char| c.is_ascii_digit())?;
    let end = rest[digits..].find(|c: char| !c.is_ascii_digit())?;
    Some(format!("{name}{}", &rest[..digits + end]))
}

/// Serves a connection, with the kind of TLS that its port has.
fn serve(mut stream: TcpStream, tls: &Tls, deliveries: &Deliveries) -> io::Result<()> {
    const GREETING: &[u8] = b"220 hop.example\r\n";
    stream.set_nodelay(true)?;
    let address = stream.local_addr()?;
    match address.port() {
        STARTTLS_PORT => {
            wait_for_starttls(&stream)?;
            receive(tls.accept(stream), address, deliveries)
        }
        IMPLICIT_TLS_PORT => {
            let mut stream = tls.accept(stream);
            stream.write_all(GREETING)?;
            receive(stream, address, deliveries)
        }
        _ => {
            stream.write_all(GREETING)?;
            receive(stream, address, deliveries)
        }
    }
}

/// Serves a session by SMTP or LMTP after its greeting. It refuses the local part `gone`.
fn receive(
    stream: impl Read + Write,
    address: SocketAddr,
    deliveries: &Deliveries,
) -> io::Result<()> {
    let mut stream = BufReader::new(stream);
    let (mut sender, mut recipients, mut is_lmtp) = (String::new(), Vec::new(), false);
    let mut login = String::new();
    while let Some(line) = stream.by_ref().lines().next().transpose()? {
        let (verb, argument) = line.split_once(' ').unwrap_or((&line, ""));
        match verb {
            "EHLO" | "LHLO" => {
                is_lmtp = verb == "LHLO";
                let more = match address.port() {
                    STARTTLS_PORT => "250-AUTH PLAIN\r\n",
                    SMTPUTF8_PORT => "250-SMTPUTF8\r\n",
                    _ => "",
                };
                let offers =
                    format!("250-hop.example\r\n{more}250-8BITMIME\r\n250 ENHANCEDSTATUSCODES");
                say(&mut stream, &offers)?;
            }
            "AUTH" => {
                let response = STANDARD.decode(argument.trim_start_matches("PLAIN ")).unwrap();
                let response = String::from_utf8(response).unwrap();
                let (_, credentials) = response.split_once('\0').unwrap();
                login = format!(" as {}", credentials.replace('\0', ":"));
                say(&mut stream, "235 2.7.0 OK")?;
            }
            "MAIL" => {
                (sender, recipients) = (mailbox(argument, "FROM:"), Vec::new());
                say(&mut stream, "250 2.1.0 OK")?;
            }
            "RCPT" if mailbox(argument, "TO:").starts_with("gone@") => {
                say(&mut stream, "550 5.1.1 Gone")?
            }
            "RCPT" if address.to_string().starts_with(BUSY_HOSTS) => {
                say(&mut stream, "450 4.3.0 Busy")?
            }
            "RCPT" => {
                recipients.push(mailbox(argument, "TO:"));
                say(&mut stream, "250 2.1.5 OK")?;
            }
            "DATA" => {
                say(&mut stream, "354 Go on")?;
                let lines = stream.by_ref().lines().map_while(Result::ok);
                let content: Vec<_> = lines.take_while(|line| line != ".").collect();
                let hop = format!("{} {address}{login}", if is_lmtp { "LMTP" } else { "SMTP" });
                let id = id_in(&content.join("\n")).unwrap_or_default();
                let content: Vec<_> = content.iter().map(|line| line.replace(&id, "ID")).collect();
                let (fields, body) = comparable(&content);
                let each = recipients.iter().map(|recipient| Delivery {
                    hop: hop.clone(),
                    sender: sender.clone(),
                    recipient: recipient.clone(),
                    fields: fields.clone(),
                    body: body.clone(),
                });
                deliveries.lock().unwrap().entry(id).or_default().extend(each);
                let replies = if is_lmtp { recipients.len() } else { 1 };
                say(&mut stream, &vec!["250 2.0.0 OK"; replies].join("\r\n"))?;
            }
            "QUIT" => return say(&mut stream, "221 2.0.0 Bye"),
            _ => say(&mut stream, "250 2.0.0 OK")?,
        }
    }
    Ok(())
}

fn say(stream: &mut BufReader<impl Write>, text: &str) -> io::Result<()> {
    stream.get_mut().write_all(format!("{text}\r\n").as_bytes())?;
    stream.get_mut().flush()
}

/// Returns the address of a command, with its domain in lower case.
fn mailbox(argument: &str, keyword: &str) -> String {
    let address = path(argument, keyword).unwrap();
    let lowered = |(local, domain): (&str, &str)| format!("{local}@{}", domain.to_lowercase());
    address.rsplit_once('@').map_or_else(|| address.to_owned(), lowered)
}

/// Returns the header and the body, without what the guide lists as known differences: the text of a
/// bounce, trace fields, the order of the fields, and the way in which a long line is shortened.
fn comparable(content: &[String]) -> (Vec<String>, String) {
    let end = content.iter().position(String::is_empty).unwrap_or(content.len());
    let (header, body) = content.split_at(end);
    if !header.iter().any(|line| line.starts_with(ID_FIELD)) {
        return (Vec::new(), "bounce".to_owned());
    }
    let fields = header.chunk_by(|_, next| next.starts_with([' ', '\t']));
    let mut fields: Vec<_> = fields.map(|lines| lines.join("\n")).collect();
    fields.retain(|field| !TRACE_FIELDS.iter().any(|name| field.starts_with(name)));
    fields.sort();
    let mut body = body.to_vec();
    if fields.iter().any(|field| field == ENCODING_FIELDS[0]) {
        fields.retain(|field| !ENCODING_FIELDS.contains(&field.as_str()));
        let encoded = body.join("\r\n") + "\r\n";
        let (decoded, is_malformed) = Encoding::QuotedPrintable.decode_checked(encoded.as_bytes());
        assert!(!is_malformed, "{encoded}");
        let decoded = String::from_utf8_lossy(&decoded);
        let lines = decoded.lines().map(str::to_owned);
        // The encoded lines were short, so the long one counts as folded.
        body = Vec::from_iter(lines.flat_map(|line| match line.len() {
            0..=998 => vec![line],
            _ => line.as_bytes().chunks(900).map(|it| String::from_utf8_lossy(it).into()).collect(),
        }));
    }
    let (long, short): (Vec<_>, Vec<_>) = body.iter().partition(|line| line.contains("0123456789"));
    let is_folded = long.iter().all(|line| line.len() <= 998);
    let digits: usize = long.iter().map(|line| line.trim().len()).sum();
    (fields, format!("{short:?}, {digits} digits, folded: {is_folded}"))
}

/// Answers a question (RFC 1035 §4). Names that the zone lacks do not exist.
fn answer(question: &[u8], records: &[Vec<String>]) -> Vec<u8> {
    let (mut labels, mut at) = (Vec::new(), 12);
    while question[at] > 0 {
        let end = at + 1 + usize::from(question[at]);
        labels.push(String::from_utf8_lossy(&question[at + 1..end]).to_lowercase());
        at = end;
    }
    let (name, kind) = (labels.join("."), [question[at + 1], question[at + 2]]);
    let encoded = |name: &str| -> Vec<u8> {
        let labels = name.split('.').filter(|label| !label.is_empty());
        labels
            .flat_map(|label| [&[label.len() as u8], label.as_bytes()].concat())
            .chain([0])
            .collect()
    };
    let own: Vec<_> = records.iter().filter(|record| record[0] == name).collect();
    let data = own.iter().filter_map(|record| match (record[1].as_str(), kind) {
        ("A", [0, 1]) => Some(record[2].parse::<Ipv4Addr>().unwrap().octets().to_vec()),
        ("AAAA", [0, 28]) => Some(record[2].parse::<Ipv6Addr>().unwrap().octets().to_vec()),
        ("PTR", [0, 12]) => Some(encoded(&record[2])),
        ("MX", [0, 15]) => {
            Some([vec![0, record[2].parse().unwrap()], encoded(&record[3])].concat())
        }
        _ => None,
    });
    let data: Vec<_> = data.collect();
    let code = if own.is_empty() { 3 } else { 0 };
    let counts = [0x85, 0x80 | code, 0, 1, 0, data.len() as u8, 0, 0, 0, 0];
    let mut out = [&question[..2], &counts, &question[12..at + 5]].concat();
    for data in data {
        out.extend([0xc0, 12, kind[0], kind[1], 0, 1, 0, 0, 1, 0, 0, data.len() as u8]);
        out.extend(data);
    }
    out
}
