//! Runs one container without a node agent. The tests also use this binary as their containers'
//! shim (parent process).

use std::path::PathBuf;
use std::process::ExitCode;

use dray_runtime::{Bundle, Runtime, ShimEvent};

fn main() -> ExitCode {
    if let Some(code) = dray_runtime::dispatch(std::env::args_os()) {
        return code;
    }

    let args: Vec<String> = std::env::args().skip(1).collect();
    let [command, containers, run, bundle] = args.as_slice() else { return usage() };
    if command != "run" {
        return usage();
    }

    match run_to_completion(containers, run, bundle) {
        Ok(code) => ExitCode::from(u8::try_from(code).unwrap_or(u8::MAX)),
        Err(error) => {
            eprintln!("dray-container: {error}");
            ExitCode::FAILURE
        }
    }
}

fn usage() -> ExitCode {
    eprintln!("usage: dray-container run CONTAINERS-DIR RUN-DIR BUNDLE.json");
    ExitCode::from(2)
}

/// Runs the container specified in the JSON file `bundle` until it exits, and returns the exit
/// code. Its state is kept for inspection.
fn run_to_completion(
    containers: &str,
    run: &str,
    bundle: &str,
) -> Result<i32, Box<dyn std::error::Error>> {
    let bundle: Bundle = serde_json::from_slice(&std::fs::read(bundle)?)?;
    let container = Runtime::new(PathBuf::from(containers), PathBuf::from(run))?.create(&bundle)?;
    let mut events = container.events()?;
    container.start()?;

    while let Some(event) = events.next()? {
        if let ShimEvent::Exited { exit } = event {
            return Ok(exit.code);
        }
    }

    Err("shim exited unexpectedly".into())
}
