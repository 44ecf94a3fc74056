//! Charts of the mail of a day, a week or a month.

use axum::response::Response;
use maud::{Html, html};
use ppsw_control::report::{Count, Series, Traffic};
use ppsw_proto::control::traffic_request::Period;

use super::frame::{Frame, PATH, command_hint, table_head};
use crate::{
    organisation,
    pages::{address, time},
};

/// A period for which the page can show charts.
#[derive(Clone, Copy)]
pub(crate) struct PeriodTab {
    pub(crate) period: Period,
    /// Its name in URLs and in `ppswctl traffic`.
    word: &'static str,
    /// The time for which one bar stands.
    bar: &'static str,
}

impl PeriodTab {
    /// Returns the period with this name, or else the shortest.
    pub(crate) fn named(word: &str) -> Self {
        PERIODS.into_iter().find(|tab| tab.word == word).unwrap_or(PERIODS[0])
    }
}

const PERIODS: [PeriodTab; 3] = [
    PeriodTab { period: Period::Day, word: "day", bar: "an hour" },
    PeriodTab { period: Period::Week, word: "week", bar: "six hours" },
    PeriodTab { period: Period::Month, word: "month", bar: "24 hours" },
];

/// The area of the bars, in the units of the drawing. The labels of the axes lie to its left and
/// below it.
const WIDTH: f64 = 270.0;
const HEIGHT: f64 = 90.0;
const VIEW_BOX: &str = "-58 -10 336 124";

pub(crate) fn page(frame: &Frame, tab: PeriodTab, traffic: &Traffic) -> Response {
    let PeriodTab { word: chosen, bar, .. } = tab;
    let body = html! {
        nav aria-label="Period" {
            ul {
                @for PeriodTab { word, .. } in PERIODS {
                    @let current = if word == chosen { Some("true") } else { None };
                    li {
                        a href={ (PATH) "/traffic?period=" (word) } aria-current=[current] {
                            "Last " (word)
                        }
                    }
                }
            }
        }
        section {
            h2 { "Outcomes since " (time(traffic.start.0)) }
            div.columns { @for series in &traffic.outcomes { (chart(traffic, series)) } }
            p.soft {
                "Each bar stands for " (bar) ". Accepted mail is counted in messages, refusals in replies, and the rest in attempts for one address."
            }
        }
        section {
            h2 { "Reasons for refusals" }
            @if traffic.refusals.is_empty() { p { "Nothing was refused." } }
            div.columns { @for series in &traffic.refusals { (chart(traffic, series)) } }
        }
        div.columns {
            section { h2 { "Busiest senders" } (busiest_table("Sender", &traffic.senders)) }
            section { h2 { "Busiest destinations" } (busiest_table("Domain", &traffic.destinations)) }
        }
        p.soft { "Only the most frequent names and reasons of each hour are kept, so their real numbers can be higher." }
        (command_hint(&["traffic --period", chosen]))
    };
    frame.page("Traffic", body)
}

fn busiest_table(title: &str, counts: &[Count]) -> Html {
    html! {
        @if counts.is_empty() { p { "There was no mail." } } @else {
            table {
                (table_head(&[title, "Recipients"]))
                tbody {
                    @for count in counts {
                        tr {
                            th scope="row" { (address(&count.name)) }
                            td data-label="Recipients" { (count.recipients) }
                        }
                    }
                }
            }
        }
    }
}

/// Returns the time at which the interval of a bar begins.
fn start_ms(traffic: &Traffic, bar: usize) -> u64 {
    traffic.start.0 + bar as u64 * traffic.interval_seconds * 1_000
}

/// Draws a bar chart as SVG: first the grid lines, then the time axis, then the bars.
fn chart(traffic: &Traffic, series: &Series) -> Html {
    let highest = series.counts.iter().copied().max().unwrap_or_default();
    let axis_max = end_of_axis(highest);
    let bar_count = series.counts.len();
    let bar_spacing = WIDTH / bar_count as f64;
    let bars_per_tick = bar_count.div_ceil(4).max(1);
    let time_format = if traffic.interval_seconds > 3_600 { "%-d %b" } else { "%H:%M" };
    let peak_bar = series.counts.iter().position(|count| *count == highest).unwrap_or_default();
    html! {
        figure {
            figcaption { bdi { (series.name) } ": " strong { (series.total) } }
            @let peak_time = time(start_ms(traffic, peak_bar));
            svg viewBox=(VIEW_BOX) role="img" aria-label={ "The highest bar is " (highest) ", at " (peak_time) } {
                @for (value, y) in [(axis_max, 0.0), (axis_max / 2, HEIGHT / 2.0), (0, HEIGHT)] {
                    line x1="0" x2=(WIDTH) y1=(y) y2=(y) {}
                    text x="-6" y=(y + 4.0) text-anchor="end" { (value) }
                }
                @for bar in (0..bar_count).step_by(bars_per_tick) {
                    @let x = (bar as f64 * bar_spacing).round();
                    line x1=(x) x2=(x) y1=(HEIGHT) y2=(HEIGHT + 5.0) {}
                    @let start = organisation::current().local(start_ms(traffic, bar));
                    text x=(x) y=(HEIGHT + 19.0) text-anchor="middle" { (start.strftime(time_format).to_string()) }
                }
                @for (bar, count) in series.counts.iter().enumerate().filter(|(_, count)| **count > 0) {
                    @let Rectangle { x, y, width, height } = bar_rectangle(bar, *count, bar_spacing, axis_max);
                    rect x=(x) y=(y) width=(width) height=(height) {
                        title { (time(start_ms(traffic, bar))) ": " (count) }
                    }
                }
            }
        }
    }
}

/// An area of the drawing. `x` and `y` are its top left corner, and `y` grows downwards.
struct Rectangle {
    x: f64,
    y: f64,
    width: f64,
    height: f64,
}

/// Places a bar on the time axis. Its height is rounded up, so that a small count stays visible.
fn bar_rectangle(bar: usize, count: u64, bar_spacing: f64, axis_max: u64) -> Rectangle {
    let height = (count as f64 * HEIGHT / axis_max as f64).ceil();
    let x = f64::round(bar as f64 * bar_spacing);
    Rectangle { x, y: HEIGHT - height, width: bar_spacing.floor() - 1.0, height }
}

/// Returns a round number that is at least `highest`, and whose half is round too.
fn end_of_axis(highest: u64) -> u64 {
    let unit = 2 * 10_u64.pow(highest.saturating_sub(1).checked_ilog10().unwrap_or(0));
    highest.max(1).div_ceil(unit).saturating_mul(unit)
}

#[cfg(test)]
mod tests {
    #[test]
    fn axes_end_at_round_numbers() {
        assert_eq!(
            [0, 1, 7, 10, 11, 100, 5_000].map(super::end_of_axis),
            [2, 2, 8, 10, 20, 100, 6_000]
        );
    }
}
