//! `debug bundle`: writes a support bundle, an archive of diagnostic data without the values of
//! Secrets.
//!
//! ```text
//! cluster -> lists -> redact -> JSON, descriptions, logs --+-> temporary archive
//!                                local cluster's daemons --'     '-> rename into place
//! ```
//!
//! The command changes no object and uploads nothing. Parts that can't be collected are listed in
//! the archive.

mod archive;
mod collect;
mod guess;
mod redact;
mod report;
mod search;
mod secrets;
mod select;
mod tail;

use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Result, bail, ensure};
use archive::BundleArchive;
use clap::Subcommand;
use collect::{BundleCollector, CollectedBundle};
use dray_host::clock::unix_ms;

use crate::connection::Connection;
use crate::output::Printer;
use crate::output::text::{bytes, rfc3339};
use crate::wait::unless_signaled;

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[command(subcommand)]
    command: Command,
}

const EXAMPLES: &str = "\
Examples:
  # Write dray-debug-TIME.tar.gz (TIME is in UTC)
  clusterctl debug bundle

  # Write to a specific file
  clusterctl debug bundle -o /tmp/case-17.tar.gz

  # Exclude task logs
  clusterctl debug bundle --no-logs

  # Use a short timeout for a slow or unresponsive cluster
  clusterctl debug bundle --timeout 3s

The bundle contains the cluster status, all objects as JSON, descriptions of failed and unfinished
objects, and the last 1000 log lines of each task. For a `clusterctl local` cluster, it also
contains the scheduler and agent logs. errors.txt lists anything that could not be collected.

WARNING: task logs may contain your users' data. Exclude them with --no-logs, or review them before
sharing the bundle.

The values of Secrets are replaced with <redacted>, also where they are escaped or in Base64 or
hexadecimal, and so are variables and arguments that look like passwords. To find those values, the
command reads every Secret, which the cluster records. Logs and arguments are left out if you may
not read their namespace's Secrets, and so is the log of a task that has a Secret's former value.

The file is readable only by you. clusterctl never uploads it or overwrites an existing file. See
docs/troubleshooting.md for the full contents.

Exit codes: 0 bundle written, even if incomplete; 1 nothing could be collected, or writing failed;
130 interrupted. No file is left after 1 or 130.";

#[derive(Debug, Subcommand)]
enum Command {
    /// Create a support bundle with diagnostic data about the cluster and its tasks
    #[command(after_help = EXAMPLES)]
    Bundle(BundleArgs),
}

#[derive(Debug, clap::Args)]
struct BundleArgs {
    /// File to write (default: dray-debug-TIME.tar.gz)
    #[arg(short, long, value_name = "FILE")]
    output: Option<PathBuf>,
    /// Exclude task logs, which may contain user data
    #[arg(long)]
    no_logs: bool,
}

/// Runs a `clusterctl debug` subcommand.
pub(crate) async fn run(
    args: &Args,
    connection: &Connection,
    out: &mut Printer,
) -> Result<ExitCode> {
    let Command::Bundle(args) = &args.command;

    // Dropping `write_bundle` removes the unfinished archive, which has a temporary name until it
    // is complete.
    if let Err(exit_code) = unless_signaled(write_bundle(args, connection, out)).await? {
        out.note("interrupted; no file was written");
        return Ok(exit_code);
    }

    Ok(ExitCode::SUCCESS)
}

/// Collects a support bundle and writes it to a file. Missing parts are only warnings, unless
/// nothing could be collected.
async fn write_bundle(args: &BundleArgs, connection: &Connection, out: &mut Printer) -> Result<()> {
    let now_ms = unix_ms();
    let path = args.output.clone().unwrap_or_else(|| default_name(now_ms).into());
    let now_seconds = now_ms / 1000;
    let archive = BundleArchive::create(&path, &root_dir_name(&path)?, now_seconds)?;

    let with_task_logs = !args.no_logs;
    let collected = BundleCollector::new(archive, out).collect(connection, with_task_logs).await?;
    for missing in &collected.missing {
        out.warning(missing);
    }

    ensure!(
        collected.files_collected > 0,
        "failed to collect any data; {} was not written",
        path.display()
    );

    let CollectedBundle { archive, parts, .. } = collected;
    let size = archive.finish()?;
    out.line(format_args!("wrote {} ({}): {parts}", path.display(), bytes(size)))?;

    if parts.task_logs > 0 {
        out.note(
            "the bundle includes task logs, which may contain your users' data (use --no-logs to \
             exclude them)",
        );
    }

    Ok(())
}

/// Returns the default file name of a support bundle, such as `dray-debug-20260131T235959Z.tar.gz`.
fn default_name(now_ms: u64) -> String {
    let time = rfc3339(now_ms / 1000 * 1000).replace(".000", "").replace(['-', ':'], "");
    format!("dray-debug-{time}.tar.gz")
}

/// Returns the archive's top-level directory: the file name without `.tar.gz`.
fn root_dir_name(to: &Path) -> Result<String> {
    let Some(name) = to.file_name().and_then(OsStr::to_str) else {
        bail!("invalid output file name: {}", to.display())
    };
    let bare = [".tar.gz", ".tgz"].iter().find_map(|end| name.strip_suffix(end)).unwrap_or(name);
    Ok(if bare.is_empty() { "dray-debug".to_owned() } else { bare.to_owned() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn derives_archive_and_root_dir_names() {
        assert_eq!(default_name(1_700_000_000_123), "dray-debug-20231114T221320Z.tar.gz");
        for (to, expected) in
            [("/tmp/case-17.tar.gz", "case-17"), ("a.tgz", "a"), ("a", "a"), (".tgz", "dray-debug")]
        {
            assert_eq!(root_dir_name(Path::new(to)).unwrap(), expected);
        }
        assert!(root_dir_name(Path::new("/")).is_err());
    }
}
