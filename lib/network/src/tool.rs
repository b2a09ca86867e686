//! Runs external network tools such as `nft`.

use std::io::{self, Write};
use std::os::unix::process::CommandExt;
use std::process::{Command, Output, Stdio};

/// Runs a binary with `input` on stdin and waits for it to exit. It gets its own process group, so
/// a Ctrl-C for the agent doesn't reach it.
pub(crate) fn run(program: &str, arguments: &[&str], input: &str) -> io::Result<Output> {
    let mut tool = Command::new(program);
    tool.args(arguments)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .process_group(0);

    let mut tool = tool.spawn()?;
    if let Some(mut stdin) = tool.stdin.take() {
        // A write error means that the tool exited early; its output reports why.
        let _ = stdin.write_all(input.as_bytes());
    }

    tool.wait_with_output()
}
