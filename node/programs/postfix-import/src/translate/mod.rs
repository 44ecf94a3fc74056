//! Writes a policy that decides as Postfix does. Each file translates one group of parameters.

mod accounts;
mod catalogue;
mod checks;
mod content;
mod content_filter;
mod directories;
mod dns_lists;
mod effects;
mod filter_action;
mod guards;
mod labels;
mod layout;
mod leftovers;
mod lists;
mod local;
mod logins;
mod mailbox_server;
mod mx_backup;
mod node_files;
mod options;
mod output;
mod own_servers;
mod passwords;
mod pipes;
mod restrictions;
mod rewriting;
mod routers;
mod services;
mod session;
mod site;
mod spam_marks;
mod spamassassin;
mod spf;
mod srs;
mod tables;
mod tls;
mod tolerance;
mod transports;
mod values;

use std::io::ErrorKind;

use self::site::Site;
pub(crate) use self::{
    output::Output,
    site::{Corrections, Relaying},
};
use crate::{
    choices::Choices,
    read::{
        master,
        parameters::{Parameters, Settings},
        source::{self, Tree, Unreadable},
    },
    report::{Origin, Report},
};

/// Translates a configuration once. Fails only if `main.cf` cannot be read.
pub(crate) fn translate(
    directory: &Tree<'_>,
    choices: Choices<'_>,
    corrections: &Corrections,
    report: &Report,
) -> Result<Output, Unreadable> {
    let settings = Settings::from_main_cf(&source::open(directory, "main.cf")?.text, report);
    let master_cf = source::open(directory, "master.cf");
    if let Err(error) = &master_cf {
        let origin = Origin::new("master.cf", 0);
        if error.source.kind() == ErrorKind::NotFound {
            let advice = "The services of a new installation are assumed. \
                          If yours differ, copy the file into the directory, and import again.";
            report.note(&origin, "there is no master.cf", advice);
        } else {
            report.blocker(&origin, &error.to_string(), "Make it readable, and import again.");
        }
    }
    let text = master_cf.as_ref().map_or(master::STOCK, |file| file.text.as_str());
    let services = master::services("master.cf", text, report);

    let main = Parameters::new(&settings, report);
    let mut site =
        Site::new(main, &services, master_cf.is_ok(), directory, choices, corrections, report);
    site.translate_options();
    site.translate_dropped_fields();
    site.define_address_classes();
    site.translate_srs();
    site.translate_rewriting();
    site.translate_routing();
    site.translate_services();
    site.write_key_tables();
    site.report_leftovers(&settings);
    site.review_mailboxes();
    Ok(site.out)
}
