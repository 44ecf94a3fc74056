//! Tables that a command prints (`[[table_source]]`), for example from an LDAP server. The leader of the control group runs the
//! commands.

mod ldif;
mod run;

use std::{fmt::Write as _, sync::Arc, time::Duration};

use futures::future::join_all;
use ppsw_control::{
    Plane,
    versions::{Expected, NewContent, NewContents, VersionError},
};
use ppsw_mail::message::{bounce::wrap, plain};
use ppsw_policy::Configuration;
use ppsw_proto::control as pb;
use ppsw_spool::env::{Clock, UnixMs};
use tokio::sync::watch;

use crate::{
    config::TableSourceConfig,
    deliver::own_mail::OwnMail,
    manage::domains::{Notification, Writer},
    shared::leader::OnLeader,
    sys::blocking,
};

/// Time between two messages about the same table.
const REMIND: Duration = Duration::from_secs(24 * 3_600);

/// Names the change in the records of the cluster.
const BY: &str = "table source";

pub(crate) struct Sources {
    pub(crate) sources: Vec<TableSourceConfig>,
    pub(crate) plane: Plane,
    pub(crate) configuration: watch::Receiver<Arc<Configuration>>,
    pub(crate) own: OwnMail,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) host_name: String,
}

impl Sources {
    /// Keeps the tables up to date while this node leads the control group. Never returns.
    pub(crate) async fn follow(self) {
        join_all(self.sources.iter().map(|source| self.follow_one(source))).await;
        // Without any source, there is nothing to do.
        std::future::pending::<()>().await;
    }

    async fn follow_one(&self, source: &TableSourceConfig) {
        let mut told: Option<UnixMs> = None;
        let mut job = OnLeader::every(source.every, || self.plane.leads_control()).starting_now();
        loop {
            job.turn_or(|| told = None).await;
            match self.update(source).await {
                Ok(()) => told = None,
                Err(why) => {
                    tracing::warn!(table = source.table, why, "a table cannot be updated");
                    let now = self.clock.now();
                    if told.is_none_or(|told| now.since(told) >= REMIND) {
                        match self.tell(source, &why).await {
                            Ok(()) => told = Some(now),
                            Err(why) => tracing::warn!(why, "cannot notify the postmaster"),
                        }
                    }
                }
            }
        }
    }

    /// Runs the command, and replaces the table if it has changed.
    async fn update(&self, source: &TableSourceConfig) -> Result<(), String> {
        if !self.plane.versions().any() {
            return Ok(());
        }
        let output = run::output(&source.command).await?;
        let content = match &source.ldif_key {
            Some(key) => {
                let (key, value) = (key.clone(), source.ldif_value.clone());
                blocking::run(move || ldif::table(&output, &key, value.as_deref())).await?
            }
            None => output,
        };
        if content.trim().is_empty() {
            return Err("the command has printed no entries".to_owned());
        }
        let path = match source.table.contains('/') {
            true => source.table.clone(),
            false => format!("tables/{}", source.table),
        };
        let file = NewContent { path, content: Some(content.into()), expected: Expected::Anything };
        let new = NewContents {
            files: vec![file],
            by: BY.to_owned(),
            author: String::new(),
            reason: "new output of its command".to_owned(),
            source: pb::Source::Edit,
            force: false,
        };
        match self.plane.change(new).await {
            Ok(_) => Ok(()),
            Err(VersionError::Refused { lines, forcible: true }) => Err(format!(
                "{}\nIf this is intended, write the output to a file, and use\nppswctl tables set {} FILE --force",
                lines.join("\n"),
                source.table
            )),
            Err(error) => Err(error.to_string()),
        }
    }

    /// Tells the postmaster of this system.
    async fn tell(&self, source: &TableSourceConfig, why: &str) -> Result<(), String> {
        let configuration = self.configuration.borrow().clone();
        let options = configuration.options();
        let (table, command) = (&source.table, source.command.join(" "));
        let mut body =
            format!("The table {table} is printed by\r\n\r\n    {}\r\n\r\n", plain(&command));
        body.push_str("Its last output cannot be used:\r\n\r\n");
        for line in why.lines() {
            let _ = write!(body, "{}", wrap(&plain(line), "    ", "      "));
        }
        let rest = "The table is unchanged. You will get a daily reminder until the problem is fixed, \
                    and no further notice after that.";
        let _ = write!(body, "\r\n{}", wrap(rest, "", ""));
        let notification = Notification {
            from: "Mail tables",
            domain: options.qualify_domain.clone(),
            subject: format!("The table {table} cannot be updated"),
            body,
        };
        let host_name = &*self.host_name;
        let write = |id, now| notification.to_message(&Writer { options, host_name, id, now });
        self.own.send(write).await.map(drop)
    }
}
