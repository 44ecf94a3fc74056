//! Translates names, limits and the lifetime of queued mail.

use super::{
    output::{commented, duration, quoted},
    site::{Site, cite},
};
use crate::read::{parameters::Parameters, source};

/// The size limit that stands for no limit.
const SIZE_UNLIMITED: &str = "1G";
/// The longest time between two attempts that a retry rule allows, in seconds.
const INTERVAL_SECONDS_MAX: u64 = 86_400;
/// The number of sessions that stands for no limit.
const SESSIONS_UNLIMITED: u64 = 10_000;

impl Site<'_> {
    /// Adds a global option with a comment that cites its parameter, unless it is there already.
    pub(super) fn add_option(&mut self, parameter: &str, statement: &str) {
        let statement = commented(&cite(self.main, parameter), statement);
        if !self.out.options.contains(&statement) {
            self.out.options.push(statement);
        }
    }

    pub(super) fn translate_options(&mut self) {
        self.translate_names();
        self.translate_limits();
        let comment = "Postfix delivers to addresses such as user@[192.0.2.1].";
        self.out.options.push(commented(comment, "allow_domain_literals #true"));
        let comment =
            "After a change, defer what only the change refuses, so that a mistake can be undone.";
        self.out.options.push(commented(comment, "grace_period \"1h\""));
        self.translate_lifetimes();
        self.translate_soft_bounce();
        self.review_notify_classes();
    }

    fn translate_names(&mut self) {
        let main = self.main;
        if !main.is_set("myhostname") {
            let what = "myhostname is not set, so Postfix uses the name of its machine";
            let advice =
                "Add the line that `postconf myhostname` prints to main.cf, and import again.";
            self.report.attention(&main.origin("myhostname"), what, advice);
        }

        main.mark_translated("compatibility_level");
        main.mark_translated("mydomain");
        self.mydestination = main.words("mydestination");
        self.myorigin = self.origin_domain();
        self.add_option("myorigin", &format!("qualify_domain {}", quoted(&self.myorigin)));
        let delimiter = main.text("recipient_delimiter");
        if !delimiter.is_empty() {
            self.add_option(
                "recipient_delimiter",
                &format!("recipient_delimiter {}", quoted(&delimiter)),
            );
        }
    }

    fn translate_limits(&mut self) {
        let main = self.main;
        self.add_option(
            "message_size_limit",
            &format!("message_size_limit {}", quoted(&size_limit(main))),
        );
        let name = "smtpd_client_connection_count_limit";
        if main.is_set(name) {
            let limit = match main.number(name) {
                0 => SESSIONS_UNLIMITED,
                limit => limit,
            };
            self.add_option(name, &format!("smtp_accept_max_per_host {limit}"));
        }
        if let Some(hosts) = self.mynetworks(main) {
            self.add_option("mynetworks", &format!("smtp_reserve_hosts {}", quoted(&hosts)));
        }
    }

    /// Reports the notices to the postmaster that ppswitch does not send.
    fn review_notify_classes(&self) {
        let main = self.main;
        for class in ["bounce", "2bounce", "delay"] {
            if main.has_word("notify_classes", class) {
                let what =
                    format!("notify_classes: the postmaster gets no notices of the class {class}");
                let advice =
                    "Use `ppswctl log` or an alert instead. Remove the class, and import again.";
                self.report.attention(&main.origin("notify_classes"), &what, advice);
            }
        }
    }

    fn translate_soft_bounce(&mut self) {
        let name = "soft_bounce";
        if self.main.is_yes(name) {
            self.add_option(name, "soft_bounce #true");
            let what =
                "with soft_bounce, no mail is refused for good, and none bounces before it expires";
            let advice = "Remove the option from the policy when your tests are over.";
            self.report.note(&self.main.origin(name), what, advice);
        }
    }

    /// Returns `myorigin`, which on Debian may name a file that contains it.
    fn origin_domain(&self) -> String {
        let value = self.main.text("myorigin");
        if !value.starts_with('/') {
            return value;
        }
        match source::open(self.directory, &value) {
            Ok(file) => file.text.lines().next().unwrap_or_default().trim().to_owned(),
            Err(error) => {
                let advice = "myhostname is used instead. Copy the file into the directory, and import again.";
                self.report.attention(
                    &self.main.origin("myorigin"),
                    &format!("myorigin: {error}"),
                    advice,
                );
                self.main.text("myhostname")
            }
        }
    }

    /// Translates the backoff times and the queue lifetime into a retry rule, and adds the options
    /// for failed bounces and delay warnings.
    fn translate_lifetimes(&mut self) {
        let main = self.main;
        let backoff_min = main.seconds("minimal_backoff_time").clamp(1, INTERVAL_SECONDS_MAX);
        let backoff_max =
            main.seconds("maximal_backoff_time").clamp(backoff_min, INTERVAL_SECONDS_MAX);
        let lifetime = main.seconds("maximal_queue_lifetime").max(backoff_min);

        // The intervals first double (`G,until,first interval,factor`), and are then fixed
        // (`F,until,interval`).
        let mut steps = Vec::new();
        if backoff_min < backoff_max && backoff_max < lifetime {
            steps.push(format!("G,{},{},2", duration(backoff_max), duration(backoff_min)));
        }
        let interval = if backoff_max < lifetime { backoff_max } else { backoff_min };
        steps.push(format!("F,{},{}", duration(lifetime), duration(interval)));
        let comment = format!("{} and the backoff times", cite(main, "maximal_queue_lifetime"));
        self.out.retry.push(commented(&comment, &format!("rule {}", quoted(&steps.join("; ")))));

        let comment = "Like Postfix, drop a bounce at once if it fails for good.";
        self.out.options.push(commented(comment, "ignore_bounce_errors_after \"0s\""));
        match main.seconds("delay_warning_time") {
            0 => {
                let comment =
                    "delay_warning_time is 0: no message waits long enough for a warning.";
                let beyond_lifetime = duration(lifetime.saturating_add(INTERVAL_SECONDS_MAX));
                self.out
                    .options
                    .push(commented(comment, &format!("delay_warning \"{beyond_lifetime}\"")));
            }
            time => {
                let statement = format!("delay_warning \"{}\"", duration(time));
                self.add_option("delay_warning_time", &statement);
            }
        }
    }
}

/// Returns `message_size_limit` as a size in the policy, such as `10M`.
pub(super) fn size_limit(parameters: Parameters<'_>) -> String {
    match parameters.number("message_size_limit") {
        0 => SIZE_UNLIMITED.to_owned(),
        bytes if bytes.is_multiple_of(1 << 20) => format!("{}M", bytes >> 20),
        bytes if bytes.is_multiple_of(1 << 10) => format!("{}K", bytes >> 10),
        bytes => bytes.to_string(),
    }
}
