//! CPU feature compatibility between the source and the target of a migration.
//!
//! A process detects CPU features once, at startup, and relies on them afterwards, so a task can
//! only migrate to a node whose CPU has them all. Only instructions and registers that user space
//! can use are compared. Flags for performance, kernel features or bug mitigations differ between
//! compatible machines.

use std::collections::BTreeSet;
use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

/// The features of a node's CPU. If there are no flags, the CPU is unknown and assumed to be
/// compatible.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CpuFeatures {
    /// CPU flags, as named in `/proc/cpuinfo`.
    pub flags: BTreeSet<String>,
    /// Size of the XSAVE area in bytes, or 0 if unknown.
    pub xsave_bytes: u32,
}

/// The most CPU features that a task is told to use, so that it can migrate to older CPUs.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum CpuBaseline {
    /// All features of the node on which the task starts.
    #[default]
    #[serde(rename = "native")]
    Native,
    /// The psABI's level 2 and AES-NI: Intel since Westmere, AMD since Bulldozer.
    #[serde(rename = "x86-64-v2")]
    V2,
    /// The psABI's level 3, AES-NI, ADX and XSAVEC: Intel since Skylake, AMD since Zen.
    #[serde(rename = "x86-64-v3")]
    V3,
}

/// The flags of [`CpuBaseline::V2`], and those that [`CpuBaseline::V3`] adds.
const BASELINE_FLAGS: [&str; 2] = [
    "fpu tsc cx8 cmov clflush mmx fxsr sse sse2 syscall lm rdtscp pni ssse3 cx16 sse4_1 sse4_2 \
     popcnt lahf_lm aes pclmulqdq",
    "avx avx2 bmi1 bmi2 f16c fma abm movbe xsave xsaveopt xsavec fsgsbase rdrand rdseed adx \
     3dnowprefetch",
];

impl CpuBaseline {
    const NAMES: [(CpuBaseline, &str); 3] = [
        (CpuBaseline::Native, "native"),
        (CpuBaseline::V2, "x86-64-v2"),
        (CpuBaseline::V3, "x86-64-v3"),
    ];
}

impl FromStr for CpuBaseline {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let found = Self::NAMES.into_iter().find(|(_, name)| *name == text);
        found.map(|(baseline, _)| baseline).ok_or("expected native, x86-64-v2 or x86-64-v3")
    }
}

impl fmt::Display for CpuBaseline {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(
            Self::NAMES.iter().find(|(baseline, _)| baseline == self).map_or("", |(_, name)| name),
        )
    }
}

/// The x86 flags for instructions or registers that user space can use, other than those in
/// `FAMILIES`. They are separated by spaces, as in `/proc/cpuinfo`.
const INSTRUCTIONS: &str = "\
    fpu tsc cx8 cmov clflush mmx fxsr sse sse2 syscall mmxext rdtscp lm 3dnowext 3dnow pni \
    pclmulqdq ssse3 fma cx16 sse4_1 sse4_2 movbe popcnt aes xsave f16c rdrand lahf_lm abm sse4a \
    misalignsse 3dnowprefetch xop fma4 tbm fsgsbase bmi1 hle bmi2 rtm mpx rdseed adx clflushopt \
    clwb sha_ni xsaveopt xsavec xgetbv1 clzero gfni vaes vpclmulqdq rdpid rdpru movdiri movdir64b \
    pku ospke waitpkg serialize cldemote enqcmd user_shstk monitorx mwaitx wbnoinvd cmpccxadd \
    uintr lwp pconfig ptwrite hreset prefetchi sm3 sm4 sha512 rao_int";
/// Name prefixes of families of x86 CPU flags whose instructions user space can use.
const FAMILIES: &[&str] = &["avx", "amx"];

impl CpuFeatures {
    /// Removes the features that a task with this baseline doesn't use.
    pub fn limit_to(&mut self, baseline: Option<CpuBaseline>) {
        let levels = match baseline.unwrap_or_default() {
            CpuBaseline::Native => return,
            CpuBaseline::V2 => &BASELINE_FLAGS[..1],
            CpuBaseline::V3 => &BASELINE_FLAGS[..],
        };
        self.flags.retain(|flag| {
            levels.iter().flat_map(|level| level.split(' ')).any(|kept| kept == flag)
        });

        if !self.has_fixed_xsave_area() {
            self.xsave_bytes = 0;
        }
    }

    /// Whether glibc's lazy binding uses XSAVE, which also writes the registers of a newer CPU,
    /// past the end of its buffer.
    fn has_fixed_xsave_area(&self) -> bool {
        self.flags.contains("xsave") && !self.flags.contains("xsavec")
    }

    /// The features that a process started on this CPU may use and that `target` lacks, sorted.
    /// Empty if the process can migrate.
    #[must_use]
    pub fn missing_on(&self, target: &CpuFeatures) -> Vec<String> {
        if self.flags.is_empty() || target.flags.is_empty() {
            return Vec::new();
        }

        let gone = self.flags.difference(&target.flags).filter(|flag| self.is_user_visible(flag));
        let mut missing: Vec<String> = gone.cloned().collect();

        // With a smaller XSAVE area, the kernel can't restore the registers.
        let differs =
            self.xsave_bytes != target.xsave_bytes && self.xsave_bytes.min(target.xsave_bytes) > 0;
        if differs && (self.xsave_bytes > target.xsave_bytes || self.has_fixed_xsave_area()) {
            missing.push(format!("{} bytes of saved registers", self.xsave_bytes));
        }

        missing
    }

    /// Whether user space can depend on a CPU flag. On architectures other than x86, every flag is
    /// an instruction set.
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
    fn baseline_limits_what_the_target_needs() {
        let old = cpu("fpu sse4_2", 576);
        for (baseline, missing) in [
            ("x86-64-v2", &["aes"][..]),
            ("x86-64-v3", &["aes", "avx2"]),
            ("native", &["aes", "avx2", "avx512f", "2432 bytes of saved registers"]),
        ] {
            let mut new = cpu("fpu sse4_2 aes avx2 avx512f", 2432);
            new.limit_to(baseline.parse().ok());
            check(&new, &old, missing);
        }
    }

    #[test]
    fn larger_xsave_area_needs_xsavec_or_level_2() {
        let mut haswell = cpu("fpu xsave", 832);
        let new = cpu("fpu xsave xsavec", 2432);
        check(&cpu("fpu xsave xsavec", 832), &new, &[]);
        haswell.limit_to(Some(CpuBaseline::V3));
        check(&haswell, &new, &["832 bytes of saved registers"]);
        haswell.limit_to(Some(CpuBaseline::V2));
        check(&haswell, &new, &[]);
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
