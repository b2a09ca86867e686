//! `doctor`: checks whether a machine has what Dray needs.

use std::process::ExitCode;

use crate::machine::{Finding, Machine, SshFlags};
use crate::output::escape::printable;
use crate::output::progress::step;
use crate::output::{Format, Printer};

const EXAMPLES: &str = "\
Examples:
  sudo clusterctl doctor
  clusterctl doctor root@192.0.2.2

Checks the kernel, the file system of the node's data directory, the programs that Dray runs, and
whether CRIU can migrate a TCP connection. Changes nothing. The exit code is 1 if there is a
problem.";

#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Args {
    /// The machine to check over ssh (default: this one)
    #[arg(value_name = "[USER@]HOST")]
    machine: Option<String>,
    #[command(flatten)]
    ssh: SshFlags,
    /// Output format
    #[arg(short, long, default_value = "table")]
    output: Format,
}

pub(crate) async fn run(args: &Args, out: &mut Printer) -> anyhow::Result<ExitCode> {
    let machine = Machine::open(args.machine.as_deref(), &args.ssh).await?;
    let findings = step(out, format!("checking {machine}"), machine.doctor()).await?;
    match args.output {
        Format::Data(encoding) => out.data(encoding, &findings)?,
        Format::Table | Format::Wide | Format::Name => {
            out.table(&["CHECK", "RESULT"], findings.iter().map(row))?;
        }
    }

    Ok(if findings.iter().any(Finding::is_problem) { ExitCode::FAILURE } else { ExitCode::SUCCESS })
}

fn row(finding: &Finding) -> Vec<String> {
    vec![printable(&finding.topic).to_string(), printable(&finding.message).to_string()]
}
