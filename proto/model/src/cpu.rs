//! CPU feature compatibility between the source and the target of a migration.
//!
//! A process detects CPU features once, at startup, and relies on them afterwards, so a task can only migrate
//! to a node whose CPU has them all. Only instructions and registers that user space can use are compared.
//! Flags for performance, kernel features or bug mitigations differ between compatible machines.

use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// The features of a node's CPU. If there are no flags, the CPU is unknown and assumed to be compatible.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CpuFeatures {
    /// CPU flags, as named in `/proc/cpuinfo`.
    pub flags: BTreeSet<String>,
    /// Size of the XSAVE area in bytes, or 0 if unknown.
    pub xsave_bytes: u32,
}

/// The x86 flags for instructions or registers that user space can use, other than those in `FAMILIES`.
/// They are separated by spaces, as in `/proc/cpuinfo`.
const INSTRUCTIONS: &str = "\
    fpu tsc cx8 cmov clflush mmx fxsr sse sse2 syscall mmxext rdtscp lm 3dnowext 3dnow pni pclmulqdq ssse3 \
    fma cx16 sse4_1 sse4_2 movbe popcnt aes xsave f16c rdrand lahf_lm abm sse4a misalignsse 3dnowprefetch \
    xop fma4 tbm fsgsbase bmi1 hle bmi2 rtm mpx rdseed adx clflushopt clwb sha_ni xsaveopt xsavec xgetbv1 \
    clzero gfni vaes vpclmulqdq rdpid rdpru movdiri movdir64b pku ospke waitpkg serialize cldemote enqcmd \
    user_shstk monitorx mwaitx wbnoinvd cmpccxadd uintr lwp pconfig ptwrite hreset prefetchi sm3 sm4 \
    sha512 rao_int";
/// Name prefixes of families of x86 CPU flags whose instructions user space can use.
const FAMILIES: &[&str] = &["avx", "amx"];

impl CpuFeatures {
    /// The features that a process started on this CPU may use and that `target` lacks, sorted. Empty if the
    /// process can migrate.
    #[must_use]
    pub fn missing_on(&self, target: &CpuFeatures) -> Vec<String> {
        if self.flags.is_empty() || target.flags.is_empty() {
            return Vec::new();
        }
        let gone = self.flags.difference(&target.flags).filter(|flag| self.is_user_visible(flag));
        let mut missing: Vec<String> = gone.cloned().collect();
        // A larger XSAVE area is harmless; with a smaller one the kernel can't restore the registers.
        if self.xsave_bytes > target.xsave_bytes && target.xsave_bytes > 0 {
            missing.push(format!("{} bytes of saved registers", self.xsave_bytes));
        }
        missing
    }

    /// Whether user space can depend on a CPU flag. On architectures other than x86, every flag is an
    /// instruction set.
    fn is_user_visible(&self, flag: &str) -> bool {
        let x86 = self.flags.contains("fpu");
        let is_listed = INSTRUCTIONS.split(' ').any(|listed| listed == flag);
        !x86 || is_listed || FAMILIES.iter().any(|family| flag.starts_with(family))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cpu(flags: &str, xsave_bytes: u32) -> CpuFeatures {
        CpuFeatures { flags: flags.split_whitespace().map(str::to_owned).collect(), xsave_bytes }
    }

    #[track_caller]
    fn check(source: &CpuFeatures, target: &CpuFeatures, missing: &[&str]) {
        assert_eq!(source.missing_on(target), missing);
    }

    #[test]
    fn target_needs_all_source_features() {
        let old = cpu("fpu sse2 avx2", 832);
        let new = cpu("fpu sse2 avx2 avx512f amx_tile", 2432);
        check(&old, &old, &[]);
        check(&old, &new, &[]);
        check(&new, &old, &["amx_tile", "avx512f", "2432 bytes of saved registers"]);
    }

    #[test]
    fn kernel_only_flags_are_ignored() {
        let with = cpu("fpu sse2 md_clear ibrs constant_tsc erms smep arat", 832);
        check(&with, &cpu("fpu sse2", 832), &[]);
    }

    #[test]
    fn unknown_cpu_is_compatible() {
        let known = cpu("fpu sse2", 832);
        check(&CpuFeatures::default(), &known, &[]);
        check(&known, &CpuFeatures::default(), &[]);
        check(&known, &cpu("fpu sse2", 0), &[]);
    }

    #[test]
    fn all_flags_count_on_non_x86() {
        check(&cpu("fp asimd sve", 0), &cpu("fp asimd", 0), &["sve"]);
    }
}
