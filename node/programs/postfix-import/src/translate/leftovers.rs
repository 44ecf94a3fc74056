//! Reports the parameters that no part of the translation has read.
//!
//! Reading a parameter marks its setting, so those without a mark at the end are *leftovers*. The
//! catalogue has a *review* of each parameter of Postfix, which says whether leaving it out needs
//! attention or only a note. A note is also enough if the setting has no effect at this site.

use std::collections::BTreeSet;

use super::{
    Parameters,
    catalogue::{self, Class, Review},
    site::Site,
};
use crate::{
    read::{
        master::Service,
        parameters::{Setting, Settings, default_of, seconds},
        text::words,
    },
    report::Origin,
};

const DIFFERENCES: &str = "\"Known differences\" in docs/reference/postfix.md";

/// Programs of Postfix that need no translation, or that are translated where they are used.
const PROGRAMS: &str = "smtpd postscreen dnsblog tlsproxy pickup cleanup qmgr nqmgr oqmgr tlsmgr trivial-rewrite bounce verify \
    flush proxymap smtp lmtp showq error discard local virtual anvil scache postlogd pipe spawn";

/// Whether two values differ at most in their separators, their case or their unit of time.
fn are_equivalent(one: &str, other: &str) -> bool {
    let is_same_time = seconds(one, 's').is_some_and(|time| seconds(other, 's') == Some(time));
    is_same_time || words(&one.to_lowercase()) == words(&other.to_lowercase())
}

/// A setting that the translation has not read.
struct Leftover<'a> {
    /// The service that has it as an option, or `None` for `main.cf`.
    service: Option<&'a Service>,
    name: &'a str,
    setting: &'a Setting,
}

impl Site<'_> {
    /// Reports all unread settings and unknown programs. This must be the last step.
    pub(super) fn report_leftovers(&self, main: &Settings) {
        // Reporting reads further settings, so the unread ones are collected first.
        let leftovers = self.unread_settings(main);

        let mut unknown = Vec::new();
        for Leftover { service, name, setting } in leftovers {
            match self.review(name, &setting.value) {
                Some(review) => self.report_leftover(service, name, setting, review),
                None => unknown.push((name, setting)),
            }
        }
        // An unknown name that another value refers to is a variable that the site has defined.
        for (name, setting) in unknown {
            if !setting.referenced.get() {
                self.report_unknown_parameter(name, setting);
            }
        }

        self.report_different_defaults();
        self.report_unknown_programs();
    }

    /// Returns the leftovers of `main.cf`, and then those of each service.
    fn unread_settings<'s>(&'s self, main: &'s Settings) -> Vec<Leftover<'s>> {
        let overrides = self.services.iter().map(|service| (Some(service), &service.overrides));
        let mut leftovers = Vec::new();
        for (service, settings) in std::iter::once((None, main)).chain(overrides) {
            let unread = settings.0.iter().filter(|(_, setting)| !setting.read.get());
            leftovers.extend(unread.map(|(name, setting)| Leftover { service, name, setting }));
        }
        leftovers
    }

    fn report_unknown_programs(&self) {
        for service in self.services {
            if service.kind != "inet"
                && !PROGRAMS.split_whitespace().any(|known| known == service.program)
            {
                let what = format!(
                    "the service {} runs {}, which has no equivalent",
                    service.name, service.program
                );
                self.report.attention(
                    &service.origin,
                    &what,
                    "Run it outside ppswitch, or do without it.",
                );
            }
        }
    }

    /// Finds the review of a parameter. Each service of `master.cf` adds some that begin with its
    /// name.
    fn review(&self, name: &str, value: &str) -> Option<Review> {
        if let Some(review) = catalogue::review(name, value) {
            return Some(review);
        }

        let mut suffixes = Vec::new();
        for service in self.services {
            suffixes.extend(name.strip_prefix(service.name.as_str()));
        }
        if let Some(start) = name.find("_destination_") {
            suffixes.push(&name[start..]);
        }
        if name.ends_with("_time_limit") {
            suffixes.push("_time_limit");
        }
        // The catalogue lists these parameters with `SERVICE` in place of the name of the service.
        suffixes.iter().find_map(|suffix| catalogue::review(&format!("SERVICE{suffix}"), value))
    }

    /// Reports an unread setting, unless it only repeats the value that would apply without it.
    fn report_leftover(
        &self,
        service: Option<&Service>,
        name: &str,
        setting: &Setting,
        review: Review,
    ) {
        let parameters = service.map_or(self.main, |service| self.main.with(&service.overrides));
        // Some values have macros of their own, which must not be expanded.
        parameters.mark_references(&setting.value);
        let inherited_value = match service {
            Some(_) => self.main.unexpanded_text(name),
            None => default_of(name).unwrap_or_default().to_owned(),
        };
        let is_reference = inherited_value.starts_with('$') && !inherited_value.contains(' ');
        if name.ends_with("_host_lookup") && parameters.has_word(name, "native") {
            self.report.need("The entries of /etc/hosts for next hops that are not in the DNS.");
        }
        if are_equivalent(&setting.value, &inherited_value)
            || service.is_some() && is_reference && setting.value == self.main.text(name)
        {
            return;
        }

        self.report_by_review(&Leftover { service, name, setting }, parameters, review);
    }

    /// Adds the finding for a leftover. Its review and its effect at this site decide the severity.
    fn report_by_review(
        &self,
        leftover: &Leftover<'_>,
        parameters: Parameters<'_>,
        review: Review,
    ) {
        let Leftover { service, name, setting } = *leftover;
        let what = format!("{name} was not translated");
        let origin = &setting.origin;
        if self.affects_no_mail(service, name, setting) {
            self.report.note(origin, &what, "It affects no mail that ppswitch handles.");
            return;
        }
        match review.class {
            Class::Translated if service.is_some() && !name.ends_with("_mandatory_protocols") => {
                let advice = "The value of main.cf applies to all services. Check whether this one needs its own.";
                self.report.attention(origin, &what, advice);
            }
            Class::Translated | Class::Harmless => self.report.note(origin, &what, review.text),
            Class::Different => {
                let advice = format!("See \"{}\" under {DIFFERENCES}.", review.text);
                self.report.note(origin, &what, &advice);
            }
            Class::Attention => match self.lack_of_effect(name, parameters) {
                Some(reason) => {
                    self.report.note(origin, &what, &format!("It has no effect, because {reason}."))
                }
                None => self.report.attention(origin, &what, review.text),
            },
        }
    }

    /// Whether the policy has a transport for a delivery agent.
    fn has_transport_for(&self, agent: &Service) -> bool {
        self.transports.keys().any(|key| key.split('/').next() == Some(agent.name.as_str()))
    }

    /// Whether a setting is one for a program that gets no mail, or that ignores it.
    fn affects_no_mail(&self, service: Option<&Service>, name: &str, setting: &Setting) -> bool {
        let Some(service) = service else {
            return name.starts_with("lmtp_") && !self.has_lmtp_transport();
        };
        match service.program.as_str() {
            "smtp" => !self.has_transport_for(service) || name.starts_with("lmtp_"),
            "lmtp" => !self.has_transport_for(service) || name.starts_with("smtp_"),
            "smtpd" => name.starts_with("smtp_") || name == "non_smtpd_milters",
            "pickup" => true,
            // The SMTP server has applied its lower limit already.
            "cleanup" if name == "message_size_limit" => setting
                .value
                .parse()
                .is_ok_and(|limit: u64| (1..=limit).contains(&self.main.number(name))),
            _ => false,
        }
    }

    fn has_lmtp_transport(&self) -> bool {
        self.services.iter().any(|agent| agent.program == "lmtp" && self.has_transport_for(agent))
    }

    /// Names the differences that concern parameters which no line sets.
    fn report_different_defaults(&self) {
        let differing_defaults = catalogue::entries()
            .filter(|(name, review)| review.class == Class::Different && !self.main.is_set(name));
        let subjects: BTreeSet<_> = differing_defaults.map(|(_, review)| review.text).collect();
        let what = format!(
            "ppswitch differs from the defaults of Postfix in these subjects: {}",
            Vec::from_iter(subjects).join(", ")
        );
        self.report.note(&Origin::new("main.cf", 0), &what, &format!("See {DIFFERENCES}."));
    }

    fn report_unknown_parameter(&self, name: &str, setting: &Setting) {
        if self.main.has_word("smtpd_restriction_classes", name) {
            let what = format!("the restriction class {name} is not used");
            return self.report.note(&setting.origin, &what, "It was left out.");
        }
        // The stock master.cf has such names in its comments.
        if name.starts_with("mua_") {
            let what = format!("no service refers to {name}");
            return self.report.note(&setting.origin, &what, "It was left out.");
        }
        let what = format!(
            "{name} is not a parameter of Postfix 3.7, and no other parameter refers to it"
        );
        let advice =
            "Correct its name or remove it. If a later version has it, check whether you need it.";
        self.report.attention(&setting.origin, &what, advice);
    }
}
