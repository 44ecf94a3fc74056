//! Implements the subcommands of `application`.

use std::fmt;

use comfy_table::{Table, presets};
use ppsw_base::units::millis;
use ppsw_control::report::Time;
use ppsw_proto::control::{self as pb, change_application_request::Verb};
use serde::Serialize;

use crate::{
    Failure,
    address::{Admin, read},
    args::{ApplicationCommand, ApplicationSettings},
};

const DEFAULT_RECIPIENTS_PER_HOUR: u32 = 1_000;

pub(crate) async fn run(
    admin: &mut Admin,
    command: ApplicationCommand,
    as_json: bool,
) -> Result<(), Failure> {
    let request = match command {
        ApplicationCommand::List => return list(admin, as_json).await,
        ApplicationCommand::Suppressions { name, add, remove }
            if add.is_empty() && remove.is_empty() =>
        {
            return list_suppressions(admin, name, as_json).await;
        }
        ApplicationCommand::Suppressions { name, add, remove } => {
            let request = pb::EditSuppressionsRequest { application: name, add, remove };
            return edit_suppressions(admin, request, as_json).await;
        }
        ApplicationCommand::Add { name, mut settings } => {
            settings.recipients_per_hour.get_or_insert(DEFAULT_RECIPIENTS_PER_HOUR);
            request(name, Verb::Add, settings)?
        }
        ApplicationCommand::Set {
            name,
            settings,
            no_webhook,
            no_webhook_ca_file,
            from_anywhere,
        } => {
            let request = request(name, Verb::Set, settings)?;
            pb::ChangeApplicationRequest {
                webhook: no_webhook.then(String::new).or(request.webhook),
                webhook_ca_pem: no_webhook_ca_file.then(String::new).or(request.webhook_ca_pem),
                from_anywhere,
                ..request
            }
        }
        ApplicationCommand::Rotate { name, signing_secret } => {
            let verb = if signing_secret { Verb::RotateSigningSecret } else { Verb::RotateKey };
            request(name, verb, <_>::default())?
        }
        ApplicationCommand::Remove { name } => request(name, Verb::Remove, <_>::default())?,
    };

    let (name, removed) = (request.name.clone(), request.verb() == Verb::Remove);
    let reply = admin.change_application(request).await?.into_inner();
    let changed = Changed {
        name: &name,
        removed,
        application: reply.application.as_ref().map(Application::new),
        key: unless_empty(&reply.key),
        signing_secret: unless_empty(&reply.signing_secret),
    };
    crate::print(&changed, as_json);
    for note in &reply.notes {
        note!("ppswctl: {note}");
    }
    Ok(())
}

fn request(
    name: String,
    verb: Verb,
    settings: ApplicationSettings,
) -> Result<pb::ChangeApplicationRequest, Failure> {
    Ok(pb::ChangeApplicationRequest {
        name,
        verb: verb.into(),
        senders: settings.senders.iter().map(|sender| sender.trim().to_owned()).collect(),
        recipients_per_hour: settings.recipients_per_hour,
        networks: settings.networks.iter().map(|network| network.trim().to_owned()).collect(),
        from_anywhere: false,
        lifetime_ms: settings.lifetime.map(millis),
        webhook: settings.webhook,
        webhook_ca_pem: settings.webhook_ca_file.map(|path| read(&path)).transpose()?,
    })
}

async fn list(admin: &mut Admin, as_json: bool) -> Result<(), Failure> {
    let reply = admin.list_applications(pb::ListApplicationsRequest {}).await?.into_inner();
    crate::print(&Applications(reply.applications.iter().map(Application::new).collect()), as_json);
    Ok(())
}

async fn list_suppressions(admin: &mut Admin, name: String, as_json: bool) -> Result<(), Failure> {
    let mut all: Vec<pb::Suppression> = Vec::new();
    loop {
        let after = all.last().map(|last| last.address.clone()).unwrap_or_default();
        let request = pb::ListSuppressionsRequest { application: name.clone(), after };
        let page = admin.list_suppressions(request).await?.into_inner();
        let is_last = !page.has_more || page.suppressions.is_empty();
        all.extend(page.suppressions);
        if is_last {
            break;
        }
    }
    let rows = all.iter().map(|it| Suppression {
        address: &it.address,
        origin: &it.origin,
        message: unless_empty(&it.source),
        since: Time(it.created_ms),
    });
    crate::print(&Suppressions(rows.collect()), as_json);
    Ok(())
}

async fn edit_suppressions(
    admin: &mut Admin,
    request: pb::EditSuppressionsRequest,
    as_json: bool,
) -> Result<(), Failure> {
    let (suppressed, mut allowed) = (request.add.clone(), request.remove.clone());
    let unknown = admin.edit_suppressions(request).await?.into_inner().unknown;
    allowed.retain(|address| !unknown.contains(address));
    crate::print(&Edited { suppressed, allowed }, as_json);
    if unknown.is_empty() {
        return Ok(());
    }
    Err(Failure::Found(format!("not suppressed, so check the spelling: {}", unknown.join(", "))))
}

fn unless_empty(text: &str) -> Option<&str> {
    Some(text).filter(|text| !text.is_empty())
}

fn table(header: &[&str]) -> Table {
    let mut table = Table::new();
    table.load_style(presets::UTF8_BORDERS_ONLY);
    table.set_header(header);
    table
}

#[derive(Serialize)]
struct Application<'a> {
    name: &'a str,
    senders: &'a [String],
    recipients_per_hour: u32,
    networks: &'a [String],
    created: Time,
    expires: Time,
    webhook: Option<&'a str>,
    suppressions: u64,
    locked: bool,
}

impl<'a> Application<'a> {
    fn new(info: &'a pb::ApplicationInfo) -> Self {
        Self {
            name: &info.name,
            senders: &info.senders,
            recipients_per_hour: info.recipients_per_hour,
            networks: &info.networks,
            created: Time(info.created_ms),
            expires: Time(info.expires_ms),
            webhook: unless_empty(&info.webhook),
            suppressions: info.suppressions,
            locked: info.is_locked,
        }
    }
}

fn table_of<'a>(applications: impl IntoIterator<Item = &'a Application<'a>>) -> Table {
    let mut table =
        table(&["name", "senders", "per hour", "networks", "expires", "webhook", "suppressed"]);
    for application in applications {
        let Application { name, networks, .. } = application;
        table.add_row([
            if application.locked { format!("{name} (locked)") } else { (*name).to_owned() },
            application.senders.join("\n"),
            application.recipients_per_hour.to_string(),
            if networks.is_empty() { "any".to_owned() } else { networks.join("\n") },
            application.expires.to_string(),
            application.webhook.unwrap_or("none").to_owned(),
            application.suppressions.to_string(),
        ]);
    }
    table
}

#[derive(Serialize)]
struct Applications<'a>(Vec<Application<'a>>);

impl fmt::Display for Applications<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{}", table_of(&self.0))
    }
}

#[derive(Serialize)]
struct Changed<'a> {
    name: &'a str,
    removed: bool,
    application: Option<Application<'a>>,
    key: Option<&'a str>,
    signing_secret: Option<&'a str>,
}

impl fmt::Display for Changed<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.removed {
            return writeln!(f, "{} is removed", self.name);
        }
        writeln!(f, "{}", table_of(&self.application))?;
        for (what, secret) in [("key", self.key), ("signing secret", self.signing_secret)] {
            if let Some(secret) = secret {
                writeln!(f, "{what} (shown only now): {secret}")?;
            }
        }
        Ok(())
    }
}

#[derive(Serialize)]
struct Suppression<'a> {
    address: &'a str,
    origin: &'a str,
    /// The id of the message that has caused it.
    message: Option<&'a str>,
    since: Time,
}

#[derive(Serialize)]
struct Suppressions<'a>(Vec<Suppression<'a>>);

impl fmt::Display for Suppressions<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut table = table(&["address", "origin", "since", "message"]);
        for Suppression { address, origin, message, since } in &self.0 {
            table.add_row([*address, origin, &since.to_string(), message.unwrap_or("-")]);
        }
        writeln!(f, "{table}")
    }
}

#[derive(Serialize)]
struct Edited {
    suppressed: Vec<String>,
    allowed: Vec<String>,
}

impl fmt::Display for Edited {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.suppressed.iter().try_for_each(|address| writeln!(f, "{address} is suppressed"))?;
        self.allowed.iter().try_for_each(|address| writeln!(f, "{address} is allowed again"))
    }
}
