//! Compiles the routers that stand for the tables of Postfix: `aliases`, `relocated`, `bcc`,
//! `discard` and `nexthop`. The router `forwarding` is here too: like `discard`, it has no options.
//!
//! `relocated` and `bcc` have no action of their own. They are shorthands for a redirection: the
//! former to `:fail:` with the new address in its text, and the latter for a blind copy.

use miette::SourceSpan;

use super::{RouterOptions, table_sets::TableSets};
use crate::{
    language::{
        compiler::Compiler, list::List, mapping::Mapping, source::Setting, template::Scope,
    },
    route::{
        next_hop::syntax::hops,
        router::{Action, DnsLookup, NextHop, NotFound, Precondition, Router, To},
    },
    tables::{Order, Parents, Search},
};

/// The kinds of routers, with their own options.
pub(super) const KINDS: [(&str, &[&str]); 6] = [
    ("aliases", &["tables", "keep-suffix", "verify-targets", "keep-domain", "targets-skip"]),
    ("relocated", &["tables"]),
    ("bcc", &["to", "envelope"]),
    ("discard", &[]),
    ("forwarding", &[]),
    (
        "nexthop",
        &[
            "tables",
            "tables-only",
            "search",
            "relayhost",
            "sender-relayhosts",
            "sender-transports",
            "tls-tables",
            "verify-targets",
            "host-find-failed",
            "ignore-hosts",
        ],
    ),
];

/// The options that these kinds of routers compile themselves.
pub(super) const WORDS: [&str; 10] = [
    "tables-only",
    "envelope",
    "tables",
    "keep-suffix",
    "verify-targets",
    "search",
    "relayhost",
    "sender-relayhosts",
    "sender-transports",
    "tls-tables",
];

/// Returns the options of a kind of router, if it is one of [`KINDS`].
pub(super) fn options(kind: &str) -> Option<&'static [&'static str]> {
    KINDS.iter().find(|(name, _)| *name == kind).map(|(_, options)| *options)
}

/// Returns a redirection whose other options are off.
const fn redirect(to: To, allow_fail: bool) -> Action {
    Action::Redirect { to, allow_fail, check_ancestor: false, one_time: false, keeps_suffix: false }
}

/// A router of one of the [`KINDS`] that is being compiled.
pub(super) struct TabledRouter<'a> {
    /// The kind of the router.
    pub(super) kind: &'a str,
    pub(super) span: SourceSpan,
    pub(super) sets: &'a TableSets<'a>,
    /// The settings whose names are in [`WORDS`]. The others arrive as [`RouterOptions`].
    pub(super) settings: Vec<Setting<'a>>,
}

impl TabledRouter<'_> {
    /// Gives a router its action. Returns `None` after it has reported an error.
    pub(super) fn complete(
        &self,
        router: &mut Router,
        options: RouterOptions,
        compiler: &mut Compiler<'_>,
    ) -> Option<()> {
        self.report_duplicate_settings(compiler);

        router.verifies_targets = self.flag_or("verify-targets", true, compiler);
        router.action = match self.kind {
            "aliases" => {
                let search = self.required_address_search(compiler)?;
                Action::Aliases(Mapping {
                    search,
                    keeps_suffix: self.flag_or("keep-suffix", true, compiler),
                })
            }
            "relocated" => {
                let tables = self.required_address_search(compiler)?.tables.join(" ");
                let text = format!(
                    ":fail: 5.1.6 User has moved to {{search:address:{tables}:{{address}}}}"
                );
                let to = To::Text(compiler.template(self.span, &text, Scope::Router)?.typed());
                let allow_fail = true;
                redirect(to, allow_fail)
            }
            "bcc" => {
                router.names_envelope = self.flag_or("envelope", false, compiler);
                router.unseen = true;
                router.no_verify = true;
                router.is_blind = true;
                let why = "only for the original recipients of mail that came from outside";
                router.conditions.insert(0, (Precondition::Original, why.into()));
                let allow_fail = false;
                redirect(self.required(options.to, "to", compiler)?, allow_fail)
            }
            "nexthop" => Action::NextHop(Box::new(self.next_hop(options, compiler)?)),
            "forwarding" => {
                // Whether a user exists must not depend on the address that they have chosen.
                router.no_verify = true;
                Action::Forwarding
            }
            _ => Action::Discard,
        };
        Some(())
    }

    fn report_duplicate_settings(&self, compiler: &mut Compiler<'_>) {
        for (at, setting) in self.settings.iter().enumerate() {
            if self.settings[..at].iter().any(|earlier| earlier.name == setting.name) {
                compiler.errors.at(setting.span, format!("{:?} is given twice", setting.name));
            }
        }
    }

    /// Compiles the options of a `nexthop` router.
    fn next_hop(&self, options: RouterOptions, compiler: &mut Compiler<'_>) -> Option<NextHop> {
        let order = self.search_order(compiler)?;
        let relayhost = self.relayhost(compiler);
        let tables_only = self.flag_or("tables-only", false, compiler);
        // Without a table that can name a transport, such a router would decline every address.
        if tables_only {
            self.required(
                self.setting("tables").or_else(|| self.setting("sender-transports")),
                "tables",
                compiler,
            )?;
        }

        Some(NextHop {
            tables_only,
            routes: self.search("tables", order, compiler),
            relayhost,
            sender_relayhosts: self.search("sender-relayhosts", Order::Address, compiler),
            sender_transports: self.search("sender-transports", Order::Address, compiler),
            tls_levels: self.search("tls-tables", Order::Domain(Parents::Dotted), compiler),
            not_found: options.not_found.unwrap_or(NotFound::Defer),
            defaults: DnsLookup {
                mx_domains: List::default(),
                widen: Vec::new(),
                ignore_hosts: options.ignore_hosts,
                same_domain_copy: true,
                transport: self.required(options.transport, "transport", compiler)?,
            },
        })
    }

    /// Compiles the option `search`, whose default is the order of Postfix's transport(5).
    fn search_order(&self, compiler: &mut Compiler<'_>) -> Option<Order> {
        let Some(setting) = self.setting("search") else {
            return Some(Order::Transport(Parents::Dotted));
        };
        let name = setting.text("a search order", &mut compiler.errors)?;
        let order = compiler.order(name, setting.span)?;
        if matches!(order, Order::Domain(_) | Order::Host(_)) {
            compiler.errors.at(setting.span, "expected an order for addresses, like \"transport\"");
        }
        Some(order)
    }

    /// Returns the option `relayhost`, and reports an error if it is not a list of next hops.
    fn relayhost(&self, compiler: &mut Compiler<'_>) -> Option<String> {
        let setting = self.setting("relayhost")?;
        let text =
            setting.text("a next hop like \"[smtp.example.org]:587\"", &mut compiler.errors)?;
        if let Err(error) = hops(text.into()) {
            compiler.errors.at(setting.span, error.to_string());
        }
        Some(text.trim().to_owned())
    }

    fn setting(&self, name: &str) -> Option<&Setting<'_>> {
        self.settings.iter().find(|setting| setting.name == name)
    }

    /// Returns the value of a switch, or `default` if it is absent.
    fn flag_or(&self, name: &str, default: bool, compiler: &mut Compiler<'_>) -> bool {
        self.setting(name).map_or(default, |setting| setting.flag(&mut compiler.errors))
    }

    /// Compiles a search in the tables and table sets that the option `name` lists. Returns `None`
    /// if the option is absent or invalid.
    fn search(&self, name: &str, order: Order, compiler: &mut Compiler<'_>) -> Option<Search> {
        let setting = self.setting(name)?;
        let names = setting.text("the names of tables", &mut compiler.errors)?;
        let names = self.sets.expand_references(names, setting.span, compiler)?;
        compiler.search(order, &names, setting.span)
    }

    /// Compiles the required option `tables` as a search by address.
    fn required_address_search(&self, compiler: &mut Compiler<'_>) -> Option<Search> {
        self.required(self.setting("tables"), "tables", compiler)?;
        self.search("tables", Order::Address, compiler)
    }

    /// Passes on the value of a required option, and reports an error if it is missing.
    fn required<T>(&self, value: Option<T>, name: &str, compiler: &mut Compiler<'_>) -> Option<T> {
        if value.is_none() {
            compiler.errors.at(self.span, format!("{} needs {name}=", self.kind));
        }
        value
    }
}
