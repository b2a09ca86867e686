//! `completion`: prints a shell's completion script, or writes the man pages.

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::Context;
use clap_complete::env::Shells;

use crate::output::Printer;

/// The environment variable that the shell completion script sets when it runs `clusterctl` to get
/// completion candidates.
pub(crate) const VARIABLE: &str = "DRAY_COMPLETE";

const EXAMPLES: &str = "\
Examples:
  # Complete commands, flags and the names of objects. Put the line into ~/.bashrc or ~/.zshrc
  source <(clusterctl completion bash)
  source <(clusterctl completion zsh)
  clusterctl completion fish | source

  # Write the man pages
  clusterctl completion --man /usr/local/share/man/man1";

#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Args {
    /// Shell to generate the script for
    #[arg(
        value_parser = ["bash", "zsh", "fish", "elvish", "powershell"],
        required_unless_present = "man"
    )]
    shell: Option<String>,
    /// Write man pages into this directory instead
    #[arg(long, value_name = "DIR", conflicts_with = "shell")]
    man: Option<PathBuf>,
}

/// Runs `clusterctl completion`. `command` is the clap definition of `clusterctl`.
pub(crate) fn run(
    args: &Args,
    command: clap::Command,
    out: &mut Printer,
) -> anyhow::Result<ExitCode> {
    if let Some(dir) = &args.man {
        let written =
            std::fs::create_dir_all(dir).and_then(|()| clap_mangen::generate_to(command, dir));
        written.with_context(|| format!("failed to write man pages to {}", dir.display()))?;
        return Ok(ExitCode::SUCCESS);
    }

    let shells = Shells::builtins();
    let shell = args
        .shell
        .as_deref()
        .and_then(|name| shells.completer(name))
        .context("unsupported shell")?;

    let mut script = Vec::new();
    // The binary is installed under both names.
    for name in ["clusterctl", "dray"] {
        // The name is that of the script, of the command to complete, and of the binary that the
        // script runs for candidates.
        shell.write_registration(VARIABLE, name, name, name, &mut script)?;
    }

    out.bytes(&script)?;
    Ok(ExitCode::SUCCESS)
}
