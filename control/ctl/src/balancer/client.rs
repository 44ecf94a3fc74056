//! Greets an SMTP server, to learn which node it is and which address it sees for us.

use std::{
    io,
    net::{IpAddr, SocketAddr},
    time::Duration,
};

use tokio::{
    io::{AsyncBufRead, AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader},
    net::TcpSocket,
    time::timeout,
};

/// Time to connect. It covers the seconds for which a draining anycast node holds clients back.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// Time for the dialogue. A node looks up the client's name first, and its policy may add a delay.
const DIALOGUE_TIMEOUT: Duration = Duration::from_secs(60);

/// The most bytes that are read from a server.
const INPUT_BYTES_MAX: u64 = 64 << 10;

/// The most characters of a reply that an error quotes.
const QUOTED_CHARS_MAX: usize = 200;

/// The name after EHLO. It is no host's, and shows in the mail log what the session was for.
const HELO_NAME: &str = "balancer-test.ppswctl.invalid";

/// The result of one connection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Greeting {
    /// The name of the node in its `ppswd.toml`.
    pub(super) node: String,
    /// The address that the node has taken for ours.
    pub(super) seen: IpAddr,
    /// The address from which we have connected.
    pub(super) local: IpAddr,
}

#[derive(Debug, thiserror::Error)]
pub(super) enum GreetingError {
    #[error("no answer to the request to connect")]
    NotConnected,
    #[error("no reply within {} s", DIALOGUE_TIMEOUT.as_secs())]
    Silent,
    #[error("closed without a reply")]
    Closed,
    #[error("refused with {0:?}")]
    Refused(String),
    #[error("answered by another server than ppswitch, with {0:?}")]
    OtherServer(String),
    #[error(transparent)]
    Io(#[from] io::Error),
}

pub(super) async fn greet(server: SocketAddr) -> Result<Greeting, GreetingError> {
    let socket = if server.is_ipv4() { TcpSocket::new_v4()? } else { TcpSocket::new_v6()? };
    let connected = timeout(CONNECT_TIMEOUT, socket.connect(server)).await;
    let mut stream = connected.map_err(|_| GreetingError::NotConnected)??;
    let local = stream.local_addr()?.ip();
    let (input, mut output) = stream.split();
    let mut input = BufReader::new(input.take(INPUT_BYTES_MAX));

    let dialogue = async {
        let banner = read_reply(&mut input, "220").await?;
        if !banner.contains(" ESMTP ppswitch ") {
            return Err(GreetingError::OtherServer(quoted(&banner)));
        }
        output.write_all(format!("EHLO {HELO_NAME}\r\n").as_bytes()).await?;
        let hello = read_reply(&mut input, "250").await?;
        // The node should log a proper end, but the result does not depend on that.
        if output.write_all(b"QUIT\r\n").await.is_ok() {
            let _ = read_reply(&mut input, "221").await;
        }
        parse_hello(&hello, local).ok_or_else(|| GreetingError::OtherServer(quoted(&hello)))
    };
    timeout(DIALOGUE_TIMEOUT, dialogue).await.map_err(|_| GreetingError::Silent)?
}

/// Reads a reply, which must have this code, and returns its first line.
async fn read_reply(
    input: &mut (impl AsyncBufRead + Unpin),
    code: &str,
) -> Result<String, GreetingError> {
    let mut first = None;
    loop {
        let mut line = Vec::new();
        if input.read_until(b'\n', &mut line).await? == 0 {
            return Err(GreetingError::Closed);
        }
        let text =
            first.get_or_insert_with(|| String::from_utf8_lossy(&line).trim_end().to_owned());
        if !text.starts_with(code) {
            return Err(GreetingError::Refused(quoted(text)));
        }
        if line.get(3) != Some(&b'-') {
            return Ok(std::mem::take(text));
        }
    }
}

/// Reads a line like `250-ppsw-1.example.edu Hello NAME [192.0.2.7]`.
fn parse_hello(line: &str, local: IpAddr) -> Option<Greeting> {
    let (node, rest) = line.get(4..)?.split_once(" Hello ")?;
    let (_, address) = rest.strip_suffix(']')?.rsplit_once('[')?;
    Some(Greeting { node: quoted(node), seen: address.parse().ok()?, local })
}

fn quoted(text: &str) -> String {
    text.chars().filter(|c| !c.is_control()).take(QUOTED_CHARS_MAX).collect()
}
