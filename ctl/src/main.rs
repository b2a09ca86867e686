//! `clusterctl`: the command line of a Dray cluster.
//!
//! `args` has the command line, `cmd` the commands, and `object` the kinds of
//! objects that they work with. `client` sends requests to the schedulers,
//! `manifest` reads YAML, and only `output` prints.

mod args;
mod client;
mod cmd;
mod connection;
mod error;
mod manifest;
mod object;
mod output;
mod terminal;
mod watch;

use clap::Parser;
use clap::error::{ContextKind, ContextValue, ErrorKind};
use std::process::ExitCode;

fn main() -> ExitCode {
    let cli = args::Cli::try_parse().unwrap_or_else(|mut error| {
        if error.kind() == ErrorKind::InvalidSubcommand {
            let tip = "docs/from-docker.md puts each command of Docker and kubectl beside ours";
            error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![tip.into()]));
        }
        error.exit()
    });
    dray_proto::tls::install_crypto();
    let mut out = output::Out::standard();
    let runtime = match tokio::runtime::Runtime::new() {
        Ok(runtime) => runtime,
        Err(cause) => return out.failure(&anyhow::Error::new(cause).context("start the async runtime")),
    };
    let result = runtime.block_on(cmd::run(cli, &mut out));
    // A thread that reads the terminal can't be stopped, and must not delay the exit.
    runtime.shutdown_background();
    result.unwrap_or_else(|error| out.failure(&error))
}
