//! `join`: joins this machine to a cluster with a token.

use std::io::{IsTerminal as _, stdin};
use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::Context as _;
use dray_pki::join::JoinToken;

use crate::error::bail_usage;
use crate::machine::settings::Settings;
use crate::machine::setup::{AgentStart, Setup};
use crate::machine::{InstallFlags, Machine};
use crate::output::Printer;
use crate::output::progress::step;

const EXAMPLES: &str = "\
Examples:
  # On an admin's machine
  clusterctl join-token create > token

  # On the new machine
  sudo clusterctl join < token
  sudo clusterctl join --token-file token --name db-1 --address 192.0.2.4

The token is never an argument, because `ps` would show it. Repeating the command does no harm.";

#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Args {
    /// The file with the token (default: standard input)
    #[arg(long, value_name = "FILE")]
    token_file: Option<PathBuf>,
    #[command(flatten)]
    settings: Settings,
    #[command(flatten)]
    install: InstallFlags,
    /// Don't wait until the agent has connected to the leader
    #[arg(long)]
    no_wait: bool,
    /// Taken only so that the usage error doesn't repeat a token
    #[arg(hide = true, value_name = "FILE")]
    misplaced: Option<String>,
}

/// Runs `clusterctl join`: installs Dray on this machine if necessary, and starts its node.
pub(crate) async fn run(args: &Args, out: &mut Printer) -> anyhow::Result<ExitCode> {
    // The command takes no argument, so one that is given is probably the token.
    if args.misplaced.is_some() {
        bail_usage!(
            "pass the token on standard input or with --token-file, because `ps` shows arguments"
        );
    }

    let token: JoinToken = read_token(args, out)?.parse()?;
    let machine = Machine::this().await?;
    machine.check_in_no_cluster_except(Some(token.cluster_id()))?;
    machine.install_and_check(&args.install, out).await?;

    let setup = Setup::for_join(&machine, &args.settings, &token)?;
    let joining = setup.join(&token);
    let agent_start = step(out, format!("joining cluster {}", token.cluster_id()), joining).await?;

    // The leader renews the certificate of an agent that connects, so a later certificate than the
    // one it started with shows the connection. An agent that was already running isn't awaited.
    if let AgentStart::Started { certificate_time_ms } = agent_start
        && !args.no_wait
    {
        let connecting = setup.wait_for_agent(certificate_time_ms);
        step(out, "waiting for the agent to connect".into(), connecting).await?;
    }

    out.line(format_args!("node/{} joined", setup.name))?;
    Ok(ExitCode::SUCCESS)
}

fn read_token(args: &Args, out: &mut Printer) -> anyhow::Result<String> {
    if let Some(path) = args.token_file.as_ref().filter(|path| *path != "-") {
        // The path may be a token, so the error leaves it out.
        return dray_host::text::read(path).context("failed to read the file of --token-file");
    }

    if stdin().is_terminal() {
        out.note("Paste the join token, and press Enter:");
    }

    stdin()
        .lines()
        .next()
        .transpose()
        .map(Option::unwrap_or_default)
        .context("failed to read the token")
}
