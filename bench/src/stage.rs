//! Provides a workload with its target and options, and collects its figures.

use std::time::Duration;

use crate::error::Result;
use crate::figures::{Figure, Measurand, Name, Unit};
use crate::latency::Latencies;
use crate::load::{self, Worker};
use crate::report::text;
use crate::targets::Target;
use crate::workloads::Size;

/// One target with one size of registry, during one repetition.
pub(crate) struct Stage<'a> {
    pub(crate) target: Target,
    pub(crate) size: Option<Size>,
    pub(crate) of: Measurand,
    /// The workloads that are selected, and possible with this target.
    pub(crate) workloads: Vec<&'static str>,
    /// Duration of each measurement.
    pub(crate) duration: Duration,
    pub(crate) figures: &'a mut Vec<Figure>,
}

impl Stage<'_> {
    /// Whether to run the workload.
    pub(crate) fn wants(&self, workload: &str) -> bool {
        self.workloads.contains(&workload)
    }

    /// Runs the workers, records their rate and latencies, and returns them.
    pub(crate) async fn measure<W: Worker>(
        &mut self,
        workload: &'static str,
        workers: Vec<W>,
    ) -> Result<Vec<W>> {
        let (workers, measured) = load::run(workers, self.duration).await?;
        let mut figure = self.figure(workload, Unit::PerSecond, measured.rate);
        figure.latencies = Some(measured.latencies);
        figure.refused = measured.refused;
        self.add(figure);
        Ok(workers)
    }

    /// Records the median of several latencies.
    pub(crate) fn note_latencies(&mut self, workload: &'static str, latencies: Latencies) {
        let median = latencies.percentiles().p50;
        let mut figure = self.figure(workload, Unit::Millis, median);
        figure.latencies = Some(latencies);
        self.add(figure);
    }

    /// Records a rate, with the number of refused operations.
    pub(crate) fn note_rate(
        &mut self,
        workload: &'static str,
        done: usize,
        took: Duration,
        refused: usize,
    ) {
        let rate = done as f64 / took.as_secs_f64();
        let mut figure = self.figure(workload, Unit::PerSecond, rate);
        figure.refused = refused as u64;
        self.add(figure);
    }

    /// Records a single figure.
    pub(crate) fn note(&mut self, workload: &'static str, unit: Unit, value: f64) {
        let figure = self.figure(workload, unit, value);
        self.add(figure);
    }

    fn figure(&self, workload: &'static str, unit: Unit, value: f64) -> Figure {
        let size = self.size;
        Figure {
            name: Name { workload, size },
            of: self.of,
            unit,
            value,
            latencies: None,
            refused: 0,
        }
    }

    fn add(&mut self, figure: Figure) {
        if self.wants(figure.name.workload) {
            println!("{}", text::progress(&figure));
            self.figures.push(figure);
        }
    }
}
