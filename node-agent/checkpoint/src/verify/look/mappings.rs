//! The mappings of a process (proc_pid_smaps(5)). The kernel splits and joins them as it likes, so neighbours that a program
//! can't tell apart count as one.

use std::io;

use crate::verify::Row;
use crate::verify::container::{ProcDir, Process};
use crate::verify::snapshot::{Snapshot, Subject};
use crate::vmas;

/// The flags that a program sets and relies on, by mmap(2), mlock(2), madvise(2) and mseal(2). The others are the kernel's
/// books, or belong to the tracking of pages.
const FLAGS: [&str; 12] = ["gd", "lo", "sr", "rr", "dc", "ht", "wf", "dd", "hg", "nh", "mg", "sl"];
/// The bit of `gd`, by its place in [`FLAGS`].
const GROWS_DOWN: u16 = 1;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Mapping<'a> {
    start: u64,
    end: u64,
    access: &'a str,
    /// Empty for anonymous memory.
    file: &'a str,
    offset: u64,
    flags: u16,
}

pub(super) fn note(process: Process, dir: &ProcDir, into: &mut Snapshot) -> io::Result<()> {
    let smaps = vmas::smaps(process.pid).or_else(|_no_shortcut| dir.read("smaps"))?;
    for mapping in joined(&smaps) {
        into.note(
            Row::Mappings,
            Subject::Process(process.id),
            format_args!("below {:x}", mapping.end),
            mapping,
        );
    }
    Ok(())
}

fn joined(smaps: &str) -> Vec<Mapping<'_>> {
    let mut all: Vec<Mapping<'_>> = Vec::new();
    let mut begun = None;
    for line in smaps.lines() {
        let Some(flags) = line.strip_prefix("VmFlags:") else {
            begun = begun.or_else(|| Mapping::parse(line));
            continue;
        };
        let Some(next) = begun.take().map(|next| Mapping { flags: bits(flags), ..next }) else { continue };
        match all.last_mut().filter(|last| last.goes_on_with(&next)) {
            Some(last) => last.end = next.end,
            None => all.push(next),
        }
    }
    all
}

fn bits(flags: &str) -> u16 {
    let places =
        flags.split_ascii_whitespace().filter_map(|flag| FLAGS.iter().position(|known| *known == flag));
    places.fold(0, |bits, place| bits | 1 << place)
}

impl<'a> Mapping<'a> {
    /// Parses `55d0-55d2 r-xp 00002000 00:2f 417 /bin/sh`. The kernel's own mappings, such as the vDSO, are left out.
    fn parse(line: &'a str) -> Option<Self> {
        let hex = |digits| u64::from_str_radix(digits, 16).ok();
        let mut fields = line.splitn(6, ' ');
        let (start, end) = fields.next()?.split_once('-')?;
        let (access, offset) = (fields.next()?, hex(fields.next()?)?);
        let file = match fields.nth(2).unwrap_or_default().trim_start() {
            name if name.starts_with("[v") || name == "[uprobes]" => return None,
            name if name.ends_with(" (deleted)") || name.starts_with("[anon_shmem:") => "a nameless file",
            label if label.starts_with('[') => "",
            path => path,
        };
        Some(Self { start: hex(start)?, end: hex(end)?, access, file, offset, flags: 0 })
    }

    fn goes_on_with(&self, next: &Self) -> bool {
        (self.end, self.access, self.flags, self.file) == (next.start, next.access, next.flags, next.file)
            && (self.file.is_empty() || self.offset.wrapping_add(self.end - self.start) == next.offset)
    }
}

impl std::fmt::Display for Mapping<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(self.access)?;
        let mut set = FLAGS.iter().enumerate().filter(|(place, _)| self.flags >> place & 1 == 1);
        set.try_for_each(|(_, flag)| write!(f, " {flag}"))?;
        // A stack grows when CRIU uses it.
        if self.flags & GROWS_DOWN == 0 {
            write!(f, " from {:x}", self.start)?;
        }
        if self.file.is_empty() { Ok(()) } else { write!(f, " of {}+{:x}", self.file, self.offset) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn neighbours_are_joined_unless_a_program_can_tell_them_apart() {
        let smaps = "1000-2000 r--p 00000000 00:2f 7    /a b\nSize: 4 kB\nVmFlags: rd mr \n\
            2000-3000 r--p 00001000 00:2f 7    /a b\nVmFlags: rd mr ac \n\
            3000-4000 r--p 00001000 00:2f 7    /a b\nVmFlags: rd mr \n\
            4000-5000 rw-p 00000000 00:00 0    [heap]\nVmFlags: rd wr uw \n\
            5000-6000 rw-p 00000000 00:00 0 \nVmFlags: rd wr \n\
            6000-7000 rw-p 00000000 00:00 0 \nVmFlags: rd wr wf \n\
            7000-8000 r-xp 00000000 00:00 0    [vdso]\nVmFlags: rd ex \n";
        let said: Vec<_> = joined(smaps).iter().map(|one| format!("{one} to {:x}", one.end)).collect();
        let wanted = [
            "r--p from 1000 of /a b+0 to 3000",
            "r--p from 3000 of /a b+1000 to 4000",
            "rw-p from 4000 to 6000",
            "rw-p wf from 6000 to 7000",
        ];
        assert_eq!(said, wanted);
    }
}
