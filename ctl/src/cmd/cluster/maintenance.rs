//! `cluster reboot`, `cluster upgrade` and `cluster maintenance`: start and follow a rolling
//! maintenance.

use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Result, bail};
use dray_api::json::Json;
use dray_client::{CallError, Channel, Client, request_id};
use dray_proto::time::duration;
use dray_proto::v1::maintenance_service_client::MaintenanceServiceClient;
use dray_proto::v1::{
    self as wire, Maintenance, MaintenancePhase, MaintenanceStep, StartMaintenanceRequest,
};
use tonic::{Response, Status};

use crate::cmd::EXIT_INTERRUPTED;
use crate::output::enum_name::title;
use crate::output::escape::{printable, printable_except};
use crate::output::progress::Spinner;
use crate::output::table::plain;
use crate::output::{Printer, enum_name};
use crate::stream::container::ReportFormat;
use crate::wait::{WaitFlags, unless_interrupted, with_timeout};

/// As often as the leader advances a maintenance.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

pub(super) const REBOOT_HELP: &str = "\
Examples:
  # Show the order of the machines, and what would block them
  clusterctl cluster reboot --dry-run

  # Reboot all machines, one at a time, without restarting a task
  clusterctl cluster reboot

  # Run a command on two machines before each reboots
  clusterctl cluster reboot node-1 node-2 --run 'fwupdmgr update -y'

The schedulers do the work, so Ctrl-C only stops the progress display. See docs/maintenance.md.";

pub(super) const UPGRADE_HELP: &str = "\
Examples:
  # Upgrade the packages of each machine, including Dray, and reboot it
  clusterctl cluster upgrade

  # Upgrade one zone, without reboots
  clusterctl cluster upgrade -l zone=a --no-reboot

Tasks migrate only between nodes of one release. So each node first installs Dray in place, with
its `maintenance.install_command`. Then each is drained, and runs its `maintenance.upgrade_command`.
Both use apt by default.";

pub(super) const MAINTENANCE_HELP: &str = "\
Examples:
  # Show how far the maintenance is
  clusterctl cluster maintenance

  # Repeat the step that has failed, and follow the progress
  clusterctl cluster maintenance resume";

#[derive(Debug, clap::Args)]
pub(super) struct RebootArgs {
    /// Shell command to run as root before each reboot. The nodes must allow this
    #[arg(long, value_name = "COMMAND")]
    run: Option<String>,
    #[command(flatten)]
    start: StartArgs,
}

#[derive(Debug, clap::Args)]
pub(super) struct UpgradeArgs {
    /// Don't reboot the machines
    #[arg(long)]
    no_reboot: bool,
    #[command(flatten)]
    start: StartArgs,
}

#[derive(Debug, clap::Args)]
struct StartArgs {
    /// Nodes to work on (default: all)
    #[arg(value_name = "NODE")]
    nodes: Vec<String>,
    /// Select the nodes by their labels
    #[arg(short = 'l', long, value_name = "LABELS")]
    selector: Option<String>,
    /// Time limit for each drain, command and reboot
    #[arg(
        long,
        value_name = "DURATION",
        value_parser = humantime::parse_duration,
        default_value = "30m"
    )]
    step_timeout: Duration,
    /// Time to wait for external connections that still depend on a drained node
    #[arg(
        long,
        value_name = "DURATION",
        value_parser = humantime::parse_duration,
        default_value = "5m"
    )]
    connections: Duration,
    /// Go on if connections remain after that time, instead of stopping
    #[arg(long)]
    cut_connections: bool,
    /// Take a machine down even if the schedulers have no quorum without it
    #[arg(long)]
    allow_outage: bool,
    /// Stop tasks that can't leave a machine during its turn, within their disruption budgets
    #[arg(long)]
    allow_stop: bool,
    /// Show the plan without making changes
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    wait: WaitFlags,
    /// Output format
    #[arg(short, long, value_enum, default_value_t)]
    output: ReportFormat,
}

#[derive(Debug, clap::Args)]
pub(super) struct MaintenanceArgs {
    /// What to do
    #[arg(value_enum, default_value_t)]
    action: Action,
    #[command(flatten)]
    wait: WaitFlags,
    /// Output format
    #[arg(short, long, value_enum, default_value_t)]
    output: ReportFormat,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, clap::ValueEnum)]
enum Action {
    /// Show each machine's step
    #[default]
    Status,
    /// Show the progress until the maintenance ends or stops
    Follow,
    /// Begin no further step
    Pause,
    /// Continue after a pause, or repeat the step that has failed
    Resume,
    /// End the maintenance
    Cancel,
}

pub(super) async fn reboot(
    args: &RebootArgs,
    client: &Client,
    out: &mut Printer,
) -> Result<ExitCode> {
    let request = StartMaintenanceRequest {
        reboot: true,
        command: args.run.clone().unwrap_or_default(),
        ..Default::default()
    };
    start(&args.start, request, client, out).await
}

pub(super) async fn upgrade(
    args: &UpgradeArgs,
    client: &Client,
    out: &mut Printer,
) -> Result<ExitCode> {
    let request =
        StartMaintenanceRequest { reboot: !args.no_reboot, upgrade: true, ..Default::default() };
    start(&args.start, request, client, out).await
}

/// Runs `cluster maintenance`: shows, follows, pauses, resumes or cancels the latest maintenance.
pub(super) async fn run_action(
    args: &MaintenanceArgs,
    client: &Client,
    out: &mut Printer,
) -> Result<ExitCode> {
    let maintenance = match request_action(args.action, client).await {
        Ok(maintenance) => maintenance,
        Err(error) if error.code() == Some(tonic::Code::NotFound) => {
            bail!("there has been no maintenance; start one with `clusterctl cluster reboot`")
        }
        Err(error) => return Err(error.into()),
    };

    if matches!(args.action, Action::Follow | Action::Resume) && args.wait.is_enabled() {
        return follow(client, args.output, out).await;
    }

    print(&maintenance, args.output, out)?;
    Ok(ExitCode::SUCCESS)
}

/// Makes the call for an action, and returns the maintenance as it is afterwards.
async fn request_action(action: Action, client: &Client) -> Result<Maintenance, CallError> {
    let request_id = request_id();
    client.call(|channel| send_action(channel, action, request_id.clone())).await
}

async fn send_action(
    channel: Channel,
    action: Action,
    request_id: String,
) -> Result<Response<Maintenance>, Status> {
    let mut service = MaintenanceServiceClient::new(channel);
    let validate_only = false;
    match action {
        Action::Status | Action::Follow => {
            service.get_maintenance(wire::GetMaintenanceRequest {}).await
        }
        Action::Pause => {
            let request = wire::PauseMaintenanceRequest { request_id, validate_only };
            service.pause_maintenance(request).await
        }
        Action::Resume => {
            let request = wire::ResumeMaintenanceRequest { request_id, validate_only };
            service.resume_maintenance(request).await
        }
        Action::Cancel => {
            let request = wire::CancelMaintenanceRequest { request_id, validate_only };
            service.cancel_maintenance(request).await
        }
    }
}

/// Prints the plan of a maintenance, and starts it unless a machine is blocked. `work` says what to
/// do on each machine; the request's other fields come from `args`.
async fn start(
    args: &StartArgs,
    work: StartMaintenanceRequest,
    client: &Client,
    out: &mut Printer,
) -> Result<ExitCode> {
    let request = StartMaintenanceRequest {
        nodes: args.nodes.clone(),
        label_selector: args.selector.clone().unwrap_or_default(),
        step_timeout: duration(args.step_timeout),
        connections_timeout: duration(args.connections),
        cut_connections: args.cut_connections,
        allow_outage: args.allow_outage,
        allow_stop: args.allow_stop,
        request_id: request_id(),
        ..work
    };

    // A dry run returns the plan. A machine's `blocker` is empty if the machine can go down.
    let dry_run_request = StartMaintenanceRequest { validate_only: true, ..request.clone() };
    let plan = request_start(client, &dry_run_request).await?;
    let is_blocked = has_blocker(&plan);

    // JSON output is a single document, so it is the plan only if the command ends here.
    match args.output {
        ReportFormat::Table => out.bytes(plan_table(&plan).as_bytes())?,
        ReportFormat::Json if args.dry_run || is_blocked => print(&plan, args.output, out)?,
        ReportFormat::Json => {}
    }

    print_plan_notes(&plan, out);

    if is_blocked {
        bail!("nothing was changed, because not every machine can go down");
    }
    if args.dry_run {
        return Ok(ExitCode::SUCCESS);
    }

    let started = request_start(client, &request).await?;
    if args.wait.is_enabled() {
        return follow(client, args.output, out).await;
    }

    match args.output {
        ReportFormat::Json => print(&started, args.output, out)?,
        ReportFormat::Table => out.note(CONTINUES_NOTE),
    }
    Ok(ExitCode::SUCCESS)
}

/// Prints which tasks a maintenance would stop, and which schedulers it would leave out.
fn print_plan_notes(plan: &Maintenance, out: &mut Printer) {
    for machine in plan.machines.iter().filter(|machine| !machine.stopped_tasks.is_empty()) {
        out.note(format_args!(
            "stopped during the turn of {}: {}",
            machine.node,
            machine.stopped_tasks.join(", ")
        ));
    }

    for id in &plan.skipped_schedulers {
        out.note(format_args!(
            "scheduler {id} is on a machine without a node agent, which is left alone"
        ));
    }
}

async fn request_start(
    client: &Client,
    request: &StartMaintenanceRequest,
) -> Result<Maintenance, CallError> {
    client
        .call(async |channel| {
            MaintenanceServiceClient::new(channel).start_maintenance(request.clone()).await
        })
        .await
}

const CONTINUES_NOTE: &str = "the maintenance goes on; see `clusterctl cluster maintenance`";

/// Shows the progress of the maintenance until it stops running, and fails unless it has completed.
/// Ctrl-C only stops the waiting.
async fn follow(client: &Client, format: ReportFormat, out: &mut Printer) -> Result<ExitCode> {
    let following =
        with_timeout(client, "waiting for the maintenance, which goes on", out, async |out| {
            poll_until_stopped(client, out).await
        });
    let Some(maintenance) = unless_interrupted(following).await? else {
        out.note(CONTINUES_NOTE);
        return Ok(ExitCode::from(EXIT_INTERRUPTED));
    };
    if matches!(format, ReportFormat::Json) {
        print(&maintenance, format, out)?;
    }

    let done = maintenance
        .machines
        .iter()
        .filter(|machine| machine.step() == MaintenanceStep::Done)
        .count();
    let total = maintenance.machines.len();
    match maintenance.phase() {
        MaintenancePhase::Completed if matches!(format, ReportFormat::Table) => {
            out.line(format_args!("maintenance completed on {total} of {total} machines"))?
        }
        MaintenancePhase::Completed => {}
        MaintenancePhase::Canceled => {
            bail!("the maintenance was canceled after {done} of {total} machines")
        }
        _ => bail!(
            "the maintenance has stopped after {done} of {total} machines: {}\n\
             run `clusterctl cluster maintenance resume`, or `cancel`",
            printable_except(&maintenance.message, "\n")
        ),
    }

    Ok(ExitCode::SUCCESS)
}

/// Polls the maintenance until it is no longer running, and returns it. Prints a line whenever the
/// current machine or its step changes.
async fn poll_until_stopped(client: &Client, out: &mut Printer) -> Result<Maintenance> {
    let mut spinner = Spinner::new(out);
    let mut printed_step = None;
    loop {
        let call = async |channel| {
            MaintenanceServiceClient::new(channel)
                .get_maintenance(wire::GetMaintenanceRequest {})
                .await
        };

        match client.call(call).await {
            Ok(maintenance) if maintenance.phase() != MaintenancePhase::Running => {
                return Ok(maintenance);
            }
            Ok(maintenance) => {
                if let Some(step) = format_current_step(&maintenance)
                    && printed_step.as_ref() != Some(&step)
                {
                    spinner.print_above(out, &step);
                    printed_step = Some(step);
                }

                spinner.set_message_quietly(out, printable(&maintenance.message));
            }
            // The only scheduler that this client knows may be rebooting.
            Err(CallError::Unreachable { .. }) => {
                spinner.set_message_quietly(out, "waiting for a scheduler".into())
            }
            Err(error) if error.code() == Some(tonic::Code::Unavailable) => {}
            Err(error) => return Err(error.into()),
        }

        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Formats the step of the machine whose turn it is, as `[NUMBER/TOTAL] NODE: STEP`.
fn format_current_step(maintenance: &Maintenance) -> Option<String> {
    let machines = &maintenance.machines;
    let index = machines.iter().position(|machine| {
        !matches!(machine.step(), MaintenanceStep::Done | MaintenanceStep::Installed)
    })?;
    let machine = &machines[index];
    let step = enum_name::of(machine.step());
    Some(format!("[{}/{}] {}: {step}", index + 1, machines.len(), machine.node))
}

fn print(maintenance: &Maintenance, format: ReportFormat, out: &mut Printer) -> Result<()> {
    if matches!(format, ReportFormat::Json) {
        return out.json(&Json::of(maintenance));
    }

    let separator = if maintenance.message.is_empty() { "" } else { ": " };
    out.line(format_args!(
        "{}{separator}{}",
        title(enum_name::of(maintenance.phase())),
        printable_except(&maintenance.message, "\n")
    ))?;

    Ok(out.bytes(status_table(maintenance).as_bytes())?)
}

fn status_table(maintenance: &Maintenance) -> String {
    let machines = maintenance.machines.iter();
    let rows = machines.map(|machine| row(machine, title(enum_name::of(machine.step()))));
    plain(&["NODE", "TASKS", "SCHEDULER", "STEP"], rows.collect())
}

/// Lists the machines in their order. The column of blockers has a heading only if there is one.
fn plan_table(plan: &Maintenance) -> String {
    let blocker_heading = if has_blocker(plan) { "BLOCKER" } else { "" };
    let rows = plan.machines.iter().map(|machine| row(machine, machine.blocker.clone()));
    plain(&["NODE", "TASKS", "SCHEDULER", blocker_heading], rows.collect())
}

fn has_blocker(plan: &Maintenance) -> bool {
    plan.machines.iter().any(|machine| !machine.blocker.is_empty())
}

fn row(machine: &wire::MaintenanceMachine, last_cell: String) -> Vec<String> {
    let scheduler = if machine.scheduler == 0 { "-".into() } else { machine.scheduler.to_string() };
    vec![machine.node.clone(), machine.tasks.to_string(), scheduler, last_cell]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn plan_shows_blockers_but_no_steps() {
        let table = |blocker: &str| {
            let machine = wire::MaintenanceMachine {
                node: "node-1".into(),
                tasks: 2,
                blocker: blocker.into(),
                ..Default::default()
            };
            plan_table(&Maintenance { machines: vec![machine], ..Default::default() })
        };

        assert_eq!(table(""), "NODE     TASKS   SCHEDULER\nnode-1   2       -\n");
        assert_eq!(
            table("db-0 can't leave"),
            "NODE     TASKS   SCHEDULER   BLOCKER\nnode-1   2       -           db-0 can't leave\n"
        );
    }
}
