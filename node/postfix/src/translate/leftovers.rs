//! Reports the parameters that no part of the translation has read.

use std::collections::BTreeSet;

use super::{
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
fn is_same(one: &str, other: &str) -> bool {
    let is_same_time = seconds(one, 's').is_some_and(|time| seconds(other, 's') == Some(time));
    is_same_time || words(&one.to_lowercase()) == words(&other.to_lowercase())
}

impl Site<'_> {
    pub(super) fn leftovers(&self, main: &Settings) {
        let overrides = self.services.iter().map(|service| (Some(service), &service.overrides));
        let mut left = Vec::new();
        for (service, settings) in std::iter::once((None, main)).chain(overrides) {
            let unread = settings.0.iter().filter(|(_, setting)| !setting.read.get());
            left.extend(unread.map(|(name, setting)| (service, name, setting)));
        }
        let mut unknown = Vec::new();
        for (service, name, setting) in left {
            match self.review(name, &setting.value) {
                Some(review) => self.leftover(service, name, setting, review),
                None => unknown.push((name, setting)),
            }
        }
        for (name, setting) in unknown.into_iter().filter(|(_, setting)| !setting.referenced.get())
        {
            self.unknown(name, setting);
        }
        self.active_defaults();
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

    /// Finds the review of a parameter. Each service of `master.cf` adds some that begin with its name.
    fn review(&self, name: &str, value: &str) -> Option<Review> {
        catalogue::review(name, value).or_else(|| {
            let services = self.services.iter().map(|service| service.name.as_str());
            let mut ends = services
                .filter_map(|service| name.strip_prefix(service))
                .chain(name.find("_destination_").map(|at| &name[at..]))
                .chain(name.ends_with("_time_limit").then_some("_time_limit"));
            ends.find_map(|end| catalogue::review(&format!("SERVICE{end}"), value))
        })
    }

    fn leftover(&self, service: Option<&Service>, name: &str, setting: &Setting, review: Review) {
        let parameters = service.map_or(self.main, |service| self.main.with(&service.overrides));
        // Some values have macros of their own, which must not be expanded.
        parameters.mark_references(&setting.value);
        let otherwise = match service {
            Some(_) => self.main.unexpanded_text(name),
            None => default_of(name).unwrap_or_default().to_owned(),
        };
        let is_reference = otherwise.starts_with('$') && !otherwise.contains(' ');
        if name.ends_with("_host_lookup") && parameters.has_word(name, "native") {
            self.report.need("The entries of /etc/hosts for next hops that are not in the DNS.");
        }
        if is_same(&setting.value, &otherwise)
            || service.is_some() && is_reference && setting.value == self.main.text(name)
        {
            return;
        }
        let what = format!("{name} was not translated");
        let note = |advice: &str| self.report.note(&setting.origin, &what, advice);
        let attention = |advice: &str| self.report.attention(&setting.origin, &what, advice);
        match review.class {
            _ if self.is_idle(service, name, setting) => {
                note("It affects no mail that ppswitch handles.")
            }
            Class::Translated if service.is_some() && !name.ends_with("_mandatory_protocols") => {
                attention(
                    "The value of main.cf applies to all services. Check whether this one needs its own.",
                )
            }
            Class::Translated | Class::Harmless => note(review.text),
            Class::Different => note(&format!("See \"{}\" under {DIFFERENCES}.", review.text)),
            Class::Attention => match self.lack_of_effect(name, parameters) {
                Some(reason) => note(&format!("It has no effect, because {reason}.")),
                None => attention(review.text),
            },
        }
    }

    /// Whether a setting is one for a program that gets no mail, or that ignores it.
    fn is_idle(&self, service: Option<&Service>, name: &str, setting: &Setting) -> bool {
        let is_used = |service: &Service| {
            self.transports.keys().any(|key| key.split('/').next() == Some(service.name.as_str()))
        };
        let Some(service) = service else {
            return name.starts_with("lmtp_")
                && !self.services.iter().any(|it| it.program == "lmtp" && is_used(it));
        };
        match service.program.as_str() {
            "smtp" => !is_used(service) || name.starts_with("lmtp_"),
            "lmtp" => !is_used(service) || name.starts_with("smtp_"),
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

    /// Names the differences that concern parameters which no line sets.
    fn active_defaults(&self) {
        let active = catalogue::entries()
            .filter(|(name, review)| review.class == Class::Different && !self.main.is_set(name));
        let subjects: BTreeSet<_> = active.map(|(_, review)| review.text).collect();
        let what = format!(
            "ppswitch differs from the defaults of Postfix in these subjects: {}",
            Vec::from_iter(subjects).join(", ")
        );
        self.report.note(&Origin::new("main.cf", 0), &what, &format!("See {DIFFERENCES}."));
    }

    fn unknown(&self, name: &str, setting: &Setting) {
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
