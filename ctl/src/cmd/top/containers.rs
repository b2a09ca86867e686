//! `top containers`: shows the resource usage of containers. Nodes report cumulative counters, so
//! rates are computed from two samples.

use std::collections::BTreeMap;
use std::io::IsTerminal;
use std::process::ExitCode;
use std::time::Duration;

use dray_client::Client;
use dray_proto::time::WireTime;
use dray_proto::v1::{ContainerStats, ListContainerStatsRequest};
use serde::Serialize;

use crate::cmd::ScopeFlag;
use crate::object::TaskOrWorkload;
use crate::output::text::bytes;
use crate::output::{Printer, Scope};
use crate::stream::container::{ReportFormat, container_client};

/// Interval between two samples of the containers' resource usage. The same as in `docker stats`.
const STATS_INTERVAL: Duration = Duration::from_secs(1);
/// ANSI sequence that moves the cursor home and clears the screen.
const CLEAR_SCREEN: &[u8] = b"\x1b[H\x1b[J";

const COLUMNS: [&str; 9] = [
    "TASK",
    "CONTAINER",
    "NODE",
    "CPU",
    "MEMORY/LIMIT",
    "NET IN/OUT",
    "DISK READ/WRITTEN",
    "PIDS",
    "PRESSURE",
];

const EXAMPLES: &str = "\
Examples:
  # Show all containers of the namespace
  clusterctl top containers

  # Show a workload and a task, refreshing every second until Ctrl-C
  clusterctl top containers web redis-0 -w

  # Print one line of JSON per second
  clusterctl top containers -w -o json

Columns:
  CPU        100% is one full CPU
  MEMORY     Excludes page cache that the kernel can reclaim immediately
  NET, DISK  Totals since the container was started or migrated
  PRESSURE   Share of time in which a process was stalled on CPU, memory and disk I/O

A dash means that the metric is unavailable.";

#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub(super) struct Args {
    /// Task or workload names (default: the running tasks of the namespace)
    #[arg(value_name = "TASK|WORKLOAD")]
    names: Vec<String>,
    #[command(flatten)]
    scope: ScopeFlag,
    /// Refresh every second
    #[arg(short, long)]
    watch: bool,
    /// Output format
    #[arg(short, long, value_enum, default_value_t)]
    output: ReportFormat,
}

/// The displayed statistics of one container.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct ContainerStatsView<'a> {
    task: &'a str,
    container: &'a str,
    node: &'a str,
    cpu_percent: Option<f64>,
    throttled_percent: Option<f64>,
    memory_bytes: u64,
    memory_limit_bytes: Option<u64>,
    received_bytes: Option<u64>,
    sent_bytes: Option<u64>,
    read_bytes: Option<u64>,
    written_bytes: Option<u64>,
    pids: u64,
    cpu_pressure_percent: Option<f64>,
    memory_pressure_percent: Option<f64>,
    io_pressure_percent: Option<f64>,
}

/// Runs `clusterctl top containers`.
pub(super) async fn run(
    args: &Args,
    client: &Client,
    namespace: &str,
    out: &mut Printer,
) -> anyhow::Result<ExitCode> {
    let scope = args.scope.or(namespace);
    let mut request = ListContainerStatsRequest::default();
    for name in &args.names {
        request.names.push(TaskOrWorkload::parse(name)?.name().into());
    }

    // Rates need two samples, so the first is only a baseline, even without `--watch`.
    let sample =
        async |channel| container_client(channel).list_container_stats(request.clone()).await;
    let mut previous = client.call(sample).await?;
    loop {
        tokio::time::sleep(STATS_INTERVAL).await;
        let current = client.call(sample).await?;

        let mut views = views_between(&previous.items, &current.items);
        // Tasks that the user has named are shown whatever their namespace.
        if args.names.is_empty() {
            views.retain(|view| scope.contains(view.task));
        }
        show(args, &views, scope, out)?;
        for warning in current.warnings.iter() {
            out.warning(format_args!("statistics are missing for some tasks: {warning}"))
        }

        if !args.watch {
            return Ok(if current.warnings.is_empty() {
                ExitCode::SUCCESS
            } else {
                ExitCode::FAILURE
            });
        }

        previous = current;
    }
}

fn show(
    args: &Args,
    views: &[ContainerStatsView<'_>],
    scope: Scope<'_>,
    out: &mut Printer,
) -> anyhow::Result<()> {
    if args.output == ReportFormat::Json {
        return out.json_line(&BTreeMap::from([("items", views)]));
    }
    if args.watch && out.is_live() && std::io::stdout().is_terminal() {
        out.bytes(CLEAR_SCREEN)?;
    }

    Ok(out.table(
        &[scope.namespace_column().as_slice(), &COLUMNS].concat(),
        views.iter().map(|view| view.row(scope)),
    )?)
}

fn views_between<'a>(
    before: &'a [ContainerStats],
    now: &'a [ContainerStats],
) -> Vec<ContainerStatsView<'a>> {
    let key = |stats: &'a ContainerStats| (&stats.task, &stats.container, &stats.node);
    let before: BTreeMap<_, _> = before.iter().map(|stats| (key(stats), stats)).collect();
    now.iter().map(|now| ContainerStatsView::of(before.get(&key(now)).copied(), now)).collect()
}

impl<'a> ContainerStatsView<'a> {
    /// Builds the view of a container's latest sample. Percentages are rates, so they are `None`
    /// without an earlier sample.
    fn of(before: Option<&ContainerStats>, now: &'a ContainerStats) -> ContainerStatsView<'a> {
        let percent = |counter_us: Counter| percent_of_time(before?, now, counter_us);

        ContainerStatsView {
            task: &now.task,
            container: &now.container,
            node: &now.node,
            cpu_percent: percent(|stats| Some(stats.cpu_time.us())),
            throttled_percent: percent(|stats| Some(stats.throttled_time.us())),
            memory_bytes: now.memory_bytes,
            memory_limit_bytes: now.memory_limit_bytes,
            received_bytes: now.received_bytes,
            sent_bytes: now.sent_bytes,
            read_bytes: now.read_bytes,
            written_bytes: now.written_bytes,
            pids: now.pids,
            cpu_pressure_percent: percent(|stats| {
                stats.cpu_pressure.is_some().then(|| stats.cpu_pressure.us())
            }),
            memory_pressure_percent: percent(|stats| {
                stats.memory_pressure.is_some().then(|| stats.memory_pressure.us())
            }),
            io_pressure_percent: percent(|stats| {
                stats.io_pressure.is_some().then(|| stats.io_pressure.us())
            }),
        }
    }

    fn row(&self, scope: Scope<'_>) -> Vec<String> {
        let sizes =
            |pair: [Option<u64>; 2]| pair.map(|size| size.map_or("-".into(), bytes)).join("/");
        let pressure =
            [self.cpu_pressure_percent, self.memory_pressure_percent, self.io_pressure_percent];

        let cells = vec![
            self.container.into(),
            self.node.into(),
            self.cpu_percent.map_or("-".into(), |percent| format!("{percent:.1}%")),
            sizes([Some(self.memory_bytes), self.memory_limit_bytes]),
            sizes([self.received_bytes, self.sent_bytes]),
            sizes([self.read_bytes, self.written_bytes]),
            self.pids.to_string(),
            pressure
                .map(|share| share.map_or("-".into(), |percent| format!("{percent:.0}%")))
                .join("/"),
        ];

        [scope.cells(self.task), cells].concat()
    }
}

/// Reads a cumulative time, in microseconds.
type Counter = fn(&ContainerStats) -> Option<u64>;

/// Returns how much a counter has grown between two samples, as a share of the time between them.
fn percent_of_time(
    before: &ContainerStats,
    now: &ContainerStats,
    counter_us: Counter,
) -> Option<f64> {
    let used_us = counter_us(now)?.checked_sub(counter_us(before)?)?;
    let elapsed_ms = now.node_uptime.ms().checked_sub(before.node_uptime.ms())?;
    let permille = used_us.checked_div(elapsed_ms)?;
    Some(permille as f64 / 10.0)
}

#[cfg(test)]
mod tests {
    use dray_proto::time::{from_ms, from_us};

    use super::*;

    #[test]
    fn rate_needs_two_samples_of_same_instance() {
        let sample = |node: &str, at_ms, cpu_us| {
            [ContainerStats {
                node: node.into(),
                node_uptime: from_ms(at_ms),
                cpu_time: from_us(cpu_us),
                ..Default::default()
            }]
        };
        let before = sample("a", 1_000, 500_000);

        for (now, percent) in [
            (sample("a", 3_000, 3_500_000), Some(150.0)),
            (sample("a", 3_000, 1_000), None),
            (sample("a", 1_000, 500_000), None),
            (sample("b", 3_000, 3_500_000), None),
        ] {
            assert_eq!(views_between(&before, &now)[0].cpu_percent, percent, "{now:?}");
        }
    }
}
