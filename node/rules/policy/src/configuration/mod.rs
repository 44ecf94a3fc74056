//! The configuration: the ACLs, routes and tables of one version, loaded from `policy.kdl` and the
//! files next to it.
//!
//! [`Configuration::from_files`] parses the tables and compiles the policy against them. A session then
//! calls [`Configuration::check`] at each SMTP stage, and delivery uses [`Configuration::routes`].
//! The submodules add the methods for one topic each: `compile` makes a configuration, `check` finds
//! its mistakes for `policy check`, and `accounts` is about users.
//!
//! This file has loading first, then the reports for `policy check`, then the methods that run
//! rules and rewrite addresses. The rest answers single questions about options and tables.

pub(crate) mod accounts;
mod baseline;
pub(crate) mod callouts;
pub(crate) mod check;
pub(crate) mod compile;
mod demo;
mod guard;
pub(crate) mod outgoing;
mod published;
mod recipient;
mod relay_hosts;
mod senders;
mod service;
pub(crate) mod signing;
pub(crate) mod simulated;
mod trust;
mod unknown;
#[cfg(test)]
mod unknown_tests;
mod verifier;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    sync::{Arc, OnceLock},
};

use futures::FutureExt as _;
use ppsw_mail::{AddrSpec, canonical, message::AddressField};

use crate::{
    acl::{
        check::Check,
        condition::Condition,
        connection::{Connection, Transaction},
        context::{Context, LoadMetrics},
        dead_ends,
        decision::{Decision, Stage},
        evaluate::{self, Acls, ContentNeeds},
        explanation::Explanation,
        reach::localhost_only_lists,
        rule::Acl,
        stage_check,
    },
    clients::Clients,
    dns::Dns,
    files::{self, POLICY},
    language::{
        dead_keys::TableUses,
        definitions::Definitions,
        diagnostic::{PlainError, PolicyError, Problem},
        domain_answers::DomainAnswers,
        guard::GuardState,
        list::Subject,
        listing::{Listing, has_route},
        options::Options,
        personality::Personalities,
    },
    rate::Rates,
    retry::{DeliveryError, RetryRule, rules::RetryRules},
    return_path::ReturnPaths,
    rewrite::{AddressForm, AddressPlace, Rewrites, Rewriting, RuleSet},
    route::{OwnCertificate, Routes, router::Routing},
    tables::{TableError, Tables},
};
use callouts::Callouts;
use compile::Compiled;
use relay_hosts::RelayHosts;
use simulated::Permissive;
use verifier::RouteVerifier;

/// Maximum size of `policy.kdl`, about a hundred times the size of a large policy.
const POLICY_BYTES_MAX: u64 = 4 * 1024 * 1024;

/// Ends the local part of the return path of a mailing list.
const LIST_BOUNCES: &str = "-bounces";

/// The policy and the tables of one version. A node switches to a new version as a whole.
/// Immutable, so sessions share it.
#[derive(Debug)]
pub struct Configuration {
    definitions: Definitions,
    pub(crate) acls: Arc<[Acl]>,
    /// Whether the policy defines the ACL `local`, instead of using the built-in one.
    defines_local: bool,
    routing: Arc<Routing>,
    rewrites: Arc<Rewrites>,
    retry: Arc<RetryRules>,
    /// The needs of each ACL, in the order of `acls`. Computed once, as every session asks.
    needs: Arc<[AclNeeds]>,
    /// Faults that fail `policy check`, but do not prevent the policy from being used.
    doubts: Arc<[PolicyError]>,
    /// Faults that `policy check` mentions without failing.
    warnings: Arc<[TableError]>,
    notes: Arc<[TableError]>,
    table_uses: Arc<TableUses>,
    relay_hosts: RelayHosts,
}

/// The facts that the rules of an ACL need from a session.
#[derive(Debug)]
struct AclNeeds {
    content: Option<ContentNeeds>,
    /// Whether the recipients may have personal settings.
    knows_settings: bool,
}

impl AclNeeds {
    fn new(acls: Acls<'_>, name: &str) -> Self {
        Self {
            content: evaluate::inspects_content(acls, name),
            knows_settings: evaluate::knows_settings(acls, name),
        }
    }
}

/// The evaluation context: the services that rules may use.
pub struct EvaluationContext {
    pub dns: Arc<dyn Dns>,
    pub facts: Arc<dyn LoadMetrics>,
    pub callouts: Arc<dyn Callouts>,
    pub rates: Arc<Rates>,
    pub clients: Clients,
}

impl EvaluationContext {
    fn context<'a>(
        &'a self,
        verifier: &'a RouteVerifier<'a>,
        listing: Option<&'a Listing>,
    ) -> Context<'a> {
        let Self { dns, facts, callouts: _, rates, clients } = self;
        Context {
            dns: &**dns,
            facts: &**facts,
            rates,
            clients,
            verifier,
            listing,
            is_simulation: false,
        }
    }

    /// Like [`Self::context`], for a run that asks no other host and counts nothing.
    fn simulation<'a>(
        &'a self,
        verifier: &'a RouteVerifier<'a>,
        listing: Option<&'a Listing>,
    ) -> Context<'a> {
        let context = self.context(verifier, listing);
        Context { dns: &Permissive, facts: &Permissive, is_simulation: true, ..context }
    }
}

impl std::fmt::Debug for EvaluationContext {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Surroundings").finish_non_exhaustive()
    }
}

impl Configuration {
    /// Creates a configuration from the contents of files. The keys are paths relative to the
    /// configuration directory.
    pub fn from_files(files: &BTreeMap<String, Vec<u8>>) -> Result<Arc<Self>, Vec<miette::Report>> {
        let tables = Tables::from_files(files).map_err(table_errors)?;
        let policy = files.get(POLICY).map(Vec::as_slice);
        Self::from_parts(policy, tables)
    }

    /// Creates a configuration from a policy and parsed tables.
    pub fn from_parts(
        policy: Option<&[u8]>,
        tables: Tables,
    ) -> Result<Arc<Self>, Vec<miette::Report>> {
        let policy =
            policy.ok_or_else(|| plain_error(format!("{POLICY}: there is no such file")))?;
        if policy.len() as u64 > POLICY_BYTES_MAX {
            return Err(plain_error(format!("{POLICY}: at most {POLICY_BYTES_MAX} bytes")));
        }
        let policy = files::text(policy)
            .map_err(|error| plain_error(format!("{POLICY}:{}: {}", error.line, error.what)))?;

        let compiled = compile::compile(POLICY, &policy, &tables)
            .map_err(|errors| errors.into_iter().map(miette::Report::from).collect::<Vec<_>>())?;
        Self::from_compiled(compiled, tables)
    }

    /// Joins a compiled policy with its tables, and checks that each personality has an ACL.
    fn from_compiled(compiled: Compiled, tables: Tables) -> Result<Arc<Self>, Vec<miette::Report>> {
        let Compiled {
            options,
            option_lists,
            lists,
            server,
            acls,
            defines_local,
            routing,
            rewrites,
            retry,
            doubts,
            warnings,
            notes,
            table_uses,
            uses_dns_text,
        } = compiled;

        let mut personalities =
            Personalities::compile(&tables, options.message_size_limit).map_err(table_errors)?;
        personalities.named = server.addresses().collect();
        let return_paths = OnceLock::new();
        // The ACL `local` serves connections without a personality. It is private if it admits only
        // the node's own machine, which affects the signing of its mail and `list-approved`.
        let local = acls.iter().find(|acl| acl.name == "local");
        let local_is_private = local.and_then(|acl| localhost_only_lists(acl, &lists)).is_some();
        let definitions = Definitions {
            tables,
            personalities: personalities.into(),
            server: server.into(),
            options: options.into(),
            option_lists: option_lists.into(),
            lists: lists.into(),
            domain_answers: DomainAnswers::default(),
            relay_lists: check::relay_lists::relay_lists(&acls),
            guard: GuardState::default(),
            return_paths,
            awaits_users: OnceLock::new(),
            has_records: OnceLock::new(),
            takes_scram: OnceLock::new(),
            local_is_private,
            uses_dns_text,
            scram_models: Arc::default(),
        }
        .with_conventions();

        let all = Acls { list: &acls, definitions: &definitions };
        let needs = acls.iter().map(|acl| AclNeeds::new(all, &acl.name)).collect();
        let configuration = Self {
            definitions,
            acls: acls.into(),
            defines_local,
            routing: routing.into(),
            rewrites: rewrites.into(),
            retry: retry.into(),
            needs,
            doubts: doubts.into(),
            warnings: warnings.into(),
            notes: notes.into(),
            table_uses: table_uses.into(),
            relay_hosts: RelayHosts::default(),
        };
        let missing = configuration.missing_acls();
        if missing.is_empty() { Ok(Arc::new(configuration)) } else { Err(missing) }
    }

    /// Returns all errors and warnings about the result of loading a configuration. Also checks
    /// whether it is an open relay.
    pub async fn problems_of(loaded: &Result<Arc<Self>, Vec<miette::Report>>) -> Vec<Problem> {
        match loaded {
            Err(reports) => reports.iter().map(Problem::of_report).collect(),
            Ok(configuration) => configuration.problems_after_loading().await,
        }
    }

    /// Returns the faults that fail `policy check` although the configuration has loaded.
    async fn problems_after_loading(&self) -> Vec<Problem> {
        let doubts = self
            .doubts
            .iter()
            .cloned()
            .map(|error| Problem::of_report(&error.into()))
            .chain(self.table_uses.problems(self.tables()))
            .chain(self.ignored_actions())
            .chain(self.options().people_tables.problems());
        let open = self.open_relays().await;
        doubts.chain(open.iter().map(|relay| Problem::plain(relay.to_string()))).collect()
    }

    /// Returns warnings about statements and entries that do not mean what they seem to.
    pub fn warnings(&self) -> Vec<TableError> {
        let mut warnings = self.warnings.to_vec();
        warnings.extend(stage_check::warnings(self.acls()));
        warnings.extend(self.unassigned_labels());
        warnings.extend(dead_ends::warnings(self.acls(), &self.personality_names()));
        warnings.extend(self.bypass_warnings());
        warnings.sort_by_key(|warning| warning.line);
        warnings.dedup();
        warnings.extend(self.table_uses.wide_wildcards(self.tables()));
        warnings.extend(self.table_uses.unreachable_keys(self.tables()));
        warnings.extend(check::expressions::optional_repetitions(self.tables()));
        warnings
    }

    /// Returns the statements that treat some addresses differently from an earlier release.
    #[must_use]
    pub fn notes(&self) -> &[TableError] {
        &self.notes
    }

    /// Runs the rules of the connection's personality for one stage.
    pub async fn check(
        &self,
        stage: Stage,
        connection: &mut Connection,
        transaction: &Transaction,
        eval_context: &EvaluationContext,
    ) -> Decision {
        if !self.tables().awaits_any() && transaction.awaited_table.is_none() {
            return self.decide(stage, connection, transaction, eval_context).await;
        }
        // These futures are boxed, so that they do not enlarge that of every check.
        let pending_actions = connection.pending_actions.clone();
        let deciding = self.decide(stage, connection, transaction, eval_context).boxed();
        let (mut decision, misses) = self.tables().watch_async(deciding).await;
        let objection =
            self.defer_if_unknown(stage, &mut decision, misses, connection, transaction);
        if let Some(objection) = objection.boxed().await {
            // An order to discard or redirect the message must not outlast the deferred command.
            connection.pending_actions = pending_actions;
            objection.apply(&mut decision);
        }
        decision
    }

    /// The part of [`Self::check`] that precedes the deferral for an awaited table.
    async fn decide(
        &self,
        stage: Stage,
        connection: &mut Connection,
        transaction: &Transaction,
        eval_context: &EvaluationContext,
    ) -> Decision {
        let callouts = baseline::Recorder::new(&*eval_context.callouts);
        let verifier = RouteVerifier { callouts: &callouts, ..self.verifier(eval_context) };
        let listing = listing_for(stage, transaction);
        let context = eval_context.context(&verifier, listing.as_ref());
        let mut decision =
            evaluate::run(self.acls(), stage, connection, transaction, context).await;
        decision.observed.extend(callouts.take());

        // An objection is a built-in check that overrides the rules. It refuses an accepted
        // recipient that cannot be rewritten, or in which a stranger has hidden a route to another
        // host. It also turns a refusal into a deferral if our own configuration is missing.
        let listing = listing.as_ref();
        let objection =
            self.objection(stage, &mut decision, connection, transaction, eval_context, listing);
        if let Some(objection) = objection.await {
            objection.apply(&mut decision);
        }
        decision
    }

    /// Prefetches the rate limits that rules may apply to this client. The nodes share each limit.
    /// Call this when something becomes known about the client, so that other nodes can lend parts
    /// of their shares before messages arrive.
    pub fn prefetch_rates(
        &self,
        connection: &Connection,
        transaction: &Transaction,
        eval_context: &EvaluationContext,
    ) {
        let verifier = self.verifier(eval_context);
        evaluate::prefetch_rates(
            self.acls(),
            connection,
            transaction,
            eval_context.context(&verifier, None),
        );
    }

    /// Returns what the rules of this ACL need to know about whole messages. `None` if they neither
    /// look at the content nor change it.
    #[must_use]
    pub fn inspects_content(&self, acl: &str) -> Option<ContentNeeds> {
        self.needs_of(acl)?.content.clone()
    }

    /// Returns the filters that the ACLs use, by their names.
    #[must_use]
    pub fn used_filters(&self) -> BTreeMap<&str, &crate::Filter> {
        let content = self.needs.iter().filter_map(|needs| needs.content.as_ref());
        content.flat_map(|needs| &needs.filters).map(|filter| (&*filter.name, &**filter)).collect()
    }

    fn needs_of(&self, acl: &str) -> Option<&AclNeeds> {
        self.needs.get(self.acls.iter().position(|known| known.name == acl)?)
    }

    /// Returns the milters that must accept every message of this client, in the order of the rules.
    /// They may therefore refuse its commands. `stage` tells how much is known about the client.
    #[must_use]
    pub fn session_milters(
        &self,
        stage: Stage,
        connection: &Connection,
        eval_context: &EvaluationContext,
    ) -> Vec<Arc<crate::Filter>> {
        let verifier = self.verifier(eval_context);
        let context = eval_context.context(&verifier, None);
        evaluate::session_milters(self.acls(), stage, connection, context)
    }

    /// Whether the rules of this ACL need the results of SPF, DKIM or DMARC.
    #[must_use]
    pub fn authenticates_senders(&self, acl: &str) -> bool {
        self.needs_of(acl)
            .and_then(|needs| needs.content.as_ref())
            .is_some_and(|it| it.sender_authentication)
    }

    /// Whether the recipients of this ACL may have personal settings.
    #[must_use]
    pub fn knows_settings(&self, acl: &str) -> bool {
        self.needs_of(acl).is_some_and(|needs| needs.knows_settings)
    }

    /// Like [`Self::check`], but also explains the decision.
    pub async fn explain(
        &self,
        stage: Stage,
        connection: &mut Connection,
        transaction: &Transaction,
        eval_context: &EvaluationContext,
    ) -> (Decision, Explanation) {
        let pending_actions = connection.pending_actions.clone();
        let deciding =
            self.decide_and_explain(stage, connection, transaction, eval_context).boxed();
        let ((mut decision, mut explanation), misses) = self.tables().watch_async(deciding).await;
        let objection =
            self.defer_if_unknown(stage, &mut decision, misses, connection, transaction);
        if let Some(objection) = objection.boxed().await {
            connection.pending_actions = pending_actions;
            objection.explain(&mut explanation);
            objection.apply(&mut decision);
        }
        (decision, explanation)
    }

    async fn decide_and_explain(
        &self,
        stage: Stage,
        connection: &mut Connection,
        transaction: &Transaction,
        eval_context: &EvaluationContext,
    ) -> (Decision, Explanation) {
        let verifier = self.verifier(eval_context);
        let listing = listing_for(stage, transaction);
        let context = eval_context.context(&verifier, listing.as_ref());
        let (mut decision, mut explanation) =
            evaluate::explain(self.acls(), stage, connection, transaction, context).await;
        let listing = listing.as_ref();
        let objection =
            self.objection(stage, &mut decision, connection, transaction, eval_context, listing);
        if let Some(objection) = objection.await {
            objection.explain(&mut explanation);
            objection.apply(&mut decision);
        }
        (decision, explanation)
    }

    /// The routers and transports.
    pub fn routes(&self) -> Routes<'_> {
        let Self { definitions, routing, rewrites, .. } = self;
        Routes { routing, rewrites, definitions }
    }

    /// Rewrites an address of an accepted message. Returns `None` if it does not change.
    pub fn rewrite(&self, address: &str, place: AddressPlace) -> Option<Rewriting> {
        self.rewrites.apply(&self.definitions, address, place)
    }

    /// Like [`Self::rewrite`], with the rules of any block.
    pub fn rewrite_with(
        &self,
        set: &RuleSet,
        address: &str,
        place: AddressPlace,
    ) -> Option<Rewriting> {
        self.rewrites.apply_set(set, &self.definitions, address, place)
    }

    /// Rewrites the recipient of a bounce or a notice. Returns `None` if it does not change.
    pub fn rewrite_own_recipient(&self, address: &str, form: AddressForm) -> Option<String> {
        self.rewrites.apply_to_own_mail(&self.definitions, address, form)
    }

    /// Returns the address for which one of our valid SRS or BATV addresses stands.
    pub fn untagged(&self, address: &str) -> Option<String> {
        self.definitions.restore(address)
    }

    /// Whether any rule of a block applies to headers.
    pub fn rewrites_headers(&self, set: &RuleSet) -> bool {
        self.rewrites.are_for_headers(set)
    }

    /// Rewrites the addresses in a header block, which must not include the body. Returns the new
    /// header and the changes, or `None` if nothing changes.
    ///
    /// With `keeps_author`, no address in `From` moves to another domain. Sessions set it for a
    /// stranger's mail if the rules check SPF, DKIM or DMARC, so that the recipient sees the domain
    /// that was checked.
    pub fn rewrite_header(
        &self,
        set: &RuleSet,
        header: &[u8],
        keeps_author: bool,
    ) -> Option<(Vec<u8>, Vec<Rewriting>)> {
        // An author without a domain would get ours after DMARC has found nothing to check.
        let qualified = if keeps_author { None } else { self.rewrites.qualified(set, header) };
        let header = qualified.as_deref().unwrap_or(header);
        let rewritten = self.rewrites.apply_to_header(set, &self.definitions, header, |change| {
            !keeps_author || !changes_author_domain(change)
        });
        // Even if no rule has matched, adding a domain to bare addresses may have changed the
        // header. That alone gives a new header with an empty list of changes.
        rewritten.or_else(|| Some((qualified?, Vec::new())))
    }

    /// Returns the retry rule for an address after a delivery error, if the policy has retry rules.
    pub fn retry_rule(&self, address: &str, error: &DeliveryError) -> Option<&RetryRule> {
        self.retry.rule(&self.definitions, address, error)
    }

    /// Whether a domain gets the longer of the built-in retry schedules (`retry_own_domains`).
    ///
    /// Without that option, the domains come from five tables whose names have this built-in
    /// meaning.
    #[must_use]
    pub fn retries_longer(&self, domain: &str) -> bool {
        const TABLES: [&str; 4] = ["domainlist", "longshort", "special_routes", "ppswnames"];
        let domain = canonical(domain);
        if let Some(list) = &self.definitions.option_lists.retry_own_domains {
            return self.definitions.holds(list, Subject::Domain(&domain));
        }
        TABLES.iter().any(|table| self.tables().get(table, &domain).is_some())
            || self.tables().get_partial("relay_domains", &domain).is_some()
    }

    pub fn tables(&self) -> &Tables {
        &self.definitions.tables
    }

    /// The hash of a user's password (`users/passwd`).
    pub fn password_hash(&self, user: &str) -> Option<&str> {
        self.definitions.tables.get("users/passwd", user).filter(|hash| !hash.is_empty())
    }

    /// Returns the name that all checks of a login must use.
    ///
    /// A directory accepts many spellings for one user, such as `Anna` and `anna`. They are reduced
    /// to one, so that a check cannot be evaded by typing another. A name that leads to an entry in
    /// `users/passwd` stays as it was typed, because another spelling may be another user there.
    pub fn canonical_login(&self, typed: &str) -> String {
        let canonical = ppsw_mail::canonical_login(typed);
        if canonical.is_empty() || (canonical != typed && self.is_listed_login(typed)) {
            return typed.to_owned();
        }
        canonical
    }

    fn is_listed_login(&self, typed: &str) -> bool {
        self.password_hash(typed).is_some() || self.login_for(typed).is_some()
    }

    /// Whether users can log in with SCRAM-SHA-256. Programs that know it use nothing else, so the
    /// hashes of all users must be for it, and Dovecot must have no other users.
    pub fn takes_scram(&self) -> bool {
        *self
            .definitions
            .takes_scram
            .get_or_init(|| self.has_only_scram_hashes() && !self.options().has_login_server())
    }

    /// Whether `users/passwd` has a SCRAM hash, and all its other entries are disabled.
    fn has_only_scram_hashes(&self) -> bool {
        let mut has_scram = false;
        for (_, hash, _) in self.definitions.tables.entries("users/passwd") {
            if hash.starts_with("{SCRAM-SHA-256}") {
                has_scram = true;
            } else if !hash.starts_with(['*', '!']) {
                return false;
            }
        }
        has_scram
    }

    /// Options outside of ACLs and routers, such as `smtp_accept_max`.
    pub fn options(&self) -> &Options {
        &self.definitions.options
    }

    /// Whether connections are reserved for this client (`smtp_reserve_hosts`).
    pub fn is_reserve_host(&self, client: IpAddr) -> bool {
        let list = &self.definitions.option_lists.reserve_hosts;
        self.definitions.holds(list, Subject::Host(client, None, None))
    }

    /// Whether the client may send a password: over TLS, or from `auth_plaintext_hosts`.
    pub fn takes_password(&self, connection: &Connection) -> bool {
        let list = &self.definitions.option_lists.plaintext_hosts;
        let name = connection.client_name.as_deref();
        let client = Subject::Host(connection.client.ip(), name, Some(connection.server.ip()));
        connection.tls.is_some()
            || self.definitions.grants(list, client, connection.lacks_client_name())
    }

    /// Whether the server requests a certificate from this client (`tls_try_verify_hosts`). `name`
    /// is the verified name of the client.
    pub fn asks_certificate(&self, client: IpAddr, name: Option<&str>) -> bool {
        self.definitions.asks_certificate(client, name)
    }

    /// Whether this client may show a certificate that was issued for a server
    /// (`tls_server_certificate_hosts`).
    pub fn accepts_server_certificate(&self, connection: &Connection) -> bool {
        let list = &self.definitions.option_lists.server_certificate_hosts;
        let name = connection.client_name.as_deref();
        let client = Subject::Host(connection.client.ip().to_canonical(), name, None);
        self.definitions.grants(list, client, connection.lacks_client_name())
    }

    /// Whether any rule asks for this result of DMARC.
    #[must_use]
    pub fn tests_dmarc_for(&self, result: &str) -> bool {
        self.all_conditions().into_iter().any(|condition| {
            matches!(condition, Condition::Checked(Check::Dmarc, results) if results.contains(&result))
        })
    }

    /// Whether we trust the results in the ARC seals of a domain (`arc_trusted_sealers`).
    #[must_use]
    pub fn trusts_sealer(&self, domain: &str) -> bool {
        let list = &self.definitions.option_lists.arc_sealers;
        !list.items.is_empty() && self.definitions.holds(list, Subject::Domain(domain))
    }

    /// Whether mail of authors in a domain is signed, if there is a key for it (`dkim_domains`).
    #[must_use]
    pub fn signs_for(&self, domain: &str) -> bool {
        let list = self.definitions.option_lists.signed_domains.as_ref();
        list.is_none_or(|list| self.definitions.holds(list, Subject::Domain(domain)))
    }

    /// Sets the secrets with which SRS and BATV return paths are signed and recognized. Without
    /// them, senders are not changed.
    pub fn set_return_paths(&self, paths: ReturnPaths) {
        // A repeated call passes the same secrets, so its failure does not matter.
        let _ = self.definitions.return_paths.set(paths);
    }

    /// Whether mail of a user gets tagged return paths (`tag-sender` in `users/settings`).
    #[must_use]
    pub fn tags(&self, user: &str) -> bool {
        senders::tags(self.routes(), user)
    }

    /// Returns the key in `users/settings` by which a submitted message gets a tagged return path.
    #[must_use]
    pub fn tagging_user<'a>(&self, sender: &'a str, user: &'a str) -> Option<&'a str> {
        senders::tagging_user(self.routes(), sender, user)
    }

    /// Returns the SRS or BATV form of a sender, if the next hop gets one. `user` has submitted the
    /// message, or is empty. `forwarded` says whether a redirection led to the recipient.
    #[must_use]
    pub fn tagged_sender(
        &self,
        sender: &str,
        user: &str,
        recipient: &str,
        forwarded: bool,
    ) -> Option<String> {
        senders::tagged(self.routes(), sender, user, recipient, forwarded)
    }

    /// Whether the owner of an address may post to lists for staff (`lists_staff`).
    #[must_use]
    pub fn is_staff(&self, address: &str) -> bool {
        let definitions = &self.definitions;
        let lists = &definitions.option_lists;
        if let Some(list) = &lists.lists_staff {
            return definitions.holds(list, Subject::Address(address));
        }
        let domain = AddrSpec::new(address).domain();
        definitions.holds(&lists.own_domains, Subject::Domain(&canonical(domain)))
    }

    /// Returns the mailing list whose bounces come to this address.
    #[must_use]
    pub fn list_of_bounces<'a>(&self, address: &'a str) -> Option<&'a str> {
        let (local, domain) = AddrSpec::new(address).parts()?;
        let name = local.strip_suffix(LIST_BOUNCES)?;
        let lists_domain = self.definitions.options.lists_domain.as_deref()?;
        let is_list = canonical(domain) == lists_domain
            && self.definitions.tables.has(&format!("lists/{name}/members"));
        if is_list { Some(name) } else { None }
    }

    /// Returns the names in the option `tls-certificate` of all transports.
    pub fn client_certificate_names(&self) -> BTreeSet<String> {
        let all = self.routing.transports.iter().filter_map(|it| it.client.certificate.as_deref());
        let names = all.filter_map(|certificate| match certificate {
            OwnCertificate::Named(name) => Some(name.clone()),
            OwnCertificate::Files { .. } => None,
        });
        names.collect()
    }

    /// Whether the server requests certificates from any client.
    pub fn asks_certificates(&self) -> bool {
        !self.definitions.option_lists.certificate_hosts.items.is_empty()
    }

    /// Whether an address has a parameter in `addrparams` with a value other than `no` or similar.
    pub fn has_flag(&self, address: IpAddr, name: &str) -> bool {
        self.definitions.personalities.has_flag(address, name)
    }

    fn acls(&self) -> Acls<'_> {
        Acls { list: &self.acls, definitions: &self.definitions }
    }

    fn verifier<'a>(&'a self, eval_context: &'a EvaluationContext) -> RouteVerifier<'a> {
        RouteVerifier {
            trust: Some((self, eval_context)),
            routes: self.routes(),
            dns: &*eval_context.dns,
            callouts: &*eval_context.callouts,
        }
    }
}

/// Returns a new [`Listing`] if the recipient's local part contains a route (`%`, `!` or `@`). It
/// records whether the policy explicitly lists that local part.
///
/// A stranger's mail to `bob%example.net@ours.example` is normally refused if the next hop could
/// follow that route. If the rules find this very local part in a table or list, however, it is a
/// real name at the site, and `check_untrusted_route` lets it pass.
fn listing_for(stage: Stage, transaction: &Transaction) -> Option<Listing> {
    let recipient = transaction.recipient.as_deref().filter(|_| stage == Stage::Rcpt)?;
    if has_route(recipient) { Some(Listing::default()) } else { None }
}

/// Whether a rewriting moves an address in `From` to another domain.
fn changes_author_domain(change: &Rewriting) -> bool {
    if change.place != AddressPlace::Header(AddressField::From) {
        return false;
    }
    let old_domain = AddrSpec::new(&change.old).domain();
    let new_domain = AddrSpec::new(&change.new).domain();
    old_domain.to_lowercase() != new_domain.to_lowercase()
}

fn plain_error(what: String) -> Vec<miette::Report> {
    vec![PlainError(what).into()]
}

fn table_errors(errors: Vec<TableError>) -> Vec<miette::Report> {
    errors.into_iter().map(|e| PlainError(e.to_string()).into()).collect()
}

#[cfg(test)]
mod access_tests;
#[cfg(test)]
mod guard_tests;
#[cfg(test)]
mod lookup_tests;
#[cfg(test)]
mod rate_tests;
#[cfg(test)]
mod recipient_tests;
#[cfg(test)]
mod seeded_guard_tests;
#[cfg(test)]
mod subaddress_tests;
#[cfg(test)]
mod tests;
