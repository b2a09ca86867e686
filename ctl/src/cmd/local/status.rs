//! `local status`: prints one row for each scheduler and node of a local cluster.

use std::process::ExitCode;

use anyhow::Result;
use dray_local::{Cluster, Layout, Member, MemberState};
use serde::Serialize;

use crate::output::{Format, Printer};

/// The status of one member (simulated machine) of a local cluster, as printed by
/// `clusterctl local status`.
#[derive(Debug, Serialize)]
struct MemberStatus {
    name: String,
    health: &'static str,
    /// PID of the scheduler or node agent, if it is running.
    pid: Option<i32>,
    address: String,
    /// Whether the simulated machine is connected to the local cluster's network, i.e. not
    /// partitioned.
    connected: bool,
    /// The name of the simulated machine's network namespace, for `ip netns exec`.
    netns: String,
    log: String,
}

/// Prints the status of every simulated machine of a local cluster. The exit code is 1 if any is
/// unhealthy or disconnected.
pub(super) async fn run(cluster: &Cluster, format: Format, out: &mut Printer) -> Result<ExitCode> {
    let states = cluster.status().await?;
    let lines: Vec<MemberStatus> = states
        .iter()
        .map(|(&member, state)| member_status(cluster.layout(), member, state))
        .collect();

    match format {
        Format::Data(encoding) => out.data(encoding, &lines)?,
        Format::Name => {
            for line in &lines {
                out.line(&line.name)?;
            }
        }
        Format::Table | Format::Wide => table(&lines, out)?,
    }

    let healthy = states.values().all(|state| state.health.is_healthy() && state.is_connected);
    Ok(if healthy { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

fn member_status(layout: &Layout, member: Member, state: &MemberState) -> MemberStatus {
    let netns = layout.netns(member);
    MemberStatus {
        name: member.to_string(),
        health: state.health.as_str(),
        pid: state.pid,
        address: if member.has_process() {
            member.listen().to_string()
        } else {
            member.underlay().to_string()
        },
        connected: state.is_connected,
        netns: netns.file_name().unwrap_or_default().to_string_lossy().into_owned(),
        log: layout.log(member).display().to_string(),
    }
}

fn table(lines: &[MemberStatus], out: &mut Printer) -> Result<()> {
    let widest = lines.iter().map(|line| line.netns.len()).max().unwrap_or_default();
    out.line(format_args!(
        "{:<13} {:<10} {:>8}  {:<18} {:<widest$}  LOG",
        "NAME", "HEALTH", "PID", "ADDRESS", "NETNS"
    ))?;

    for line in lines {
        let cut_off = !line.connected && line.pid.is_some();
        let health = if cut_off { "cut off" } else { line.health };
        let pid = line.pid.map_or("-".to_owned(), |pid| pid.to_string());
        let MemberStatus { name, address, netns, log, .. } = line;
        out.line(format_args!(
            "{name:<13} {health:<10} {pid:>8}  {address:<18} {netns:<widest$}  {log}"
        ))?;
    }

    Ok(())
}
