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

pub(crate) use self::site::{Corrections, Relaying};
use self::{output::Output, site::Site};
use crate::{
    choices::Choices,
    read::{
        master,
        parameters::{Parameters, Settings},
        source::{self, Tree, Unreadable},
    },
    report::{Origin, Report},
};

pub(crate) fn translate(
    directory: &Tree<'_>,
    choices: Choices<'_>,
    corrections: &Corrections,
    report: &Report,
) -> Result<Output, Unreadable> {
    let settings = Settings::of_main_cf(&source::open(directory, "main.cf")?.text, report);
    let master_cf = source::open(directory, "master.cf");
    if let Err(error) = &master_cf {
        let (origin, what) = (Origin::new("master.cf", 0), error.to_string());
        if error.source.kind() == ErrorKind::NotFound {
            let advice = "The services of a new installation are assumed. \
                          If yours differ, copy the file into the directory, and import again.";
            report.note(&origin, "there is no master.cf", advice);
        } else {
            report.blocker(&origin, &what, "Make it readable, and import again.");
        }
    }
    let text = master_cf.as_ref().map_or(master::STOCK, |file| file.text.as_str());
    let services = master::services("master.cf", text, report);
    let main = Parameters::new(&settings, report);
    let mut site =
        Site::new(main, &services, master_cf.is_ok(), directory, choices, corrections, report);
    site.options();
    site.dropped_fields();
    site.address_classes();
    site.srs();
    site.rewriting();
    site.routers();
    site.services();
    site.tables_of_keys();
    site.leftovers(&settings);
    Ok(site.out)
}
