//! `domains list|show|set|unset|fetch|check`: manages the domains whose aliases are maintained by
//! their own managers. The aliases are either uploaded, or fetched from a web server.
//!
//! An uploaded file goes through [`tables::set`] like any other table. For a web server, `ppswctl`
//! only stores the URL and the login, and the cluster fetches the file every hour. If a fetch
//! fails, or returns a file that cannot be used, the cluster records a *problem*, and the live file
//! stays in use.
//!
//! The commands come first. The structs after them define the JSON output, and their `Display`
//! defines the text.

use std::{fmt, process::ExitCode};

use comfy_table::{Table, presets};
use ppsw_base::units::counted;
use ppsw_control::report::Time;
use ppsw_mail::canonical;
use ppsw_proto::control::{
    CheckDomainReply, CheckDomainRequest, DomainInfo, FetchDomainRequest, HttpsDomain,
    ListDomainsRequest, LiveFile, Problem, SetHttpsRequest, UnsetHttpsRequest,
    fetch_domain_reply::Result as Fetched,
};
use serde::Serialize;
use zeroize::Zeroizing;

use crate::{
    Failure,
    address::{Admin, read},
    age::rfc3339,
    args::SetDomain,
    non_empty, tables,
};

pub(crate) async fn list(admin: &mut Admin, as_json: bool) -> Result<(), Failure> {
    let domains = query_domains(admin, "").await?;
    crate::print(&Domains(domains.iter().map(Domain::new).collect()), as_json);
    Ok(())
}

pub(crate) async fn show(admin: &mut Admin, domain: &str, as_json: bool) -> Result<(), Failure> {
    let domains = query_domains(admin, domain).await?;
    for info in &domains {
        crate::print(&Domain::new(info), as_json);
        // Scripts expect a single object.
        if as_json {
            break;
        }
    }
    Ok(())
}

/// Sets the URL from which a domain's aliases are fetched or, without a URL, replaces its tables.
pub(crate) async fn set(
    admin: &mut Admin,
    options: SetDomain,
    as_json: bool,
) -> Result<(), Failure> {
    let SetDomain { domain, url, user, password_file, ca_file, .. } = options;
    let domain = canonical(&domain).into_owned();
    // The argument parser accepts these three options only together. The `else` branch therefore
    // means that there is no `--url`, and that the operator wants to upload files.
    let (Some(url), Some(user), Some(password_file)) = (url, user, password_file) else {
        let files = [("aliases", options.aliases), ("managers", options.managers)];
        let directory = format!("domains/{domain}");
        return tables::set(admin, &directory, &files, options.reason, options.force, as_json)
            .await;
    };

    let text = Zeroizing::new(read(&password_file)?);
    // Editors may add a byte order mark and a final line ending. Neither is part of the password.
    let text = text.strip_prefix('\u{feff}').unwrap_or(&text);
    let password = text
        .strip_suffix('\n')
        .map_or(text, |text| text.strip_suffix('\r').unwrap_or(text))
        .to_owned();

    let ca_pem = ca_file.map(|path| read(&path)).transpose()?.unwrap_or_default();
    let request =
        SetHttpsRequest { domain: domain.clone(), url: url.clone(), user, password, ca_pem };
    let replaced = admin.set_https(request).await?.into_inner().replaced;
    let report = SourceSet { domain: &domain, replaced, url: &url };
    crate::print(&report, as_json);
    Ok(())
}

pub(crate) async fn unset(admin: &mut Admin, domain: &str, as_json: bool) -> Result<(), Failure> {
    admin.unset_https(UnsetHttpsRequest { domain: domain.to_owned() }).await?;
    crate::print(&SourceUnset { domain }, as_json);
    Ok(())
}

/// Fetches a domain's aliases now. The exit code is 1 if the file cannot be fetched or used.
pub(crate) async fn fetch(
    admin: &mut Admin,
    domain: &str,
    force: bool,
    as_json: bool,
) -> Result<ExitCode, Failure> {
    let request = FetchDomainRequest { domain: domain.to_owned(), force };
    let result = admin.fetch_domain(request).await?.into_inner().result;
    let report = match &result {
        Some(Fetched::Live(live)) => FetchReport {
            domain,
            result: if live.changed { "changed" } else { "unchanged" },
            live: Some(ActiveAliasFile::new(live)),
            problem: None,
        },
        Some(Fetched::NotModified(_)) => {
            FetchReport { domain, result: "not-modified", live: None, problem: None }
        }
        Some(Fetched::Problem(problem)) => FetchReport {
            domain,
            result: "problem",
            live: None,
            problem: Some(FetchProblem::new(problem)),
        },
        None => {
            return Err(Failure::Refused("the node sent an unknown reply: update ppswctl".into()));
        }
    };

    crate::print(&report, as_json);
    Ok(if report.problem.is_some() { ExitCode::FAILURE } else { ExitCode::SUCCESS })
}

/// Prints a report on a domain's aliases. With `mail`, it is also sent to the domain's postmaster.
pub(crate) async fn check(
    admin: &mut Admin,
    domain: &str,
    mail: bool,
    as_json: bool,
) -> Result<(), Failure> {
    let request = CheckDomainRequest { domain: domain.to_owned(), mail };
    let reply = admin.check_domain(request).await?.into_inner();
    crate::print(&CheckReport::new(&reply, mail), as_json);
    Ok(())
}

/// Asks the node about one domain, or about all if `domain` is empty.
async fn query_domains(admin: &mut Admin, domain: &str) -> Result<Vec<DomainInfo>, Failure> {
    let request = ListDomainsRequest { domain: domain.to_owned() };
    Ok(admin.list_domains(request).await?.into_inner().domains)
}

/// Fills the column `status` of `domains list`. A `last_success` of 0 means "never".
fn describe_fetch_state(https: &HttpsSource<'_>) -> String {
    match (&https.problem, https.last_success) {
        (Some(problem), _) => format!("{} since {}", problem.kind, format_time(problem.since)),
        (None, Time(0)) => "not fetched yet".to_owned(),
        (None, _) => "ok".to_owned(),
    }
}

#[derive(Serialize)]
struct Domains<'a>(Vec<Domain<'a>>);

impl fmt::Display for Domains<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut table = Table::new();
        table.load_style(presets::UTF8_BORDERS_ONLY);
        table.set_header(["domain", "aliases", "managers", "last fetch", "status"]);
        for info in &self.0 {
            let aliases = if info.live { info.aliases.to_string() } else { "none".to_owned() };
            let (fetched, state) = match &info.https {
                Some(https) => (format_time(https.last_fetch), describe_fetch_state(https)),
                None => ("-".to_owned(), String::new()),
            };
            table.add_row([
                info.domain.to_owned(),
                aliases,
                info.managers.to_string(),
                fetched,
                state,
            ]);
        }
        writeln!(f, "{table}")
    }
}

#[derive(Serialize)]
struct Domain<'a> {
    domain: &'a str,
    /// Whether an alias table is in use for the domain.
    live: bool,
    aliases: u64,
    addresses: u64,
    managers: u64,
    /// `None` if the aliases are not fetched from a web server.
    https: Option<HttpsSource<'a>>,
}

impl<'a> Domain<'a> {
    fn new(info: &'a DomainInfo) -> Self {
        Self {
            domain: &info.domain,
            live: info.live,
            aliases: info.aliases,
            addresses: info.addresses,
            managers: info.managers,
            https: info.https.as_ref().map(|https| HttpsSource::new(https, info.own_ca)),
        }
    }
}

impl fmt::Display for Domain<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{}", self.domain)?;
        writeln!(
            f,
            "  aliases:       {} with {}",
            self.aliases,
            counted(self.addresses, "address")
        )?;
        writeln!(f, "  managers:      {}", self.managers)?;
        match &self.https {
            None => writeln!(f, "  source:        not fetched from a web server"),
            Some(https) => write!(f, "{https}"),
        }
    }
}

/// The web server from which a domain's aliases are fetched, and the state of the fetches.
#[derive(Serialize)]
struct HttpsSource<'a> {
    url: &'a str,
    user: &'a str,
    /// Whether the server's certificate is checked against a CA file instead of the public CAs.
    own_ca: bool,
    /// The operator who configured this source.
    by: &'a str,
    /// When this source was configured.
    set: Time,
    last_fetch: Time,
    last_success: Time,
    last_change: Time,
    next_fetch: Time,
    /// When the last notification about a problem was sent.
    told: Option<Time>,
    /// When the last monthly report was sent, or was skipped because it was empty.
    last_report: Time,
    live: Option<ActiveAliasFile<'a>>,
    problem: Option<FetchProblem<'a>>,
}

impl<'a> HttpsSource<'a> {
    fn new(https: &'a HttpsDomain, own_ca: bool) -> Self {
        Self {
            url: &https.url,
            user: &https.user,
            own_ca,
            by: &https.by,
            set: Time(https.at_ms),
            last_fetch: Time(https.fetched_ms),
            last_success: Time(https.succeeded_ms),
            last_change: Time(https.changed_ms),
            next_fetch: Time(https.next_due_ms),
            // The cluster keeps a fingerprint of the last problem about which it has sent mail.
            // Without one, there is no notification to show.
            told: if https.told_fingerprint.is_empty() { None } else { Some(Time(https.told_ms)) },
            last_report: Time(https.reported_ms),
            live: https.live.as_ref().map(ActiveAliasFile::new),
            problem: https.problem.as_ref().map(FetchProblem::new),
        }
    }
}

impl fmt::Display for HttpsSource<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let trust = if self.own_ca { "its own CA file" } else { "the public CAs" };
        writeln!(f, "  fetched from:  {}", self.url)?;
        writeln!(f, "  user:          {}\n  trusted CAs:   {trust}", self.user)?;
        writeln!(f, "  set by:        {} on {}", self.by, format_time(self.set))?;
        writeln!(f, "  last fetch:    {}", format_time(self.last_fetch))?;
        writeln!(f, "  last success:  {}", format_time(self.last_success))?;
        writeln!(f, "  last change:   {}", format_time(self.last_change))?;
        writeln!(f, "  next fetch:    {}", format_time(self.next_fetch))?;
        if let Some(told) = self.told {
            writeln!(f, "  notified:      {}", format_time(told))?;
        }
        if let Some(problem) = &self.problem {
            writeln!(f, "  problem:       {}, since {}", problem.kind, format_time(problem.since))?;
            for line in problem.text.lines() {
                writeln!(f, "    {line}")?;
            }
        }
        let warnings = self.live.iter().flat_map(|live| live.warnings);
        for warning in warnings {
            writeln!(f, "  warning:       {warning}")?;
        }
        Ok(())
    }
}

/// The fetched alias file that is in use.
#[derive(Serialize)]
struct ActiveAliasFile<'a> {
    aliases: u64,
    addresses: u64,
    changed: bool,
    warnings: &'a [String],
    etag: &'a str,
    last_modified: &'a str,
}

impl<'a> ActiveAliasFile<'a> {
    fn new(live: &'a LiveFile) -> Self {
        Self {
            aliases: live.aliases,
            addresses: live.addresses,
            changed: live.changed,
            warnings: &live.remarks,
            etag: &live.etag,
            last_modified: &live.last_modified,
        }
    }
}

#[derive(Serialize)]
struct FetchProblem<'a> {
    kind: &'a str,
    text: &'a str,
    since: Time,
}

impl<'a> FetchProblem<'a> {
    fn new(problem: &'a Problem) -> Self {
        Self { kind: &problem.kind, text: &problem.text, since: Time(problem.since_ms) }
    }
}

#[derive(Serialize)]
struct SourceSet<'a> {
    domain: &'a str,
    /// Whether the domain already had a web server as its source.
    replaced: bool,
    #[serde(skip)]
    url: &'a str,
}

impl fmt::Display for SourceSet<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { domain, url, .. } = self;
        writeln!(
            f,
            "{domain}: aliases will be fetched from {url}; see `ppswctl domains show {domain}`"
        )
    }
}

#[derive(Serialize)]
struct SourceUnset<'a> {
    domain: &'a str,
}

impl fmt::Display for SourceUnset<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { domain } = self;
        writeln!(
            f,
            "{domain}: aliases will no longer be fetched; the last fetched ones stay active"
        )
    }
}

#[derive(Serialize)]
struct FetchReport<'a> {
    domain: &'a str,
    /// One of `changed`, `unchanged`, `not-modified` and `problem`.
    ///
    /// With `unchanged`, the web server has sent a file, which turned out to have the same aliases.
    /// With `not-modified`, it has only said that there is no newer file, so `live` is `None`.
    result: &'static str,
    live: Option<ActiveAliasFile<'a>>,
    problem: Option<FetchProblem<'a>>,
}

impl fmt::Display for FetchReport<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { domain, result, live, problem } = self;
        match (live, problem) {
            (_, Some(problem)) => {
                writeln!(f, "{domain}: {}; the active aliases stay in use", problem.kind)?;
                for line in problem.text.lines() {
                    writeln!(f, "  {line}")?;
                }
            }
            (Some(live), _) => {
                writeln!(
                    f,
                    "{domain}: {result}, {} with {}",
                    counted(live.aliases, "alias"),
                    counted(live.addresses, "address")
                )?;
                for warning in live.warnings {
                    writeln!(f, "  {warning}")?;
                }
            }
            (None, None) => writeln!(f, "{domain}: not modified since the last fetch")?,
        }
        Ok(())
    }
}

#[derive(Serialize)]
struct CheckReport<'a> {
    domain: &'a str,
    aliases: u64,
    warnings: &'a [String],
    /// The checks that were left out, each with the reason.
    incomplete: &'a [String],
    problem: Option<FetchProblem<'a>>,
    /// The id of the message in which the report was sent. It is `None` if the operator has not
    /// asked for that, or if there was nothing to report.
    letter: Option<&'a str>,
    /// Whether the operator has asked for the report to be sent.
    #[serde(skip)]
    mail: bool,
}

impl<'a> CheckReport<'a> {
    fn new(reply: &'a CheckDomainReply, mail: bool) -> Self {
        Self {
            domain: &reply.domain,
            aliases: reply.aliases,
            warnings: &reply.warnings,
            incomplete: &reply.incomplete,
            problem: reply.problem.as_ref().map(FetchProblem::new),
            letter: non_empty(&reply.letter),
            mail,
        }
    }
}

impl fmt::Display for CheckReport<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(
            f,
            "{}: {}, {}",
            self.domain,
            counted(self.aliases, "alias"),
            counted(self.warnings.len(), "warning")
        )?;
        for warning in self.warnings {
            writeln!(f, "  {warning}")?;
        }
        for text in self.incomplete {
            writeln!(f, "  not fully checked: {text}")?;
        }
        if let Some(problem) = &self.problem {
            writeln!(f, "The fetched file cannot be used ({}):", problem.kind)?;
            for line in problem.text.lines() {
                writeln!(f, "  {line}")?;
            }
        }
        if !self.mail {
            return Ok(());
        }
        match self.letter {
            None => writeln!(f, "The report is empty, so it was not sent."),
            Some(id) => writeln!(f, "Report sent to postmaster@{} as message {id}.", self.domain),
        }
    }
}

/// Formats a time, where 0 stands for "never".
fn format_time(at: Time) -> String {
    rfc3339(at.0).as_str().unwrap_or("never").to_owned()
}
