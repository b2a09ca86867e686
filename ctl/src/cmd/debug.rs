//! `debug bundle`: one archive with everything that somebody who helps needs, and with no value of `env:`.
//!
//! ```text
//! cluster -> lists -> redact -> JSON, descriptions, logs ->\
//!                                local cluster's daemons ---+-> archive under a temporary name -> its own name
//! ```
//!
//! The command changes nothing in the cluster and sends nothing anywhere. If a part can't be collected, the archive says so.

mod archive;
mod choose;
mod collect;
mod logs;
mod redact;
mod report;
mod tail;

use crate::connection::Connection;
use crate::output::Out;
use crate::output::text::{bytes, rfc3339};
use anyhow::{Context, Result, bail, ensure};
use archive::Archive;
use clap::Subcommand;
use collect::{Collected, Collector};
use dray_linux::clock::unix_ms;
use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use tokio::signal::unix::{SignalKind, signal};

/// The exit codes after Ctrl-C and after SIGTERM, as shells have them.
const INTERRUPTED: u8 = 130;
const TERMINATED: u8 = 143;

/// The arguments of `debug`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[command(subcommand)]
    command: Command,
}

const EXAMPLES: &str = "\
Examples:
  clusterctl debug bundle                          write dray-debug-TIME.tar.gz, with the time in UTC
  clusterctl debug bundle -o /tmp/case-17.tar.gz
  clusterctl debug bundle --no-logs                leave out what containers have written
  clusterctl debug bundle --timeout 3s             for a cluster that answers slowly or not at all

The file contains the status of the cluster, all objects as JSON, descriptions of what has failed or
isn't over, and the last 1000 lines of each task's log. For a `clusterctl local` cluster it also
contains the logs of its schedulers and agents. errors.txt names what is missing, and why.

LOGS OF TASKS MAY CONTAIN YOUR USERS' DATA. Use --no-logs to leave them out, or read them before you
pass the file on. Values of env: are replaced by <redacted>, also where they occur in logs. Secrets
from other places are not recognised: arguments, files, and earlier values.

Only you can read the file. clusterctl sends it nowhere, and never replaces another file.
docs/install.md describes everything that is in the archive.

Exit codes: 0 the file was written, even if something is missing in it; 1 nothing could be collected,
or the file could not be written; 130 interrupted. After 1 and 130 there is no file.";

#[derive(Debug, Subcommand)]
enum Command {
    /// Write an archive with information about the cluster and its tasks
    #[command(after_help = EXAMPLES)]
    Bundle(BundleArgs),
}

/// The arguments of `debug bundle`.
#[derive(Debug, clap::Args)]
struct BundleArgs {
    /// The file to write; dray-debug-TIME.tar.gz if not given
    #[arg(short, long, value_name = "FILE")]
    output: Option<PathBuf>,
    /// Leave out the logs of tasks, which may contain users' data
    #[arg(long)]
    no_logs: bool,
}

/// Runs a command of `debug`.
pub(crate) async fn run(args: &Args, connection: &Connection, out: &mut Out) -> Result<ExitCode> {
    let Command::Bundle(args) = &args.command;
    let mut terminated = signal(SignalKind::terminate()).context("listen for SIGTERM")?;
    // Dropping `bundle` removes the unfinished archive, which has a temporary name until it is complete.
    let code = tokio::select! {
        // The signals come first, so that they are listened for before there is a file.
        biased;
        interrupted = tokio::signal::ctrl_c() => { interrupted.context("listen for Ctrl-C")?; INTERRUPTED }
        _ = terminated.recv() => TERMINATED,
        done = bundle(args, connection, out) => return done.map(|()| ExitCode::SUCCESS),
    };
    out.note("interrupted; no file was written");
    Ok(ExitCode::from(code))
}

async fn bundle(args: &BundleArgs, connection: &Connection, out: &mut Out) -> Result<()> {
    let now = unix_ms();
    let to = args.output.clone().unwrap_or_else(|| default_name(now).into());
    let archive = Archive::create(&to, &top(&to)?, now / 1000)?;
    let collected = Collector::new(archive, out).collect(connection, !args.no_logs).await?;
    for missing in &collected.missing {
        out.warning(missing);
    }
    ensure!(collected.found > 0, "nothing could be collected, so {} was not written", to.display());
    let Collected { archive, parts, logs, .. } = collected;
    let size = archive.finish()?;
    out.line(format_args!("wrote {} ({}): {parts}", to.display(), bytes(size)))?;
    if logs {
        out.note(
            "the file contains logs of tasks, which may contain your users' data (--no-logs leaves them out)",
        );
    }
    Ok(())
}

/// The default name of an archive: `dray-debug-20260131T235959Z.tar.gz`.
fn default_name(now_ms: u64) -> String {
    let time = rfc3339(now_ms / 1000 * 1000).replace(".000", "").replace(['-', ':'], "");
    format!("dray-debug-{time}.tar.gz")
}

/// The directory that contains everything in the archive: the file's name without `.tar.gz`.
fn top(to: &Path) -> Result<String> {
    let Some(name) = to.file_name().and_then(OsStr::to_str) else { bail!("{} names no file", to.display()) };
    let bare = [".tar.gz", ".tgz"].iter().find_map(|end| name.strip_suffix(end)).unwrap_or(name);
    Ok(if bare.is_empty() { "dray-debug".to_owned() } else { bare.to_owned() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names() {
        assert_eq!(default_name(1_700_000_000_123), "dray-debug-20231114T221320Z.tar.gz");
        for (to, expected) in
            [("/tmp/case-17.tar.gz", "case-17"), ("a.tgz", "a"), ("a", "a"), (".tgz", "dray-debug")]
        {
            assert_eq!(top(Path::new(to)).unwrap(), expected);
        }
        assert!(top(Path::new("/")).is_err());
    }
}
