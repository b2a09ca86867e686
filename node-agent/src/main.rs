//! Dray's node agent.

use std::process::ExitCode;

use clap::Parser;
use dray_node_agent::{Options, run};

fn main() -> ExitCode {
    // This binary also serves as each container's shim and init process. Both must stay
    // single-threaded, so dispatch to them before anything else.
    if let Some(code) = dray_runtime::dispatch(std::env::args_os()) {
        return code;
    }

    dray_runtime::limit_malloc_arenas();
    // At `info`, the DNS server would log every query.
    dray_telemetry::install("info,hickory_server=warn");
    match run(&Options::parse()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            tracing::error!("{error:#}");
            ExitCode::FAILURE
        }
    }
}
