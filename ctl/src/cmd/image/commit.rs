//! `image commit`: creates a container image from a container's filesystem changes.

use std::process::ExitCode;

use anyhow::Context;
use dray_client::{Client, RetryPolicy};
use dray_model::namespace::explicit;
use dray_proto::v1::{CommitImageRequest, Image, Task, TaskPhase};

use crate::connection::NO_ATTEMPT_TIMEOUT;
use crate::output::progress::Spinner;
use crate::output::{Format, Printer};
use crate::stream::container::{ContainerArgs, ContainerRef, container_client};
use crate::wait::{set_paused, unless_signaled};

const EXAMPLES: &str = "\
Examples:
  # Save a container's changes as tools:2
  clusterctl image commit box-0 tools:2 -m 'with curl'

  # Commit without pausing the task
  clusterctl image commit web-0 web:debug --no-pause

The new image is the container's image plus the changes listed by `clusterctl task changes`. It
includes nothing from the manifest: no environment variables, command, volumes, secrets or configs.
However, a secret that the application has copied to another file does end up in the image.";

#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub(super) struct Args {
    #[command(flatten)]
    container: ContainerArgs,
    /// Name of the new image
    #[arg(value_name = "NAME[:TAG]")]
    name: String,
    /// Commit message for the image history
    #[arg(short, long, value_name = "TEXT")]
    message: Option<String>,
    /// Do not pause the task during the commit. Files being written may be incomplete in the image
    #[arg(long)]
    no_pause: bool,
    /// Output format
    #[arg(short, long, default_value = "table")]
    output: Format,
}

/// Runs `clusterctl image commit`.
pub(super) async fn run(
    args: &Args,
    client: &Client,
    out: &mut Printer,
) -> anyhow::Result<ExitCode> {
    let container = args.container.resolve(client).await?;
    let task = &container.task;
    let current: Task = client.get(task).await?;

    // Pausing keeps the files consistent. A task that the user has paused must stay paused
    // afterwards, so it is left alone.
    let must_pause =
        current.phase() == TaskPhase::Running && !current.pause_requested && !args.no_pause;
    let committed = unless_signaled(async {
        if must_pause {
            let paused = true;
            set_paused(client, task, paused, out).await?;
        }
        commit(args, &container, client, out).await
    })
    .await;

    // Unpause even after an error or a signal.
    if must_pause {
        let paused = false;
        let advice =
            format!("{task} may still be paused; try `clusterctl unpause {}`", explicit(&task));
        let unpaused = unless_signaled(set_paused(client, task, paused, out)).await;
        if let Err(exit_code) = unpaused.with_context(|| advice.clone())? {
            out.warning(advice);
            return Ok(exit_code);
        }
    }

    let image = match committed? {
        Ok(image) => image,
        Err(exit_code) => return Ok(exit_code),
    };
    super::print_images(out, vec![image], "committed", args.output)?;
    Ok(ExitCode::SUCCESS)
}

/// Has the container's node create the image, and returns it.
async fn commit(
    args: &Args,
    source: &ContainerRef,
    client: &Client,
    out: &mut Printer,
) -> anyhow::Result<Image> {
    let ContainerRef { task, container } = source.clone();
    let mut waiting = Spinner::new(out);
    waiting.set_message(out, format!("task/{task}: archiving changed files"));

    let message = args.message.clone().unwrap_or_default();
    let request = CommitImageRequest {
        task,
        container,
        reference: args.name.clone(),
        message,
        validate_only: false,
    };
    let call = async |channel| container_client(channel).commit_image(request.clone()).await;

    // Archiving the files can take long.
    Ok(client.call_with(RetryPolicy::FailFast, NO_ATTEMPT_TIMEOUT, call).await?)
}
