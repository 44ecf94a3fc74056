//! Descriptions of the metrics of SMTP, DNS and the mail log. `docs/reference/metrics.md` repeats them word for word.

use metrics::{Unit, describe_counter, describe_gauge, describe_histogram};

pub fn describe() {
    describe_counter!(
        "ppsw_smtp_connections_total",
        "SMTP connections by result: accepted, or the reason why they were refused."
    );
    describe_gauge!("ppsw_smtp_sessions", "Open SMTP sessions.");
    describe_gauge!(
        "ppsw_shed_ratio",
        "Share of new sessions that this node refuses because it is overloaded, from 0 to 1."
    );
    describe_counter!("ppsw_smtp_commands_total", "Replies to SMTP commands.");
    describe_counter!(
        "ppsw_smtp_rejects_total",
        "Connections, commands and messages rejected, temporarily or permanently."
    );
    describe_histogram!(
        "ppsw_smtp_message_seconds",
        Unit::Seconds,
        "Time from the end of a message to its reply, including content rules and the commit."
    );
    describe_counter!(
        "ppsw_filter_messages_total",
        "Messages by content filter and result; unchecked if the filter failed or a limit was exceeded."
    );
    describe_counter!(
        "ppsw_policy_service_requests_total",
        "Requests to policy services; failed if the default action was used instead of an answer."
    );
    describe_histogram!(
        "ppsw_filter_seconds",
        Unit::Seconds,
        "Time that a content filter needed for a message after it had arrived."
    );
    describe_counter!(
        "ppsw_smtp_auth_failures_total",
        "SMTP authentications with a wrong user name or password."
    );
    describe_counter!(
        "ppsw_smtp_auth_blocked_total",
        "AUTH commands refused because too many from the same client had failed."
    );
    describe_counter!(
        "ppsw_dovecot_failures_total",
        "Requests to check a password on which a Dovecot server gave no verdict."
    );
    describe_counter!(
        "ppsw_saslauthd_failures_total",
        "Requests to check a password on which saslauthd gave no verdict."
    );
    describe_counter!(
        "ppsw_logins_total",
        "Passwords of users that were checked for other services than SMTP."
    );
    describe_counter!(
        "ppsw_application_requests_total",
        "Requests to the HTTP API for applications."
    );
    describe_counter!(
        "ppsw_application_repeats_total",
        "Requests of applications that were answered from their idempotency key."
    );
    describe_counter!(
        "ppsw_smtp_accept_errors_total",
        "Failures to accept a connection, usually for lack of file descriptors."
    );
    describe_counter!(
        "ppsw_smtp_tls_handshakes_total",
        "TLS handshakes of this node with SMTP clients."
    );
    describe_counter!(
        "ppsw_dns_list_refusals_total",
        "DNS lists that refused to answer this node, counted once an hour for each list."
    );
    describe_counter!("ppsw_dns_questions_total", "DNS lookups that the cache could not answer.");
    describe_histogram!(
        "ppsw_dns_question_seconds",
        Unit::Seconds,
        "Duration of a DNS lookup, including the wait for a free slot."
    );
    describe_counter!("ppsw_dns_cache_hits_total", "DNS lookups answered from the cache.");
    crate::process::describe();
    describe_counter!(
        "ppsw_panics_total",
        "Panics that ended one SMTP session, delivery attempt, check by filters, web request or use of the state cache."
    );
    describe_counter!("ppsw_callouts_total", "Results of callouts, including cached ones.");
    describe_counter!(
        "ppsw_rates_not_counted_total",
        "Checks of rate-over that passed without being counted because the table of rates was full."
    );
    describe_counter!(
        "ppsw_maillog_lost_total",
        "Events missing in the mail log because its queue was full."
    );
    describe_counter!("ppsw_maillog_errors_total", "Failed writes to the mail log.");
    describe_counter!(
        "ppsw_maillog_stdout_lost_total",
        "Lines of the mail log that standard output did not take."
    );
    describe_counter!(
        "ppsw_history_lost_total",
        "Events missing in the message history because its disk was slow, low or failing."
    );
    describe_counter!(
        "ppsw_otlp_lost_spans_total",
        "Spans of traces that the collector did not get."
    );
}
