//! `session`: simulates an SMTP session, and explains the replies.
//!
//! SMTP commands from standard input go to a node, or to the simulator in [`offline`]. Each comes
//! back as a [`Step`] with its reply and an explanation: the stages of the ACL that ran, the rules
//! tried in each stage, and the conditions evaluated for each rule.

mod offline;

use std::{
    fmt,
    fs::File,
    io::{self, BufRead, Read, Seek},
    path::Path,
};

use futures::{StreamExt, TryStreamExt as _, stream};
use ppsw_proto::control::{
    AskedCondition, ExplainedStage, FileRef, SessionContent, SessionInput, SessionOpen,
    SessionStep, TriedRule, session_input::Input,
};
use serde::Serialize;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

use crate::{Failure, args::Session, unpushed::Explainer};

/// The most lines or message parts that wait for the session to consume them.
const INPUTS_AHEAD: usize = 16;

/// Size of the parts in which a message is sent.
const PART_BYTES: usize = 64 * 1024;

/// Runs the session. Text is printed step by step, and JSON as one array at the end.
pub(crate) async fn session(
    explainer: Explainer,
    options: &Session,
    as_json: bool,
) -> Result<(), Failure> {
    let message = match &options.message {
        Some(path) => Some(open_file(path).map_err(|error| {
            Failure::Usage(format!("cannot read the message {}: {error}", path.display()))
        })?),
        None => None,
    };
    let has_message = message.is_some();
    // This is declared outside the `match`, because the offline stream of steps borrows it.
    let simulator;
    let mut steps = match explainer {
        Explainer::Node(mut admin, directory) => {
            let first = stream::iter([Input::Open(opening_request(options, directory))]);
            let inputs = first
                .chain(spawn_input_reader(message))
                .map(|input| SessionInput { input: Some(input) });
            admin.session(inputs).await?.into_inner().map_err(Failure::from).boxed_local()
        }
        Explainer::Offline(offline) => {
            simulator = offline;
            offline::steps(&simulator, options, spawn_input_reader(message))
                .await?
                .map(Ok)
                .boxed_local()
        }
    };

    let mut json_steps = Vec::new();
    let mut awaits_content = false;
    while let Some(step) = steps.try_next().await? {
        awaits_content = step.reply.last().is_some_and(|line| line.starts_with("354"));
        if as_json {
            json_steps.push(step);
        } else {
            crate::print(&Step::new(&step), false);
        }
    }

    // The reply 354 invites the client to send the message. If that was the last reply although we
    // have sent a file, the node runs an older release, which ignores `Input::Content`.
    if has_message && awaits_content {
        return Err(Failure::Refused(
            "this node cannot check a file: update ppswd there".to_owned(),
        ));
    }
    crate::print(&Dialogue(json_steps.iter().map(Step::new).collect()), as_json);
    Ok(())
}

/// Describes the connection to simulate. If `directory` lists the files of an uploaded policy, the
/// node uses them instead of the active version.
///
/// In the request, port 0 selects the usual port of the service. An empty `user` or `certificate`
/// means that the simulated client has not logged in, or has shown no certificate.
fn opening_request(options: &Session, directory: Vec<FileRef>) -> SessionOpen {
    SessionOpen {
        client: options.client.to_string(),
        server: options.server.to_string(),
        port: options.port.map_or(0, u32::from),
        service: options.service.clone(),
        user: options.auth.clone().unwrap_or_default(),
        tls: options.tls,
        callouts: options.callout,
        certificate: options.certificate.clone().unwrap_or_default(),
        directory,
    }
}

#[allow(clippy::disallowed_methods, reason = "the operator's own file")]
fn open_file(path: &Path) -> io::Result<File> {
    let mut file = File::open(path)?;
    // The message is read again for each DATA, which a pipe does not allow.
    file.rewind().map_err(|_| io::Error::other("expected a regular file; save it to one first"))?;
    Ok(file)
}

/// Starts a thread that streams the lines of standard input, with `message` after each DATA.
fn spawn_input_reader(message: Option<File>) -> ReceiverStream<Input> {
    let (sender, receiver) = mpsc::channel(INPUTS_AHEAD);
    // This needs its own thread, because a read from a terminal may outlast the session.
    std::thread::spawn(move || {
        // Errors mean that the session has ended, or that nothing more can be read.
        let _ = read_inputs(message, |input| sender.blocking_send(input).map_err(io::Error::other));
    });
    ReceiverStream::new(receiver)
}

/// Sends the lines of standard input, with `message` after each DATA. If there is a message but no
/// DATA, that command is added at the end.
fn read_inputs(
    mut message: Option<File>,
    send: impl Fn(Input) -> io::Result<()>,
) -> io::Result<()> {
    let mut is_message_sent = false;
    for line in io::stdin().lock().lines() {
        let line = line?;
        let is_data = line.trim().eq_ignore_ascii_case("DATA");
        send(Input::Line(line))?;
        if is_data && let Some(file) = &mut message {
            send_file(file, &send)?;
            is_message_sent = true;
        }
    }
    match &mut message {
        Some(file) if !is_message_sent => {
            send(Input::Line("DATA".to_owned()))?;
            send_file(file, &send)
        }
        _ => Ok(()),
    }
}

/// Sends the whole file in parts, of which the first short one is marked as the last. That part is
/// empty if the size of the file is a multiple of [`PART_BYTES`].
fn send_file(file: &mut File, send: &impl Fn(Input) -> io::Result<()>) -> io::Result<()> {
    file.rewind()?;
    loop {
        let mut data = Vec::with_capacity(PART_BYTES);
        (&*file).take(PART_BYTES as u64).read_to_end(&mut data)?;
        let last = data.len() < PART_BYTES;
        send(Input::Content(SessionContent { data: data.into(), last }))?;
        if last {
            return Ok(());
        }
    }
}

/// The final report of a session. Its text form leaves out the steps, because each was printed when
/// it happened.
#[derive(Serialize)]
struct Dialogue<'a>(Vec<Step<'a>>);

impl fmt::Display for Dialogue<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "Nothing was accepted or sent.")
    }
}

/// One command of the client, with the reply and the reasons for it.
///
/// The text has this layout, in which 12 is the line of a rule in `policy.kdl`:
///
/// ```text
/// > COMMAND
///     STAGE of acl "NAME":
///        12  RULE
///              CONDITION: yes (WHY)
///              EFFECT
///            => VERDICT
///     NOTE
/// < REPLY
/// ```
#[derive(Serialize)]
struct Step<'a> {
    command: &'a str,
    reply: &'a [String],
    stages: Vec<Stage<'a>>,
    /// Sentences about an accepted message, such as who sent it and whether it would be signed.
    notes: &'a [String],
    /// Whether the session is over after this step.
    closed: bool,
}

impl<'a> Step<'a> {
    fn new(step: &'a SessionStep) -> Self {
        Self {
            command: &step.command,
            reply: &step.reply,
            stages: step.stages.iter().map(Stage::new).collect(),
            notes: &step.notes,
            closed: step.closed,
        }
    }
}

impl fmt::Display for Step<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if !self.command.is_empty() {
            writeln!(f, "> {}", self.command)?;
        }
        for stage in &self.stages {
            write!(f, "{stage}")?;
        }
        for note in self.notes {
            writeln!(f, "    {note}")?;
        }
        for line in self.reply {
            writeln!(f, "< {line}")?;
        }
        Ok(())
    }
}

#[derive(Serialize)]
struct Stage<'a> {
    stage: &'a str,
    acl: &'a str,
    rules: Vec<Rule<'a>>,
    delay_ms: u64,
}

impl<'a> Stage<'a> {
    fn new(stage: &'a ExplainedStage) -> Self {
        Self {
            stage: &stage.stage,
            acl: &stage.acl,
            rules: stage.rules.iter().map(Rule::new).collect(),
            delay_ms: stage.delay_ms,
        }
    }
}

impl fmt::Display for Stage<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ending = if self.rules.is_empty() { ": no rules" } else { ":" };
        writeln!(f, "    {} of acl {:?}{ending}", self.stage, self.acl)?;
        write_rules(f, &self.rules, 4)?;
        if self.delay_ms > 0 {
            writeln!(f, "    waits {} s", self.delay_ms / 1000)?;
        }
        Ok(())
    }
}

#[derive(Serialize)]
struct Rule<'a> {
    /// The rule's line in `policy.kdl`, or 0 for a built-in rule.
    line: u32,
    text: &'a str,
    conditions: Vec<Condition<'a>>,
    effects: &'a [String],
    /// The rule's decision. It is empty if the next rule is tried.
    verdict: &'a str,
}

impl<'a> Rule<'a> {
    fn new(rule: &'a TriedRule) -> Self {
        Self {
            line: rule.line,
            text: &rule.text,
            conditions: rule.conditions.iter().map(Condition::new).collect(),
            effects: &rule.effects,
            verdict: &rule.verdict,
        }
    }
}

#[derive(Serialize)]
struct Condition<'a> {
    text: &'a str,
    /// The result of the condition: `yes`, `no` or `later`.
    answer: &'a str,
    why: &'a str,
    /// The nested conditions, if this one is a group.
    conditions: Vec<Self>,
    /// The rules that were tried, if this condition calls another ACL.
    rules: Vec<Rule<'a>>,
}

impl<'a> Condition<'a> {
    fn new(condition: &'a AskedCondition) -> Self {
        Self {
            text: &condition.text,
            answer: &condition.answer,
            why: &condition.why,
            conditions: condition.conditions.iter().map(Self::new).collect(),
            rules: condition.rules.iter().map(Rule::new).collect(),
        }
    }
}

fn write_rules(f: &mut fmt::Formatter<'_>, rules: &[Rule<'_>], indent: usize) -> fmt::Result {
    for rule in rules {
        let line = if rule.line == 0 { "-".to_owned() } else { rule.line.to_string() };
        writeln!(f, "{:indent$}{line:>5}  {}", "", rule.text)?;
        // The line number and the gap after it take seven columns, so nine put the conditions two
        // columns to the right of the rule's text.
        write_conditions(f, &rule.conditions, indent + 9)?;
        for effect in rule.effects {
            writeln!(f, "{:indent$}         {effect}", "")?;
        }
        if !rule.verdict.is_empty() {
            writeln!(f, "{:indent$}       => {}", "", rule.verdict)?;
        }
    }
    Ok(())
}

/// Writes each condition below the nested conditions and rules that have led to its answer.
fn write_conditions(
    f: &mut fmt::Formatter<'_>,
    conditions: &[Condition<'_>],
    indent: usize,
) -> fmt::Result {
    for condition in conditions {
        write_conditions(f, &condition.conditions, indent + 2)?;
        write_rules(f, &condition.rules, indent + 2)?;
        let why = match condition.why {
            "" => String::new(),
            why => format!(" ({})", why.replace('\n', " | ")),
        };
        writeln!(f, "{:indent$}{}: {}{why}", "", condition.text, condition.answer)?;
    }
    Ok(())
}
