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

/// Longest line of a command. Lines of a message are limited only by the size of the message.
const COMMAND_BYTES_MAX: u64 = 1 << 20;

/// Serves a client until it sends QUIT. `accept` returns the reply to a message.
///
/// # Errors
/// Input or output failed.
pub(super) fn serve(
    mut input: impl BufRead,
    mut output: impl Write,
    host_name: &str,
    bytes_max: usize,
    mut accept: impl FnMut(SubmittedMessage) -> String,
) -> io::Result<()> {
    write_reply(&mut output, &format!("220 {host_name} ESMTP"))?;

    let mut sender = None;
    let mut recipients = Vec::new();
    while let Some(line) = read_command(&mut input)? {
        // Parse leniently. An address without a domain gets `localhost`, which marks a local user.
        let reply = match parse_qualifying(&line, true, Some("localhost")) {
            Ok(Command::Ehlo(_)) => format!("250-{host_name}\r\n250-8BITMIME\r\n250 PIPELINING"),
            Ok(Command::Helo(_)) => format!("250 {host_name}"),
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

/// Reads a command without its line end. `None` at the end of the input.
fn read_command(input: &mut impl BufRead) -> io::Result<Option<Vec<u8>>> {
    let mut line = Vec::new();
    if io::Read::take(&mut *input, COMMAND_BYTES_MAX).read_until(b'\n', &mut line)? == 0 {
        return Ok(None);
    }
    trim_line_end(&mut line);
    Ok(Some(line))
}

fn trim_line_end(line: &mut Vec<u8>) {
    while line.ends_with(b"\n") || line.ends_with(b"\r") {
        line.pop();
    }
}

/// Reads a message up to its final dot. Returns `None` if it is too large.
fn read_content(input: &mut impl BufRead, bytes_max: usize) -> io::Result<Option<Vec<u8>>> {
    // A line may fill the whole message, and also have a stuffed dot and a line end.
    let line_bytes_max = bytes_max.saturating_add(b".\r\n".len());
    let mut content = Vec::new();
    let mut is_too_large = false;
    loop {
        let ContentLine::Whole(line) = read_content_line(input, line_bytes_max)? else {
            is_too_large = true;
            continue;
        };
        if line == b"." {
            return Ok(if is_too_large { None } else { Some(content) });
        }
        if !is_too_large {
            content.extend_from_slice(line.strip_prefix(b".").unwrap_or(&line));
            content.extend_from_slice(b"\r\n");
            is_too_large = content.len() > bytes_max;
        }
    }
}

enum ContentLine {
    /// The text of the line, without its line end.
    Whole(Vec<u8>),
    /// The line was longer than the limit, and has been skipped.
    TooLong,
}

fn read_content_line(input: &mut impl BufRead, bytes_max: usize) -> io::Result<ContentLine> {
    let mut line = Vec::new();
    if io::Read::take(&mut *input, bytes_max as u64).read_until(b'\n', &mut line)? == 0 {
        return Err(io::Error::new(io::ErrorKind::UnexpectedEof, "message without an end"));
    }
    if line.len() == bytes_max && !line.ends_with(b"\n") {
        // The rest of the line must not be mistaken for the final dot.
        input.skip_until(b'\n')?;
        return Ok(ContentLine::TooLong);
    }
    trim_line_end(&mut line);
    Ok(ContentLine::Whole(line))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_content_line_is_kept_whole() {
        let message = "x".repeat(COMMAND_BYTES_MAX as usize) + ".\r\nmore\r\n";
        let input = format!("{message}.\r\n");
        let content = read_content(&mut input.as_bytes(), message.len()).unwrap();
        assert_eq!(content, Some(message.into_bytes()));
    }

    #[test]
    fn line_over_the_size_limit_does_not_end_the_message() {
        for length in 8..40 {
            let text = "x".repeat(length) + ".\r\n.\r\nQUIT\r\n";
            let mut input = text.as_bytes();
            assert_eq!(read_content(&mut input, 10).unwrap(), None, "{length}");
            assert_eq!(input, b"QUIT\r\n", "{length}");
        }
    }

    #[test]
    fn client_hands_over_its_mail() {
        let input = b"EHLO x\r\nDATA\r\nMAIL FROM:<a@b.example>\r\nRCPT TO:<root>\r\nRCPT TO:<c@d.example>\r\n\
                      DATA\r\nA: b\r\n\r\n..dot\r\n.\r\nQUIT\r\n";
        let (mut output, mut got) = (Vec::new(), Vec::new());
        let accept = |message| {
            got.push(message);
            "250 done".to_owned()
        };
        serve(&input[..], &mut output, "here", 1_000, accept).unwrap();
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
