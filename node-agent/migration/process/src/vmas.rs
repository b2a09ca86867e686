//! Lists a process's memory mappings (VMAs) and their flags without walking its page tables.
//!
//! CRIU reads `/proc/PID/smaps` only for the `VmFlags` line of each mapping. To produce the other
//! lines, the kernel visits every page, which adds 30 to 50 ms of freeze time per GiB.
//! `/proc/PID/maps` is cheap and has everything except the flags. This module reads the flags from
//! the kernel's VMA list with a BPF iterator and appends them to the lines of `maps`.
//!
//! Flag names aren't a stable kernel interface, so the result is first checked against this
//! process's real `smaps`. In case of any doubt (no BPF, an unknown flag, mismatched mappings),
//! this module returns an error and CRIU reads the real file.

use std::fs;
use std::io;
use std::sync::OnceLock;

mod flags;

pub use dray_bpf::kernel::Vma;
pub use flags::VM_FLAG_NAMES;

use crate::bounded;
use crate::kernel::programs;

/// The only mapping in `maps` that is missing from the process's VMA list, because it belongs to
/// the kernel.
const VSYSCALL: &str = "[vsyscall]";

/// Loads and self-tests the BPF iterator that lists memory mappings. This is slow the first time,
/// so call it before a container is frozen.
pub fn prepare() {
    if let Err(error) = ensure_flags_understood() {
        tracing::debug!("CRIU will read the kernel's smaps: {error}");
    }
}

/// Synthesizes the parts of a process's `smaps` that CRIU needs.
///
/// # Errors
/// Fails if the mappings can't be listed, change meanwhile, or have an unknown flag.
pub fn smaps(pid: i32) -> io::Result<String> {
    ensure_flags_understood()?;
    compose(pid)
}

/// Lists a process's mappings without file names, which account for most of the cost of reading
/// `maps`.
///
/// # Errors
/// Fails if the BPF iterator can't run, or this kernel's flags aren't understood.
pub fn list(pid: i32) -> io::Result<Vec<Vma>> {
    ensure_flags_understood()?;
    programs()?.vmas(pid)
}

/// Lists the mappings that have a file, even on a kernel whose flags aren't understood.
///
/// # Errors
/// Fails if the BPF iterator can't run.
pub fn list_files(pid: i32) -> io::Result<Vec<Vma>> {
    let mut mappings = programs()?.vmas(pid)?;
    mappings.retain(|mapping| mapping.file != 0);
    Ok(mappings)
}

fn ensure_flags_understood() -> io::Result<()> {
    static HAS_PASSED: OnceLock<bool> = OnceLock::new();

    programs()?;
    let has_passed = HAS_PASSED.get_or_init(|| {
        let has_passed = matches_kernel(std::process::id().cast_signed()).unwrap_or(false);
        if !has_passed {
            tracing::warn!(
                "unknown flags of memory mappings on this kernel: migrations use CRIU, and \
                 freezes grow with a task's memory"
            );
        }
        has_passed
    });

    if *has_passed { Ok(()) } else { Err(io::ErrorKind::Unsupported.into()) }
}

fn compose(pid: i32) -> io::Result<String> {
    let maps = bounded::read_to_string(format!("/proc/{pid}/maps"))?;
    let mut mappings = programs()?.vmas(pid)?.into_iter();
    let mut text = String::with_capacity(maps.len() * 2);
    for line in maps.lines() {
        let names = if line.ends_with(VSYSCALL) {
            "ex ".to_owned()
        } else {
            let mapping = mappings.next().filter(|mapping| line.starts_with(&addresses(mapping)));
            mapping.and_then(|mapping| flags::names(mapping.flags)).ok_or_else(mismatch_error)?
        };
        text.extend([line, "\nVmFlags: ", &names, "\n"]);
    }

    if mappings.next().is_some() { Err(mismatch_error()) } else { Ok(text) }
}

/// Formats a mapping's address range as it appears at the start of a `maps` line.
fn addresses(mapping: &Vma) -> String {
    format!("{:08x}-{:08x} ", mapping.start, mapping.end)
}

/// Returns whether the synthesized `smaps` of a process matches the kernel's. Retries, because
/// its threads may change the mappings concurrently.
fn matches_kernel(pid: i32) -> io::Result<bool> {
    for _ in 0..5 {
        let real = fs::read_to_string(format!("/proc/{pid}/smaps"))?;
        let is_wanted = |line: &&str| line.starts_with("VmFlags:") || line.contains('-');
        let wanted: Vec<&str> = real.lines().filter(is_wanted).map(str::trim_end).collect();
        if let Ok(ours) = compose(pid)
            && ours.lines().map(str::trim_end).eq(wanted)
        {
            return Ok(true);
        }
    }

    Ok(false)
}

fn mismatch_error() -> io::Error {
    io::Error::other("the mappings from the BPF iterator do not match /proc/PID/maps")
}

#[cfg(test)]
mod tests {
    use std::process::{Command, Stdio};

    use super::*;

    /// Runs only as root on a kernel with BTF. All supported kernels have the VMA iterator.
    #[test]
    fn iterator_passes_self_test() {
        if !fs::exists("/sys/kernel/btf/vmlinux").unwrap() || !nix::unistd::geteuid().is_root() {
            eprintln!("skipped: loading the BPF program needs root, and a kernel with BTF");
            return;
        }
        ensure_flags_understood().unwrap();
    }

    /// The agent has such a mapping on Debian 13. Runs only as root.
    #[test]
    fn droppable_mapping_passes_self_test() {
        if !nix::unistd::geteuid().is_root() {
            eprintln!("skipped: only root may load BPF programs");
            return;
        }

        // System call 9 is mmap(2), here with `MAP_DROPPABLE`, which kernels before 6.11 reject.
        let script = "syscall(9, 0, 4096, 3, 0x28, -1, 0); close STDOUT; sleep 600";
        let mut perl = Command::new("perl");
        let mut child = perl.args(["-e", script]).stdout(Stdio::piped()).spawn().unwrap();
        io::read_to_string(child.stdout.take().unwrap()).unwrap();

        let matches = matches_kernel(child.id().cast_signed());
        child.kill().unwrap();
        child.wait().unwrap();
        assert!(matches.unwrap());
    }

    #[test]
    fn missing_process_is_an_error() {
        assert!(smaps(i32::MAX).is_err());
    }
}
