//! `edit`: opens the manifest of a workload, config or namespace in an editor and applies the
//! saved result.

use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context, ensure};
use dray_api::json::Json;
use dray_client::Client;
use dray_model::namespace;
use dray_proto::v1::config_service_client::ConfigServiceClient;
use dray_proto::v1::{Config, Namespace, RevealConfigRequest, Workload};
use tokio::signal::unix::{SignalKind, signal};

use super::EXIT_INTERRUPTED;
use crate::apply::{self, ApplyOptions};
use crate::connection::{Connection, variable};
use crate::error::bail_usage;
use crate::object::{ObjectKind, ObjectSelection};
use crate::output::{Printer, yaml};
use crate::wait::{WaitFlags, WaitGoal, unless_interrupted, wait_until_ready};

const EXAMPLES: &str = "\
Examples:
  # Edit a workload
  clusterctl edit redis

  # Change the values of a config
  clusterctl edit config site

  # Change a namespace's policy
  clusterctl edit namespace shop

  # Use a different editor
  EDITOR='code --wait' clusterctl edit workload/redis

The editor is taken from $VISUAL or $EDITOR, and defaults to vi. If the manifest is invalid or the
object was modified in the meantime, nothing is applied and your changes are saved to a file.";

#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Args {
    /// Workload to edit, `config NAME` or `namespace NAME`
    #[arg(required = true, num_args = 1..=2, value_name = "OBJECT")]
    target: Vec<String>,
    #[command(flatten)]
    wait: WaitFlags,
}

/// Runs `clusterctl edit`.
pub(crate) async fn run(
    args: &Args,
    connection: &Connection,
    out: &mut Printer,
) -> anyhow::Result<ExitCode> {
    let ObjectSelection { kind, names } = ObjectSelection::parse_with_default_kind(
        ObjectKind::Workload,
        &args.target,
        connection.namespace(),
    )?;

    let [name] = &names[..] else {
        bail_usage!("only one {} can be edited at a time", kind.singular());
    };

    // The name may be in another namespace than the current one, and its manifest must be applied
    // there.
    let connection =
        &Connection { namespace: Some(namespace::of(name).into()), ..connection.clone() };
    // The manifest includes the object's etag, which lets `apply` detect concurrent changes.
    let object = manifest_of(&connection.client()?, kind, name).await?;
    let before = yaml(&object.for_people())?;
    let path = write_temp_manifest(name, &before)?;

    // Even an editor that fails may have saved changes, so its error is returned only later.
    let editor_result = open_editor(&path).await;

    let after = dray_host::text::read(&path)
        .with_context(|| format!("failed to read {}", path.display()))?;

    // An unchanged or emptied file cancels the edit, and has nothing that is worth keeping.
    if after == before || after.trim().is_empty() {
        std::fs::remove_file(&path)?;
        editor_result?;
        out.line(format_args!("{}/{name} unchanged", kind.singular()))?;
        return Ok(ExitCode::SUCCESS);
    }

    // From here on, any failure keeps the file, so that the user's changes aren't lost.
    let applied = match editor_result {
        Ok(()) => apply_file(&path, connection, out).await,
        Err(error) => Err(error),
    };
    if applied.is_err() {
        out.note(format_args!(
            "Your changes were saved to a file. Fix it, then run: clusterctl apply -f {}",
            path.display()
        ));
    }
    let exit_code = applied?;

    // The changes are stored now, even if their rollout fails.
    std::fs::remove_file(&path)?;
    if !args.wait.is_enabled() || kind != ObjectKind::Workload {
        return Ok(exit_code);
    }

    let client = connection.client()?;
    let goal = WaitGoal::after_apply(&client.get(name).await?);
    // The Ctrl-C handler of `open_editor` stays installed, so the signal must be handled here.
    match unless_interrupted(wait_until_ready(&client, vec![goal], out)).await? {
        Some(()) => Ok(exit_code),
        None => Ok(ExitCode::from(EXIT_INTERRUPTED)),
    }
}

/// Applies a manifest without waiting for its rollout. Ctrl-C is an error.
async fn apply_file(
    path: &Path,
    connection: &Connection,
    out: &mut Printer,
) -> anyhow::Result<ExitCode> {
    let options = ApplyOptions::for_file(path);
    unless_interrupted(apply::run(&options, connection, out)).await?.context("interrupted")
}

async fn manifest_of(client: &Client, kind: ObjectKind, name: &str) -> anyhow::Result<Json> {
    match kind {
        ObjectKind::Workload => Ok(Json::of(&client.get::<Workload>(name).await?)),
        ObjectKind::Namespace => Ok(Json::of(&client.get::<Namespace>(name).await?)),
        ObjectKind::Config => Ok(Json::of(&config_with_values(client, name).await?)),
        ObjectKind::Secret => bail_usage!(
            "an editor would leave a secret's values on disk; use `clusterctl secret set`"
        ),
        _ => bail_usage!(
            "only workloads, configs and namespaces can be edited, not objects of kind {}",
            kind.singular()
        ),
    }
}

async fn config_with_values(client: &Client, name: &str) -> anyhow::Result<Config> {
    // The etag is read before the values, so that a change in between fails the `apply`.
    let mut config = Config { status: None, ..client.get(name).await? };

    let request = RevealConfigRequest { name: name.into(), key: String::new() };
    let reveal =
        async |channel| ConfigServiceClient::new(channel).reveal_config(request.clone()).await;
    for (key, value) in client.call(reveal).await?.values {
        if let Ok(text) = str::from_utf8(&value) {
            config.data.insert(key, text.into());
        } else {
            config.binary_data.insert(key, value);
        }
    }

    Ok(config)
}

/// Writes a manifest to a new temporary file that only this user can read. The caller removes the
/// file.
fn write_temp_manifest(name: &str, manifest: &str) -> anyhow::Result<PathBuf> {
    let file = tempfile::Builder::new().prefix(&format!("{name}-")).suffix(".yaml").tempfile();
    let mut file = file.context("failed to create a temporary file")?;
    file.write_all(manifest.as_bytes()).context("failed to write the temporary file")?;
    Ok(file.keep()?.1)
}

async fn open_editor(path: &Path) -> anyhow::Result<()> {
    let editor = variable("VISUAL").or_else(|| variable("EDITOR")).unwrap_or_else(|| "vi".into());
    // Ignore Ctrl-C while the editor is running.
    let _ignored = signal(SignalKind::interrupt())?;

    // Run through a shell, because the variable may contain arguments.
    let mut shell = tokio::process::Command::new("sh");
    shell.arg("-c").arg(format!("{editor} \"$0\"")).arg(path);
    let status = shell.status().await.context("failed to run sh to launch the editor")?;
    ensure!(
        status.success(),
        "editor `{editor}` failed ({status}); set $VISUAL or $EDITOR to use a different one"
    );

    Ok(())
}
