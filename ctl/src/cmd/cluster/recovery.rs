//! `cluster recover` and `cluster resume`.
//!
//! After a recovery or a restore, the cluster is *on hold*, because the schedulers' state may be
//! older than what the nodes run. Each node reports what it runs, and resuming *adopts* those
//! reports into the state.

use std::process::ExitCode;
use std::time::{Duration, Instant};

use dray_client::{Client, request_id};
use dray_proto::v1::cluster_service_client::ClusterServiceClient;
use dray_proto::v1::{RecoverClusterRequest, ResumeClusterRequest, ResumeClusterResponse};

use crate::cluster_status::{best_scheduler_and_status, status};
use crate::output::progress::Spinner;
use crate::output::{Format, Printer};
use crate::render::status::has_leader;

/// How long to wait for the nodes' reports. An agent tries one scheduler per second, or in three if
/// it times out. So this lets each try all of five schedulers.
const REPORT_TIMEOUT: Duration = Duration::from_secs(20);
/// A fraction of the second between an agent's attempts, so that polling adds little to the wait.
const REPORT_POLL_INTERVAL: Duration = Duration::from_millis(200);
/// A large cluster can have more differences than fit into a gRPC message of the default size. This
/// is as much as all namespaces may store (`CLUSTER_BYTES_MAX`).
const RESPONSE_BYTES_MAX: usize = 256 << 20;

const RECOVER_HELP: &str = "\
Examples:
  # Check that the quorum is lost, and show which schedulers would be removed
  clusterctl cluster recover

  clusterctl cluster recover --yes

Use this only if the missing schedulers won't come back: they are removed for good. The cluster then
waits on hold for `clusterctl cluster resume`. Tasks keep running. See docs/recovery.md.";

const RESUME_HELP: &str = "\
Examples:
  # Show how the nodes differ from the schedulers' state
  clusterctl cluster resume

  # Adopt exactly that, and accept changes again
  clusterctl cluster resume --confirm 1000000412

A cluster is on hold after a restore or a recovery, and when nodes have seen a newer state than the
schedulers have. Without --confirm or --yes, nothing is changed and the exit code is 1. See
docs/recovery.md.";

#[derive(Debug, clap::Args)]
#[command(after_help = RECOVER_HELP)]
pub(crate) struct RecoverArgs {
    /// Confirm that the other schedulers are gone for good
    #[arg(short, long)]
    yes: bool,
}

#[derive(Debug, clap::Args)]
#[command(after_help = RESUME_HELP)]
pub(crate) struct ResumeArgs {
    /// Confirm the differences that were shown with this code
    #[arg(long, value_name = "CODE")]
    confirm: Option<u64>,
    /// Confirm whatever the nodes report
    #[arg(short, long, conflicts_with = "confirm")]
    yes: bool,
    /// Resume although nodes haven't reported. Their machines must be off, or their tasks may run
    /// twice
    #[arg(long)]
    ignore_missing_nodes: bool,
    /// Output format
    #[arg(short, long, default_value = "table")]
    output: Format,
}

/// Makes the most up-to-date scheduler the only one, after the quorum is lost. Without `--yes`,
/// only shows what would happen, and fails.
pub(super) async fn recover(
    args: &RecoverArgs,
    client: &Client,
    out: &mut Printer,
) -> anyhow::Result<ExitCode> {
    // `survivor` is a client for the most up-to-date scheduler alone. The ordinary client could
    // fail over and repeat the call, which would make a second scheduler the only one too.
    let (survivor, _status) = best_scheduler_and_status(client).await?;
    let survivor = survivor.ok_or_else(|| anyhow::anyhow!("no scheduler responds in time"))?;

    let request = RecoverClusterRequest { validate_only: !args.yes };
    let response = survivor
        .call(async |channel| ClusterServiceClient::new(channel).recover_cluster(request).await)
        .await?;
    let id = response.id;

    let removed = join_or_none(&response.removed_schedulers);
    if !args.yes {
        out.line(format_args!(
            "scheduler/{id} would be the only scheduler; to be removed for good: {removed}"
        ))?;
        out.note(
            "Nothing was changed. If the others won't come back, run `clusterctl cluster recover \
             --yes`",
        );
        return Ok(ExitCode::FAILURE);
    }

    out.line(format_args!("scheduler/{id} is the only scheduler; removed: {removed}"))?;
    show_how_to_resume(&survivor, out).await
}

/// Shows the differences after a restore or a recovery, which has succeeded even if this fails.
pub(super) async fn show_how_to_resume(
    client: &Client,
    out: &mut Printer,
) -> anyhow::Result<ExitCode> {
    if let Err(error) = preview_resume(client, Format::default(), out).await {
        out.warning(format_args!(
            "the cluster is on hold, but `clusterctl cluster resume` failed: {error:#}"
        ));
    }
    Ok(ExitCode::SUCCESS)
}

/// Ends the cluster's hold, and adopts what the nodes run. Without `--confirm` or `--yes`, only
/// shows the differences, and fails.
pub(super) async fn resume(
    args: &ResumeArgs,
    client: &Client,
    out: &mut Printer,
) -> anyhow::Result<ExitCode> {
    if !args.yes && args.confirm.is_none() {
        preview_resume(client, args.output, out).await?;
        return Ok(ExitCode::FAILURE);
    }

    // The confirmation code is the preview's etag, so the request fails if a node has reported
    // since. With `--yes` the etag is empty, which skips that check.
    let etag = args.confirm.map(|code| code.to_string()).unwrap_or_default();
    let request = ResumeClusterRequest {
        request_id: request_id(),
        validate_only: false,
        ignore_missing_nodes: args.ignore_missing_nodes,
        etag,
    };
    let resumed = request_resume(client, request).await?;
    show_differences(&resumed, args.output, out)?;

    if args.output.is_human_readable() {
        out.line(format_args!("cluster resumed as generation {}", resumed.generation))?;
    }

    Ok(ExitCode::SUCCESS)
}

/// Shows how the nodes differ from the schedulers' state, and the command that confirms this.
async fn preview_resume(client: &Client, format: Format, out: &mut Printer) -> anyhow::Result<()> {
    wait_for_reports(client, out).await?;

    // Missing nodes must not fail the preview, which lists them below.
    let request = ResumeClusterRequest {
        validate_only: true,
        ignore_missing_nodes: true,
        ..Default::default()
    };
    let planned = request_resume(client, request).await?;
    show_differences(&planned, format, out)?;

    let confirm = format!("clusterctl cluster resume --confirm {}", planned.etag);
    if planned.missing_nodes.is_empty() {
        out.note(format_args!("The cluster is on hold. To adopt this, run `{confirm}`"));
    } else {
        out.warning(format_args!("no report from {}", join_or_none(&planned.missing_nodes)));
        out.note(format_args!(
            "The cluster is on hold. Start those agents, with this scheduler in their \
             `schedulers`. If their machines are off for good, run `{confirm} \
             --ignore-missing-nodes`"
        ));
    }

    Ok(())
}

/// Waits until a cluster on hold has a leader, and every node has reported what it runs. Reaching
/// `REPORT_TIMEOUT` is no error, because some nodes may be gone for good.
async fn wait_for_reports(client: &Client, out: &mut Printer) -> anyhow::Result<()> {
    let mut waiting = Spinner::new(out);
    let started = Instant::now();
    while started.elapsed() < REPORT_TIMEOUT {
        let cluster = status(client).await?;
        // A cluster that isn't on hold expects no reports.
        let Some(hold) = &cluster.hold else { break };
        if hold.missing_nodes.is_empty() && has_leader(&cluster) {
            break;
        }

        waiting.set_message(
            out,
            format!("waiting for the reports of {} nodes", hold.missing_nodes.len()),
        );

        tokio::time::sleep(REPORT_POLL_INTERVAL).await;
    }

    Ok(())
}

async fn request_resume(
    client: &Client,
    request: ResumeClusterRequest,
) -> anyhow::Result<ResumeClusterResponse> {
    let resume = async |channel| {
        ClusterServiceClient::new(channel)
            .max_decoding_message_size(RESPONSE_BYTES_MAX)
            .resume_cluster(request.clone())
            .await
    };
    Ok(client.call(resume).await?)
}

fn show_differences(
    response: &ResumeClusterResponse,
    format: Format,
    out: &mut Printer,
) -> anyhow::Result<()> {
    match format {
        Format::Data(encoding) => out.data(encoding, &dray_api::json::Json::of(response)),
        _ if response.differences.is_empty() => {
            Ok(out.line("the nodes run what the schedulers' state says")?)
        }
        _ => {
            let rows =
                response.differences.iter().map(|one| vec![one.object.clone(), one.change.clone()]);
            Ok(out.table(&["OBJECT", "DIFFERENCE"], rows)?)
        }
    }
}

pub(super) fn join_or_none(items: &[impl ToString]) -> String {
    if items.is_empty() {
        "none".into()
    } else {
        items.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")
    }
}
