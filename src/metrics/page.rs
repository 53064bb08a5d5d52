//! Writes metrics in Prometheus' text format or as OpenMetrics. PURE.
//!
//! Callers pass full metric names, so that they can be searched for.

use std::fmt::{Display, Write};

use raftlookupd_raft::storage::histogram::Counts;

const MICROS_PER_SECOND: f64 = 1e6;

/// The format that the client requested.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Format {
    /// Prometheus' text format 0.0.4.
    Text,
    /// OpenMetrics 1.0.
    OpenMetrics,
}

/// Builds the text of one scrape.
#[derive(Debug)]
pub(super) struct Page {
    text: String,
    format: Format,
}

/// Writes the samples of one metric.
pub(super) struct Family<'a> {
    text: &'a mut String,
    name: &'static str,
}

impl Page {
    pub(super) fn new(format: Format) -> Page {
        Page {
            text: String::with_capacity(32 * 1024),
            format,
        }
    }

    /// Begins a gauge.
    pub(super) fn gauge(&mut self, name: &'static str, help: &str) -> Family<'_> {
        self.family(name, name, "gauge", help)
    }

    /// Begins a counter. Its name must end in `_total`.
    pub(super) fn counter(&mut self, name: &'static str, help: &str) -> Family<'_> {
        let family = name.strip_suffix("_total");
        debug_assert!(family.is_some(), "{name} is a counter");
        let described = match self.format {
            Format::Text => name,
            Format::OpenMetrics => family.unwrap_or(name),
        };
        self.family(name, described, "counter", help)
    }

    /// Begins a histogram.
    pub(super) fn histogram(&mut self, name: &'static str, help: &str) -> Family<'_> {
        self.family(name, name, "histogram", help)
    }

    /// Returns the text.
    pub(super) fn finish(mut self) -> String {
        if self.format == Format::OpenMetrics {
            self.text.push_str("# EOF\n");
        }
        self.text
    }

    fn family(
        &mut self,
        name: &'static str,
        described: &str,
        kind: &str,
        help: &str,
    ) -> Family<'_> {
        let text = &mut self.text;
        put(text, format_args!("# HELP {described} {help}\n"));
        put(text, format_args!("# TYPE {described} {kind}\n"));
        Family { text, name }
    }
}

impl Family<'_> {
    /// Writes the only sample, without labels.
    pub(super) fn value(self, value: impl Display) {
        put(self.text, format_args!("{} {value}\n", self.name));
    }

    /// Writes one sample for each value of a label.
    pub(super) fn by<L: AsRef<str>, V: Display>(
        mut self,
        label: &str,
        values: impl IntoIterator<Item = (L, V)>,
    ) {
        for (of, value) in values {
            self.sample(&[(label, of.as_ref())], value);
        }
    }

    /// Writes the sample with these labels.
    pub(super) fn sample(&mut self, labels: &[(&str, &str)], value: impl Display) {
        self.line("", labels, None, value);
    }

    /// Writes a histogram of durations that were counted in microseconds.
    pub(super) fn seconds(&mut self, labels: &[(&str, &str)], counts: &Counts) {
        self.buckets(labels, counts, MICROS_PER_SECOND);
    }

    /// Writes a histogram without a unit.
    pub(super) fn numbers(&mut self, labels: &[(&str, &str)], counts: &Counts) {
        self.buckets(labels, counts, 1.0);
    }

    fn buckets(&mut self, labels: &[(&str, &str)], counts: &Counts, scale: f64) {
        let bounds = counts
            .bounds
            .iter()
            .map(|bound| format!("{:?}", *bound as f64 / scale));
        let mut upto = 0;
        for (bound, count) in bounds.chain(["+Inf".into()]).zip(&counts.buckets) {
            upto += count;
            self.line("_bucket", labels, Some(&bound), upto);
        }
        self.line("_sum", labels, None, counts.sum as f64 / scale);
        self.line("_count", labels, None, upto);
    }

    fn line(
        &mut self,
        suffix: &str,
        labels: &[(&str, &str)],
        bound: Option<&str>,
        value: impl Display,
    ) {
        put(self.text, format_args!("{}{suffix}", self.name));
        let mut before = '{';
        for (label, value) in labels
            .iter()
            .copied()
            .chain(bound.map(|bound| ("le", bound)))
        {
            let value = escape(value);
            put(self.text, format_args!("{before}{label}=\"{value}\""));
            before = ',';
        }
        let end = if before == ',' { "}" } else { "" };
        put(self.text, format_args!("{end} {value}\n"));
    }
}

/// Appends to the text. Writing to a string does not fail.
fn put(text: &mut String, what: std::fmt::Arguments<'_>) {
    let _ = text.write_fmt(what);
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

    fn page(format: Format) -> String {
        let mut page = Page::new(format);
        page.gauge("term", "Raft's term").value(7);
        let reads = page.counter("reads_total", "Reads");
        reads.by("kind", [("a\"b\\\n", 2), ("c", 0)]);
        page.finish()
    }

    #[test]
    fn the_text_format() {
        let expected = "# HELP term Raft's term\n# TYPE term gauge\nterm 7\n\
            # HELP reads_total Reads\n# TYPE reads_total counter\n\
            reads_total{kind=\"a\\\"b\\\\\\n\"} 2\nreads_total{kind=\"c\"} 0\n";
        assert_eq!(page(Format::Text), expected);
    }

    #[test]
    fn open_metrics_names_the_family_of_a_counter_and_marks_the_end() {
        let page = page(Format::OpenMetrics);
        assert!(
            page.contains("# TYPE reads counter\nreads_total{"),
            "{page}"
        );
        assert!(page.ends_with("\n# EOF\n"), "{page}");
    }

    #[test]
    fn buckets_add_up() {
        let histogram = Histogram::new(&[100, 1_000_000]);
        for micros in [50, 60, 1_000_000, 2_000_000] {
            histogram.observe(micros);
        }
        let mut page = Page::new(Format::Text);
        let mut family = page.histogram("sync_seconds", "Syncs");
        family.seconds(&[("disk", "a")], &histogram.counts());
        let text = page.finish();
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
