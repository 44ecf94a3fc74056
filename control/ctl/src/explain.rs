//! `session`: simulates an SMTP session, and explains the replies.

mod offline;

use std::{
    fs::File,
    io::{self, BufRead, Read, Seek},
    path::Path,
};

use futures::{StreamExt, TryStreamExt as _, stream};
use ppsw_proto::control::{
    AskedCondition, ExplainedStage, FileRef, SessionContent, SessionInput, SessionOpen,
    SessionStep, TriedRule, session_input::Input,
};
use serde_json::{Value, json};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

use crate::{Failure, args::Session, unpushed::Explainer};

/// Inputs that are read in advance.
const INPUTS_AHEAD: usize = 16;

/// Size of the parts in which a message is sent.
const PART_BYTES: usize = 64 * 1024;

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
    let simulator;
    let mut steps = match explainer {
        Explainer::Node(mut admin, directory) => {
            let first = stream::iter([Input::Open(open(options, directory))]);
            let inputs =
                first.chain(inputs(message)).map(|input| SessionInput { input: Some(input) });
            admin.session(inputs).await?.into_inner().map_err(Failure::from).boxed_local()
        }
        Explainer::Offline(offline) => {
            simulator = offline;
            offline::steps(&simulator, options, inputs(message)).await?.map(Ok).boxed_local()
        }
    };
    let mut all = Vec::new();
    let mut waits = false;
    while let Some(step) = steps.try_next().await? {
        waits = step.reply.last().is_some_and(|line| line.starts_with("354"));
        if as_json {
            all.push(step_json(&step));
        } else {
            print_step(&step);
        }
    }
    if has_message && waits {
        return Err(Failure::Refused(
            "this node cannot check a file: update ppswd there".to_owned(),
        ));
    }
    if as_json {
        say!("{}", Value::from(all));
    } else {
        say!("Nothing was accepted or sent.");
    }
    Ok(())
}

fn open(options: &Session, directory: Vec<FileRef>) -> SessionOpen {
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

#[allow(clippy::disallowed_methods, reason = "the operator's file, which is read once")]
fn open_file(path: &Path) -> io::Result<File> {
    File::open(path)
}

/// Lines of standard input, and the message after DATA.
fn inputs(message: Option<File>) -> ReceiverStream<Input> {
    let (sender, receiver) = mpsc::channel(INPUTS_AHEAD);
    // On a separate thread, because reading from a terminal may block after everything else has ended.
    std::thread::spawn(move || {
        // Errors mean that the session has ended, or that nothing more can be read.
        let _ = read_inputs(message, |input| sender.blocking_send(input).map_err(io::Error::other));
    });
    ReceiverStream::new(receiver)
}

fn read_inputs(
    mut message: Option<File>,
    send: impl Fn(Input) -> io::Result<()>,
) -> io::Result<()> {
    let mut sent = false;
    for line in io::stdin().lock().lines() {
        let line = line?;
        let is_data = line.trim().eq_ignore_ascii_case("DATA");
        send(Input::Line(line))?;
        if let Some(file) = message.as_mut().filter(|_| is_data) {
            send_file(file, &send)?;
            sent = true;
        }
    }
    match &mut message {
        Some(file) if !sent => {
            send(Input::Line("DATA".to_owned()))?;
            send_file(file, &send)
        }
        _ => Ok(()),
    }
}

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

fn print_step(step: &SessionStep) {
    if !step.command.is_empty() {
        say!("> {}", step.command);
    }
    for stage in &step.stages {
        print_stage(stage);
    }
    for note in &step.notes {
        say!("    {note}");
    }
    for line in &step.reply {
        say!("< {line}");
    }
}

fn print_stage(stage: &ExplainedStage) {
    let none = if stage.rules.is_empty() { ": no rules" } else { ":" };
    say!("    {} of acl {:?}{none}", stage.stage, stage.acl);
    print_rules(&stage.rules, 4);
    if stage.delay_ms > 0 {
        say!("    waits {} s", stage.delay_ms / 1000);
    }
}

fn print_rules(rules: &[TriedRule], indent: usize) {
    for rule in rules {
        let line = if rule.line == 0 { "-".to_owned() } else { rule.line.to_string() };
        say!("{:indent$}{line:>5}  {}", "", rule.text);
        print_conditions(&rule.conditions, indent + 9);
        for effect in &rule.effects {
            say!("{:indent$}         {effect}", "");
        }
        if !rule.verdict.is_empty() {
            say!("{:indent$}       => {}", "", rule.verdict);
        }
    }
}

fn print_conditions(conditions: &[AskedCondition], indent: usize) {
    for condition in conditions {
        print_conditions(&condition.conditions, indent + 2);
        print_rules(&condition.rules, indent + 2);
        let why = match condition.why.as_str() {
            "" => String::new(),
            why => format!(" ({})", why.replace('\n', " | ")),
        };
        say!("{:indent$}{}: {}{why}", "", condition.text, condition.answer);
    }
}

fn step_json(step: &SessionStep) -> Value {
    let stage = |stage: &ExplainedStage| {
        json!({
            "stage": stage.stage,
            "acl": stage.acl,
            "rules": rules_json(&stage.rules),
            "delay_ms": stage.delay_ms,
        })
    };
    json!({
        "command": step.command,
        "reply": step.reply,
        "stages": Value::from_iter(step.stages.iter().map(stage)),
        "notes": step.notes,
        "closed": step.closed,
    })
}

fn rules_json(rules: &[TriedRule]) -> Value {
    Value::from_iter(rules.iter().map(|rule| {
        json!({
            "line": rule.line,
            "text": rule.text,
            "conditions": conditions_json(&rule.conditions),
            "effects": rule.effects,
            "verdict": rule.verdict,
        })
    }))
}

fn conditions_json(conditions: &[AskedCondition]) -> Value {
    Value::from_iter(conditions.iter().map(|condition| {
        json!({
            "text": condition.text,
            "answer": condition.answer,
            "why": condition.why,
            "conditions": conditions_json(&condition.conditions),
            "rules": rules_json(&condition.rules),
        })
    }))
}
