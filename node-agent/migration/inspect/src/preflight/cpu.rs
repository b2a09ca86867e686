//! Detects the CPU features of this node that applications may depend on.
//!
//! An application selects its instruction set once, at startup, so a migration target must support
//! every instruction that the source does. The scheduler compares the two nodes, since it knows
//! both. CRIU's own CPU check is disabled because it also rejects harmless differences, such as
//! flags that only the kernel uses.

use std::collections::BTreeSet;
use std::fs;
use std::io;

/// Returns the CPU flags and the size of the XSAVE register area in bytes (0 if unknown).
///
/// # Errors
/// Fails if `/proc/cpuinfo` can't be read.
pub fn read() -> io::Result<(BTreeSet<String>, u32)> {
    Ok((flags(&fs::read_to_string("/proc/cpuinfo")?), xsave_bytes()))
}

/// Returns the flags common to all CPUs in `/proc/cpuinfo`. Individual CPUs may differ.
fn flags(cpuinfo: &str) -> BTreeSet<String> {
    let lines = cpuinfo.lines().filter_map(|line| line.split_once(':'));
    let mut sets = lines
        .filter(|(key, _)| matches!(key.trim(), "flags" | "Features"))
        .map(|(_, words)| words.split_whitespace().map(str::to_owned).collect::<BTreeSet<_>>());
    let first = sets.next().unwrap_or_default();
    sets.fold(first, |all, set| all.intersection(&set).cloned().collect())
}

/// Returns the XSAVE area size for the registers that the kernel has enabled (Intel SDM volume 1,
/// 13.2: CPUID leaf 0xD, EBX).
fn xsave_bytes() -> u32 {
    let highest = core::arch::x86_64::__cpuid(0).eax;
    if highest < 0xd { 0 } else { core::arch::x86_64::__cpuid_count(0xd, 0).ebx }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flags_are_intersected_across_cpus() {
        let text =
            "processor\t: 0\nflags\t\t: fpu sse2 avx\n\nprocessor\t: 1\nflags\t\t: fpu sse2\n";
        assert_eq!(flags(text), ["fpu", "sse2"].map(str::to_owned).into());
        assert_eq!(flags("Features\t: fp asimd\n"), ["asimd", "fp"].map(str::to_owned).into());
    }

    #[test]
    fn reads_host_cpu_flags() {
        let (flags, _) = read().unwrap();
        assert!(flags.len() > 3, "{flags:?}");
    }
}
