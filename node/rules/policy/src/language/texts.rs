//! The site's own texts: disclaimers, banners, and the wording of bounces.

use std::collections::BTreeMap;

use kdl::KdlNode;
use ppsw_mail::message::{
    bounce::{Kind, Wording},
    change::{Addition, Purpose},
};

use super::{
    diagnostic::Errors,
    source::{Setting, text},
};

pub(crate) const STATEMENTS: [&str; 3] = ["text", "bounce_text", "delay_warning_text"];

/// The value in a table of disclaimers that exempts an author from getting one.
pub(crate) const NO_TEXT: &str = "none";

/// Maximum size of a named text, which is enough for a disclaimer in several languages.
const TEXT_BYTES_MAX: usize = 32 * 1024;

/// Maximum size of a bounce's wording. The bounces for a long list are all in memory at once.
const WORDING_BYTES_MAX: usize = 4 * 1024;

/// Maximum size of the subject of a bounce or a delay warning.
const SUBJECT_BYTES_MAX: usize = 500;

/// The compiled `text`, `bounce_text` and `delay_warning_text` statements.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Texts {
    named: BTreeMap<String, Text>,
    bounce: Option<Wording>,
    delay_warning: Option<Wording>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct Text {
    plain: String,
    html: Option<String>,
}

impl Texts {
    /// Returns the text with this name.
    #[must_use]
    pub fn addition(&self, name: &str, purpose: Purpose) -> Option<Addition<'_>> {
        let text = self.named.get(name)?;
        Some(Addition { purpose, plain: &text.plain, html: text.html.as_deref() })
    }

    /// Returns the site's wording for a kind of report, if it has one.
    #[must_use]
    pub const fn wording(&self, kind: Kind) -> Option<&Wording> {
        match kind {
            Kind::Failed => self.bounce.as_ref(),
            Kind::Delayed { .. } => self.delay_warning.as_ref(),
            Kind::Relayed | Kind::Delivered | Kind::Expanded => None,
        }
    }

    pub(crate) fn names(&self) -> Vec<String> {
        self.named.keys().cloned().collect()
    }

    /// Compiles one of the [`STATEMENTS`].
    pub(crate) fn compile(&mut self, node: &KdlNode, errors: &mut Errors) {
        let setting = Setting::node(node);
        let slot = match setting.name {
            "bounce_text" => &mut self.bounce,
            "delay_warning_text" => &mut self.delay_warning,
            _ => return self.compile_named(node, errors),
        };
        if slot.is_some() {
            errors.at(setting.span, format!("{} appears twice; remove one", setting.name));
        }
        *slot = wording(&setting, errors);
    }

    /// Compiles `text "NAME" plain="…" html="…"`, in which `html` is optional.
    fn compile_named(&mut self, node: &KdlNode, errors: &mut Errors) {
        let statement = Setting::node(node);
        let Some(name) = statement.text("a name, followed by plain=\"…\"", errors) else {
            return;
        };

        let mut plain = None;
        let mut html = None;
        for setting in Setting::inner(node, errors) {
            setting.only(&[], errors);
            let slot = match setting.name {
                "plain" => &mut plain,
                "html" => &mut html,
                other => return errors.unknown(setting.span, "option", other, ["plain", "html"]),
            };
            let content = checked_text(&setting, TEXT_BYTES_MAX, errors).unwrap_or_default();
            if slot.replace(content).is_some() {
                let what = format!("{} is given twice", setting.name);
                errors.help(setting.span, what, "put several lines between \"\"\" and \"\"\"");
            }
        }

        let Some(plain) = plain else {
            return errors.at(statement.span, "expected plain=\"…\", for messages without HTML");
        };
        if name == NO_TEXT {
            errors.at(statement.span, "\"none\" stands for no disclaimer; choose another name");
        }
        if self.named.insert(name.to_owned(), Text { plain, html }).is_some() {
            errors.at(statement.span, format!("text {name:?} is defined twice"));
        }
    }
}

/// Compiles `bounce_text` or `delay_warning_text`, and warns of unsupported placeholders.
fn wording(setting: &Setting<'_>, errors: &mut Errors) -> Option<Wording> {
    setting.only(&["subject"], errors);
    let subject = setting.option("subject").and_then(|entry| text(entry, "a subject", errors));
    if subject.is_some_and(|subject| subject.trim().is_empty() || subject.len() > SUBJECT_BYTES_MAX)
    {
        errors.at(setting.span, "expected a subject of 1 to 500 bytes");
    }
    let text = checked_text(setting, WORDING_BYTES_MAX, errors)?;

    let mut literal = [subject.unwrap_or_default(), &text].concat();
    if setting.name == "delay_warning_text" {
        literal = literal.replace("{until}", "");
    }
    if literal.contains('{') {
        let what =
            "braces are sent as they are; the only placeholder is {until} in a delay warning";
        errors.warn(setting.span, what.to_owned());
    }
    Some(Wording { subject: subject.map(str::to_owned), text })
}

/// Returns the text of a setting with LF line ends and without trailing white space. Reports an
/// error if it is empty, too long, or contains control characters other than LF and tab.
fn checked_text(setting: &Setting<'_>, bytes_max: usize, errors: &mut Errors) -> Option<String> {
    let text = setting.text("a text", errors)?.replace("\r\n", "\n");
    let length = text.trim_end().len();
    if !(1..=bytes_max).contains(&length) {
        let what = format!("expected a text of 1 to {bytes_max} bytes, found {length}");
        errors.at(setting.span, what);
    }
    if let Some(control) = text.chars().find(|it| it.is_control() && !matches!(it, '\n' | '\t')) {
        errors.at(setting.span, format!("remove the control character {control:?} from this text"));
    }
    Some(text.trim_end().to_owned())
}
