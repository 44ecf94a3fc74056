//! Labelled fields of forms, with their problems.

use maud::{Html, html};

use crate::entry::Problem;

/// A field of a form.
pub(crate) struct Field<'a> {
    pub(crate) name: &'a str,
    pub(crate) label: &'a str,
    pub(crate) hint: &'a str,
    /// The problems of the whole form, from which the field picks its own.
    pub(crate) problems: &'a [Problem],
}

/// The attributes by which screen readers connect a control with its hint and its problems.
pub(crate) struct Control {
    pub(crate) described_by: String,
    /// The value of `aria-invalid`, or `None` to omit that attribute.
    pub(crate) invalid: Option<&'static str>,
    /// The control gets the focus, because it has the first problem of the form.
    pub(crate) has_focus: bool,
}

impl Field<'_> {
    /// Puts the label, the hint and the problems before a control.
    pub(crate) fn around(&self, control: impl FnOnce(Control) -> Html) -> Html {
        let Self { name, label, hint, problems } = *self;
        let own_problems: Vec<&Problem> =
            problems.iter().filter(|problem| problem.field == name).collect();
        let attributes = Control {
            described_by: if own_problems.is_empty() {
                format!("{name}-hint")
            } else {
                format!("{name}-hint {name}-problem")
            },
            invalid: if own_problems.is_empty() { None } else { Some("true") },
            has_focus: problems.first().is_some_and(|problem| problem.field == name),
        };
        html! {
            div.field {
                label for=(name) { (label) }
                div.hint id={ (name) "-hint" } { (hint) }
                @if !own_problems.is_empty() {
                    div id={ (name) "-problem" } role="alert" {
                        ul.problem { @for problem in own_problems { li { (problem.sentence()) } } }
                    }
                }
                (control(attributes))
            }
        }
    }

    /// Renders an input for one line. `kind` is its HTML type.
    pub(crate) fn input(&self, kind: &str, value: &str) -> Html {
        self.around(|control| {
            html! {
                input id=(self.name) type=(kind) name=(self.name) value=(value)
                    aria-describedby=(control.described_by)
                    aria-invalid=[control.invalid] autofocus[control.has_focus];
            }
        })
    }

    /// Renders an input for one address or name, which browsers must not correct.
    pub(crate) fn address(&self, value: &str) -> Html {
        self.around(|control| {
            html! {
                input id=(self.name) name=(self.name) value=(value) inputmode="email"
                    autocapitalize="none" spellcheck="false" aria-describedby=(control.described_by)
                    aria-invalid=[control.invalid] autofocus[control.has_focus];
            }
        })
    }

    /// Renders a text area for prose.
    pub(crate) fn text(&self, rows: usize, value: &str) -> Html {
        self.area(rows, value, false)
    }

    /// Renders a text area for addresses, which browsers must not correct.
    pub(crate) fn addresses(&self, rows: usize, value: &str) -> Html {
        self.area(rows, value, true)
    }

    /// Renders a text area. `is_literal` turns off spell checking and automatic capitalization.
    fn area(&self, rows: usize, value: &str, is_literal: bool) -> Html {
        self.around(|control| {
            html! {
                textarea id=(self.name) name=(self.name) rows=(rows)
                    aria-describedby=(control.described_by) aria-invalid=[control.invalid]
                    autofocus[control.has_focus] autocapitalize=[is_literal.then_some("none")]
                    spellcheck=[is_literal.then_some("false")] {
                    // Browsers drop the first line end.
                    "\n" (value)
                }
            }
        })
    }

    /// Renders a drop-down list. Each option is a tuple of the caller's own data, which is ignored
    /// here, the value in the form, and the label.
    pub(crate) fn choice<T>(&self, options: &[(T, &str, &str)], chosen: &str) -> Html {
        self.around(|control| {
            html! {
                select id=(self.name) name=(self.name) aria-describedby=(control.described_by)
                    aria-invalid=[control.invalid] autofocus[control.has_focus] {
                    @for (_, value, text) in options {
                        option value=(value) selected[*value == chosen] { (text) }
                    }
                }
            }
        })
    }
}

pub(crate) fn checkbox(name: &str, value: &str, is_checked: bool, label: &str) -> Html {
    html! {
        div.check {
            label { input type="checkbox" name=(name) value=(value) checked[is_checked]; (label) }
        }
    }
}
