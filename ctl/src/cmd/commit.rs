//! `commit`: makes an image of what a container has written.

use super::{INTERRUPTED, pause, style};
use crate::client::{Client, Patience};
use crate::object::{self, Kind, Object};
use crate::output::progress::Waiting;
use crate::output::text::bytes;
use crate::output::{Format, Out};
use crate::stream::container::{Named, containers};
use crate::wait::unless_interrupted;
use anyhow::Context;
use dray_proto::v1::{CommitRequest, Image, TaskPhase};
use std::process::ExitCode;

const EXAMPLES: &str = "\
Examples:
  clusterctl commit box-0 tools:2 -m 'with curl'
  clusterctl commit web-0 web:debug --no-pause

The new image is the container's image and what `clusterctl diff TASK` lists. It has nothing of the
manifest: no variables, no command, no volumes, no secrets and no configurations. But if the program has
itself written a secret to another file, that file is in the image.";

/// The arguments of `commit`.
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Args {
    #[command(flatten)]
    named: Named,
    /// The name of the new image
    #[arg(value_name = "NAME[:TAG]")]
    name: String,
    /// A comment for the image's history
    #[arg(short, long, value_name = "TEXT")]
    message: Option<String>,
    /// Don't pause the task meanwhile. Files that it is writing may be incomplete in the image
    #[arg(long)]
    no_pause: bool,
    /// Output format
    #[arg(short, long, default_value = "table")]
    output: Format,
}

/// Runs `commit`.
pub(crate) async fn run(args: &Args, client: &Client, out: &mut Out) -> anyhow::Result<ExitCode> {
    let task = args.named.reference()?.task;
    let found = object::get(client, Kind::Task, &task).await?;
    let runs =
        matches!(found, Object::Task(task) if task.phase() == TaskPhase::Running && !task.pause_wanted);
    let pauses = runs && !args.no_pause;
    let made = unless_interrupted(async {
        if pauses {
            pause::set(client, &task, true, out).await?;
        }
        commit(args, client, out).await
    })
    .await;
    // Also after an error or Ctrl-C.
    let unpaused = if pauses {
        unless_interrupted(pause::set(client, &task, false, out)).await.map(drop)
    } else {
        Ok(())
    };
    unpaused.with_context(|| format!("{task} may still be paused; try `clusterctl unpause {task}`"))?;
    let Some(image) = made? else { return Ok(ExitCode::from(INTERRUPTED)) };
    if args.output.is_for_people() {
        out.line(format_args!(
            "image/{} committed: {}, {}",
            image.reference,
            image.digest,
            bytes(image.size_bytes)
        ))?;
    } else {
        out.objects(&[Object::Image(image)], style(args.output), true)?;
    }
    Ok(ExitCode::SUCCESS)
}

async fn commit(args: &Args, client: &Client, out: &mut Out) -> anyhow::Result<Image> {
    let container = args.named.reference()?;
    let mut waiting = Waiting::new(out);
    waiting.say(out, format!("task/{}: packing its files", container.task));
    let message = args.message.clone().unwrap_or_default();
    let request = CommitRequest { container: Some(container), reference: args.name.clone(), message };
    let call = async |channel| containers(channel).commit(request.clone()).await;
    Ok(client.call_with(Patience::Short, None, call).await?)
}
