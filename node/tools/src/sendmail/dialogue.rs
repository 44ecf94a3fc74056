//! Serves SMTP on standard input and output (`-bs`), which is how some programs submit mail.

use std::io::{self, BufRead, Write};

use ppsw_mail::smtp::{
    address::Path,
    command::{Command, parse_qualifying},
};

/// A message as the client wrote it.
pub(super) struct SubmittedMessage {
    pub(super) sender: String,
    pub(super) recipients: Vec<String>,
    pub(super) content: Vec<u8>,
}

/// Longest line of a command or of a message.
const LINE_BYTES_MAX: u64 = 1 << 20;

/// Serves a client until it sends QUIT. `accept` returns the reply to a message.
///
/// # Errors
/// Input or output failed.
pub(super) fn speak(
    mut input: impl BufRead,
    mut output: impl Write,
    name: &str,
    bytes_max: usize,
    mut accept: impl FnMut(SubmittedMessage) -> String,
) -> io::Result<()> {
    write_reply(&mut output, &format!("220 {name} ESMTP"))?;

    let mut sender = None;
    let mut recipients = Vec::new();
    while let Some(line) = read_line(&mut input)? {
        // This domain stands for the users of this machine.
        let reply = match parse_qualifying(&line, true, Some("localhost")) {
            Ok(Command::Ehlo(_)) => format!("250-{name}\r\n250-8BITMIME\r\n250 PIPELINING"),
            Ok(Command::Helo(_)) => format!("250 {name}"),
            Ok(Command::Mail { sender: path, .. }) => {
                recipients.clear();
                sender = Some(address(path));
                "250 2.1.0 OK".to_owned()
            }
            Ok(Command::Rcpt { recipient, .. }) if sender.is_some() => {
                recipients.push(address(recipient));
                "250 2.1.5 OK".to_owned()
            }
            Ok(Command::Data) if !recipients.is_empty() => {
                write_reply(&mut output, "354 End with a dot on a line by itself")?;
                let content = read_content(&mut input, bytes_max)?;
                let sender = sender.take().unwrap_or_default();
                let recipients = std::mem::take(&mut recipients);
                match content {
                    Some(content) => accept(SubmittedMessage { sender, recipients, content }),
                    None => "552 5.3.4 Message is too large".to_owned(),
                }
            }
            Ok(Command::Rset) => {
                sender = None;
                recipients = Vec::new();
                "250 2.0.0 OK".to_owned()
            }
            Ok(Command::Noop) => "250 2.0.0 OK".to_owned(),
            Ok(Command::Quit) => return write_reply(&mut output, "221 2.0.0 Bye"),
            Ok(Command::Rcpt { .. } | Command::Data) => {
                "503 5.5.1 Sender must come first".to_owned()
            }
            Ok(_) => "502 5.5.1 Not supported here".to_owned(),
            Err(error) => error.reply().summary(),
        };
        write_reply(&mut output, &reply)?;
    }
    Ok(())
}

fn write_reply(output: &mut impl Write, text: &str) -> io::Result<()> {
    output.write_all(text.as_bytes())?;
    output.write_all(b"\r\n")?;
    output.flush()
}

fn address(path: Path) -> String {
    match path {
        Path::Null => String::new(),
        Path::Postmaster => "postmaster".to_owned(),
        Path::Mailbox(address) => address,
    }
}

/// Reads a line without its end. `None` at the end of the input.
fn read_line(input: &mut impl BufRead) -> io::Result<Option<Vec<u8>>> {
    let mut line = Vec::new();
    if io::Read::take(&mut *input, LINE_BYTES_MAX).read_until(b'\n', &mut line)? == 0 {
        return Ok(None);
    }
    while line.ends_with(b"\n") || line.ends_with(b"\r") {
        line.pop();
    }
    Ok(Some(line))
}

/// Reads a message up to its final dot. Returns `None` if it is too large.
fn read_content(input: &mut impl BufRead, bytes_max: usize) -> io::Result<Option<Vec<u8>>> {
    let mut content = Vec::new();
    loop {
        let Some(line) = read_line(input)? else {
            return Err(io::Error::new(io::ErrorKind::UnexpectedEof, "message without an end"));
        };
        if line == b"." {
            return Ok(if content.len() <= bytes_max { Some(content) } else { None });
        }
        if content.len() <= bytes_max {
            content.extend_from_slice(line.strip_prefix(b".").unwrap_or(&line));
            content.extend_from_slice(b"\r\n");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn client_hands_over_its_mail() {
        let input = b"EHLO x\r\nDATA\r\nMAIL FROM:<a@b.example>\r\nRCPT TO:<root>\r\nRCPT TO:<c@d.example>\r\n\
                      DATA\r\nA: b\r\n\r\n..dot\r\n.\r\nQUIT\r\n";
        let (mut output, mut got) = (Vec::new(), Vec::new());
        let accept = |message| {
            got.push(message);
            "250 done".to_owned()
        };
        speak(&input[..], &mut output, "here", 1_000, accept).unwrap();
        let replies = String::from_utf8(output).unwrap();
        let codes: Vec<&str> = replies.lines().map(|line| &line[..4]).collect();
        let expected = [
            "220 ", "250-", "250-", "250 ", "503 ", "250 ", "250 ", "250 ", "354 ", "250 ", "221 ",
        ];
        assert_eq!(codes, expected, "{replies}");
        assert_eq!(
            (&*got[0].sender, &*got[0].content),
            ("a@b.example", b"A: b\r\n\r\n.dot\r\n".as_slice())
        );
        assert_eq!(got[0].recipients, ["root@localhost", "c@d.example"]);
    }
}
