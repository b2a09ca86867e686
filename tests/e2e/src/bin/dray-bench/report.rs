//! Collects benchmark metrics and writes them as a table and as JSON.

use anyhow::{Context, Result};
use comfy_table::{Table, presets};
use dray_e2e::cluster::repository;
use serde::Serialize;

/// All metrics of a benchmark run, in the order they were added.
#[derive(Debug, Default)]
pub(crate) struct BenchReport(Vec<Metric>);

/// One row of the report.
#[derive(Debug, Serialize)]
struct Metric {
    /// Dotted name, such as `migrate.stall.16MiB.idle.unlimited.p50`.
    name: String,
    value: f64,
    unit: &'static str,
    /// Number of samples.
    runs: Option<usize>,
    /// The statistic that `value` represents: `median`, `p99`, or `maximum` for fewer than 100
    /// samples.
    quantile: Option<&'static str>,
    /// The first baseline's value, from the same run.
    baseline: Option<f64>,
    /// `value` divided by `baseline`.
    ratio: Option<f64>,
    /// Comparisons with all baselines.
    peers: Vec<Comparison>,
    /// The maximum acceptable value.
    threshold: Option<f64>,
}

/// A baseline's value for the same metric.
#[derive(Debug, Serialize)]
struct Comparison {
    name: &'static str,
    value: f64,
    /// Dray's value divided by the baseline's.
    ratio: f64,
    runs: usize,
}

/// A baseline's samples, from the same run on the same machine. Empty if it wasn't measured.
#[derive(Debug, Clone, Copy)]
pub(crate) struct BaselineSamples<'a> {
    pub(crate) name: &'static str,
    pub(crate) values: &'a [f64],
}

impl Metric {
    fn new(name: &str, unit: &'static str, value: f64) -> Metric {
        let name = name.to_owned();
        let peers = Vec::new();
        Metric {
            name,
            value,
            unit,
            runs: None,
            quantile: None,
            baseline: None,
            ratio: None,
            peers,
            threshold: None,
        }
    }

    /// Creates a metric from the `share` quantile of `values`, compared with the baselines.
    fn of(name: &str, values: &[f64], share: f64, peers: &[BaselineSamples<'_>]) -> Metric {
        let figure = Metric {
            runs: Some(values.len()),
            quantile: Some(quantile(values.len(), share)),
            ..Metric::new(name, "ms", percentile(values, share))
        };
        figure.compared_with(share, peers)
    }

    /// Adds a comparison with the `share` quantile of each baseline. Skips baselines without
    /// samples.
    fn compared_with(self, share: f64, peers: &[BaselineSamples<'_>]) -> Metric {
        let beside = |peer: &BaselineSamples<'_>| {
            let theirs = percentile(peer.values, share);
            Comparison {
                name: peer.name,
                value: theirs,
                ratio: self.value / theirs,
                runs: peer.values.len(),
            }
        };
        let peers: Vec<Comparison> =
            peers.iter().filter(|peer| !peer.values.is_empty()).map(beside).collect();
        let baseline = peers.first().map(|peer| peer.value);
        let ratio = peers.first().map(|peer| peer.ratio);
        Metric { baseline, ratio, peers, ..self }
    }

    fn row(&self) -> [String; 7] {
        let number = |value: f64| format!("{value:.2}");
        let runs = self.runs.map(|runs| format!("{} of {runs}", self.quantile.unwrap_or("median")));
        let beside =
            |peer: &Comparison| format!("{} {:.2} (n={})", peer.name, peer.value, peer.runs);
        let peers: Vec<String> = self.peers.iter().map(beside).collect();
        let ratios: Vec<String> = self.peers.iter().map(|peer| number(peer.ratio)).collect();
        let cells =
            [self.name.clone(), number(self.value), self.unit.to_owned(), runs.unwrap_or_default()];
        let [name, value, unit, runs] = cells;
        let bar = self.threshold.map(number).unwrap_or_default();
        [name, value, unit, runs, peers.join("\n"), ratios.join("\n"), bar]
    }
}

impl BenchReport {
    /// Adds a single value without a baseline.
    pub(crate) fn add(&mut self, name: &str, unit: &'static str, value: f64) {
        self.push(Metric::new(name, unit, value));
    }

    /// Adds a value and compares it with the baselines' medians. Pass the most comparable baseline
    /// first.
    pub(crate) fn add_compared(
        &mut self,
        name: &str,
        unit: &'static str,
        value: f64,
        peers: &[BaselineSamples<'_>],
    ) {
        self.push(Metric::new(name, unit, value).compared_with(0.5, peers));
    }

    /// Adds the p50 and p99 of samples in milliseconds, compared with the baselines. Pass the most
    /// comparable baseline first.
    pub(crate) fn add_percentiles(
        &mut self,
        name: &str,
        values: &[f64],
        peers: &[BaselineSamples<'_>],
    ) {
        for (suffix, share) in [("p50", 0.5), ("p99", 0.99)] {
            self.push(Metric::of(&format!("{name}.{suffix}"), values, share, peers));
        }
    }

    /// Adds the median of samples that have no baseline.
    pub(crate) fn add_median(&mut self, name: &str, unit: &'static str, values: &[f64]) {
        let metric = Metric::new(name, unit, median(values));
        self.push(Metric { runs: Some(values.len()), quantile: Some("median"), ..metric });
    }

    fn push(&mut self, metric: Metric) {
        println!("{}: {:.2} {}", metric.name, metric.value, metric.unit);
        self.0.push(metric);
    }

    /// Looks up the value of a metric by name.
    pub(crate) fn value(&self, name: &str) -> Option<f64> {
        self.0.iter().find(|figure| figure.name == name).map(|figure| figure.value)
    }

    /// Records `most` as the threshold of an existing metric, and returns whether the metric
    /// exceeds it.
    pub(crate) fn exceeds(&mut self, name: &str, max: f64) -> bool {
        let figure = self.0.iter_mut().find(|figure| figure.name == name);
        figure.is_some_and(|figure| {
            figure.threshold = Some(max);
            figure.value > max
        })
    }

    /// Prints the table and writes `target/bench/report.json`.
    pub(crate) fn write(&self) -> Result<()> {
        let mut table = Table::new();
        table.load_style(presets::UTF8_FULL_CONDENSED).set_header([
            "metric",
            "value",
            "unit",
            "statistic",
            "baselines",
            "ratio",
            "threshold",
        ]);

        for figure in &self.0 {
            table.add_row(figure.row());
        }

        println!("\n{table}");
        let dir = repository().join("target/bench");
        std::fs::create_dir_all(&dir).with_context(|| dir.display().to_string())?;

        let path = dir.join("report.json");
        let text = serde_json::to_string_pretty(&self.0)?;
        std::fs::write(&path, text).with_context(|| path.display().to_string())
    }
}

pub(crate) fn median(values: &[f64]) -> f64 {
    percentile(values, 0.5)
}

/// Names the statistic that a percentile of `count` samples amounts to. With few samples, p99 is
/// the maximum.
fn quantile(count: usize, share: f64) -> &'static str {
    if share <= 0.5 {
        "median"
    } else if share * to_f64(count) > to_f64(count) - 1.0 {
        "maximum"
    } else {
        "p99"
    }
}

/// Returns the nearest-rank percentile, with `share` between 0 and 1.
fn percentile(values: &[f64], share: f64) -> f64 {
    let mut sorted = values.to_vec();
    sorted.sort_by(f64::total_cmp);
    let rank = (1..=sorted.len()).find(|rank| to_f64(*rank) >= share * to_f64(sorted.len()));
    rank.and_then(|rank| sorted.get(rank - 1)).copied().unwrap_or(f64::NAN)
}

fn to_f64(count: usize) -> f64 {
    u32::try_from(count).map_or(f64::INFINITY, f64::from)
}

/// Converts microseconds to milliseconds.
pub(crate) fn millis(us: u64) -> f64 {
    std::time::Duration::from_micros(us).as_secs_f64() * 1e3
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn percentile_uses_nearest_rank() {
        let values: Vec<f64> = (1..=200).rev().map(f64::from).collect();
        for (share, value) in [(0.5, 100.0), (0.99, 198.0), (1.0, 200.0)] {
            assert!((percentile(&values, share) - value).abs() < f64::EPSILON);
        }
        assert!((percentile(&[7.0], 0.99) - 7.0).abs() < f64::EPSILON);
        assert!(percentile(&[], 0.5).is_nan());
    }

    #[test]
    fn p99_of_few_samples_is_labeled_maximum() {
        for (count, share, name) in [
            (50, 0.5, "median"),
            (1, 0.99, "maximum"),
            (50, 0.99, "maximum"),
            (99, 0.99, "maximum"),
        ] {
            assert_eq!(quantile(count, share), name, "{share} of {count}");
        }
        assert_eq!(quantile(100, 0.99), "p99");
    }

    #[test]
    fn first_measured_baseline_sets_ratio() {
        let peers = [("none", &[][..]), ("near", &[20.0][..]), ("far", &[40.0, 40.0][..])];
        let peers = peers.map(|(name, values)| BaselineSamples { name, values });
        let figure = Metric::of("x", &[10.0, 10.0, 10.0], 0.5, &peers);
        assert_eq!((figure.baseline, figure.ratio), (Some(20.0), Some(0.5)));

        let row = [
            "x",
            "10.00",
            "ms",
            "median of 3",
            "near 20.00 (n=1)\nfar 40.00 (n=2)",
            "0.50\n0.25",
            "",
        ];
        assert_eq!(figure.row(), row);
    }
}
