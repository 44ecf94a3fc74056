//! Runs the SMTP session of `session --offline` in a simulator, and reports its steps in the same
//! form as a node does.

use futures::{Stream, StreamExt as _, stream};
use ppsw_mail::smtp::reply::Reply;
use ppsw_policy::{
    Service,
    offline::{Client, Content, Session, Simulator},
};
use ppsw_proto::control::{SessionStep, session_input::Input};

use crate::{Failure, args};

/// A message is truncated at this size. That is above any size limit, so the rules still refuse it.
const MESSAGE_BYTES_MAX: usize = 1 << 30;

/// The reply to DATA that asks for the message (RFC 5321 section 4.2.2).
const START_MAIL_INPUT: u16 = 354;

/// A simulated session, and the stream of commands and message content that drives it.
struct Dialogue<'a, I> {
    session: Session<'a>,
    inputs: I,
    /// The message received so far. It is `Some` between the `354` reply and the final dot.
    message: Option<Vec<u8>>,
    is_closed: bool,
}

/// Returns the banner and the answers to the inputs.
pub(super) async fn steps<'a, I: Stream<Item = Input> + Unpin>(
    simulator: &'a Simulator,
    options: &args::Session,
    inputs: I,
) -> Result<impl Stream<Item = SessionStep> + use<'a, I>, Failure> {
    if options.callout {
        return Err(Failure::Usage(
            "--callout needs a node: leave it out, or use a cluster".to_owned(),
        ));
    }
    let client = Client {
        server: Some(options.server).filter(|server| !server.is_unspecified()),
        port: options.port,
        service: Some(match options.service.as_str() {
            "submission" => Service::Submission,
            "submissions" => Service::Submissions,
            _ => Service::Smtp,
        }),
        user: options.auth.clone(),
        tls: options.tls,
        certificate: options.certificate.clone(),
        ..Client::new(options.client)
    };

    let session = simulator.session(&client).await;
    let mut dialogue = Dialogue { session, inputs, message: None, is_closed: false };
    // The first call switches on the recording of explanations.
    dialogue.session.explanations();
    let banner = dialogue.session.connect().await;
    let first = dialogue.finish_step(String::new(), [banner]);
    let rest = stream::unfold(dialogue, |mut dialogue| async move {
        dialogue.next_step().await.map(|step| (step, dialogue))
    });
    Ok(stream::iter([first]).chain(rest))
}

impl<I: Stream<Item = Input> + Unpin> Dialogue<'_, I> {
    /// Consumes inputs until there is a step to report. Returns `None` at the end of the session.
    async fn next_step(&mut self) -> Option<SessionStep> {
        while !self.is_closed {
            match (self.inputs.next().await?, &mut self.message) {
                (Input::Line(line), None) => {
                    // A second reply closes the session if it has reached a limit.
                    let (reply, closing_reply) = self.session.command(&line).await;
                    if reply.code() == START_MAIL_INPUT {
                        self.message = Some(Vec::new());
                    }
                    return Some(self.finish_step(line, [reply].into_iter().chain(closing_reply)));
                }
                (Input::Line(line), Some(_)) if line == "." => {
                    return Some(self.submit_message().await);
                }
                (Input::Line(line), Some(message)) => {
                    let unstuffed = line.strip_prefix('.').unwrap_or(&line);
                    append_with_crlf(message, [unstuffed, "\n"].concat().as_bytes());
                    return Some(SessionStep { command: line, ..SessionStep::default() });
                }
                (Input::Content(part), Some(message)) => {
                    append_with_crlf(message, &part.data);
                    if part.last {
                        return Some(self.submit_message().await);
                    }
                }
                // Content arrives even if DATA was refused, and only a node needs `Open`.
                (Input::Content(_) | Input::Open(_), _) => {}
            }
        }
        None
    }

    /// Submits the collected message, as the final dot does.
    async fn submit_message(&mut self) -> SessionStep {
        let bytes = self.message.take().unwrap_or_default();
        let replies = self.session.content(&Content { bytes, ..Content::default() }).await;
        self.finish_step(".".to_owned(), replies.each.into_iter().chain([replies.last]))
    }

    /// Builds the step for a command and its replies, and notes whether they close the session.
    fn finish_step(
        &mut self,
        command: String,
        replies: impl IntoIterator<Item = Reply>,
    ) -> SessionStep {
        let mut bytes = Vec::new();
        for reply in replies {
            reply.write(&mut bytes);
            self.is_closed = reply.closes();
        }
        SessionStep {
            command,
            reply: String::from_utf8_lossy(&bytes).lines().map(str::to_owned).collect(),
            stages: self.session.explanations(),
            closed: self.is_closed,
            notes: Vec::new(),
        }
    }
}

/// Appends text to a message, with CRLF as line end.
fn append_with_crlf(message: &mut Vec<u8>, text: &[u8]) {
    for byte in text.iter().take(MESSAGE_BYTES_MAX.saturating_sub(message.len())) {
        if *byte == b'\n' && message.last() != Some(&b'\r') {
            message.push(b'\r');
        }
        message.push(*byte);
    }
}
