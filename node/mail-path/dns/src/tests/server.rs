//! Name servers for tests: good ones, and all kinds of broken ones.

#![allow(clippy::disallowed_methods, reason = "name servers for these tests")]

use std::{
    net::SocketAddr,
    sync::{Arc, Mutex},
    time::Duration,
};

use hickory_resolver::proto::{
    op::{Message, OpCode, ResponseCode},
    rr::{
        Name, RData, Record, RecordType,
        rdata::{A, AAAA, CNAME, MX, NS, PTR, SOA, TLSA, TXT},
    },
};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{TcpListener, UdpSocket},
    task::JoinHandle,
};

/// How a name server answers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Behaviour {
    /// As it should.
    Good,
    /// As it should, but later than a broken server.
    Slow,
    /// Each question with this code.
    Code(ResponseCode),
    /// As it should, but it refuses questions about the root zone.
    RefusesRoot,
    /// With an address for every name.
    Invents,
    /// Not at all.
    Silent,
    /// Its port is closed.
    Closed,
    /// By TCP only: datagrams are lost.
    TcpOnly,
    /// By UDP with the hint that the answer is too long, by TCP with the answer.
    Truncated,
    /// With a referral to the root servers.
    Refers,
    /// Questions with EDNS with this code, and others as it should.
    RefusesEdns(ResponseCode),
    /// Only questions without EDNS.
    DropsEdns,
    /// As it should, but with FORMERR to questions for TLSA records that have EDNS.
    RefusesEdnsForTlsa,
}

/// A name server that runs until it is stopped or the test ends.
pub(super) struct NameServer {
    pub(super) address: SocketAddr,
    tasks: Vec<JoinHandle<()>>,
    asked: Arc<Mutex<Vec<String>>>,
}

impl NameServer {
    pub(super) async fn start(behaviour: Behaviour) -> Self {
        let tcp = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = tcp.local_addr().unwrap();
        let udp = UdpSocket::bind(address).await.unwrap();
        let asked = Arc::new(Mutex::new(Vec::new()));
        let tasks = match behaviour {
            Behaviour::Closed => Vec::new(),
            _ => vec![
                tokio::spawn(serve_udp(udp, behaviour, Arc::clone(&asked))),
                tokio::spawn(serve_tcp(tcp, behaviour, Arc::clone(&asked))),
            ],
        };
        Self { address, tasks, asked }
    }

    /// Returns the names that it was asked for, in lower case, each with its type.
    pub(super) fn asked(&self) -> Vec<String> {
        self.asked.lock().unwrap().clone()
    }

    pub(super) fn stop(&self) {
        self.tasks.iter().for_each(JoinHandle::abort);
    }
}

async fn serve_udp(socket: UdpSocket, behaviour: Behaviour, asked: Arc<Mutex<Vec<String>>>) {
    let mut buffer = [0; 4_096];
    while let Ok((length, client)) = socket.recv_from(&mut buffer).await {
        if matches!(behaviour, Behaviour::Silent | Behaviour::TcpOnly) {
            continue;
        }
        if is_dropped(&buffer[..length], behaviour) {
            continue;
        }
        if behaviour == Behaviour::Slow {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        let mut answer = reply(&buffer[..length], behaviour, &asked);
        if behaviour == Behaviour::Truncated {
            answer.answers.clear();
            answer.metadata.truncation = true;
        }
        let _ = socket.send_to(&answer.to_vec().unwrap(), client).await;
    }
}

async fn serve_tcp(listener: TcpListener, behaviour: Behaviour, asked: Arc<Mutex<Vec<String>>>) {
    while let Ok((mut stream, _)) = listener.accept().await {
        let asked = Arc::clone(&asked);
        tokio::spawn(async move {
            while let Ok(length) = stream.read_u16().await {
                let mut question = vec![0; length.into()];
                stream.read_exact(&mut question).await.unwrap();
                if behaviour == Behaviour::Silent || is_dropped(&question, behaviour) {
                    continue;
                }
                let answer = reply(&question, behaviour, &asked).to_vec().unwrap();
                // Send both in one piece: a second write would wait until the first is
                // acknowledged.
                let length = u16::try_from(answer.len()).unwrap().to_be_bytes();
                stream.write_all(&[&length[..], &answer].concat()).await.unwrap();
            }
        });
    }
}

fn is_dropped(question: &[u8], behaviour: Behaviour) -> bool {
    behaviour == Behaviour::DropsEdns && Message::from_vec(question).unwrap().edns.is_some()
}

fn reply(question: &[u8], behaviour: Behaviour, asked: &Mutex<Vec<String>>) -> Message {
    let question = Message::from_vec(question).unwrap();
    let query = question.queries[0].clone();
    let name = query.name().to_ascii().to_ascii_lowercase();
    asked.lock().unwrap().push(format!("{name} {}", query.query_type()));
    let mut answer = Message::response(question.metadata.id, OpCode::Query);
    if behaviour == Behaviour::Refers {
        let server = RData::NS(NS(name_of("a.root-servers.example.")));
        answer.add_authority(Record::from_rdata(Name::root(), 60, server));
        answer.queries.push(query);
        return answer;
    }
    answer.metadata.recursion_available = true;
    let has_edns = question.edns.is_some();
    let found = match behaviour {
        Behaviour::RefusesEdns(code) if has_edns => Err(code),
        Behaviour::RefusesEdnsForTlsa if has_edns && query.query_type() == RecordType::TLSA => {
            Err(ResponseCode::FormErr)
        }
        Behaviour::Code(code) => Err(code),
        Behaviour::RefusesRoot if query.name().is_root() => Err(ResponseCode::Refused),
        Behaviour::Invents => answers("a.example.org.", query.query_type()),
        _ => answers(&name, query.query_type()),
    };
    match found {
        Ok(records) => {
            if records.is_empty() {
                let soa = SOA::new(Name::root(), Name::root(), 1, 60, 60, 60, 60);
                answer.add_authority(Record::from_rdata(Name::root(), 60, RData::SOA(soa)));
            }
            for (owner, data) in records {
                let owner = owner.map_or_else(|| query.name().clone(), name_of);
                answer.add_answer(Record::from_rdata(owner, 60, data));
            }
        }
        Err(code) => answer.metadata.response_code = code,
    }
    // The alias `outward` is signed, but its target is not.
    let wants_dnssec = question.edns.as_ref().is_some_and(|edns| edns.flags().dnssec_ok);
    answer.metadata.authentic_data = (wants_dnssec || question.authentic_data)
        && name.ends_with(".signed.example.")
        && (name != "outward.signed.example." || query.query_type() == RecordType::CNAME);
    answer.queries.push(query);
    answer
}

fn name_of(text: &str) -> Name {
    Name::from_ascii(text).unwrap()
}

type Answers = Vec<(Option<&'static str>, RData)>;

/// Returns the answers of a good server to a question: data, and their owner if it is not the name
/// in the question.
fn answers(name: &str, kind: RecordType) -> Result<Answers, ResponseCode> {
    let a = |last| RData::A(A::new(192, 0, 2, last));
    let ptr = |host| RData::PTR(PTR(name_of(host)));
    let alias = |target| vec![RData::CNAME(CNAME(name_of(target)))];
    let text = |words: &[&str]| {
        RData::TXT(TXT::try_new(words.iter().map(|word| word.as_bytes())).unwrap())
    };
    let found = match (name, kind) {
        ("example.org.", RecordType::MX) => vec![
            RData::MX(MX::new(20, name_of("B.example.org."))),
            RData::MX(MX::new(10, name_of("a.example.org."))),
        ],
        ("null.example.org.", RecordType::MX) => vec![RData::MX(MX::new(0, Name::root()))],
        ("a.example.org.", RecordType::A) => vec![a(1)],
        ("a.example.org.", RecordType::TXT) => vec![text(&["one ", "text"])],
        ("a.example.org.", _) => vec![],
        ("1.2.0.192.in-addr.arpa.", RecordType::PTR) => vec![ptr("a.example.org.")],

        // Underscores and other characters.
        ("my_dept.example.org.", RecordType::MX) => {
            vec![RData::MX(MX::new(10, name_of("mail_gw.example.org.")))]
        }
        ("mail_gw.example.org.", RecordType::A) => vec![a(2)],
        ("mail_gw.example.org.", RecordType::TXT) => vec![text(&["listed"])],
        ("mail_gw.example.org.", _) => vec![],
        ("2.2.0.192.in-addr.arpa.", RecordType::PTR) => vec![ptr("mail_gw.example.org.")],
        ("3\\/4.example.org.", RecordType::A) => vec![a(3)],
        ("xn--bcher-kva.example.org.", RecordType::A) => vec![a(4)],

        // Loopback.
        ("5.0.200.127.in-addr.arpa.", RecordType::PTR) => vec![ptr("client.example.org.")],
        (
            "1.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.ip6.arpa.",
            RecordType::PTR,
        ) => vec![ptr("client6.example.org.")],
        ("relay.localhost.", RecordType::A) => vec![a(5)],
        ("relay.localhost.", _) => vec![],
        ("mapped.example.org.", RecordType::AAAA) => vec![
            RData::AAAA(AAAA::new(0, 0, 0, 0, 0, 0xffff, 0xc000, 0x0209)),
            RData::AAAA(AAAA::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1)),
        ],
        ("mapped.example.org.", _) => vec![],
        ("many.example.org.", RecordType::AAAA) => {
            (1..=40).map(|n| RData::AAAA(AAAA::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, n))).collect()
        }
        ("many.example.org.", RecordType::A) => vec![a(6)],

        // Aliases: the whole chain, a chain that must be followed, and one that leads nowhere.
        ("alias.example.org.", RecordType::A) => {
            let alias = RData::CNAME(CNAME(name_of("a.example.org.")));
            return Ok(vec![(None, alias), (Some("a.example.org."), a(1))]);
        }
        ("far.example.org." | "loop.example.org.", RecordType::A) => {
            let target = if name.starts_with("far") { "a.example.org." } else { name };
            vec![RData::CNAME(CNAME(name_of(target)))]
        }
        ("alias.example.org." | "far.example.org." | "loop.example.org.", _) => vec![],

        // DANE.
        ("mx.signed.example." | "bare.signed.example." | "lame.signed.example.", RecordType::A) => {
            vec![a(7)]
        }
        ("to-mx.signed.example." | "to-mx.example.org.", _) => alias("mx.signed.example."),
        ("to-bare.signed.example.", _) => alias("bare.signed.example."),
        ("outward.signed.example.", _) => alias("a.example.org."),
        ("mx.signed.example.", RecordType::MX) => vec![RData::MX(MX::new(0, name_of(name)))],
        ("_25._tcp.bare.signed.example.", _) => vec![],
        ("_25._tcp.lame.signed.example." | "broken.signed.example.", _) => {
            return Err(ResponseCode::ServFail);
        }
        (_, RecordType::TLSA) => {
            vec![RData::TLSA(TLSA::new(3.into(), 1.into(), 1.into(), vec![7; 32]))]
        }

        ("broken.example.org.", _) => return Err(ResponseCode::ServFail),
        _ => return Err(ResponseCode::NXDomain),
    };
    Ok(found.into_iter().map(|data| (None, data)).collect())
}
