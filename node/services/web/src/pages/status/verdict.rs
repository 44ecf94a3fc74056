//! The banner that says whether mail is flowing, for the console and the status page.

use maud::{Html, html};
use ppsw_control::report::Flow;

/// Further problems that the banner lists.
const OTHERS_MAX: usize = 10;

/// Renders the banner. `runbook` is the path below which the entries of the runbook are served.
pub(crate) fn verdict(flow: &Flow, runbook: &str) -> Html {
    html! {
        div #health class={ "health " (flow.level) } {
            strong { (flow.sentence) }
            @if let Some((next_step, entry)) = flow.next_step.as_ref().zip(flow.runbook.as_ref()) {
                (advice(next_step, runbook, entry))
            }
            @if !flow.others.is_empty() {
                ul {
                    @for (text, problem) in flow.further().take(OTHERS_MAX) {
                        li {
                            (text)
                            @if let Some(it) = problem { (advice(&it.next_step, runbook, &it.runbook)) }
                        }
                    }
                    @if flow.others.len() > OTHERS_MAX {
                        li { "and " (flow.others.len() - OTHERS_MAX) " more" }
                    }
                }
            }
        }
    }
}

fn advice(next_step: &str, runbook: &str, entry: &str) -> Html {
    html! {
        p { (backticks_to_code(next_step)) " " a href={ (runbook) "/" (entry) } { "Open the runbook" } "." }
    }
}

/// Renders a text, with the parts between backticks as `<code>`.
fn backticks_to_code(text: &str) -> Html {
    html! {
        @for (index, part) in text.split('`').enumerate() {
            @if index % 2 == 1 { code { (part) } } @else { (part) }
        }
    }
}
