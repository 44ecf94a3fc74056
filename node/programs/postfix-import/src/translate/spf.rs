//! Replaces `policyd-spf`, which Postfix starts as a policy service, by the built-in SPF check.
//!
//! ppswitch knows the result only in the stage `data`. So a rule at the place of the service sets a
//! variable, and the rules that refuse apply only if it is set.

use super::{
    output::{commented, property, refusal},
    site::Site,
};
use crate::{
    read::{
        master::Service,
        source::{self, File, base_name},
        text::{assignment, unbraced, words},
    },
    report::Origin,
};

/// The names of the program in Python.
const PYTHON_PROGRAMS: [&str; 2] = ["policyd-spf", "postfix-policyd-spf-python"];
/// The name of the program in Perl, which has no settings.
const PERL_PROGRAM: &str = "postfix-policyd-spf-perl";

/// The places of the settings of the program in Python.
const SETTINGS_PATHS: [&str; 3] = [
    "/etc/postfix-policyd-spf-python/policyd-spf.conf",
    "/etc/python-policyd-spf/policyd-spf.conf",
    "/usr/local/etc/python-policyd-spf/policyd-spf.conf",
];

/// The exceptions of the program in Perl.
const EXEMPTION_PATHS: [&str; 2] =
    ["/etc/postfix/exempt_spf_addresses", "/etc/postfix/exempt_spf_domains"];

/// The settings that change only logs, timeouts, and the wording of fields and replies.
const HARMLESS_SETTINGS: [&str; 9] = [
    "Authserv_Id",
    "Header_Type",
    "Hide_Receiver",
    "Lookup_Time",
    "QueueID",
    "Reason_Message",
    "SPF_Enhanced_Status_Codes",
    "Whitelist_Lookup_Time",
    "debugLevel",
];

/// The behaviour of an SPF service.
struct SpfCheck {
    /// The SPF results that it refuses, separated by spaces.
    refused: &'static str,
    /// Whether it refuses mail with the result `permerror`.
    refuses_permerror: bool,
    /// Whether it defers mail with the result `temperror`.
    defers_temperror: bool,
    /// Whether it refuses bounces, for which SPF tests the HELO name.
    checks_bounces: bool,
    /// Whether it only records the result in the header, and refuses nothing.
    only_tests: bool,
    /// The networks that it does not check.
    skipped_networks: Vec<String>,
    /// The networks in its `Whitelist`, which are translated like the skipped ones.
    allowed_networks: Vec<String>,
}

impl Default for SpfCheck {
    fn default() -> Self {
        Self {
            refused: "fail",
            refuses_permerror: false,
            defers_temperror: false,
            checks_bounces: true,
            only_tests: false,
            skipped_networks: vec!["127.0.0.0/8".to_owned(), "::1".to_owned()],
            allowed_networks: Vec::new(),
        }
    }
}

impl SpfCheck {
    /// Applies a setting. Returns `None` if it has no equivalent.
    fn apply_setting(&mut self, name: &str, value: &str) -> Option<()> {
        match (name, value) {
            ("Mail_From_reject", "Fail") => self.refused = "fail",
            ("Mail_From_reject", "Softfail") => self.refused = "fail softfail",
            ("Mail_From_reject", "SPF_Not_Pass") => self.refused = "fail softfail neutral",
            ("Mail_From_reject", "False" | "No_Check") => self.refused = "",
            ("HELO_reject", "Fail" | "Null") => self.checks_bounces = true,
            ("HELO_reject", "False" | "No_Check") => self.checks_bounces = false,
            ("PermError_reject", "True" | "False") => self.refuses_permerror = value == "True",
            ("TempError_Defer", "True" | "False") => self.defers_temperror = value == "True",
            // Despite the name, it is 0 that turns on the test mode of policyd-spf.
            ("TestOnly", "0" | "1") => self.only_tests = value == "0",
            // This is the former name of TestOnly. Its usual value says nothing.
            ("defaultSeedOnly", "1") | ("Void_Limit", "2") | ("No_Mail" | "Mock", "False") => {}
            ("skip_addresses", _) => self.skipped_networks = parse_networks(value)?,
            ("Whitelist", _) => self.allowed_networks = parse_networks(value)?,
            _ if HARMLESS_SETTINGS.contains(&name) => {}
            _ => return None,
        }
        Some(())
    }

    /// Returns the rule that sets `variable` for all clients that are not exempt.
    fn marking_rule(&self, variable: &str) -> String {
        let mut exempt = Vec::new();
        for network in self.skipped_networks.iter().chain(&self.allowed_networks) {
            exempt.push(format!("!{network}"));
        }
        format!("warn{} {{ set \"{variable}\" \"yes\"; }}", property("hosts", &exempt.join(" ")))
    }

    /// Returns the rules for the stage `data`, which apply if `variable` is set. There is always a
    /// first one, which records the result in the header.
    fn rules(&self, variable: &str) -> Vec<String> {
        let mut conditions = property("var", variable);
        let mut rules = vec![format!("warn{conditions} control=\"authentication-results\"")];
        if self.only_tests {
            return rules;
        }

        // `senders=""` matches only bounces, and `senders="*@*"` all other mail.
        if self.refused.is_empty() {
            if self.checks_bounces {
                conditions += r#" senders="" spf="fail""#;
                rules.push(refusal(
                    550,
                    "7.23",
                    &conditions,
                    "SPF does not allow {client} to greet as {helo}",
                ));
            }
            return rules;
        }
        if !self.checks_bounces {
            conditions += r#" senders="*@*""#;
        }

        let refused = conditions.clone() + &property("spf", self.refused);
        rules.push(refusal(550, "7.23", &refused, "SPF does not allow {client} to send this mail"));
        if self.refuses_permerror {
            let invalid = conditions.clone() + &property("spf", "permerror");
            rules.push(refusal(550, "7.24", &invalid, "The SPF record is invalid"));
        }
        if self.defers_temperror {
            let unreadable = conditions + &property("spf", "temperror");
            rules.push(refusal(451, "7.24", &unreadable, "The SPF record cannot be read now"));
        }
        rules
    }
}

/// Parses networks that commas separate. No client has an IPv4-mapped address, so those are left
/// out.
fn parse_networks(text: &str) -> Option<Vec<String>> {
    let mut networks = Vec::new();
    for word in words(text).into_iter().filter(|word| !word.starts_with("::ffff:")) {
        match word.parse::<ipnet::IpNet>() {
            Ok(net) => networks.push(net.trunc().to_string()),
            Err(_) => networks.push(word.parse::<std::net::IpAddr>().ok()?.to_string()),
        }
    }
    Some(networks)
}

/// Returns the name of the SPF program in the command of a service, and the arguments after it.
fn spf_program(service: &Service) -> Option<(&str, &[String])> {
    let start = service.arguments.iter().position(|word| word.starts_with("argv="))?;
    let command = &service.arguments[start..];
    // An interpreter may come first.
    for (index, word) in command.iter().enumerate().take(2) {
        let name = base_name(word);
        if name == PERL_PROGRAM || PYTHON_PROGRAMS.contains(&name) {
            return Some((name, &command[index + 1..]));
        }
    }
    None
}

impl<'a> Site<'a> {
    /// Returns the service of `master.cf` behind the argument of `check_policy_service`, if it
    /// checks SPF.
    pub(super) fn spf_service(&self, argument: &str) -> Option<&'a Service> {
        let address = *words(unbraced(argument)).first()?;
        let name = address.strip_prefix("unix:private/")?;
        self.agent(name)
            .filter(|service| service.program == "spawn" && spf_program(service).is_some())
    }

    /// Returns the rule that takes the place of a service in a list of restrictions.
    pub(super) fn spf_rule(&mut self, service: &Service) -> String {
        let check = self.spf_check(service);
        let what = format!("the service {} is replaced by the built-in SPF check", service.name);
        let advice = "See \"SPF\" under \"Known differences\" in docs/reference/postfix.md.";
        self.report.note(&service.origin, &what, advice);

        let variable =
            format!("acl_m_{}", service.name.replace(|c: char| !c.is_ascii_alphanumeric(), "_"));
        let mut rules = check.rules(&variable);
        rules[0] =
            commented(&format!("The service {} ({})", service.name, service.origin), &rules[0]);

        let rule = check.marking_rule(&variable);
        self.spf_rules.insert(variable, rules);
        rule
    }

    /// Works out what a service does from its settings, and reports those without an equivalent.
    fn spf_check(&self, service: &Service) -> SpfCheck {
        let mut check = SpfCheck::default();
        let (name, arguments) = spf_program(service).unwrap_or_default();
        if name == PERL_PROGRAM {
            self.report_spf_exemptions(service);
            return SpfCheck { defers_temperror: true, ..check };
        }

        if let Some(file) = self.spf_settings(service, arguments) {
            self.apply_spf_settings(&file, &mut check);
        }
        check
    }

    /// Reports the files with exceptions for the program in Perl.
    fn report_spf_exemptions(&self, service: &Service) {
        for path in EXEMPTION_PATHS.into_iter().filter(|path| self.directory.has(path)) {
            let what = format!("the exceptions in {path} were not translated");
            let advice = "Add them to the rule that sets the variable for SPF.";
            self.report.attention(&service.origin, &what, advice);
        }
    }

    /// Applies each line of a settings file, and reports those without an equivalent.
    fn apply_spf_settings(&self, file: &File, check: &mut SpfCheck) {
        for (index, line) in file.text.lines().enumerate() {
            let line = line.split('#').next().unwrap_or_default().trim();
            if line.is_empty() {
                continue;
            }
            let applied =
                assignment(line).and_then(|(name, value)| check.apply_setting(name, value));
            if applied.is_none() {
                let what = format!("the setting {line:?} of policyd-spf was not translated");
                let advice = "Adapt the rules with `spf` in the policy.";
                self.report.attention(&Origin::new(&file.name, index + 1), &what, advice);
            }
        }
    }

    /// Reads the settings file that the first argument names, or else the one at a usual place.
    fn spf_settings(&self, service: &Service, arguments: &[String]) -> Option<File> {
        let path = match arguments.first() {
            Some(path) => Some(path.as_str()),
            None => SETTINGS_PATHS.into_iter().find(|path| self.directory.has(path)),
        };
        let Some(path) = path else {
            let advice = "Its defaults are assumed. If yours differ, copy the file into the directory, and import again.";
            self.report.note(&service.origin, "there is no policyd-spf.conf", advice);
            return None;
        };
        let file = source::open(self.directory, path);
        if let Err(error) = &file {
            let advice = "The defaults of policyd-spf apply. Copy the file into the directory, and import again.";
            self.report.attention(&service.origin, &error.to_string(), advice);
        }
        file.ok()
    }
}
