//! Keeps a container's software within its CPU baseline, through the switches that it reads from
//! the environment.
//!
//! Each switch only turns features off, so it is harmless on a CPU that lacks them.
//! docs/migration.md lists what is covered.

use dray_model::CpuBaseline;

/// An environment variable, and what it must contain.
struct Switch {
    name: &'static str,
    /// What separates the variable's items. `None` if it has only one.
    separator: Option<char>,
    v2: &'static str,
    v3: &'static str,
}

const SWITCHES: [Switch; 4] = [
    // "Hardware Capability Tunables" in glibc's manual. Before 2.33, the names end in `_Usable`.
    // `memmove` is chosen by a preference. Lazy binding must use either FXSAVE or XSAVEC: XSAVE
    // would overflow its buffer on a newer CPU.
    Switch {
        name: "GLIBC_TUNABLES",
        separator: Some(':'),
        v2: "glibc.cpu.hwcaps=-AVX512F,-AVX512CD,-AVX512BW,-AVX512DQ,-AVX512VL,-RTM,-FMA4,\
            -AVX512F_Usable,-AVX512DQ_Usable,-FMA4_Usable,-AVX,-AVX2,-FMA,-BMI1,-BMI2,-LZCNT,\
            -MOVBE,-XSAVE,-XSAVEC,-AVX_Usable,-AVX2_Usable,-FMA_Usable,-AVX_Fast_Unaligned_Load",
        v3: "glibc.cpu.hwcaps=-AVX512F,-AVX512CD,-AVX512BW,-AVX512DQ,-AVX512VL,-RTM,-FMA4,\
            -AVX512F_Usable,-AVX512DQ_Usable,-FMA4_Usable",
    },
    // OPENSSL_ia32cap(3): the bits to clear in CPUID leaves 1 (EDX, ECX) and 7 (EBX, ECX).
    Switch {
        name: "OPENSSL_ia32cap",
        separator: None,
        v2: "~0x7440180000000000:~0xffffffffffffffff",
        v3: "~0x80000000000:~0xfffffffffff3fed7",
    },
    // Go's package `internal/cpu`.
    Switch {
        name: "GODEBUG",
        separator: Some(','),
        v2: "cpu.all=off,cpu.aes=on,cpu.pclmulqdq=on,cpu.popcnt=on,cpu.sse3=on,cpu.ssse3=on,\
            cpu.sse41=on,cpu.sse42=on",
        v3: "cpu.all=off,cpu.aes=on,cpu.pclmulqdq=on,cpu.popcnt=on,cpu.sse3=on,cpu.ssse3=on,\
            cpu.sse41=on,cpu.sse42=on,cpu.avx=on,cpu.avx2=on,cpu.bmi1=on,cpu.bmi2=on,cpu.fma=on,\
            cpu.adx=on",
    },
    // HotSpot has no switch for BMI2, so it can't be kept within level 2.
    Switch {
        name: "JAVA_TOOL_OPTIONS",
        separator: Some(' '),
        v2: "-XX:-UseSHA -XX:UseAVX=2",
        v3: "-XX:-UseSHA -XX:UseAVX=2",
    },
];

/// Adds the switches to an environment of `NAME=value` entries, in which the last entry of a name
/// counts.
pub(super) fn add_env_switches(env: &mut Vec<String>, baseline: CpuBaseline) {
    for Switch { name, separator, v2, v3 } in SWITCHES {
        let value = match baseline {
            CpuBaseline::Native => return,
            CpuBaseline::V2 => v2,
            CpuBaseline::V3 => v3,
        };

        let own = env.iter().rev().find_map(|entry| entry.strip_prefix(name)?.strip_prefix('='));
        env.push(match own.filter(|own| !own.is_empty()).zip(separator) {
            Some((own, separator)) => format!("{name}={own}{separator}{value}"),
            None => format!("{name}={value}"),
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn switches_extend_the_containers_own_values() {
        let own = ["GODEBUG=a=1", "GODEBUG=b=1", "GODEBUGGER=c"].map(String::from).to_vec();
        let with = |baseline| {
            let mut env = own.clone();
            add_env_switches(&mut env, baseline);
            env
        };
        assert_eq!(with(CpuBaseline::Native), own);
        assert!(
            with(CpuBaseline::V2).iter().any(|entry| entry.starts_with("GODEBUG=b=1,cpu.all=off,"))
        );
    }
}
