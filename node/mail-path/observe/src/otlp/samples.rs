//! Converts the text of `/metrics` to OTLP, so that both have the same metrics.
//!
//! In the text, a metric has an optional `# HELP` line, a `# TYPE` line, and then its samples. Each
//! sample of a counter or gauge becomes one data point. For a histogram, the samples `_bucket`,
//! `_sum` and `_count` with the same labels are combined into one.

use ppsw_proto::otlp::{
    Gauge, Histogram, HistogramPoint, KeyValue, Metric, NumberPoint, Sum, Temporality, metric::Data,
};

use super::attribute;

/// Start of all counters, and the time of the samples, in nanoseconds since 1970.
type Times = (u64, u64);

/// A line such as `ppsw_drained 0` or `ppsw_log_sync_seconds_bucket{le="0.005"} 17`.
struct Sample<'a> {
    name: &'a str,
    labels: Vec<(&'a str, String)>,
    value: f64,
}

/// Returns all metrics of the text. Lines that cannot be read are left out.
pub(super) fn metrics(text: &str, times: Times) -> Vec<Metric> {
    let mut metrics: Vec<Metric> = Vec::new();
    let mut description = "";
    for line in text.lines() {
        if let Some(help) = line.strip_prefix("# HELP ") {
            description = help.split_once(' ').map_or("", |(_, text)| text);
        } else if let Some(kind) = line.strip_prefix("# TYPE ") {
            metrics.extend(empty_metric(kind, std::mem::take(&mut description)));
        } else if let Some(metric) = metrics.last_mut()
            && let Some(sample) = Sample::parse(line)
        {
            add_sample(metric, sample, times);
        }
    }
    metrics
}

/// Creates a metric without samples from the `NAME TYPE` of a `# TYPE` line.
fn empty_metric(text: &str, description: &str) -> Option<Metric> {
    let aggregation_temporality = Temporality::Cumulative.into();
    let (name, kind) = text.split_once(' ')?;
    let data = match kind {
        "counter" => {
            let data_points = Vec::new();
            Data::Sum(Sum { data_points, aggregation_temporality, is_monotonic: true })
        }
        "gauge" => Data::Gauge(Gauge::default()),
        "histogram" => {
            Data::Histogram(Histogram { data_points: Vec::new(), aggregation_temporality })
        }
        _ => return None,
    };
    Some(Metric { name: name.to_owned(), description: description.to_owned(), data: Some(data) })
}

/// Adds a sample to a metric, unless it belongs to another one.
fn add_sample(metric: &mut Metric, mut sample: Sample<'_>, times: Times) {
    let (start, now) = times;
    let Some(suffix) = sample.name.strip_prefix(metric.name.as_str()) else { return };
    // The label `le` is the upper bound of a histogram bucket, and does not become an attribute.
    let bound = sample.remove_label("le");
    let attributes: Vec<KeyValue> =
        sample.labels.into_iter().map(|(name, value)| attribute(name, value)).collect();

    let number = NumberPoint {
        time_unix_nano: now,
        as_double: Some(sample.value),
        ..NumberPoint::default()
    };
    match &mut metric.data {
        Some(Data::Sum(sum)) => {
            sum.data_points.push(NumberPoint { start_time_unix_nano: start, attributes, ..number })
        }
        Some(Data::Gauge(gauge)) => gauge.data_points.push(NumberPoint { attributes, ..number }),
        Some(Data::Histogram(histogram)) => {
            if let Some(point) = point_for_series(histogram, attributes, times) {
                add_to_histogram(point, suffix, bound.as_deref(), sample.value);
            }
        }
        None => {}
    }
}

/// Returns the point with these attributes, and adds it if it is new. The lines of a series follow
/// each other, so only the last point can match.
fn point_for_series(
    histogram: &mut Histogram,
    attributes: Vec<KeyValue>,
    (start, now): Times,
) -> Option<&mut HistogramPoint> {
    let points = &mut histogram.data_points;
    if points.last().is_none_or(|last| last.attributes != attributes) {
        points.push(HistogramPoint {
            start_time_unix_nano: start,
            time_unix_nano: now,
            attributes,
            ..HistogramPoint::default()
        });
    }
    points.last_mut()
}

fn add_to_histogram(point: &mut HistogramPoint, suffix: &str, bound: Option<&str>, value: f64) {
    match bound {
        Some(bound) if suffix == "_bucket" => {
            // Each bucket of Prometheus includes those before it.
            let before: u64 = point.bucket_counts.iter().sum();
            point.bucket_counts.push((value as u64).saturating_sub(before));
            // OTLP leaves out the bound of the last bucket, which is `+Inf`.
            if let Ok(bound) = bound.parse::<f64>()
                && bound.is_finite()
            {
                point.explicit_bounds.push(bound);
            }
        }
        None if suffix == "_sum" => point.sum = Some(value),
        None if suffix == "_count" => point.count = value as u64,
        _ => {}
    }
}

impl<'a> Sample<'a> {
    fn parse(line: &'a str) -> Option<Self> {
        let (name, mut rest) = line.split_at(line.find(['{', ' '])?);
        let mut labels = Vec::new();
        if let Some(inside) = rest.strip_prefix('{') {
            rest = inside;
            while !rest.starts_with('}') {
                let (name, quoted) = rest.trim_start_matches(',').split_once("=\"")?;
                let (value, after) = unquoted(quoted)?;
                labels.push((name, value));
                rest = after;
            }
        }
        let value = rest.trim_start_matches('}').trim().parse().ok()?;
        Some(Self { name, labels, value })
    }

    /// Removes a label, and returns its value.
    fn remove_label(&mut self, label: &str) -> Option<String> {
        let index = self.labels.iter().position(|(name, _)| *name == label)?;
        let (_, value) = self.labels.remove(index);
        Some(value)
    }
}

/// Returns the unescaped text before the closing quotation mark, and the rest after that mark.
fn unquoted(text: &str) -> Option<(String, &str)> {
    let mut value = String::new();
    let mut characters = text.char_indices();
    while let Some((at, character)) = characters.next() {
        match character {
            '"' => return Some((value, &text[at + 1..])),
            '\\' => value.push(match characters.next()?.1 {
                'n' => '\n',
                escaped => escaped,
            }),
            character => value.push(character),
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use metrics_exporter_prometheus::{Matcher, PrometheusBuilder};

    use super::*;

    #[test]
    fn metrics_of_prometheus_are_converted() {
        let buckets = Matcher::Suffix("_seconds".to_owned());
        let builder = PrometheusBuilder::new().set_buckets_for_metric(buckets, &[0.5, 1.0]);
        let recorder = builder.unwrap().build_recorder();
        metrics::with_local_recorder(&recorder, || {
            metrics::counter!("ppsw_test_a_total", "kind" => "x\"y\\z, {b}\n", "n" => "1")
                .increment(3);
            metrics::gauge!("ppsw_test_b").set(-1.5);
            for value in [0.25, 0.75, 0.75, 7.0] {
                metrics::histogram!("ppsw_test_c_seconds", "disk" => "1").record(value);
            }
        });
        let mut found = metrics(&recorder.handle().render(), (5, 9));
        found.sort_by(|a, b| a.name.cmp(&b.name));
        let names: Vec<&str> = found.iter().map(|metric| metric.name.as_str()).collect();
        assert_eq!(names, ["ppsw_test_a_total", "ppsw_test_b", "ppsw_test_c_seconds"]);

        let Some(Data::Sum(sum)) = &found[0].data else { panic!("{found:?}") };
        assert!(sum.is_monotonic && sum.aggregation_temporality() == Temporality::Cumulative);
        let point = &sum.data_points[0];
        assert_eq!((point.start_time_unix_nano, point.time_unix_nano), (5, 9));
        assert_eq!(point.as_double, Some(3.0));
        let labels = [attribute("kind", "x\"y\\z, {b}\n"), attribute("n", "1")];
        assert!(labels.iter().all(|label| point.attributes.contains(label)), "{point:?}");

        let Some(Data::Gauge(gauge)) = &found[1].data else { panic!("{found:?}") };
        assert_eq!(gauge.data_points[0].as_double, Some(-1.5));

        let Some(Data::Histogram(histogram)) = &found[2].data else { panic!("{found:?}") };
        let [point] = histogram.data_points.as_slice() else { panic!("{histogram:?}") };
        assert_eq!((point.count, point.sum), (4, Some(8.75)));
        assert_eq!(point.explicit_bounds, [0.5, 1.0]);
        assert_eq!(point.bucket_counts, [1, 2, 1]);
        assert_eq!(point.attributes, [attribute("disk", "1")]);

        let described = metrics("# HELP a All of it.\n# TYPE a gauge\na 1\n", (5, 9));
        assert_eq!(described[0].description, "All of it.");
    }
}
