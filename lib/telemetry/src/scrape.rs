//! Collects the metrics of one scrape. Most are read at that moment, so a series ends together with
//! its object.

use std::fmt;
use std::sync::Arc;
use std::time::UNIX_EPOCH;

use dray_model::TaskId;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, NoLabelSet, prometheus_text};
use prometheus_client::metrics::MetricType;
use prometheus_client::registry::{Metric, Registry};
use rustix::process::{Resource, getrlimit};

/// The media type of [`Scrape::into_text`].
pub const CONTENT_TYPE: &str = "text/plain; version=0.0.4; charset=utf-8";

pub type Labels = Vec<(&'static str, String)>;

/// The response to a scrape. A metric whose name ends in `_total` is a counter, and any other is a
/// gauge. A help text has no final period.
pub struct Scrape(Registry);

/// Objects of one kind, each of which has a series in every metric that is added.
pub struct Rows<'a, T> {
    registry: &'a mut Registry,
    rows: Vec<T>,
    labels: Arc<[Labels]>,
}

/// The value of a series. `None` omits the series.
pub trait Value {
    fn sample(self) -> Option<f64>;
}

impl Scrape {
    /// Starts with the metrics that every daemon has.
    pub fn new(certificate_expires_ms: Option<u64>) -> Scrape {
        let mut scrape = Scrape(Registry::default());
        // An info metric is a single row whose value is 1, and whose labels carry the information.
        let version = scrape.rows([()], |()| vec![("version", env!("CARGO_PKG_VERSION").into())]);
        version.add("dray_build_info", "Always 1, labeled with the daemon's release", |()| true);
        scrape.add(
            "dray_certificate_expiration_timestamp_seconds",
            "When the daemon's certificate expires",
            certificate_expires_ms.map(seconds),
        );

        let process = procfs::process::Process::myself().ok();
        let stat = process.as_ref().and_then(|process| process.stat().ok());
        let cpu = stat
            .as_ref()
            .map(|stat| (stat.utime + stat.stime) as f64 / procfs::ticks_per_second() as f64);
        scrape.add("process_cpu_seconds_total", "CPU time of the daemon", cpu);

        let resident = stat.map(|stat| stat.rss * procfs::page_size());
        scrape.add("process_resident_memory_bytes", "Resident memory of the daemon", resident);
        let open_fds = process.and_then(|process| process.fd_count().ok());
        scrape.add("process_open_fds", "Open file descriptors of the daemon", open_fds);

        scrape.add(
            "process_max_fds",
            "Limit of the daemon's file descriptors",
            getrlimit(Resource::Nofile).current,
        );

        let started = crate::STARTED.duration_since(UNIX_EPOCH).ok();
        scrape.add(
            "process_start_time_seconds",
            "When the daemon started",
            started.map(|at| at.as_secs_f64()),
        );

        scrape
    }

    /// Adds a metric without labels.
    pub fn add(&mut self, name: &'static str, help: &'static str, value: impl Value) {
        let value = value.sample();
        self.rows([()], |()| Vec::new()).add(name, help, |()| value);
    }

    pub fn rows<T>(
        &mut self,
        rows: impl IntoIterator<Item = T>,
        labels: impl Fn(&T) -> Labels,
    ) -> Rows<'_, T> {
        let rows: Vec<T> = rows.into_iter().collect();
        Rows { registry: &mut self.0, labels: rows.iter().map(labels).collect(), rows }
    }

    /// Adds a metric that is kept between scrapes. A counter's name is given without `_total`.
    pub fn register(&mut self, name: &str, help: &str, metric: impl Metric) {
        self.0.register(name, help, metric);
    }

    /// Adds a histogram from its buckets: each upper bound, with the observations that no lower
    /// bucket has.
    pub fn add_histogram(
        &mut self,
        name: &'static str,
        help: &'static str,
        sum: f64,
        buckets: Vec<(f64, u64)>,
    ) {
        self.0.register_collector(Box::new(Buckets { name, help, sum, buckets }));
    }

    /// Encodes the metrics in Prometheus' text format.
    pub fn into_text(self) -> String {
        let mut text = String::new();
        // Writing to a string can't fail.
        let _ = prometheus_text::encode(&mut text, &self.0);
        text
    }
}

impl<T> Rows<'_, T> {
    pub fn add<V: Value>(
        self,
        name: &'static str,
        help: &'static str,
        read: impl Fn(&T) -> V,
    ) -> Self {
        let values = self.rows.iter().map(|row| read(row).sample()).collect();
        self.registry.register_collector(Box::new(Column {
            name,
            help,
            labels: self.labels.clone(),
            values,
        }));
        self
    }
}

/// Returns the labels that identify a task in all metrics. They are Kubernetes', so that its
/// dashboards work.
pub fn task_labels(id: &TaskId) -> Labels {
    vec![
        ("namespace", id.namespace().into()),
        ("workload", id.workload.short().into()),
        ("pod", id.short()),
    ]
}

/// Converts milliseconds to Prometheus' unit of time.
pub fn seconds(ms: u64) -> f64 {
    ms as f64 / 1000.0
}

macro_rules! values {
    ($($type:ty: $convert:expr),+) => {$(
        impl Value for $type {
            fn sample(self) -> Option<f64> {
                Some($convert(self))
            }
        }
    )+};
}
values!(
    bool: f64::from,
    u32: f64::from,
    f32: f64::from,
    f64: f64::from,
    u64: |n| n as f64,
    usize: |n| n as f64
);

impl<V: Value> Value for Option<V> {
    fn sample(self) -> Option<f64> {
        self?.sample()
    }
}

#[derive(Debug)]
struct Column {
    name: &'static str,
    help: &'static str,
    labels: Arc<[Labels]>,
    values: Vec<Option<f64>>,
}

impl Collector for Column {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let counter = self.name.strip_suffix("_total");
        let (name, kind) =
            counter.map_or((self.name, MetricType::Gauge), |name| (name, MetricType::Counter));
        let mut metric = encoder.encode_descriptor(name, &format!("{}.", self.help), None, kind)?;
        for (labels, value) in self.labels.iter().zip(&self.values) {
            match (value, counter) {
                (None, _) => {}
                (Some(value), None) => metric.encode_family(labels)?.encode_gauge(value)?,
                (Some(value), Some(_)) => {
                    metric
                        .encode_family(labels)?
                        .encode_counter::<NoLabelSet, _, u64>(value, None)?;
                }
            }
        }

        Ok(())
    }
}

#[derive(Debug)]
struct Buckets {
    name: &'static str,
    help: &'static str,
    sum: f64,
    buckets: Vec<(f64, u64)>,
}

impl Collector for Buckets {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let count = self.buckets.iter().map(|(_, count)| count).sum();
        encoder
            .encode_descriptor(self.name, &format!("{}.", self.help), None, MetricType::Histogram)?
            .encode_histogram::<NoLabelSet>(self.sum, count, &self.buckets, None)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn labels_are_escaped_and_missing_values_are_omitted() {
        let mut scrape = Scrape(Registry::default());
        let rows = [("a\"\n", Some(2u64)), ("b", None)];
        scrape.rows(rows, |row| vec![("name", row.0.into())]).add(
            "things_total",
            "Things",
            |row| row.1,
        );
        let expected = "# HELP things_total Things.\n# TYPE things_total counter\nthings_total{name=\"a\\\"\\n\"} 2.0\n";
        assert_eq!(scrape.into_text(), expected);
    }
}
