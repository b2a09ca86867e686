//! Finds a `syscall` instruction in another process's memory.

use std::fs::File;
use std::io::{BufRead, BufReader};
use std::ops::Range;
use std::os::unix::fs::FileExt;

use super::{InjectError, trace_error};
use crate::maps::MapsLine;

/// Encoding of the x86-64 `syscall` instruction.
pub(super) const SYSCALL: [u8; 2] = [0x0f, 0x05];

/// A range of executable memory.
#[derive(Debug, PartialEq, Eq)]
enum CodeRange {
    /// The vDSO, which the kernel maps into nearly every process.
    Vdso(Range<u64>),
    /// Executable memory mapped by the process itself.
    Own(Range<u64>),
}

/// Returns the address of a `syscall` instruction in the process. Searches the vDSO first, then the
/// other executable mappings.
pub(super) fn find_instruction(pid: i32, memory: &File) -> Result<u64, InjectError> {
    let failed = |cause| trace_error(pid, "read the memory mappings", cause);
    let maps = BufReader::new(File::open(format!("/proc/{pid}/maps")).map_err(failed)?);
    let mut other_code = Vec::new();
    let mut has_mappings = false;
    for line in maps.split(b'\n') {
        has_mappings = true;
        match parse_code_range(&line.map_err(failed)?) {
            Some(CodeRange::Vdso(range)) => {
                if let Some(found) = search_for_syscall(memory, &range) {
                    return Ok(found);
                }
            }
            Some(CodeRange::Own(range)) => other_code.push(range),
            None => {}
        }
    }

    // A process that has exited has no mappings.
    if !has_mappings {
        return Err(InjectError::Exited { pid });
    }

    other_code
        .iter()
        .find_map(|range| search_for_syscall(memory, range))
        .ok_or(InjectError::NoInstruction { pid })
}

/// Parses a line of `/proc/PID/maps` and returns its range if it is executable (proc_pid_maps(5)).
/// Kernel mappings have bracketed names. A file name starts with a slash but can end in anything.
fn parse_code_range(line: &[u8]) -> Option<CodeRange> {
    let line = String::from_utf8_lossy(line);
    let MapsLine { span, name, .. } =
        MapsLine::parse(&line).filter(|line| line.permissions.contains('x'))?;
    match name {
        "[vdso]" => Some(CodeRange::Vdso(span.start..span.end)),
        _ if name.starts_with('[') => None,
        _ => Some(CodeRange::Own(span.start..span.end)),
    }
}

fn search_for_syscall(memory: &File, range: &Range<u64>) -> Option<u64> {
    /// Bounds the buffer, because the task chooses its mappings' sizes. Far larger than the vDSO.
    const SEARCH_BYTES_MAX: u64 = 1 << 20;
    let mut code = vec![0; usize::try_from((range.end - range.start).min(SEARCH_BYTES_MAX)).ok()?];
    memory.read_exact_at(&mut code, range.start).ok()?;
    let at = code.windows(SYSCALL.len()).position(|bytes| bytes == SYSCALL)?;
    Some(range.start + u64::try_from(at).ok()?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    fn check(line: &str, found: Option<CodeRange>) {
        assert_eq!(parse_code_range(line.as_bytes()), found, "{line}");
    }

    #[test]
    fn file_named_vdso_is_not_the_vdso() {
        check(
            "1000-3000 r-xp 00000000 00:00 0                  [vdso]",
            Some(CodeRange::Vdso(0x1000..0x3000)),
        );

        for name in ["/tmp/[vdso]", "/tmp/x [vdso]", "/usr/lib/libc.so.6", ""] {
            let line = format!("1000-3000 r-xp 00000000 fe:00 39                  {name}");
            check(&line, Some(CodeRange::Own(0x1000..0x3000)));
        }

        check("1000-3000 r--p 00000000 00:00 0                  [vvar]", None);
        check("1000-3000 --xp 00000000 00:00 0                  [vsyscall]", None);
        check("1000-3000 r--p 00000000 fe:00 39                  /usr/lib/libc.so.6", None);

        check("", None);
    }
}
