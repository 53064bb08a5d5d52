//! Collects the values of all repetitions, and formats them as a table. PURE.

use serde::Serialize;

/// One quantity of one target, over all repetitions.
#[derive(Debug, Default, Serialize)]
pub(crate) struct Figure {
    /// The workload, the size where it matters, and the unit: `lookup-8 small /s`.
    name: String,
    target: String,
    pub(crate) median: f64,
    min: f64,
    pub(crate) max: f64,
    /// One value per repetition, in order.
    values: Vec<f64>,
}

impl Figure {
    fn add(&mut self, value: f64) {
        self.values.push(value);
        let mut sorted = self.values.clone();
        sorted.sort_by(f64::total_cmp);
        let last = sorted.len() - 1;
        self.median = f64::midpoint(sorted[last / 2], sorted[last.div_ceil(2)]);
        self.min = sorted[0];
        self.max = sorted[last];
    }
}

/// All figures of a run. Those with the same name are adjacent.
#[derive(Debug, Default, Serialize)]
pub(crate) struct Figures(Vec<Figure>);

impl Figures {
    /// Adds the value of one repetition.
    pub(crate) fn add(&mut self, name: &str, target: &str, value: f64) {
        let position = self.position(name, target).unwrap_or_else(|| {
            let last = self.0.iter().rposition(|figure| figure.name == name);
            let position = last.map_or(self.0.len(), |last| last + 1);
            let figure = Figure {
                name: name.into(),
                target: target.into(),
                ..Figure::default()
            };
            self.0.insert(position, figure);
            position
        });
        self.0[position].add(value);
    }

    pub(crate) fn get(&self, name: &str, target: &str) -> Option<&Figure> {
        self.0.get(self.position(name, target)?)
    }

    fn position(&self, name: &str, target: &str) -> Option<usize> {
        let matches = |figure: &Figure| figure.name == name && figure.target == target;
        self.0.iter().position(matches)
    }

    /// Formats the figures, each with the ratio of its median to that of the first target.
    pub(crate) fn format_table(&self) -> String {
        let mut text = format_row("figure", "target", ["median", "min", "max", "to first"]);
        for group in self.0.chunk_by(|a, b| a.name == b.name) {
            for figure in group {
                if figure.name.ends_with("refused") && figure.max == 0.0 {
                    continue;
                }
                let ratio = figure.median / group[0].median;
                let cells = [figure.median, figure.min, figure.max, ratio].map(format_number);
                text += &format_row(&figure.name, &figure.target, cells);
            }
        }
        text
    }
}

/// Formats one line of a table.
pub(crate) fn format_row(name: &str, target: &str, cells: [impl std::fmt::Display; 4]) -> String {
    let cells = cells.map(|cell| format!("{cell:>12}")).concat();
    format!("{name:<36}{target:<12}{cells}\n")
}

/// Formats a number with its significant digits.
pub(crate) fn format_number(value: f64) -> String {
    match value {
        _ if !value.is_finite() => "-".into(),
        100.0.. => format!("{value:.0}"),
        1.0.. => format!("{value:.2}"),
        _ => format!("{value:.3}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repetitions_are_combined_and_targets_are_adjacent() {
        let mut figures = Figures::default();
        for value in [900.0, 100.0, 200.0] {
            figures.add("b", "old", value);
        }
        figures.add("a", "old", 100.0);
        figures.add("b", "new", 900.0);
        figures.add("b", "new", 100.0);
        let rows = [
            format_row("b", "old", ["200", "100", "900", "1.00"]),
            format_row("b", "new", ["500", "100", "900", "2.50"]),
            format_row("a", "old", ["100", "100", "100", "1.00"]),
        ];
        let table = figures.format_table();
        assert!(table.ends_with(&rows.concat()), "{table}");
    }
}
