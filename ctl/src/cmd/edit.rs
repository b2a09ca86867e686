//! `edit`: opens a workload's manifest in an editor, and applies what the user saves.

use super::{apply, workloads};
use crate::client::Client;
use crate::connection::Connection;
use crate::error::Usage;
use crate::object::Object;
use crate::object::{self, Kind};
use crate::output::{Out, yaml};
use crate::wait::unless_interrupted;
use crate::wait::{WaitFlags, Wanted, until_ready};
use anyhow::{Context, ensure};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use tokio::signal::unix::{SignalKind, signal};

const EXAMPLES: &str = "\
Examples:
  clusterctl edit redis
  EDITOR='code --wait' clusterctl edit workload/redis

The editor is $VISUAL, $EDITOR or vi. If the manifest is wrong, or somebody else has changed the workload
meanwhile, nothing is changed, and your text is kept in a file.";

/// The arguments of `edit`.
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Args {
    /// The workload
    #[arg(required = true, num_args = 1..=2, value_name = "WORKLOAD")]
    target: Vec<String>,
    #[command(flatten)]
    wait: WaitFlags,
}

/// Runs `edit`.
pub(crate) async fn run(args: &Args, connection: &Connection, out: &mut Out) -> anyhow::Result<ExitCode> {
    let [name] = &workloads(&args.target, "edited")?[..] else {
        return Err(Usage("edit one workload at a time".into()).into());
    };
    // The text has the workload's etag, by which `apply` notices the changes of others.
    let before = yaml(&object::get(&Client::new(connection)?, Kind::Workload, name).await?)?;
    let path = draft(name, &before)?;
    let edited = open_editor(&path).await;
    let after = std::fs::read_to_string(&path).with_context(|| format!("read {}", path.display()))?;
    if after == before || after.trim().is_empty() {
        std::fs::remove_file(&path)?;
        edited?;
        out.line(format_args!("workload/{name} unchanged"))?;
        return Ok(ExitCode::SUCCESS);
    }
    let applied = async {
        edited?;
        unless_interrupted(apply::run(&apply::Args::of_file(&path), connection, out))
            .await?
            .context("interrupted")
    }
    .await;
    match &applied {
        Ok(_) => std::fs::remove_file(&path)?,
        Err(_) => out.note(format_args!(
            "Your text is kept. Correct it, and run: clusterctl apply -f {}",
            path.display()
        )),
    }
    let code = applied?;
    let client = Client::new(connection)?;
    if args.wait.is_enabled()
        && let Object::Workload(workload) = object::get(&client, Kind::Workload, name).await?
    {
        until_ready(&client, vec![Wanted::last_asked_for(&workload)], out).await?;
    }
    Ok(code)
}

/// Writes a manifest to a new temporary file that only this user can read. The caller removes the file.
pub(super) fn draft(name: &str, manifest: &str) -> anyhow::Result<PathBuf> {
    let file = tempfile::Builder::new().prefix(&format!("{name}-")).suffix(".yaml").tempfile();
    let mut file = file.context("make a temporary file")?;
    file.write_all(manifest.as_bytes()).context("write a temporary file")?;
    Ok(file.keep()?.1)
}

async fn open_editor(path: &Path) -> anyhow::Result<()> {
    let chosen = ["VISUAL", "EDITOR"]
        .into_iter()
        .filter_map(|name| std::env::var(name).ok())
        .find(|text| !text.is_empty());
    let editor = chosen.unwrap_or_else(|| "vi".into());
    // Ctrl-C is meant for the editor.
    let _ignored = signal(SignalKind::interrupt())?;
    // The variable may have arguments, so a shell reads it.
    let mut shell = tokio::process::Command::new("sh");
    let status =
        shell.arg("-c").arg(format!("{editor} \"$0\"")).arg(path).status().await.context("start sh")?;
    ensure!(status.success(), "the editor `{editor}` ended with {status}; $EDITOR chooses another one");
    Ok(())
}
