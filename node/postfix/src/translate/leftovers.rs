//! Reports the parameters that no part of the translation has read.

use ppsw_base::Glob;

use super::site::Site;
use crate::{
    read::parameters::{Parameters, Setting, Settings, default_of},
    report::Severity::{self, Attention, Note},
};

/// Groups of parameters, with what to do about them. A `*` matches any text, and the first match counts.
const GROUPS: [(Severity, &str, &str); 22] = [
    (
        Attention,
        "soft_bounce",
        "Run `ppswctl soft-bounce --for 24h` before the switch; it ends by itself.",
    ),
    (
        Note,
        "default_destination_concurrency_limit initial_destination_concurrency *_destination_concurrency_*feedback* \
         *_failed_cohort_limit local_destination_* *_delivery_slot* *_process_limit default_*recipient_limit qmgr_* in_flow_delay \
         queue_run_delay *_connection_cache_* *_connection_reuse* connection_cache_* max_idle max_use smtp_mx_*_limit \
         *_timeout *_time_limit *_deadline *_min_data_rate transport_retry_time smtpd_policy_service_* ipc_*",
        "ppswitch has its own scheduler and timeouts (docs/reference/limits.md).",
    ),
    (
        Note,
        "*_destination_rate_delay *_destination_concurrency_limit *_destination_recipient_limit",
        "No route leads to an SMTP or LMTP transport of this name.",
    ),
    (
        Attention,
        "*_transport_rate_delay",
        "Add a `destination` statement with `hosts` and `rate` (docs/reference/routing.md).",
    ),
    (
        Attention,
        "*body_checks milter_header_checks smtp_mime_header_checks smtp_nested_header_checks message_reject_characters",
        "This check is no longer made. Use a milter for it (docs/reference/filters.md).",
    ),
    (
        Attention,
        "*_generic_maps",
        "Rewriting does not depend on the transport. If it may apply to all mail, add a `map` rule to `rewrite`.",
    ),
    (Attention, "smtp_bind_address*", "Set [[source]] in ppswd.toml."),
    (Attention, "*_upstream_proxy_protocol", "Set `proxy_from` for the listener in ppswd.toml."),
    (
        Attention,
        "smtpd_authorized_x*_hosts",
        "ppswitch has no XCLIENT or XFORWARD. Use the PROXY protocol (`proxy_from` in ppswd.toml).",
    ),
    (
        Attention,
        "*fallback_relay",
        "Name the fallback after the first next hop, or use `pass-on-timeout` (docs/reference/routing.md).",
    ),
    (
        Attention,
        "mailbox_command* mailbox_transport_maps fallback_transport_maps",
        "Route this mail to an LMTP server, or to a pipe transport.",
    ),
    (Note, "bounce_queue_lifetime", "Bounces are retried as long as other mail."),
    (Attention, "defer_transports", "Use `ppswctl suspend` for these destinations."),
    (
        Note,
        "smtpd_tls_*cert_file smtpd_tls_*key_file smtpd_tls_chain_files tls_server_sni_maps smtpd_use_tls",
        "Put the certificate and its key into the certificates directory of each node, as HOSTNAME.pem and HOSTNAME.key.",
    ),
    (
        Attention,
        "smtp_tls_per_site smtp_tls_*_cert_match smtp_tls_trust_anchor_file relay_clientcerts",
        "Use `tls` and `tls-ca-file` on a transport, or `certificate` in a rule.",
    ),
    (
        Note,
        "*_tls_CA* *_tls_trust*",
        "The public CAs are trusted. Name others with `tls-ca-file`, or in clients.pem for clients.",
    ),
    (
        Note,
        "tls_* *_tls_* tlsproxy_* smtp_dns_support_level",
        "Versions, ciphers and caches of TLS are fixed (docs/security.md), and DANE is built in.",
    ),
    (
        Note,
        "inet_interfaces inet_protocols proxy_interfaces master_service_disable",
        "The listeners are in ppswd.toml. Give them only the addresses that Postfix had.",
    ),
    (
        Note,
        "*_directory *_directories *_path mail_owner setgid_group default_privs *_environment debug* syslog_* maillog_* multi_instance_* \
         alias_database default_database_type proxy_*_maps biff mail_name mail_version *_service_name enable_long_queue_ids \
         queue_minfree hash_queue_* *_logging helpful_warnings smtpd_log_* authorized_*_users non_smtpd_milters stress \
         fast_flush_* smtpd_etrn_restrictions local_login_sender_maps",
        "It concerns the installation of Postfix, or its own programs.",
    ),
    (
        Note,
        "home_mailbox mailbox_size_limit mailbox_delivery_lock virtual_mailbox_base virtual_mailbox_l* virtual_*id_maps \
         virtual_minimum_uid forward_* allow_mail_to_* prepend_delivered_header",
        "It concerns mailboxes, which belong to the server behind ppswitch.",
    ),
    (
        Note,
        "smtpd_banner *_footer* *rbl_reply* *_reject_reason show_user_unknown_table_name bounce_template_file bounce_size_limit \
         notify_classes *_notice_recipient header_from_format smtpd_sasl_authenticated_header enable_original_recipient \
         undisclosed_recipients_header double_bounce_sender confirm_delay_cleared",
        "ppswitch words its own replies, reports and header fields.",
    ),
    (
        Note,
        "smtpd_helo_required disable_vrfy_command strict_rfc821_envelopes smtpd_forbid* smtpd_*error* smtpd_junk_command_limit \
         smtpd_recipient_*limit smtpd_client_*_limit* anvil_* broken_sasl_auth_clients *_sasl_*security_options smtpd_sasl_local_domain \
         smtpd_sasl_mechanism_filter smtpd_sasl_service smtp_sasl_type milter_* postscreen_* address_verify_* header_size_limit \
         hopcount_limit line_length_limit smtp_line_length_limit smtp_always_send_ehlo smtp_pix_* \
         allow_min_user disable_mime_output_conversion smtputf8_autodetect_classes virtual_alias_*_limit lmtp_host_lookup",
        "ppswitch has fixed behaviour here (docs/guides/from-postfix.md).",
    ),
];

/// Programs of Postfix that need no translation, or that are translated where they are used.
const PROGRAMS: &str = "smtpd postscreen dnsblog tlsproxy pickup cleanup qmgr oqmgr tlsmgr trivial-rewrite bounce verify \
    flush proxymap smtp lmtp showq error discard local virtual anvil scache postlogd pipe spawn";

impl Site<'_> {
    pub(super) fn leftovers(&self, main: &Settings) {
        let all = || {
            std::iter::once((self.main, main, true)).chain(self.services.iter().map(|service| {
                let is_used = !["smtp", "lmtp"].contains(&service.program.as_str())
                    || self.transports.contains_key(&service.name);
                (
                    self.main.with(&service.overrides),
                    &service.overrides,
                    is_used && service.program != "pickup",
                )
            }))
        };
        let mut left = Vec::new();
        for (parameters, settings, is_used) in all() {
            for (name, setting) in settings.0.iter().filter(|(_, setting)| !setting.read.get()) {
                left.push((parameters, name, setting, is_used));
            }
        }
        let known: Vec<_> = left
            .iter()
            .filter(|(_, name, ..)| default_of(name).is_some() || group(name).is_some())
            .collect();
        let changed: Vec<_> =
            known.iter().filter(|(parameters, name, ..)| self.changes(*parameters, name)).collect();
        for (_, name, setting, is_used) in changed {
            self.leftover(name, setting, *is_used);
        }
        for (_, name, setting, _) in &left {
            if default_of(name).is_none() && group(name).is_none() && !setting.referenced.get() {
                self.unknown(name, setting);
            }
        }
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

    /// Whether a parameter differs from what it would be without its line.
    fn changes(&self, parameters: Parameters<'_>, name: &str) -> bool {
        let is_override = parameters.origin(name).file != "main.cf";
        let value = parameters.unexpanded_text(name);
        // Some values have macros of their own, which must not be expanded.
        parameters.mark_references(&value);
        let otherwise = if is_override {
            self.main.unexpanded_text(name)
        } else {
            default_of(name).unwrap_or_default().to_owned()
        };
        value != otherwise
    }

    fn leftover(&self, name: &str, setting: &Setting, is_used: bool) {
        let what = format!("{name} was not translated");
        let (severity, advice) = match group(name) {
            _ if !is_used => (Note, "No mail that ppswitch handles reaches this service."),
            Some(found) => found,
            None => (
                Attention,
                "Check whether you need it; docs/guides/from-postfix.md lists the equivalents.",
            ),
        };
        self.report.add(severity, &setting.origin, &what, advice);
    }

    fn unknown(&self, name: &str, setting: &Setting) {
        if self.main.has_word("smtpd_restriction_classes", name) {
            let what = format!("the restriction class {name} is not used");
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

fn group(name: &str) -> Option<(Severity, &'static str)> {
    let has = |patterns: &str| {
        patterns.split_whitespace().any(|pattern| Glob::new(pattern).matches(name))
    };
    GROUPS
        .iter()
        .find(|(_, patterns, _)| has(patterns))
        .map(|(severity, _, advice)| (*severity, *advice))
}
