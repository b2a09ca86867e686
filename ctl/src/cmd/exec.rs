//! `exec`: runs a command in a task's container, optionally with a TTY.

use std::process::ExitCode;

use dray_client::Client;
use dray_proto::v1::ExecStart;

use crate::env_var::parse_env_var;
use crate::error::bail_usage;
use crate::object::only_task;
use crate::output::Printer;
use crate::stream::exec;

const EXAMPLES: &str = "\
Examples:
  # Run a command in a task
  clusterctl exec redis-0 redis-cli ping

  # Open an interactive shell
  clusterctl exec -it redis-0 sh

  # Run a command in a specific container
  clusterctl exec -c writer site-0 ls

  # Pass stdin to the command
  clusterctl exec -i redis-0 -- tar x -C /data < data.tar

`exec` returns when the command exits. Background processes keep running, but their output is
closed, so redirect it: `server >/tmp/log 2>&1 &`.

Everything after TASK is passed to the command; `--` is optional. clusterctl exits with the
command's exit code. A drain or `migrate` ends the command after 10 seconds, with a warning.";

#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Args {
    /// Pass stdin to the command
    #[arg(short = 'i', long)]
    stdin: bool,
    /// Allocate a pseudo-TTY
    #[arg(short, long)]
    tty: bool,
    /// Container name, for multi-container tasks (default: the main container)
    #[arg(short, long, value_name = "NAME")]
    container: Option<String>,
    /// User name, UID or UID:GID (default: the container's user)
    #[arg(short, long)]
    user: Option<String>,
    /// Set an environment variable. Without a value, it is taken from the local environment
    #[arg(short, long, value_name = "NAME[=VALUE]", value_parser = parse_env_var)]
    env: Vec<dray_proto::v1::EnvVar>,
    /// Working directory inside the container (default: the container's working directory)
    #[arg(short, long, value_name = "DIR")]
    workdir: Option<String>,
    /// Task, or a workload with one task
    #[arg(value_name = "TASK")]
    task: String,
    /// Command to run, with its arguments
    #[arg(required = true, trailing_var_arg = true, value_name = "COMMAND")]
    command: Vec<String>,
}

/// Runs `clusterctl exec` and returns the remote command's exit code.
pub(crate) async fn run(
    args: &Args,
    client: &Client,
    out: &mut Printer,
) -> anyhow::Result<ExitCode> {
    if args.command.first().is_none_or(String::is_empty) {
        bail_usage!("a command is required: `clusterctl exec TASK COMMAND`");
    }

    let env = args.env.iter().map(|variable| format!("{}={}", variable.name, variable.value));
    let start = ExecStart {
        task: only_task(client, &args.task).await?,
        container: args.container.clone().unwrap_or_default(),
        command: args.command.clone(),
        user: args.user.clone().unwrap_or_default(),
        env: env.collect(),
        working_dir: args.workdir.clone().unwrap_or_default(),
        tty: args.tty,
        stdin: args.stdin,
        size: None,
    };
    exec::run(start, client, out).await
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use crate::cli::{Cli, Command};

    #[test]
    fn flags_after_command_are_passed_through() {
        for (line, words) in [
            ("exec -i redis-0 sh -c --timeout", &["sh", "-c", "--timeout"][..]),
            ("exec -i redis-0 -- sh -c --timeout", &["sh", "-c", "--timeout"]),
            ("exec redis-0 -i -- -t", &["-t"]),
        ] {
            let cli =
                Cli::try_parse_from(std::iter::once("clusterctl").chain(line.split_whitespace()));
            let Ok(Cli { command: Command::Exec(args), .. }) = cli else {
                panic!("{line}: {cli:?}")
            };

            assert_eq!(
                (args.task.as_str(), args.command.join(" ")),
                ("redis-0", words.join(" ")),
                "{line}"
            );
        }
    }
}
