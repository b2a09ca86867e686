//! Tells what this machine's processor can do, as far as programs may rely on it.
//!
//! A program chooses its instructions once, when it starts. So a target must have all instructions that the source has. The
//! scheduler compares both machines, because it knows both. CRIU's own comparison stays off: it also refuses differences
//! that do no harm, such as flags that only the kernel uses.

use std::collections::BTreeSet;
use std::fs;
use std::io;

/// Reads the processor's flags, and the size in bytes of the area in which its registers are saved (0 if unknown).
///
/// # Errors
/// When `/proc/cpuinfo` can't be read.
pub fn read() -> io::Result<(BTreeSet<String>, u32)> {
    Ok((flags(&fs::read_to_string("/proc/cpuinfo")?), xsave_bytes()))
}

/// The flags that all processors of this machine have. They may differ.
fn flags(cpuinfo: &str) -> BTreeSet<String> {
    let lines = cpuinfo.lines().filter_map(|line| line.split_once(':'));
    let mut sets = lines
        .filter(|(key, _)| matches!(key.trim(), "flags" | "Features"))
        .map(|(_, words)| words.split_whitespace().map(str::to_owned).collect::<BTreeSet<_>>());
    let first = sets.next().unwrap_or_default();
    sets.fold(first, |all, set| all.intersection(&set).cloned().collect())
}

/// The size of the save area for the registers that the kernel has enabled (Intel's manual, volume 1, 13.2: leaf 0xD, EBX).
fn xsave_bytes() -> u32 {
    let highest = core::arch::x86_64::__cpuid(0).eax;
    if highest < 0xd { 0 } else { core::arch::x86_64::__cpuid_count(0xd, 0).ebx }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_every_processor_has_counts() {
        let text = "processor\t: 0\nflags\t\t: fpu sse2 avx\n\nprocessor\t: 1\nflags\t\t: fpu sse2\n";
        assert_eq!(flags(text), ["fpu", "sse2"].map(str::to_owned).into());
        assert_eq!(flags("Features\t: fp asimd\n"), ["asimd", "fp"].map(str::to_owned).into());
    }

    #[test]
    fn this_machine_has_some() {
        let (flags, _) = read().unwrap();
        assert!(flags.len() > 3, "{flags:?}");
    }
}
