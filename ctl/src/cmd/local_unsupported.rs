//! `local` on systems other than Linux: says what to do instead.

use std::ffi::OsString;
use std::process::ExitCode;
use std::time::Duration;

use crate::output::Printer;

const EXAMPLES: &str = "\
Examples:
  # A local cluster needs Linux. Create a cluster on a Linux machine instead
  clusterctl cluster init root@192.0.2.1";

#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Args {
    #[arg(hide = true, trailing_var_arg = true, allow_hyphen_values = true)]
    ignored: Vec<OsString>,
}

pub(crate) async fn run(
    _args: &Args,
    _timeout: Option<Duration>,
    _out: &mut Printer,
) -> anyhow::Result<ExitCode> {
    anyhow::bail!(
        "a local cluster needs Linux; run this command in a Linux virtual machine, or create a \
         cluster over ssh with `clusterctl cluster init root@HOST`"
    )
}
