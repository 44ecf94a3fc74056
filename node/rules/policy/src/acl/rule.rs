//! Rules, which consist of a verb, conditions and modifiers. This module compiles them, `evaluate`
//! runs them.
//!
//! As in Exim, the rules of an access control list (ACL) run in order until one gives a verdict.
//! In `deny senders="*@spam.example" log="spam"`, the verb is `deny`, `senders` is a condition, and
//! `log` is a modifier. The compiling functions report errors to the [`Compiler`] and continue.
//! Their `stage` is `None` in an auxiliary ACL, which any stage may call.
//!
//! The types come first in this file. Compilation then descends from `compile_acl` through
//! `compile_rules` and `compile_rule` to `compile_modifier` and `compile_control`. Conditions are
//! compiled in the module `condition`.

use std::{collections::BTreeMap, sync::OnceLock};

use kdl::{KdlDocument, KdlNode};
use miette::SourceSpan;
use ppsw_mail::{
    message::date::parse_exim_time,
    smtp::codes::{Class, Codes},
};

use super::{
    access::source::{self, Check},
    condition::{self, Condition, ResultSource},
    decision::{STAGES, Stage},
    field_change::FieldPattern,
    settings::Settings,
    tolerance::Tolerance,
};
use crate::{
    language::{
        compiler::{Compiler, NameSpan, negation},
        diagnostic::Place,
        label,
        slots::{Domain, OneAddress, Wording},
        source::{Setting, flag, place, text},
        template::{Scope, Template, is_name},
        text_syntax,
    },
    rate::Rate,
    rewrite::RuleSet,
};

/// A compiled `acl` block.
#[derive(Debug)]
pub(crate) struct Acl {
    pub(crate) name: String,
    pub(crate) body: Body,
    pub(super) span: SourceSpan,
    /// The rates in this ACL and in those that it calls, with their keys. Found when first needed.
    pub(super) rates: OnceLock<Vec<(Rate, Template)>>,
}

/// The content of an ACL.
#[derive(Debug)]
pub(crate) enum Body {
    /// Rules for each stage. A personality, the profile chosen for a connection, names such an ACL.
    Stages(BTreeMap<Stage, Vec<Rule>>),
    /// An auxiliary ACL, which the condition `acl` calls.
    Rules(Vec<Rule>),
}

/// The action of a rule when its conditions hold.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Verb {
    Accept,
    Deny,
    /// Refuses if a condition does not hold.
    Require,
    Defer,
    /// Applies its modifiers. Then the next rule runs.
    Warn,
    Discard,
    /// Refuses and closes the connection.
    Drop,
    /// Carries out the action that a table or a policy service gives.
    Check,
}

/// One rule.
#[derive(Debug)]
pub(crate) struct Rule {
    pub(crate) place: Place,
    pub(crate) verb: Verb,
    pub(crate) message: Option<Template<Wording>>,
    /// Codes for its refusals.
    pub(crate) codes: Codes,
    /// Conditions and modifiers in the order of the policy.
    pub(crate) steps: Vec<Step>,
    /// Set if the verb is `check`.
    pub(crate) check: Option<Box<Check>>,
    /// `open=#true`: a stranger may choose the domains that it accepts, redirects or copies to.
    pub(crate) is_open: bool,
}

/// A condition, or a modifier that applies if the conditions before it hold.
#[derive(Debug)]
pub(crate) enum Step {
    Test(Test),
    /// After this, a condition that does not hold refuses (`accept`, `discard`).
    Endpass,
    Set(Box<str>, Template),
    Log(Template),
    /// Locks the authenticated user, with this reason.
    LockUser(Template),
    Delay(Template),
    AddHeader(Box<str>, Template),
    RemoveHeader(Box<str>),
    /// Removes or changes the fields whose content matches.
    ChangeHeader(FieldPattern),
    PrefixSubject(Template),
    Label(Box<str>),
    Hold(Template),
    Redirect(Template<OneAddress>),
    /// Sets the personal settings of the recipient.
    Settings(Template<Settings>),
    Control(Control),
}

/// A condition that may be negated.
#[derive(Debug)]
pub(crate) struct Test {
    /// The text of the condition in the policy.
    pub(crate) text: Box<str>,
    pub(crate) negated: bool,
    pub(crate) condition: Condition,
    /// Whether the result follows from the session and the tables alone, without asking a service
    /// or counting anything ([`ResultSource::Plain`]). Cached, because every evaluation needs it.
    pub(crate) is_plain: bool,
}

impl Test {
    pub(crate) fn new(negated: bool, condition: Condition) -> Self {
        let is_plain = condition.declaration(&[]).nature == ResultSource::Plain;
        Self { text: Box::default(), negated, condition, is_plain }
    }
}

/// A setting that `control` changes.
#[derive(Debug)]
pub(crate) enum Control {
    Submission {
        sender_retain: bool,
        domain: Option<Template<Domain>>,
    },
    /// Withdraws allowances that the site's own clients get, such as `MAIL` without a greeting.
    Strict(Vec<Tolerance>),
    EnforceSyncOff,
    PipeliningOff,
    AuthenticationResults,
    /// Switches signing on or off.
    Dkim(bool),
    /// Declares that a trusted client only passes on the message of a stranger.
    External,
    /// Chooses the rules for the sender and the header.
    Rewrite(RuleSet),
}

impl Acl {
    /// Returns the rules of all stages.
    pub(crate) fn rules(&self) -> Vec<&Rule> {
        match &self.body {
            Body::Stages(stages) => stages.values().flatten().collect(),
            Body::Rules(rules) => rules.iter().collect(),
        }
    }
}

impl Verb {
    /// Returns whether the verb refuses temporarily (`Later`, 4xx) or permanently (`Never`, 5xx).
    ///
    /// `accept` and `discard` refuse only after `endpass`. The result is `None` for `warn`, which
    /// never refuses, and for `check`, where the action decides.
    fn refusal_class(self) -> Option<Class> {
        match self {
            Self::Defer => Some(Class::Later),
            Self::Warn | Self::Check => None,
            _ => Some(Class::Never),
        }
    }
}

impl Rule {
    /// Returns the conditions, with the members of `any`, `all` and `not` in the place of the
    /// groups.
    pub(crate) fn all_tests(&self) -> Vec<&Test> {
        let mut pending = Vec::new();
        for step in self.steps.iter().rev() {
            if let Step::Test(test) = step {
                pending.push(test);
            }
        }
        let mut tests = Vec::new();
        while let Some(test) = pending.pop() {
            match &test.condition {
                Condition::Any(inner) | Condition::All(inner) => pending.extend(inner.iter().rev()),
                _ => tests.push(test),
            }
        }
        tests
    }

    /// The default codes for a refusal, derived from the conditions.
    ///
    /// The first condition that tests a limit provides them, such as 5.3.4 for `size-over`. Without
    /// such a condition, the codes are left unset.
    pub(crate) fn default_codes(&self) -> Codes {
        for step in &self.steps {
            if let Step::Test(test) = step
                && let Some(status) = test.limit_status()
            {
                return Codes::of(status);
            }
        }
        Codes::default()
    }

    /// Whether the rules after this one can never run.
    pub(super) fn always_decides(&self) -> bool {
        let gives_verdict = !matches!(self.verb, Verb::Require | Verb::Warn | Verb::Check);
        gives_verdict && !self.steps.iter().any(|step| matches!(step, Step::Test(_)))
    }
}

/// Verbs by name.
const VERBS: [(&str, Verb); 8] = [
    ("accept", Verb::Accept),
    ("deny", Verb::Deny),
    ("require", Verb::Require),
    ("defer", Verb::Defer),
    ("warn", Verb::Warn),
    ("discard", Verb::Discard),
    ("drop", Verb::Drop),
    ("check", Verb::Check),
];

const MODIFIERS: [&str; 17] = [
    "message",
    "code",
    "open",
    "delay",
    "set",
    "log",
    "lock-user",
    "add-header",
    "remove-header",
    "replace-header",
    "prefix-subject",
    "label",
    "hold",
    "redirect",
    "settings",
    "control",
    "endpass",
];

/// Values of the modifier `control`.
pub(crate) const CONTROLS: [&str; 9] = [
    "strict",
    "submission",
    "enforce-sync off",
    "pipelining off",
    "authentication-results",
    "dkim on",
    "dkim off",
    "external",
    "client-rewriting",
];

/// Modifiers that change a message.
const EDITS: [&str; 6] =
    ["add-header", "remove-header", "replace-header", "prefix-subject", "hold", "redirect"];

pub(crate) fn compile_acl(node: &KdlNode, compiler: &mut Compiler<'_>) -> Acl {
    let setting = Setting::node(node);
    for (name, entry) in &setting.options {
        compiler.errors.unknown(entry.span(), "option", name, []);
    }
    let name = setting.values.first().and_then(|entry| entry.value().as_string());
    let children = setting.children.map_or(&[][..], KdlDocument::nodes);
    let has_stages = children.iter().any(|child| parse_stage(child.name().value()).is_some());
    let body = if has_stages {
        Body::Stages(compile_stages(children, compiler))
    } else {
        Body::Rules(compile_rules(children, None, compiler))
    };
    let span = node.span_of_name();
    if children.is_empty() {
        compiler.errors.at(span, "an acl needs rules: { … }");
    }
    Acl { name: name.unwrap_or_default().to_owned(), body, span, rates: OnceLock::new() }
}

fn parse_stage(word: &str) -> Option<Stage> {
    STAGES.iter().find(|(name, _)| *name == word).map(|(_, stage)| *stage)
}

fn compile_stages(children: &[KdlNode], compiler: &mut Compiler<'_>) -> BTreeMap<Stage, Vec<Rule>> {
    let mut stages = BTreeMap::new();
    for child in children {
        let word = child.name().value();
        let span = child.name().span();
        let Some(stage) = parse_stage(word) else {
            compiler.errors.unknown(span, "stage", word, STAGES.map(|(name, _)| name));
            continue;
        };
        let inner = child.children().map_or(&[][..], KdlDocument::nodes);
        if !child.entries().is_empty() {
            compiler.errors.at(span, format!("{word:?} takes only a block of rules"));
        }
        // A missing stage accepts, but an empty one refuses, because no rule in it accepts. That is
        // easily written by mistake. `rcpt` gets no warning: it cannot be left out, so an empty
        // block is a legitimate way to refuse all recipients.
        if inner.is_empty() && stage != Stage::Rcpt && stage.can_refuse() {
            let message =
                format!("the empty stage {word} refuses everything; add `accept`, or remove it");
            compiler.errors.warn(span, message);
        }
        let rules = compile_rules(inner, Some(stage), compiler);
        if stages.insert(stage, rules).is_some() {
            compiler.errors.at(span, format!("stage {word:?} appears twice; merge the two"));
        }
    }
    stages
}

/// Whether the next rule of a block can run.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Reachability {
    Reachable,
    Unreachable,
    /// It cannot, but an earlier rule has been reported as unreachable already.
    Reported,
}

/// Compiles a block of rules, and reports the first one that is unreachable.
fn compile_rules(
    nodes: &[KdlNode],
    stage: Option<Stage>,
    compiler: &mut Compiler<'_>,
) -> Vec<Rule> {
    let mut rules: Vec<Rule> = Vec::new();
    let mut reachability = Reachability::Reachable;
    for node in nodes {
        if reachability == Reachability::Unreachable {
            let help = "remove it, or put `/-` before it";
            let message = "this rule is unreachable: the one before it always decides";
            compiler.errors.help(node.name().span(), message, help);
            reachability = Reachability::Reported;
        }
        let errors_before = compiler.errors.len();
        let Some(rule) = compile_rule(node, stage, compiler) else { continue };
        // A condition with an error is left out of the compiled rule. The rule may then look
        // unconditional, which must not cause a second, false error about the next one.
        let is_intact = compiler.errors.len() == errors_before;
        if reachability == Reachability::Reachable && is_intact && rule.always_decides() {
            reachability = Reachability::Unreachable;
        }
        rules.push(rule);
    }
    rules
}

/// Returns a condition without any effect that follows the last modifier of a `warn` rule.
///
/// Steps run in their written order, so `warn log="seen" hosts="+inside"` logs every client. With
/// another verb, the last condition would at least affect the verdict.
fn ineffective_condition(rule: &Rule) -> Option<&Test> {
    let [before @ .., Step::Test(last)] = &rule.steps[..] else { return None };
    let has_modifier = before.iter().any(|step| !matches!(step, Step::Test(_)));
    // Other conditions may count something, or ask a filter.
    let has_no_side_effect = last.is_plain || matches!(last.condition, Condition::Content(_));
    if rule.verb == Verb::Warn && has_modifier && has_no_side_effect { Some(last) } else { None }
}

fn compile_rule(node: &KdlNode, stage: Option<Stage>, compiler: &mut Compiler<'_>) -> Option<Rule> {
    let word = node.name().value();
    let span = node.name().span();
    let Some((_, verb)) = VERBS.iter().find(|(name, _)| *name == word) else {
        compiler.errors.unknown(span, "verb", word, VERBS.map(|(name, _)| name));
        return None;
    };
    for entry in node.entries().iter().filter(|entry| entry.name().is_none()) {
        compiler.errors.at(entry.span(), "expected name=value: a condition or a modifier");
    }

    let place = place(node, &compiler.errors);
    let message = None;
    let codes = Codes::default();
    let steps = Vec::new();
    let mut rule = Rule { place, verb: *verb, message, codes, steps, check: None, is_open: false };
    let mut code_span = None;

    // The settings of `check`, the message, the code and `open` belong to the rule as a whole. All other
    // settings become steps, in their written order.
    let settings = Setting::inner(node, &mut compiler.errors).into_iter();
    let (check_settings, settings): (Vec<_>, Vec<_>) =
        settings.partition(|setting| source::WORDS.contains(&setting.name));
    rule.check = source::compile(&check_settings, *verb == Verb::Check, span, stage, compiler);
    for setting in settings {
        if setting.name == "message" {
            compile_message(&setting, &mut rule, compiler);
        } else if setting.name == "code" {
            let earlier_code = code_span.replace(setting.span);
            if earlier_code.is_some() {
                compiler.errors.at(setting.span, "a rule can have only one code");
            }
            rule.codes = compile_codes(&setting, *verb, compiler).unwrap_or_default();
        } else if setting.name == "open" {
            rule.is_open = setting.flag(&mut compiler.errors);
        } else if MODIFIERS.contains(&setting.name) {
            rule.steps.extend(compile_modifier(&setting, stage, rule.verb, compiler));
        } else {
            let test = condition::compile(&setting, stage, 0, compiler);
            rule.steps.extend(test.map(Step::Test));
        }
    }

    report_ineffective_parts(&rule, span, code_span, compiler);
    Some(rule)
}

/// Compiles the setting `message` into its rule.
fn compile_message(setting: &Setting<'_>, rule: &mut Rule, compiler: &mut Compiler<'_>) {
    setting.only(&[], &mut compiler.errors);
    let text = setting.text("a text", &mut compiler.errors);
    let parsed = text.and_then(|t| compiler.template(setting.span, t, Scope::Rule));
    if rule.message.is_some() {
        compiler.errors.at(setting.span, "a rule can have only one message");
    }
    rule.message = parsed.map(Template::typed);
    if let Some(text) = text {
        warn_about_code_class(setting, text, rule.verb, compiler);
    }
}

/// Reports the parts of a rule that can have no effect. `span` locates its verb.
fn report_ineffective_parts(
    rule: &Rule,
    span: SourceSpan,
    code_span: Option<SourceSpan>,
    compiler: &mut Compiler<'_>,
) {
    if let Some(test) = ineffective_condition(rule) {
        let message = format!(
            "{} restricts nothing, because a modifier depends only on the conditions before it; \
             write the modifier last",
            test.text
        );
        compiler.errors.warn(span, message);
    }
    let accepts = matches!(rule.verb, Verb::Accept | Verb::Discard | Verb::Warn);
    let endpass = rule.steps.iter().any(|step| matches!(step, Step::Endpass));
    if let Some(span) = code_span
        && accepts
        && !endpass
    {
        let help =
            "it is valid only with deny, require, drop and defer, and with accept and endpass";
        compiler.errors.help(span, "this rule refuses nothing, so it has no code", help);
    }
}

/// Compiles `code="550 5.1.1"`, `code="5.1.1"` or `code=554`.
fn compile_codes(setting: &Setting<'_>, verb: Verb, compiler: &mut Compiler<'_>) -> Option<Codes> {
    const EXPECTED: &str = "a code like \"550 5.1.1\", \"5.1.1\" or 550";
    setting.only(&[], &mut compiler.errors);
    let value = setting.value(EXPECTED, &mut compiler.errors)?.value();
    let text = value.as_integer().map(|number| number.to_string());
    let text = text.as_deref().or_else(|| value.as_string()).unwrap_or_default();
    let Some(codes) = Codes::parse(text) else {
        compiler.errors.at(setting.span, format!("expected {EXPECTED}"));
        return None;
    };
    if let Some(message) = code_class_error(codes, text, verb) {
        compiler.errors.at(setting.span, message);
    }
    Some(codes)
}

/// Warns about a message that begins with codes of the wrong class. The server sends them as plain
/// text, which is hardly intended, but existing policies with such messages must still load.
fn warn_about_code_class(
    setting: &Setting<'_>,
    text: &str,
    verb: Verb,
    compiler: &mut Compiler<'_>,
) {
    if matches!(verb, Verb::Accept | Verb::Discard | Verb::Warn) {
        return;
    }
    if let Some((codes, _)) = Codes::split(text)
        && codes.enhanced.is_some()
        && let Some(message) = code_class_error(codes, text, verb)
    {
        compiler.errors.doubt(setting.span, message);
    }
}

/// Returns an error text if the verb cannot use these codes.
fn code_class_error(codes: Codes, text: &str, verb: Verb) -> Option<String> {
    let class = verb.refusal_class()?;
    if codes.class() == Some(class) {
        return None;
    }
    let (word, _) = VERBS.into_iter().find(|(_, known)| *known == verb)?;
    let digit = class as u8;
    Some(format!("codes of {word} begin with {digit}, unlike {text:?}"))
}

fn compile_modifier(
    setting: &Setting<'_>,
    stage: Option<Stage>,
    verb: Verb,
    compiler: &mut Compiler<'_>,
) -> Option<Step> {
    if setting.name != "control" {
        setting.only(&[], &mut compiler.errors);
    }
    check_modifier_stage(setting, stage, compiler);

    match setting.name {
        "settings" => {
            let template = compile_text(setting, "settings like \"reject=15 junk=5\"", compiler)?;
            Some(Step::Settings(template.typed()))
        }
        "endpass" => {
            if !matches!(verb, Verb::Accept | Verb::Discard) {
                compiler.errors.at(setting.span, "endpass is valid only with accept and discard");
            }
            if setting.flag(&mut compiler.errors) { Some(Step::Endpass) } else { None }
        }
        "set" => compile_set(setting, compiler),
        "log" => compile_text(setting, "a text", compiler).map(Step::Log),
        "delay" => compile_delay(setting, compiler),
        "add-header" => compile_add_header(setting, compiler),
        // A name alone removes all fields of that name. With a second value, the next arm removes
        // only those whose content matches.
        "remove-header" if setting.values.len() <= 1 => {
            let name = setting.text("a name like \"X-Spam\"", &mut compiler.errors)?;
            field_name(name, setting, compiler).map(Step::RemoveHeader)
        }
        "remove-header" | "replace-header" => {
            FieldPattern::compile(setting, compiler).map(Step::ChangeHeader)
        }
        "prefix-subject" => {
            compile_text(setting, "a text like \"[EXTERNAL]\"", compiler).map(Step::PrefixSubject)
        }
        "lock-user" => compile_text(setting, "the reason", compiler).map(Step::LockUser),
        "label" => compile_label(setting, stage, compiler),
        "hold" => compile_text(setting, "the reason", compiler).map(Step::Hold),
        "redirect" => compile_redirect(setting, compiler),
        // The only remaining modifier is `control`.
        _ => compile_control(setting, stage, compiler).map(Step::Control),
    }
}

/// Reports a modifier that needs a message or a recipient in a stage that has none.
fn check_modifier_stage(setting: &Setting<'_>, stage: Option<Stage>, compiler: &mut Compiler<'_>) {
    if EDITS.contains(&setting.name) && stage.is_some_and(|stage| stage != Stage::Data) {
        let message = format!(
            "{:?} needs a message, which is available only in the data stage",
            setting.name
        );
        compiler.errors.at(setting.span, message);
    }
    if setting.name == "settings" && stage.is_some_and(|stage| stage != Stage::Rcpt) {
        let message = "\"settings\" needs a recipient, which is available only in the rcpt stage";
        compiler.errors.at(setting.span, message);
    }
}

/// Compiles the value of a modifier as a template. `expected` describes it for an error.
fn compile_text(
    setting: &Setting<'_>,
    expected: &str,
    compiler: &mut Compiler<'_>,
) -> Option<Template> {
    let text = setting.text(expected, &mut compiler.errors)?;
    compiler.template(setting.span, text, Scope::Rule)
}

fn compile_set(setting: &Setting<'_>, compiler: &mut Compiler<'_>) -> Option<Step> {
    let [name, value] = setting.values.as_slice() else {
        compiler.errors.at(setting.span, "expected a line: set \"NAME\" \"VALUE\"");
        return None;
    };
    let name = text(name, "a variable's name", &mut compiler.errors)?;
    if !is_name(name) {
        compiler.errors.at(setting.span, format!("{name:?} is not a valid variable name"));
    }
    let value = text(value, "its value", &mut compiler.errors)?;
    let value = compiler.template(setting.span, value, Scope::Rule)?;
    Some(Step::Set(name.into(), value))
}

fn compile_delay(setting: &Setting<'_>, compiler: &mut Compiler<'_>) -> Option<Step> {
    let text = setting.text("a time like \"5s\"", &mut compiler.errors)?;
    let delay = compiler.template(setting.span, text, Scope::Rule)?;
    if delay.literal().is_some_and(|text| parse_exim_time(text).is_none()) {
        compiler.errors.at(setting.span, "expected a time like \"5s\" or \"1m\"");
    }
    Some(Step::Delay(delay))
}

fn compile_add_header(setting: &Setting<'_>, compiler: &mut Compiler<'_>) -> Option<Step> {
    let text = setting.text("a header like \"X-Spam: Yes\"", &mut compiler.errors)?;
    let (name, value) = text.split_once(':').unwrap_or((text, ""));
    if value.trim().is_empty() {
        compiler.errors.at(setting.span, "expected a header like \"X-Spam: Yes\"");
    }
    let name = field_name(name, setting, compiler)?;
    let value = compiler.template(setting.span, value.trim(), Scope::Rule)?;
    Some(Step::AddHeader(name, value))
}

fn compile_redirect(setting: &Setting<'_>, compiler: &mut Compiler<'_>) -> Option<Step> {
    let address = setting.text("an address", &mut compiler.errors)?;
    if !address.contains('@') && !address.contains('{') {
        compiler.errors.at(setting.span, "expected an address with its domain");
    }
    let template = compiler.template(setting.span, address, Scope::Rule)?;
    compiler.warn(setting.span, address, text_syntax::address_fault(&template));
    Some(Step::Redirect(template.typed()))
}

fn compile_label(
    setting: &Setting<'_>,
    stage: Option<Stage>,
    compiler: &mut Compiler<'_>,
) -> Option<Step> {
    if stage.is_some_and(|stage| stage > Stage::Data) {
        let message = "\"label\" is valid only in the stages from connect to data";
        compiler.errors.at(setting.span, message);
    }
    match label::name(setting.text("the name of a label", &mut compiler.errors)?) {
        Ok(name) => Some(Step::Label(name.into())),
        Err(bad) => {
            compiler.errors.at(setting.span, bad.to_string());
            None
        }
    }
}

/// Returns the name of a header field (RFC 5322 §3.6.8).
fn field_name(name: &str, setting: &Setting<'_>, compiler: &mut Compiler<'_>) -> Option<Box<str>> {
    let is_valid = !name.is_empty() && name.bytes().all(|byte| byte.is_ascii_graphic());
    if !is_valid || name.contains(':') {
        compiler.errors.at(setting.span, format!("{name:?} is not a valid header name"));
        return None;
    }
    Some(name.into())
}

fn compile_control(
    setting: &Setting<'_>,
    stage: Option<Stage>,
    compiler: &mut Compiler<'_>,
) -> Option<Control> {
    let word = setting.text("what to switch", &mut compiler.errors)?;
    match word {
        "submission" => Some(compile_submission(setting, compiler)),
        "client-rewriting" => {
            setting.only(&["rules"], &mut compiler.errors);
            check_control_stage(word, setting.span, stage, compiler);
            let Some(entry) = setting.option("rules") else {
                compiler.errors.at(setting.span, "expected rules=\"NAME\": a rewrite block");
                return None;
            };
            RuleSet::compile(entry, compiler).map(Control::Rewrite)
        }
        "strict" => compile_strict(setting, compiler),
        _ => {
            setting.only(&[], &mut compiler.errors);
            check_control_stage(word, setting.span, stage, compiler);
            let control = control_without_options(word);
            if control.is_none() {
                compiler.errors.unknown(setting.span, "control", word, CONTROLS);
            }
            control
        }
    }
}

fn control_without_options(word: &str) -> Option<Control> {
    match word {
        "enforce-sync off" => Some(Control::EnforceSyncOff),
        "pipelining off" => Some(Control::PipeliningOff),
        "authentication-results" => Some(Control::AuthenticationResults),
        "dkim on" => Some(Control::Dkim(true)),
        "dkim off" => Some(Control::Dkim(false)),
        "external" => Some(Control::External),
        _ => None,
    }
}

/// Reports the control `word` if it is not valid in this stage.
fn check_control_stage(
    word: &str,
    span: SourceSpan,
    stage: Option<Stage>,
    compiler: &mut Compiler<'_>,
) {
    let is_outside_transaction =
        stage.is_some_and(|stage| !(Stage::Mail..=Stage::Data).contains(&stage));
    let message = match word {
        "client-rewriting" if stage != Some(Stage::Mail) => {
            format!("{word:?} is valid only in the mail stage")
        }
        "authentication-results" if stage.is_some_and(|stage| stage != Stage::Data) => {
            format!("{word:?} is valid only in the data stage")
        }
        "dkim on" | "dkim off" | "external" if is_outside_transaction => {
            format!("{word:?} is valid only in the stages from mail to data")
        }
        _ => return,
    };
    compiler.errors.at(span, message);
}

fn compile_submission(setting: &Setting<'_>, compiler: &mut Compiler<'_>) -> Control {
    setting.only(&["sender-retain", "domain"], &mut compiler.errors);
    let retain = setting.option("sender-retain");
    let sender_retain = retain.is_some_and(|entry| flag(entry, &mut compiler.errors));
    let mut domain = None;
    if let Some(entry) = setting.option("domain")
        && let Some(written) = text(entry, "a domain", &mut compiler.errors)
    {
        domain = compiler.template(entry.span(), written, Scope::Rule).map(Template::typed);
    }
    Control::Submission { sender_retain, domain }
}

/// Compiles `control="strict" about="helo sync"`.
fn compile_strict(setting: &Setting<'_>, compiler: &mut Compiler<'_>) -> Option<Control> {
    let errors = &mut compiler.errors;
    setting.only(&["about"], errors);
    let Some(entry) = setting.option("about") else {
        return Some(Control::Strict(Tolerance::WORDS.map(|(_, tolerance)| tolerance).into()));
    };
    let mut withdrawn = Vec::new();
    for word in text(entry, "words like \"helo sync\"", errors)?.split_whitespace() {
        match Tolerance::WORDS.iter().find(|(known, _)| *known == word) {
            Some((_, tolerance)) => withdrawn.push(*tolerance),
            None => {
                errors.unknown(entry.span(), "tolerance", word, Tolerance::WORDS.map(|it| it.0))
            }
        }
    }
    Some(Control::Strict(withdrawn))
}

/// Splits off the `!` of a negated value.
pub(crate) fn split_negation(word: &str) -> (bool, &str) {
    negation(word)
}

/// Names of the verbs.
#[cfg(test)]
pub(crate) fn verbs() -> impl Iterator<Item = &'static str> {
    VERBS.into_iter().map(|(word, _)| word)
}

/// All words that a rule may contain, for suggestions.
pub(crate) fn words() -> impl Iterator<Item = &'static str> {
    condition::keywords().chain(MODIFIERS)
}
