//! The options of `policy.kdl` outside of ACLs and routers, named as in Exim.
//!
//! Plain values are compiled into [`Options`], and lists of hosts, domains or addresses into
//! [`OptionLists`]. docs/reference/policy.md describes each option.
//!
//! The file has the two structures and their defaults first, then [`compile`] with the functions to
//! which it passes an option on, and finally the parsers for single values. A new option needs a
//! field, a default, an entry in [`NAMES`], and an arm in one of those functions.

use std::time::Duration;

use kdl::KdlEntry;
use ppsw_mail::{AddrSpec, canonical, message::UNSENT_FIELDS};

use super::{
    compiler::Compiler,
    diagnostic::Errors,
    filter::check_server,
    list::{Kind, List},
    organisation::Organisation,
    people_tables::PeopleTables,
    personality::{Personality, Role},
    selector::words,
    source::{Setting, duration, flag, load, number, size, text},
    texts::Texts,
};
use crate::{accounts::UserPage, destinations::DestinationLimits};

/// The options of `policy.kdl` outside of ACLs and routers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Options {
    /// The domain that completes an address which has none.
    pub qualify_domain: String,
    pub organisation: Organisation,
    /// The characters that begin the suffix of a local part in searches.
    pub recipient_delimiter: String,
    /// Whether the conditions `local-parts` and `lookup` also try a recipient without that suffix.
    pub is_delimiter_everywhere: bool,
    /// Dovecot's authentication sockets, which check the users that `users/passwd` lacks.
    pub dovecot_auth: Vec<String>,
    /// The socket of saslauthd, which checks those users if Dovecot does not.
    pub saslauthd: Option<String>,
    pub saslauthd_realm: String,
    /// Whether our `Received` field says nothing about a client that has logged in.
    pub received_hide_users: bool,
    /// The fields that are removed from all incoming mail.
    pub drop_headers: Vec<String>,
    /// The fields that are also removed from the mail of users and relay hosts.
    pub submission_drop_headers: Vec<String>,
    pub smtp_accept_max: usize,
    /// This many of the `smtp_accept_max` sessions are kept free for `smtp_reserve_hosts`.
    pub smtp_accept_reserve: usize,
    pub smtp_accept_max_per_host: usize,
    pub smtp_accept_max_per_relay_host: usize,
    /// Load average, times 100, above which only `smtp_reserve_hosts` may open sessions.
    pub smtp_load_reserve: Option<u32>,
    /// Number of connections above which the server refuses some of the new sessions. The next four
    /// limits have the same effect (see `node/mail-path/smtp/src/pressure.rs`). `None` means no limit.
    pub shed_connections_over: Option<u64>,
    /// Number of messages in the queue of this node.
    pub shed_queue_over: Option<u64>,
    /// Load average, times 100.
    pub shed_load_over: Option<u32>,
    /// Time until a majority of the nodes has a log entry on disk.
    pub shed_commit_over: Option<Duration>,
    /// Minimum of free bytes in the spool.
    pub shed_space_under: Option<u64>,
    /// Load average, times 100, above which new messages stay in the queue.
    pub queue_only_load: Option<u32>,
    /// Load average, times 100, above which no delivery is tried again.
    pub deliver_queue_load_max: Option<u32>,
    /// The order in which the domains of a message are delivered. `*` at the start of a pattern
    /// matches anything. Other domains come last.
    pub remote_sort_domains: Vec<String>,
    pub destinations: DestinationLimits,
    pub message_size_limit: u64,
    /// The size in bytes above which a bounce includes only the header of the message.
    pub bounce_return_size_limit: u64,
    pub errors_reply_to: Option<String>,
    pub texts: Texts,
    pub delay_warning: Duration,
    /// Age at which an undeliverable bounce is dropped.
    pub ignore_bounce_errors_after: Duration,
    /// The interval at which an undeliverable bounce is tried again until then.
    pub auto_thaw: Duration,
    /// Age at which a post that waits for a moderator or a confirmation is returned, if ever.
    pub lists_hold_expiry: Option<Duration>,
    /// Age at which any other held mail expires, if ever.
    pub hold_expiry: Option<Duration>,
    /// The server refuses mail with `452` below this number of free bytes in the spool.
    pub check_spool_space: u64,
    /// The server refuses mail with `452` below this number of free inodes in the spool.
    pub check_spool_inodes: u64,
    /// The ACLs through which mail of users and relay hosts is signed. `None` means all, except for
    /// `local` if that serves only programs on the node itself.
    pub dkim_personalities: Option<Vec<String>>,
    /// The fields that DKIM signatures cover besides the usual ones.
    pub dkim_sign_headers: Vec<String>,
    /// Domain in which foreign senders of forwarded mail get an address of ours.
    pub srs_domain: Option<String>,
    /// Domain of the return paths at which bounces of the mail of applications arrive.
    pub applications_domain: Option<String>,
    /// The sender address of reports about TLS to other domains (RFC 8460).
    pub tls_report_sender: Option<String>,
    /// The sender address of aggregate DMARC reports to other domains (RFC 9990).
    pub dmarc_report_sender: Option<String>,
    /// The local parts whose mail is searched for reports, in lower case. They may end with `*`.
    pub report_recipients: Vec<String>,
    /// Domain of mailing lists.
    pub lists_domain: Option<String>,
    /// Whether mail for `user@[192.0.2.1]` is sent to that address.
    pub allow_domain_literals: bool,
    /// Whether soft bounce, which makes permanent failures temporary, is on under this policy.
    pub soft_bounce: bool,
    /// For how long the failures that a change causes are temporary, if the policy says so.
    pub grace_period: Option<Duration>,
    /// The web pages that are offered to every user.
    pub user_pages: Vec<UserPage>,
    /// Whether users get a daily digest of their quarantine unless they turn it off.
    pub quarantine_digest: bool,
    pub people_tables: PeopleTables,
    /// The tables of users that the option `await_users` names, or none if it is not set.
    pub await_users: Vec<String>,
    /// The longest lifetime of an application password, if there is a limit.
    pub application_password_expiry: Option<Duration>,
    /// The longest lifetime of an API token, if there is a limit.
    pub api_token_expiry: Option<Duration>,
    /// The option `user_domains`, or empty if it is not set. [`Self::user_domains`] adds the
    /// default.
    pub own_user_domains: Vec<String>,
}

/// The lists that options define.
#[derive(Debug, Default)]
pub(crate) struct OptionLists {
    /// `hosts_treat_as_local`: further names of this cluster, so that it sends no mail to itself.
    pub(crate) local_names: List,
    /// `auth_plaintext_hosts`: the clients that may send a password without TLS.
    pub(crate) plaintext_hosts: List,
    /// `smtp_reserve_hosts`: the clients that may use the reserved sessions, and are exempt from
    /// load shedding.
    pub(crate) reserve_hosts: List,
    /// `tls_try_verify_hosts`: the clients that are asked for a certificate.
    pub(crate) certificate_hosts: List,
    /// `tls_server_certificate_hosts`: the clients whose certificate may be one for servers.
    pub(crate) server_certificate_hosts: List,
    /// `arc_trusted_sealers`: the domains whose ARC seals are trusted in DMARC checks.
    pub(crate) arc_sealers: List,
    /// `dkim_domains`, or `None` for all domains that have a key.
    pub(crate) signed_domains: Option<List>,
    /// `dkim_relay_domains`, or `None` for all domains.
    pub(crate) relay_signed_domains: Option<List>,
    /// `own_domains`: the domains that count as ours when SRS and BATV rewrite return paths.
    pub(crate) own_domains: List,
    /// `local_domains`: the domains besides `qualify_domain` in which a search finds a key without
    /// a domain, such as `root`.
    pub(crate) local_domains: List,
    /// `retry_own_domains`: the domains whose mail is retried for longer. With `None`, they come
    /// from the tables that [`crate::Configuration::retries_longer`] names.
    pub(crate) retry_own_domains: Option<List>,
    /// `batv_exempt`: the domains that get mail without a BATV tag in the return path.
    pub(crate) batv_exempt: List,
    /// `lists_staff`, or `None` for everybody in `own_domains`.
    pub(crate) lists_staff: Option<List>,
}

/// The names of all options.
pub(crate) const NAMES: [&str; 64] = [
    "qualify_domain",
    "arc_trusted_sealers",
    "dkim_domains",
    "dkim_personalities",
    "dkim_relay_domains",
    "dkim_sign_headers",
    "srs_domain",
    "applications_domain",
    "own_domains",
    "local_domains",
    "recipient_delimiter",
    "retry_own_domains",
    "batv_exempt",
    "lists_domain",
    "lists_staff",
    "user_domains",
    "user_pages",
    "people_tables",
    "await_users",
    "quarantine_digest",
    "application_password_expiry",
    "api_token_expiry",
    "organisation",
    "time_zone",
    "tls_report_sender",
    "dmarc_report_sender",
    "report_recipients",
    "dovecot_auth",
    "saslauthd",
    "saslauthd_realm",
    "received_hide_users",
    "auth_plaintext_hosts",
    "drop_headers",
    "submission_drop_headers",
    "smtp_accept_max",
    "smtp_accept_reserve",
    "smtp_accept_max_per_host",
    "smtp_accept_max_per_relay_host",
    "smtp_reserve_hosts",
    "smtp_load_reserve",
    "shed_connections_over",
    "shed_queue_over",
    "shed_load_over",
    "shed_commit_over",
    "shed_space_under",
    "queue_only_load",
    "deliver_queue_load_max",
    "remote_sort_domains",
    "tls_try_verify_hosts",
    "tls_server_certificate_hosts",
    "message_size_limit",
    "bounce_return_size_limit",
    "errors_reply_to",
    "delay_warning",
    "ignore_bounce_errors_after",
    "auto_thaw",
    "hold_expiry",
    "lists_hold_expiry",
    "check_spool_space",
    "check_spool_inodes",
    "hosts_treat_as_local",
    "allow_domain_literals",
    "soft_bounce",
    "grace_period",
];

/// The longest `grace_period`. Other servers give up after about five days.
const GRACE_PERIOD_MAX: Duration = Duration::from_secs(3 * 24 * 3_600);

/// Maximum number of patterns in `remote_sort_domains`. Each is compared with each destination of a
/// message.
const SORTED_DOMAINS_MAX: usize = 100;

/// The fields that later servers add or remove as a matter of course (RFC 6376 §5.4.1).
const TRANSIT_FIELDS: [&str; 6] =
    ["Received", "Return-Path", "Bcc", "Resent-Bcc", "Authentication-Results", "DKIM-Signature"];

/// Maximum for limits of connections. A process cannot have more file descriptors.
const CONNECTIONS_MAX: u64 = 1_000_000;

impl Default for Options {
    fn default() -> Self {
        Self {
            qualify_domain: "localhost".to_owned(),
            organisation: Organisation::default(),
            recipient_delimiter: String::new(),
            is_delimiter_everywhere: false,
            dovecot_auth: Vec::new(),
            saslauthd: None,
            saslauthd_realm: String::new(),
            received_hide_users: false,
            drop_headers: Vec::new(),
            submission_drop_headers: UNSENT_FIELDS.map(str::to_owned).into(),
            smtp_accept_max: 400,
            smtp_accept_reserve: 20,
            // Postfix opens 20 connections to each destination, and 100 in all.
            smtp_accept_max_per_host: 50,
            smtp_accept_max_per_relay_host: 200,
            smtp_load_reserve: None,
            shed_connections_over: None,
            shed_queue_over: None,
            shed_load_over: None,
            shed_commit_over: None,
            shed_space_under: None,
            queue_only_load: None,
            deliver_queue_load_max: None,
            remote_sort_domains: Vec::new(),
            destinations: DestinationLimits::default(),
            message_size_limit: 100 << 20,
            bounce_return_size_limit: 10 << 10,
            errors_reply_to: None,
            texts: Texts::default(),
            delay_warning: Duration::from_secs(24 * 3_600),
            ignore_bounce_errors_after: Duration::from_secs(24 * 3_600),
            auto_thaw: Duration::from_secs(8 * 3_600),
            lists_hold_expiry: Some(Duration::from_secs(14 * 24 * 3_600)),
            hold_expiry: None,
            check_spool_space: 1_000 << 20,
            check_spool_inodes: 1_000,
            dkim_personalities: None,
            dkim_sign_headers: Vec::new(),
            srs_domain: None,
            applications_domain: None,
            lists_domain: None,
            tls_report_sender: None,
            dmarc_report_sender: None,
            report_recipients: ["postmaster", "dmarc*", "tls*"].map(str::to_owned).into(),
            allow_domain_literals: false,
            soft_bounce: false,
            grace_period: None,
            user_pages: Vec::new(),
            quarantine_digest: false,
            people_tables: PeopleTables::default(),
            await_users: Vec::new(),
            application_password_expiry: None,
            api_token_expiry: None,
            own_user_domains: Vec::new(),
        }
    }
}

impl Options {
    /// The characters that begin the suffix of a user's address.
    pub(crate) fn delimiters(&self) -> &str {
        if self.recipient_delimiter.is_empty() { "+" } else { &self.recipient_delimiter }
    }

    /// Whether another server checks the passwords that `users/passwd` lacks.
    #[must_use]
    pub const fn has_login_server(&self) -> bool {
        !self.dovecot_auth.is_empty() || self.saslauthd.is_some()
    }

    /// Returns the name that heads the web pages.
    #[must_use]
    pub fn organisation_name(&self) -> &str {
        self.organisation.name.as_deref().unwrap_or(&self.qualify_domain)
    }

    /// Returns the domains in which the user `anna` has the address `anna@DOMAIN`.
    #[must_use]
    pub fn user_domains(&self) -> &[String] {
        match self.own_user_domains.as_slice() {
            [] => std::slice::from_ref(&self.qualify_domain),
            domains => domains,
        }
    }

    /// Whether a personality is meant for the site's own hosts and users.
    ///
    /// A client that such a personality admits, while it keeps strangers out, counts as a relay
    /// host even if it may not send to every domain. If `dkim_personalities` is set, it says which
    /// personalities these are. Otherwise, their roles do.
    pub(crate) fn is_for_own_hosts(&self, personality: &Personality) -> bool {
        match &self.dkim_personalities {
            Some(names) => names.contains(&personality.acl),
            None => matches!(personality.role, Role::Smarthost | Role::Submission),
        }
    }
}

/// Compiles one option into `options` or `lists`.
///
/// Lists are handled here. Other names are passed along until a function knows them:
/// [`compile_names`], then [`compile_single_value`], then [`compile_text`].
pub(crate) fn compile(
    setting: &Setting<'_>,
    options: &mut Options,
    lists: &mut OptionLists,
    compiler: &mut Compiler<'_>,
) {
    let known_properties: &[&str] =
        if setting.name == "recipient_delimiter" { &["everywhere"] } else { &[] };
    setting.only(known_properties, &mut compiler.errors);
    warn_of_invalid_address_or_domain(setting, compiler);

    match setting.name {
        "hosts_treat_as_local" => lists.local_names = compiler.list_of(Kind::Domains, setting),
        "arc_trusted_sealers" => lists.arc_sealers = compiler.list_of(Kind::Domains, setting),
        "dkim_domains" => lists.signed_domains = Some(compiler.list_of(Kind::Domains, setting)),
        "dkim_relay_domains" => {
            lists.relay_signed_domains = Some(compiler.list_of(Kind::Domains, setting));
        }
        "own_domains" => lists.own_domains = compiler.list_of(Kind::Domains, setting),
        "local_domains" => lists.local_domains = compiler.list_of(Kind::Domains, setting),
        "retry_own_domains" => {
            lists.retry_own_domains = Some(compiler.list_of(Kind::Domains, setting));
        }
        "batv_exempt" => lists.batv_exempt = compiler.list_of(Kind::Domains, setting),
        "lists_staff" => lists.lists_staff = Some(compiler.list_of(Kind::Addresses, setting)),
        "auth_plaintext_hosts" => lists.plaintext_hosts = compiler.list_of(Kind::Hosts, setting),
        "smtp_reserve_hosts" => lists.reserve_hosts = compiler.list_of(Kind::Hosts, setting),
        "tls_server_certificate_hosts" => {
            lists.server_certificate_hosts = compiler.list_of(Kind::Hosts, setting);
        }
        "tls_try_verify_hosts" => lists.certificate_hosts = compiler.list_of(Kind::Hosts, setting),
        _ => compile_names(setting, options, compiler),
    }
}

/// Sets an option that names login servers, signed fields, or user domains, pages or tables.
fn compile_names(setting: &Setting<'_>, options: &mut Options, compiler: &mut Compiler<'_>) {
    match setting.name {
        "dkim_sign_headers" => {
            options.dkim_sign_headers = parse_fields_to_sign(setting, &mut compiler.errors);
        }
        "dovecot_auth" | "saslauthd" if options.has_login_server() => {
            let what =
                "only one kind of server can check passwords; keep dovecot_auth or saslauthd";
            compiler.errors.at(setting.span, what);
        }
        "saslauthd" => {
            let path = setting.text("the path of a socket", &mut compiler.errors);
            if let Some(path) = path.filter(|path| !path.starts_with('/')) {
                let what = format!("expected a path like /run/saslauthd/mux, found {path:?}");
                compiler.errors.at(setting.span, what);
            }
            options.saslauthd = path.map(str::to_owned);
        }
        "saslauthd_realm" => {
            let realm = setting.text("a realm", &mut compiler.errors);
            realm.unwrap_or_default().clone_into(&mut options.saslauthd_realm);
        }
        "dovecot_auth" => {
            let expected = "HOST:PORT or the path of a socket";
            options.dovecot_auth =
                words(setting, expected, &mut compiler.errors, |word| check_server(word).ok());
        }
        "user_domains" => {
            options.own_user_domains =
                words(setting, "a domain", &mut compiler.errors, plain_domain);
        }
        "user_pages" => {
            let expected =
                "spam, mail, lists or passwords (the router `forwarding` offers its own page)";
            options.user_pages = words(setting, expected, &mut compiler.errors, user_page);
        }
        "people_tables" => options.people_tables.read_option(setting, compiler),
        "await_users" => {
            let expected = "the name of a table";
            options.await_users =
                words(setting, expected, &mut compiler.errors, |word| Some(word.to_owned()));
            for name in &options.await_users {
                compiler.table(name, setting.span);
            }
        }
        _ => compile_single_value(setting, options, &mut compiler.errors),
    }
}

/// Sets an option that takes exactly one value.
fn compile_single_value(setting: &Setting<'_>, options: &mut Options, errors: &mut Errors) {
    let Some(entry) = setting.value("see docs/reference/policy.md", errors) else { return };
    match setting.name {
        "smtp_accept_max" => {
            set_if_valid(&mut options.smtp_accept_max, connection_limit(entry, errors))
        }
        "smtp_accept_reserve" => {
            set_if_valid(&mut options.smtp_accept_reserve, connection_limit(entry, errors))
        }
        "smtp_accept_max_per_host" => {
            set_if_valid(&mut options.smtp_accept_max_per_host, connection_limit(entry, errors))
        }
        "smtp_accept_max_per_relay_host" => set_if_valid(
            &mut options.smtp_accept_max_per_relay_host,
            connection_limit(entry, errors),
        ),
        "quarantine_digest" => options.quarantine_digest = flag(entry, errors),
        "received_hide_users" => options.received_hide_users = flag(entry, errors),
        "drop_headers" => options.drop_headers = parse_fields_to_drop(setting, entry, errors),
        "submission_drop_headers" => {
            options.submission_drop_headers = parse_fields_to_drop(setting, entry, errors)
        }
        "message_size_limit" => set_if_valid(&mut options.message_size_limit, size(entry, errors)),
        "bounce_return_size_limit" => {
            set_if_valid(&mut options.bounce_return_size_limit, size(entry, errors));
        }
        "queue_only_load" => options.queue_only_load = load(entry, errors),
        "deliver_queue_load_max" => options.deliver_queue_load_max = load(entry, errors),
        "smtp_load_reserve" => options.smtp_load_reserve = load(entry, errors),
        "shed_connections_over" => {
            options.shed_connections_over = number(entry, CONNECTIONS_MAX, errors);
        }
        "shed_queue_over" => options.shed_queue_over = number(entry, u64::MAX, errors),
        "shed_load_over" => options.shed_load_over = load(entry, errors),
        "shed_commit_over" => options.shed_commit_over = duration(entry, errors),
        "shed_space_under" => options.shed_space_under = size(entry, errors),
        "check_spool_space" => set_if_valid(&mut options.check_spool_space, size(entry, errors)),
        "check_spool_inodes" => {
            set_if_valid(&mut options.check_spool_inodes, number(entry, u64::MAX, errors));
        }
        "delay_warning" => set_if_valid(&mut options.delay_warning, duration(entry, errors)),
        "ignore_bounce_errors_after" => {
            set_if_valid(&mut options.ignore_bounce_errors_after, duration(entry, errors));
        }
        "auto_thaw" => set_if_valid(&mut options.auto_thaw, duration(entry, errors)),
        "lists_hold_expiry" => {
            set_if_valid(&mut options.lists_hold_expiry, parse_expiry(entry, errors))
        }
        "application_password_expiry" => {
            set_if_valid(&mut options.application_password_expiry, parse_expiry(entry, errors))
        }
        "api_token_expiry" => {
            set_if_valid(&mut options.api_token_expiry, parse_expiry(entry, errors))
        }
        "hold_expiry" => set_if_valid(&mut options.hold_expiry, parse_expiry(entry, errors)),
        "allow_domain_literals" => options.allow_domain_literals = flag(entry, errors),
        "soft_bounce" => options.soft_bounce = flag(entry, errors),
        "grace_period" => options.grace_period = parse_grace_period(entry, errors),
        "organisation" => options.organisation.read_name(entry, errors),
        "time_zone" => options.organisation.read_zone(entry, errors),
        _ => compile_text(setting, entry, options, errors),
    }
}

/// Sets an option whose value is a text with names or addresses.
fn compile_text(
    setting: &Setting<'_>,
    entry: &KdlEntry,
    options: &mut Options,
    errors: &mut Errors,
) {
    match setting.name {
        "errors_reply_to" => {
            options.errors_reply_to = text(entry, "an address", errors).map(str::to_owned);
        }
        "remote_sort_domains" => {
            let patterns = text(entry, "patterns like \"*.example.edu *.edu\"", errors);
            let patterns = patterns.unwrap_or_default().split_whitespace();
            let patterns = patterns.map(|pattern| canonical(pattern).into_owned());
            options.remote_sort_domains = patterns.take(SORTED_DOMAINS_MAX).collect();
        }
        "dkim_personalities" => {
            let names = text(entry, "personalities like \"submit smart\"", errors);
            let names = names.unwrap_or_default().split_whitespace();
            options.dkim_personalities = Some(names.map(str::to_owned).collect());
        }
        "recipient_delimiter" => set_recipient_delimiter(setting, entry, options, errors),
        "srs_domain" => options.srs_domain = canonical_domain(entry, errors),
        "applications_domain" => options.applications_domain = canonical_domain(entry, errors),
        "lists_domain" => options.lists_domain = canonical_domain(entry, errors),
        "report_recipients" => {
            options.report_recipients = parse_local_parts(setting, entry, errors)
        }
        "tls_report_sender" | "dmarc_report_sender" => {
            let address = text(entry, "an address", errors);
            if address.is_some_and(|address| !is_address(address)) {
                errors.at(setting.span, "expected an address like postmaster@example.org");
            } else if setting.name == "dmarc_report_sender" {
                options.dmarc_report_sender = address.map(str::to_owned);
            } else {
                options.tls_report_sender = address.map(str::to_owned);
            }
        }
        "qualify_domain" => {
            set_if_valid(&mut options.qualify_domain, canonical_domain(entry, errors))
        }
        _ => errors.unknown(setting.span, "option", setting.name, NAMES),
    }
}

fn set_recipient_delimiter(
    setting: &Setting<'_>,
    entry: &KdlEntry,
    options: &mut Options,
    errors: &mut Errors,
) {
    let characters = text(entry, "characters like \"+\"", errors).unwrap_or_default();
    if characters.contains(|c: char| !c.is_ascii_graphic() || c == '@') {
        errors.at(entry.span(), "expected characters of a local part, like \"+\" or \"+-\"");
    }
    characters.clone_into(&mut options.recipient_delimiter);
    options.is_delimiter_everywhere =
        setting.option("everywhere").is_some_and(|entry| flag(entry, errors));
}

fn canonical_domain(entry: &KdlEntry, errors: &mut Errors) -> Option<String> {
    text(entry, "a domain", errors).map(|domain| canonical(domain).into_owned())
}

/// Parses the local parts of `report_recipients` into lower case.
fn parse_local_parts(setting: &Setting<'_>, entry: &KdlEntry, errors: &mut Errors) -> Vec<String> {
    let names = text(entry, "local parts like \"postmaster dmarc*\"", errors).unwrap_or_default();
    if names.contains('@') {
        errors
            .at(setting.span, "expected local parts without a domain, like \"postmaster dmarc*\"");
    }
    names.split_whitespace().map(str::to_lowercase).collect()
}

/// Parses a number of connections.
fn connection_limit(entry: &KdlEntry, errors: &mut Errors) -> Option<usize> {
    usize::try_from(number(entry, CONNECTIONS_MAX, errors)?).ok()
}

/// Parses a domain, which must not use the syntax of lists.
fn plain_domain(word: &str) -> Option<String> {
    if word.contains(['@', '*', '+', '!']) { None } else { Some(canonical(word).into_owned()) }
}

fn user_page(word: &str) -> Option<UserPage> {
    UserPage::WORDS.iter().find(|(name, _)| *name == word).map(|(_, page)| *page)
}

/// Checks the options that take an address or domains without being lists.
fn warn_of_invalid_address_or_domain(setting: &Setting<'_>, compiler: &mut Compiler<'_>) {
    let is_address = match setting.name {
        "errors_reply_to" => true,
        "qualify_domain"
        | "srs_domain"
        | "applications_domain"
        | "lists_domain"
        | "user_domains"
        | "remote_sort_domains" => false,
        _ => return,
    };
    for text in setting.values.iter().filter_map(|entry| entry.value().as_string()) {
        compiler.warn(setting.span, text, super::text_syntax::name_fault(text, is_address));
    }
}

/// Parses the names of header fields to remove. There may be none.
fn parse_fields_to_drop(
    setting: &Setting<'_>,
    entry: &KdlEntry,
    errors: &mut Errors,
) -> Vec<String> {
    if entry.value().as_string() == Some("") {
        return Vec::new();
    }
    words(setting, "the name of a header field other than From", errors, |word| {
        let is_name = word.bytes().all(|byte| byte.is_ascii_graphic() && !b":,".contains(&byte));
        if is_name && !word.eq_ignore_ascii_case("From") { Some(word.to_owned()) } else { None }
    })
}

/// Parses the names of header fields to sign.
fn parse_fields_to_sign(setting: &Setting<'_>, errors: &mut Errors) -> Vec<String> {
    let expected = "the name of a header field that no later server changes, such as X-Campaign";
    words(setting, expected, errors, |word| {
        // A semicolon would end the list of names in the signature.
        let is_name = word.bytes().all(|byte| byte.is_ascii_graphic() && !b":,;".contains(&byte));
        let changes_in_transit = TRANSIT_FIELDS.iter().any(|name| name.eq_ignore_ascii_case(word));
        if is_name && !changes_in_transit { Some(word.to_owned()) } else { None }
    })
}

fn parse_grace_period(entry: &KdlEntry, errors: &mut Errors) -> Option<Duration> {
    let period = duration(entry, errors)?;
    if period > GRACE_PERIOD_MAX {
        errors.at(entry.span(), "expected at most \"3d\", because senders give up soon after that");
        return None;
    }
    Some(period)
}

/// Parses a time or `never`. Zero is refused, because other programs take it to mean never.
/// Returns `Some(None)` for `never`, and `None` after reporting an error.
fn parse_expiry(entry: &KdlEntry, errors: &mut Errors) -> Option<Option<Duration>> {
    if entry.value().as_string() == Some("never") {
        return Some(None);
    }
    let time = duration(entry, errors)?;
    if time.is_zero() {
        errors.at(entry.span(), "expected a time like \"14d\", or \"never\"");
        return None;
    }
    Some(Some(time))
}

/// Whether a text is an address so plain that it is safe in a header field and in a file name.
pub(crate) fn is_address(text: &str) -> bool {
    AddrSpec::new(text).parts().is_some_and(|(local, domain)| is_plain(local) && is_plain(domain))
}

fn is_plain(part: &str) -> bool {
    !part.is_empty() && part.bytes().all(|b| b.is_ascii_alphanumeric() || b".-_+".contains(&b))
}

/// Stores a value if it was valid, and otherwise leaves the option as it is.
fn set_if_valid<T>(slot: &mut T, value: Option<T>) {
    if let Some(value) = value {
        *slot = value;
    }
}
