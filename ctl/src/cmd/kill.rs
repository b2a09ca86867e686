//! `kill`: sends a signal to the main process of a task's container.

use std::process::ExitCode;

use anyhow::Result;
use dray_client::{Client, request_id};
use dray_model::signal::signal_number;
use dray_proto::v1::SignalRequest;

use crate::object::only_task;
use crate::output::Printer;
use crate::stream::container::container_client;

const EXAMPLES: &str = "\
Examples:
  # Kill a task's main container, which its restart policy then starts again on the same node
  clusterctl kill web-0

  # Make a sidecar reload its configuration
  clusterctl kill -s HUP -c proxy web-0

The signal goes to the container's main process. As PID 1, that ignores every signal for which it
has no handler, except KILL and STOP. A task that is paused, migrating or being checkpointed is
refused.";

#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Args {
    /// Task names
    #[arg(required = true, value_name = "TASK")]
    tasks: Vec<String>,
    /// Signal to send, by name or number
    #[arg(short, long, default_value = "KILL", value_parser = signal_number)]
    signal: i32,
    /// Container name, for multi-container tasks
    #[arg(short, long, value_name = "NAME")]
    container: Option<String>,
}

/// Runs `clusterctl kill`.
pub(crate) async fn run(args: &Args, client: &Client, out: &mut Printer) -> Result<ExitCode> {
    for name in &args.tasks {
        let request = SignalRequest {
            task: only_task(client, name).await?,
            container: args.container.clone().unwrap_or_default(),
            signal: args.signal.to_string(),
            request_id: request_id(),
            validate_only: false,
        };

        client
            .call(async |channel| container_client(channel).signal(request.clone()).await)
            .await?;
        out.line(format_args!("task/{} signaled", request.task))?;
    }

    Ok(ExitCode::SUCCESS)
}
