//! Builds the routers for all addresses of mailing lists, which one `lists` router stands for.
//!
//! Posts to `LIST` and commands such as `LIST-request` go to the list program. Approved posts go on
//! to `LIST-outgoing`, which expands to the members. `LIST-owner`, `LIST-managers` and `owner-LIST`
//! lead to the managers, and so does `LIST-moderators` if the list has no moderators.
//!
//! Each router removes its prefix or suffix, so `{local_part}` below is the name of the list.

use kdl::KdlNode;
use miette::SourceSpan;

pub(super) use crate::lists::TRANSPORT;
use crate::{
    language::{
        compiler::Compiler,
        diagnostic::Place,
        list::{Kind, List},
        slots::Meaning,
        source::{Setting, place},
        template::{Scope, Template},
    },
    lists::{
        SHORT_NAME_PREFIX,
        names::{COMMANDS, OUTGOING, OWNER_PREFIX, PEOPLE},
    },
    route::router::{Action, Affix, Precondition, Prefix, Router, Suffix, To},
};

// These are templates for the names of a list's tables, and for the address of its owner.
const MEMBERS: &str = "lists/{local_part}/members";
const MODERATORS: &str = "lists/{local_part}/moderators";
const MANAGERS: &str = "lists/{local_part}/managers";
const OWNER_ADDRESS: &str = "{local_part}-owner@{domain}";

/// Returns the routers that a `lists` router stands for, in order. `transport` is the index of
/// [`TRANSPORT`]. Returns `None` after it has reported an error.
pub(super) fn routers(
    node: &KdlNode,
    transport: Option<usize>,
    compiler: &mut Compiler<'_>,
) -> Option<Vec<Router>> {
    let name = compiler.name(node)?.to_owned();
    let span = node.name().span();
    let domains = only_domains(node, "lists", compiler)?;
    let place = place(node, &compiler.errors);
    Builder { name, place, span, domains, transport, compiler }.build_routers()
}

/// Reads the only option of a router of this `kind`: its list of domains, with the text of that.
pub(super) fn only_domains(
    node: &KdlNode,
    kind: &str,
    compiler: &mut Compiler<'_>,
) -> Option<(List, Box<str>)> {
    let mut domains = None;
    for setting in Setting::inner(node, &mut compiler.errors) {
        setting.only(&[], &mut compiler.errors);
        match setting.name {
            "domains" => {
                let list = compiler.list_of(Kind::Domains, &setting);
                domains = Some((list, setting.place(&compiler.errors).text));
            }
            other => compiler.errors.unknown(
                setting.span,
                &format!("option of {kind}"),
                other,
                ["domains"],
            ),
        }
    }
    if domains.is_none() {
        compiler.errors.at(node.name().span(), format!("{kind} needs domains="));
    }
    domains
}

/// The settings of a `lists` router, which all routers that are built from it share.
struct Builder<'a, 'b> {
    name: String,
    place: Place,
    span: SourceSpan,
    /// The list of domains, and its text in the policy.
    domains: (List, Box<str>),
    transport: Option<usize>,
    compiler: &'a mut Compiler<'b>,
}

impl Builder<'_, '_> {
    /// Builds all routers, in the order in which they are asked.
    fn build_routers(&mut self) -> Option<Vec<Router>> {
        let bounces = "{local_part}-bounces@{domain}";
        let mut members = self.expansion_router("_members", &[OUTGOING], MEMBERS, bounces)?;
        members.conditions.push((Precondition::ListApproved(true), "list-approved=#true".into()));

        // `members` declines if the list is empty. Without this router, the author of a post would
        // then be told that the list does not exist.
        let message = self.template("The list {local_part} has no members.")?;
        let mut empty = self.router("_empty", Action::Fail { message });
        empty.affix = Some(with_suffixes(&[OUTGOING]));
        empty.conditions.push((Precondition::ListApproved(true), "list-approved=#true".into()));

        let mut moderators =
            self.expansion_router("_moderators", &["-moderators"], MODERATORS, OWNER_ADDRESS)?;
        let has_moderators =
            Precondition::HasLines { negated: false, name: self.template(MODERATORS)? };
        moderators.conditions.push((has_moderators, format!("has-lines={MODERATORS:?}").into()));

        let mut owner = self.owner_router("_owner")?;
        let prefixes = vec![Prefix::parse(OWNER_PREFIX)];
        owner.affix = Some(Affix { prefixes, suffixes: Vec::new(), optional: false });

        let mut managers =
            self.expansion_router("_managers", &PEOPLE, MANAGERS, "postmaster@{domain}")?;

        for router in [&mut moderators, &mut owner, &mut managers] {
            router.is_for_list_people = true;
        }

        let mut commands = self.router("_commands", self.deliver_to_list_program());
        commands.affix = Some(with_suffixes(&COMMANDS));

        // A list fails verification unless its managers can be reached: its bounces must go somewhere.
        let mut verify = Router { verify_only: true, ..self.owner_router("_verify")? };
        let mut posts = self.router("", self.deliver_to_list_program());

        // These routers apply only if the list exists, which means that it has a table of members.
        for router in [&mut empty, &mut commands, &mut verify, &mut posts] {
            let exists = Precondition::HasTable { negated: false, name: self.template(MEMBERS)? };
            router.conditions.push((exists, format!("has-table={MEMBERS:?}").into()));
        }

        // Only the list program can tell which list a short name stands for.
        let mut replies = self.router("_replies", self.deliver_to_list_program());
        let prefixes = vec![Prefix::parse(SHORT_NAME_PREFIX)];
        replies.affix = Some(Affix { prefixes, ..with_suffixes(&["-confirm+*", "-moderate+*"]) });

        Some(vec![members, empty, moderators, owner, managers, commands, verify, posts, replies])
    }

    /// Builds a router that replaces an address with one of `suffixes` by the lines of `table`. The
    /// result is recorded with the message, so a retry does not read the table again. `errors_to`
    /// becomes the envelope sender.
    fn expansion_router(
        &mut self,
        name_suffix: &str,
        suffixes: &[&str],
        table: &str,
        errors_to: &str,
    ) -> Option<Router> {
        let to = To::Lines(self.template(table)?);
        let action = Action::Redirect {
            to,
            allow_fail: false,
            check_ancestor: true,
            one_time: true,
            keeps_suffix: false,
        };
        let affix = Some(with_suffixes(suffixes));
        let errors_to = Some(self.template(errors_to)?);
        Some(Router { affix, errors_to, ..self.router(name_suffix, action) })
    }

    /// Builds a router that redirects to the `-owner` address of the list.
    fn owner_router(&mut self, name_suffix: &str) -> Option<Router> {
        let to = To::Text(self.template(OWNER_ADDRESS)?);
        let action = Action::Redirect {
            to,
            allow_fail: false,
            check_ancestor: true,
            one_time: false,
            keeps_suffix: false,
        };
        Some(self.router(name_suffix, action))
    }

    /// Returns the action that hands mail to the list program.
    const fn deliver_to_list_program(&self) -> Action {
        Action::Accept { transport: self.transport }
    }

    /// Builds a router for the list domains. Its name is that of the `lists` router, followed by
    /// `name_suffix`.
    fn router(&self, name_suffix: &str, action: Action) -> Router {
        let (list, text) = self.domains.clone();
        let router = Router::new(format!("{}{name_suffix}", self.name), self.place.clone(), action);
        Router { conditions: vec![(Precondition::Domains(list), text)], ..router }
    }

    fn template<M: Meaning>(&mut self, text: &str) -> Option<Template<M>> {
        self.compiler.template(self.span, text, Scope::Router).map(Template::typed)
    }
}

fn with_suffixes(patterns: &[&str]) -> Affix {
    let suffixes = patterns.iter().map(|pattern| Suffix::parse(pattern)).collect();
    Affix { prefixes: Vec::new(), suffixes, optional: false }
}
