//! Lists a process's mappings with their flags, without looking at its pages.
//!
//! CRIU reads `/proc/PID/smaps`, and uses one line for each mapping: `VmFlags`. For the other lines the kernel looks at
//! every page, which takes 30 to 50 ms per GiB while the container is frozen. `/proc/PID/maps` is cheap and has everything
//! but the flags. A BPF iterator reads the flags from the kernel's own list, and this module puts them below the lines of
//! `maps`.
//!
//! The kernel doesn't guarantee the names of the flags. So they are first compared with what the kernel says about this
//! process. If there is any doubt (no BPF, an unknown flag, mappings that don't match), this module gives no answer, and
//! CRIU reads the real file.

use std::fs;
use std::io;
use std::sync::OnceLock;

pub mod btf;
mod flags;
mod walk;

use crate::bounded;
pub use flags::NAMES;
pub use walk::Mapping;
use walk::Walker;

/// A mapping that isn't in the kernel's list of the process's mappings, because it belongs to the kernel.
const VSYSCALL: &str = "[vsyscall]";

/// Finds out whether this works here. That takes time once, best while nothing is frozen.
pub fn prepare() {
    walker();
}

/// The parts of a process's `smaps` that CRIU needs.
pub fn smaps(pid: i32) -> io::Result<String> {
    let walker = walker().ok_or_else(|| io::Error::from(io::ErrorKind::Unsupported))?;
    compose(pid, walker)
}

/// A process's mappings without the names of their files, on which the kernel spends most of the time for `maps`.
pub fn list(pid: i32) -> io::Result<Vec<Mapping>> {
    walker().ok_or_else(|| io::Error::from(io::ErrorKind::Unsupported))?.walk(pid)
}

fn walker() -> Option<&'static Walker> {
    static WALKER: OnceLock<Option<Walker>> = OnceLock::new();
    WALKER.get_or_init(|| Walker::load().ok().filter(|walker| knows_itself(walker).unwrap_or(false))).as_ref()
}

fn compose(pid: i32, walker: &Walker) -> io::Result<String> {
    let maps = bounded::text(format!("/proc/{pid}/maps"))?;
    let mut mappings = walker.walk(pid)?.into_iter();
    let mut text = String::with_capacity(maps.len() * 2);
    for line in maps.lines() {
        let names = if line.ends_with(VSYSCALL) {
            "ex ".to_owned()
        } else {
            let mapping = mappings.next().filter(|mapping| line.starts_with(&mapping.addresses()));
            mapping.and_then(|mapping| flags::names(mapping.flags)).ok_or_else(unlike)?
        };
        text.extend([line, "\nVmFlags: ", &names, "\n"]);
    }
    if mappings.next().is_some() { Err(unlike()) } else { Ok(text) }
}

/// Whether our names for the flags of this process's mappings are those of the kernel. Other threads may change the
/// mappings meanwhile.
fn knows_itself(walker: &Walker) -> io::Result<bool> {
    let me = std::process::id().cast_signed();
    for _ in 0..5 {
        let real = fs::read_to_string("/proc/self/smaps")?;
        let is_wanted = |line: &&str| line.starts_with("VmFlags:") || line.contains('-');
        let wanted: Vec<&str> = real.lines().filter(is_wanted).map(str::trim_end).collect();
        if let Ok(ours) = compose(me, walker)
            && ours.lines().map(str::trim_end).eq(wanted)
        {
            return Ok(true);
        }
    }
    Ok(false)
}

fn unlike() -> io::Error {
    io::Error::other("the kernel's list of mappings is unlike its text")
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Where the kernel has such iterators, as every kernel does that we are made for.
    #[test]
    fn our_own_mappings_have_the_flags_that_the_kernel_says() {
        if fs::exists("/sys/kernel/btf/vmlinux").unwrap() && nix::unistd::geteuid().is_root() {
            Walker::load().unwrap();
            assert!(walker().is_some());
        }
    }

    #[test]
    fn a_process_that_is_not_there_has_no_answer() {
        assert!(smaps(i32::MAX).is_err());
    }
}
