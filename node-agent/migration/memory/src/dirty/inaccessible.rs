//! Memory that a process itself can't read (`PROT_NONE`), such as libsodium's keys.
//!
//! Most kernels let the agent read it through `/proc/PID/mem`. With `CONFIG_PROC_MEM_FORCE_PTRACE`,
//! as in Debian's newer kernels, only the process's tracer may. The agent then attaches for each
//! read. It can't while CRIU is attached, so it leaves those mappings to CRIU.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::LazyLock;
use std::{io, thread};

use dray_linux::process::on_own_thread;
use dray_process::bounded;
use dray_process::maps::MapsLine;
use dray_process::ranges::{Ranges, Span};
use dray_process::sys::process::reserve_inaccessible_page;
use dray_process::sys::ptrace;
use rustix::thread::gettid;

/// Whether this kernel shows inaccessible memory only to a tracer. That is the safe assumption if
/// the probe fails.
pub(super) static NEEDS_TRACER: LazyLock<bool> = LazyLock::new(|| read_own_page().is_err());

fn read_own_page() -> io::Result<()> {
    File::open("/proc/self/mem")?.read_exact_at(&mut [0], reserve_inaccessible_page()?)
}

/// Whether the agent is unable to read a mapping while CRIU traces its process.
pub fn is_hidden_during_dump(mapping: &MapsLine<'_>) -> bool {
    !mapping.permissions.starts_with('r') && *NEEDS_TRACER
}

/// Returns the mappings that only CRIU can read during a dump. Those without any of the `present`
/// pages aren't among them, because runtimes reserve terabytes that CRIU would have to search.
pub(super) fn left_to_criu(pid: i32, present: &Ranges) -> io::Result<Ranges> {
    if !*NEEDS_TRACER {
        return Ok(Ranges::new());
    }

    let maps = bounded::read_to_string(format!("/proc/{pid}/maps"))?;
    let hidden = maps.lines().filter_map(MapsLine::parse).filter(is_hidden_during_dump);
    let has_pages = |span: &Span| present.within(*span).next().is_some();
    Ok(hidden.map(|mapping| mapping.span).filter(has_pages).collect())
}

/// Runs `work` as the tracer of a process, which isn't stopped for that. Fails if the process has
/// exited or has a tracer already.
pub(super) fn as_tracer<T: Send>(pid: i32, work: impl FnOnce() -> T + Send) -> io::Result<T> {
    let (tracer, result) = on_own_thread(|| (gettid(), ptrace::seize(pid).map(|()| work())))?;

    // The kernel detaches a moment after the thread can be joined. Until then, the next attempt to
    // attach would fail.
    while Path::new(&format!("/proc/self/task/{tracer}")).exists() {
        thread::yield_now();
    }
    result
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use procfs::process::Process;

    use super::*;

    #[test]
    fn process_is_traced_only_during_the_work() {
        let mut child = Command::new("sleep").arg("600").spawn().unwrap();
        let pid = child.id().cast_signed();
        let is_traced = || Process::new(pid).unwrap().status().unwrap().tracerpid != 0;

        let all_hold = (0..1000).all(|_| as_tracer(pid, is_traced).unwrap() && !is_traced());
        child.kill().unwrap();
        child.wait().unwrap();
        assert!(all_hold);
    }
}
