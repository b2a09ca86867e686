//! The `VmFlags` names that `/proc/PID/smaps` uses for the flags of a mapping (proc_pid_smaps(5)).

/// The `VmFlags` names of `/proc/PID/smaps`, indexed by bit. Unnamed bits and all bits above 31 are
/// left out, because they have changed meaning between kernel versions.
pub const VM_FLAG_NAMES: [&str; 32] = [
    "rd", "wr", "ex", "sh", "mr", "mw", "me", "ms", "gd", "um", "pf", "", "uw", "lo", "io", "sr",
    "rr", "dc", "de", "lf", "ac", "nr", "ht", "sf", "ar", "wf", "dd", "sd", "mm", "hg", "nh", "mg",
];

/// The one higher bit that is named: `VM_DROPPABLE` of Linux 6.11. glibc 2.41 keeps the state of
/// `getrandom` in such a mapping, so most processes have one, and the agent too.
const DROPPABLE_BIT: usize = 40;

/// Formats flags as the value of a `VmFlags` line. Returns `None` if an unknown flag is set.
pub(super) fn names(flags: u64) -> Option<String> {
    let mut names = String::with_capacity(3 * flags.count_ones() as usize);
    for bit in (0..64_usize).filter(|bit| flags >> bit & 1 == 1) {
        let name = if bit == DROPPABLE_BIT {
            "dp"
        } else {
            VM_FLAG_NAMES.get(bit).filter(|name| !name.is_empty())?
        };
        names.extend([name, " "]);
    }
    Some(names)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn formats_known_flags_and_rejects_unknown() {
        assert_eq!(names(0b0111_0011).as_deref(), Some("rd wr mr mw me "));
        assert_eq!(names(1 << 17 | 1 << 25).as_deref(), Some("dc wf "));
        assert_eq!(names(1 << 26 | 1 << 40).as_deref(), Some("dd dp "));
        assert_eq!((names(1 << 11), names(1 << 41)), (None, None));
    }
}
