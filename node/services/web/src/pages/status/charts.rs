//! Small charts of the last hour and the last day.

use std::fmt::Write as _;

use maud::{Html, html};
use ppsw_proto::control::TrafficSample;

use super::words;

/// The height of a chart in the units of its drawing.
const HEIGHT: u64 = 100;

/// The height of the lowest bar, so that the smallest value is still visible.
const BAR_HEIGHT_MIN: u64 = 3;

const MINUTE_MS: u64 = 60_000;

/// A period that ends now.
struct Period {
    name: &'static str,
    bars: u64,
    minutes_per_bar: u64,
}

const PERIODS: [Period; 2] = [
    Period { name: "Last hour", bars: 60, minutes_per_bar: 1 },
    Period { name: "Last day", bars: 48, minutes_per_bar: 30 },
];

/// One quantity that gets a chart.
struct Series {
    name: &'static str,
    value: fn(&TrafficSample) -> u64,
    /// Whether several minutes are combined by adding their values, rather than by taking the
    /// maximum.
    adds_up: bool,
}

const SERIES: [Series; 5] = [
    Series { name: "accepted", value: |sample| sample.accepted, adds_up: true },
    Series { name: "delivered", value: |sample| sample.delivered, adds_up: true },
    Series { name: "deferred", value: |sample| sample.deferred, adds_up: true },
    Series { name: "rejected", value: |sample| sample.rejected, adds_up: true },
    Series { name: "queue length", value: |sample| sample.queued, adds_up: false },
];

pub(super) fn markup(samples: &[TrafficSample], now_ms: u64) -> Html {
    html! {
        @for period in &PERIODS {
            h3 { (period.name) }
            div.charts {
                @for series in &SERIES { (chart(series, period, &bars(samples, series, period, now_ms))) }
            }
        }
        p.note { "Each bar stands for a minute or half an hour, with the present on the right. Each chart has its own scale." }
    }
}

/// Returns the value of each bar for the whole cluster, the oldest first.
fn bars(samples: &[TrafficSample], series: &Series, period: &Period, now_ms: u64) -> Vec<u64> {
    // Sum the samples of all nodes by minute. The index is the age, so 0 is the current minute.
    let mut totals_by_minute = vec![0_u64; (period.bars * period.minutes_per_bar) as usize];
    for sample in samples {
        let age = u64::checked_sub(now_ms / MINUTE_MS, sample.minute);
        if let Some(sum) = age.and_then(|age| totals_by_minute.get_mut(usize::try_from(age).ok()?))
        {
            *sum = sum.saturating_add((series.value)(sample));
        }
    }
    totals_by_minute
        .chunks(period.minutes_per_bar as usize)
        .rev()
        .map(|bar| series.combine(bar))
        .collect()
}

impl Series {
    fn combine(&self, values: &[u64]) -> u64 {
        values.iter().copied().fold(0, if self.adds_up { u64::saturating_add } else { u64::max })
    }
}

/// Draws a bar chart as a single SVG path, in which each bar is a rectangle 0.85 units wide.
fn chart(series: &Series, period: &Period, bars: &[u64]) -> Html {
    let highest = bars.iter().copied().max().unwrap_or_default();
    let mut path = String::new();
    for (index, value) in bars.iter().enumerate().filter(|(_, value)| **value > 0) {
        let height = BAR_HEIGHT_MIN.max(value.saturating_mul(HEIGHT) / highest);
        // Start on the baseline, draw up, right and down, and close the rectangle. Writing to a
        // `String` cannot fail.
        let _ = write!(path, "M{index} {HEIGHT}v-{height}h.85v{height}z");
    }

    let name = period.name;
    let latest = bars.last().copied().unwrap_or_default();
    let label = format!(
        "{name}, {}: the highest bar is {highest}, and the latest is {latest}",
        series.name
    );
    html! {
        figure {
            figcaption {
                span.soft { (series.name) @if !series.adds_up { ", peak" } } " " (words::count(series.combine(bars)))
            }
            svg viewBox={ "0 0 " (period.bars) " " (HEIGHT) } preserveAspectRatio="none" role="img" aria-label=(label) {
                path d=(path) {}
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nodes_add_up_but_queue_lengths_of_minutes_do_not() {
        let sample =
            |node, minute| TrafficSample { node, minute, accepted: 2, queued: 7, ..<_>::default() };
        let samples = [
            sample(1, 2_000),
            sample(2, 2_000),
            sample(1, 1_999),
            sample(1, 1_900),
            sample(1, 2_001),
        ];
        let of = |series: usize, period: usize| {
            bars(&samples, &SERIES[series], &PERIODS[period], 2_000 * 60_000)
        };
        assert_eq!(of(0, 0)[57..], [0, 2, 4]);
        assert_eq!(of(0, 1)[44..], [2, 0, 0, 6]);
        assert_eq!(of(4, 1)[44..], [7, 0, 0, 14]);
    }
}
