//! Writes metrics in Prometheus' text format or as OpenMetrics. PURE.
//!
//! Callers pass full metric names, so that they can be searched for.

use std::fmt::{Display, Write};

use raftlookupd_raft::storage::histogram::HistogramSnapshot;

const MICROS_PER_SECOND: f64 = 1e6;

/// The format that the client requested.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum MetricsFormat {
    /// Prometheus' text format 0.0.4.
    Text,
    /// OpenMetrics 1.0.
    OpenMetrics,
}

/// Builds the text of one scrape.
#[derive(Debug)]
pub(super) struct Encoder {
    text: String,
    format: MetricsFormat,
}

/// Writes the samples of one metric.
pub(super) struct MetricFamily<'a> {
    text: &'a mut String,
    name: &'static str,
}

impl Encoder {
    pub(super) fn new(format: MetricsFormat) -> Encoder {
        Encoder {
            text: String::with_capacity(32 * 1024),
            format,
        }
    }

    /// Writes a gauge without labels.
    pub(super) fn gauge(&mut self, name: &'static str, help: &str, value: impl Display) {
        self.gauge_family(name, help).sample(&[], value);
    }

    /// Writes a counter without labels.
    pub(super) fn counter(&mut self, name: &'static str, help: &str, value: impl Display) {
        self.counter_family(name, help).sample(&[], value);
    }

    /// Writes a gauge with one sample for each value of a label.
    pub(super) fn gauge_by_label(
        &mut self,
        name: &'static str,
        help: &str,
        label: &str,
        values: impl IntoIterator<Item = (impl AsRef<str>, impl Display)>,
    ) {
        self.gauge_family(name, help).by_label(label, values);
    }

    /// Writes a counter with one sample for each value of a label.
    pub(super) fn counter_by_label(
        &mut self,
        name: &'static str,
        help: &str,
        label: &str,
        values: impl IntoIterator<Item = (impl AsRef<str>, impl Display)>,
    ) {
        self.counter_family(name, help).by_label(label, values);
    }

    /// Writes a histogram of durations, without labels.
    pub(super) fn duration_histogram(
        &mut self,
        name: &'static str,
        help: &str,
        counts: &HistogramSnapshot,
    ) {
        self.histogram_family(name, help)
            .duration_histogram(&[], counts);
    }

    /// Begins a gauge.
    pub(super) fn gauge_family(&mut self, name: &'static str, help: &str) -> MetricFamily<'_> {
        self.family(name, name, "gauge", help)
    }

    /// Begins a counter. Its name must end in `_total`.
    pub(super) fn counter_family(&mut self, name: &'static str, help: &str) -> MetricFamily<'_> {
        let family = name.strip_suffix("_total");
        debug_assert!(family.is_some(), "{name} is a counter");
        let family_name = match self.format {
            MetricsFormat::Text => name,
            MetricsFormat::OpenMetrics => family.unwrap_or(name),
        };
        self.family(name, family_name, "counter", help)
    }

    /// Begins a histogram.
    pub(super) fn histogram_family(&mut self, name: &'static str, help: &str) -> MetricFamily<'_> {
        self.family(name, name, "histogram", help)
    }

    /// Returns the text.
    pub(super) fn finish(mut self) -> String {
        if self.format == MetricsFormat::OpenMetrics {
            self.text.push_str("# EOF\n");
        }
        self.text
    }

    fn family(
        &mut self,
        name: &'static str,
        family_name: &str,
        kind: &str,
        help: &str,
    ) -> MetricFamily<'_> {
        let text = &mut self.text;
        append(text, format_args!("# HELP {family_name} {help}\n"));
        append(text, format_args!("# TYPE {family_name} {kind}\n"));
        MetricFamily { text, name }
    }
}

impl MetricFamily<'_> {
    fn by_label<L: AsRef<str>, V: Display>(
        mut self,
        label: &str,
        values: impl IntoIterator<Item = (L, V)>,
    ) {
        for (label_value, value) in values {
            self.sample(&[(label, label_value.as_ref())], value);
        }
    }

    /// Writes the sample with these labels.
    pub(super) fn sample(&mut self, labels: &[(&str, &str)], value: impl Display) {
        self.write_sample("", labels, None, value);
    }

    /// Writes a histogram of durations that were counted in microseconds.
    pub(super) fn duration_histogram(
        &mut self,
        labels: &[(&str, &str)],
        counts: &HistogramSnapshot,
    ) {
        self.write_buckets(labels, counts, MICROS_PER_SECOND);
    }

    /// Writes a histogram without a unit.
    pub(super) fn count_histogram(&mut self, labels: &[(&str, &str)], counts: &HistogramSnapshot) {
        self.write_buckets(labels, counts, 1.0);
    }

    fn write_buckets(&mut self, labels: &[(&str, &str)], counts: &HistogramSnapshot, scale: f64) {
        let bounds = counts
            .bounds
            .iter()
            .map(|bound| format!("{:?}", *bound as f64 / scale));
        let mut cumulative = 0;
        for (bound, count) in bounds.chain(["+Inf".into()]).zip(&counts.buckets) {
            cumulative += count;
            self.write_sample("_bucket", labels, Some(&bound), cumulative);
        }
        self.write_sample("_sum", labels, None, counts.sum as f64 / scale);
        self.write_sample("_count", labels, None, cumulative);
    }

    fn write_sample(
        &mut self,
        suffix: &str,
        labels: &[(&str, &str)],
        bound: Option<&str>,
        value: impl Display,
    ) {
        append(self.text, format_args!("{}{suffix}", self.name));
        let mut separator = '{';
        for (label, value) in labels
            .iter()
            .copied()
            .chain(bound.map(|bound| ("le", bound)))
        {
            let value = escape(value);
            append(self.text, format_args!("{separator}{label}=\"{value}\""));
            separator = ',';
        }
        let end = if separator == ',' { "}" } else { "" };
        append(self.text, format_args!("{end} {value}\n"));
    }
}

/// Appends to the text. Writing to a string does not fail.
fn append(text: &mut String, args: std::fmt::Arguments<'_>) {
    let _ = text.write_fmt(args);
}

/// Escapes a label value: member names may contain any character.
fn escape(value: &str) -> String {
    value
        .replace('\\', "\\\\")
        .replace('"', "\\\"")
        .replace('\n', "\\n")
}

#[cfg(test)]
mod tests {
    use super::*;
    use raftlookupd_raft::storage::histogram::Histogram;

    fn encode_example(format: MetricsFormat) -> String {
        let mut encoder = Encoder::new(format);
        encoder.gauge("term", "Raft's term", 7);
        encoder.counter_by_label("reads_total", "Reads", "kind", [("a\"b\\\n", 2), ("c", 0)]);
        encoder.finish()
    }

    #[test]
    fn encodes_the_text_format() {
        let expected = "# HELP term Raft's term\n# TYPE term gauge\nterm 7\n\
            # HELP reads_total Reads\n# TYPE reads_total counter\n\
            reads_total{kind=\"a\\\"b\\\\\\n\"} 2\nreads_total{kind=\"c\"} 0\n";
        assert_eq!(encode_example(MetricsFormat::Text), expected);
    }

    #[test]
    fn open_metrics_names_the_family_of_a_counter_and_marks_the_end() {
        let output = encode_example(MetricsFormat::OpenMetrics);
        assert!(
            output.contains("# TYPE reads counter\nreads_total{"),
            "{output}"
        );
        assert!(output.ends_with("\n# EOF\n"), "{output}");
    }

    #[test]
    fn histogram_buckets_are_cumulative() {
        let histogram = Histogram::new(&[100, 1_000_000]);
        for micros in [50, 60, 1_000_000, 2_000_000] {
            histogram.observe(micros);
        }
        let mut encoder = Encoder::new(MetricsFormat::Text);
        let mut family = encoder.histogram_family("sync_seconds", "Syncs");
        family.duration_histogram(&[("disk", "a")], &histogram.snapshot());
        let text = encoder.finish();
        let samples: Vec<&str> = text.lines().skip(2).collect();
        assert_eq!(
            samples,
            [
                r#"sync_seconds_bucket{disk="a",le="0.0001"} 2"#,
                r#"sync_seconds_bucket{disk="a",le="1.0"} 3"#,
                r#"sync_seconds_bucket{disk="a",le="+Inf"} 4"#,
                r#"sync_seconds_sum{disk="a"} 3.00011"#,
                r#"sync_seconds_count{disk="a"} 4"#,
            ]
        );
    }
}
