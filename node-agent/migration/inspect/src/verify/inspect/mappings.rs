//! Records the memory mappings of a process (proc_pid_smaps(5)). The kernel splits and merges
//! mappings freely, so adjacent ones that an application can't distinguish count as one.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, PoisonError};
use std::{fmt, io};

use dray_process::maps::MapsLine;
use dray_process::ranges::{PAGE_BYTES, Span};
use dray_process::vmas::{self, VM_FLAG_NAMES};
use rustix::fs::Stat;

use crate::proc::ProcDir;
use crate::verify::Row;
use crate::verify::container::{Container, Process, Side};
use crate::verify::property::Property;
use crate::verify::snapshot::{FactSubject, Snapshot};

/// The `VmFlags` that an application sets through mmap(2), mlock(2) and madvise(2) and relies on.
/// The others are kernel bookkeeping or belong to dirty page tracking.
const COMPARED_FLAGS: &str = "rd wr ex ms gd lo sr rr dc ht wf dd hg nh mg";
const GROWS_DOWN: u64 = 1 << 8;
/// `VM_DONTEXPAND` (`de`). Among mappings without a file, only kernel-created ones such as the vDSO
/// have this flag.
const DONT_EXPAND: u64 = 1 << 18;

/// A cache of the names of memory-mapped files, keyed by [`vmas::Vma::path`]. The processes of a
/// container mostly map the same files.
#[derive(Default)]
pub(super) struct FileNameCache(Mutex<BTreeMap<u64, (Arc<str>, Stat)>>);

#[derive(Debug, Clone, PartialEq, Eq)]
struct Mapping {
    start: u64,
    end: u64,
    flags: u64,
    /// The mapped file's name and the offset into the file.
    file: Option<(Arc<str>, u64)>,
    /// Whether the kernel created the mapping, as it does for the vDSO.
    is_kernel_owned: bool,
}

/// Records a process's memory mappings, and the inode numbers of the mapped files.
pub(super) fn record(
    container: &Container,
    process: Process,
    shared_cache: &FileNameCache,
    into: &mut Snapshot,
) -> io::Result<()> {
    let dir = ProcDir::of(process.pid)?;
    // `vmas::list` is faster than `smaps`, and gives a file the same key in all processes, so they
    // can share one cache of file names. The fallback, `smaps`, keys a file by the mapping's
    // address, which is valid only in this process and so needs a private cache.
    let private_cache = FileNameCache::default();
    let (listed, cache) = match vmas::list(process.pid) {
        Ok(listed) => (listed, shared_cache),
        Err(_no_shortcut) => (parse(&dir.read("smaps")?), &private_cache),
    };
    let named_mappings = cache.name_mappings(&listed, &dir)?;

    for inode in cache.compared_inodes(&listed, container) {
        into.record(
            Row::Inodes,
            FactSubject::Process(process.id),
            Property::MappedInode(&inode.to_string()),
            "mapped",
        );
    }

    // A mapping is identified by its end address, because a stack's start moves as it grows.
    for mapping in normalize(container.side, named_mappings) {
        into.record(
            Row::Mappings,
            FactSubject::Process(process.id),
            Property::Mapping(&format!("{:x}", mapping.end)),
            &mapping,
        );
    }

    Ok(())
}

impl FileNameCache {
    fn name_mappings(&self, listed: &[vmas::Vma], dir: &ProcDir) -> io::Result<Vec<Mapping>> {
        let mut names = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let compared = bits(COMPARED_FLAGS);

        let mut mappings = Vec::with_capacity(listed.len());
        for &vmas::Vma { start, end, flags, offset_pages, path, .. } in listed {
            if path != 0 && !names.contains_key(&path) {
                let (name, stat) =
                    dir.describe_mapped_file(&format!("map_files/{start:x}-{end:x}"))?;
                names.insert(path, (base_name(&name).into(), stat));
            }

            let offset = offset_pages.wrapping_mul(PAGE_BYTES);
            let file = names.get(&path).map(|(name, _)| (name.clone(), offset));
            let is_kernel_owned = path == 0 && flags & DONT_EXPAND != 0;
            mappings.push(Mapping { start, end, flags: flags & compared, file, is_kernel_owned });
        }
        Ok(mappings)
    }

    /// Lists the compared inode numbers among mappings that have been named.
    fn compared_inodes(&self, listed: &[vmas::Vma], container: &Container) -> BTreeSet<u64> {
        let names = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let files = listed.iter().filter_map(|vma| names.get(&vma.path));
        files.filter_map(|(name, stat)| container.compared_inode(name, stat)).collect()
    }
}

/// Returns a file's name without its directory, which may be mounted at several paths. A memfd
/// counts as a deleted file, because CRIU restores shared anonymous memory as a memfd. A packet
/// ring's socket gets a new inode number.
fn base_name(path: &str) -> &str {
    if path.starts_with("/memfd:") {
        ProcDir::DELETED
    } else if path.starts_with("socket:[") {
        "socket"
    } else {
        path.rsplit('/').next().unwrap_or(path)
    }
}

/// Parses `smaps`, where each mapping starts with a line like
/// `55d0-55d2 r-xp 00002000 00:2f 417 /bin/sh` and ends with its flags.
fn parse(smaps: &str) -> Vec<vmas::Vma> {
    let flags = smaps.lines().filter_map(|line| line.strip_prefix("VmFlags:")).map(bits);
    let lines = smaps.lines().filter_map(MapsLine::parse);
    let all = lines.zip(flags).map(|(line, flags)| vma_of(&line, flags));

    // Skip `[vsyscall]`, which is at a kernel address.
    all.filter(|mapping| mapping.start.cast_signed() >= 0).collect()
}

fn vma_of(line: &MapsLine<'_>, flags: u64) -> vmas::Vma {
    let Span { start, end } = line.span;
    let path = if line.has_file() { end } else { 0 };
    vmas::Vma {
        start,
        end,
        flags,
        offset_pages: line.offset / PAGE_BYTES,
        path,
        file: 0,
        generation: None,
    }
}

fn bits(flags: &str) -> u64 {
    let positions = flags
        .split_ascii_whitespace()
        .filter_map(|flag| VM_FLAG_NAMES.iter().position(|known| *known == flag));
    positions.fold(0, |bits, position| bits | 1 << position)
}

/// Prepares memory mappings for comparison: merges adjacent ones and, on the migration's source,
/// drops kernel-created ones, which may differ on the target. The target keeps them, because a
/// mapping that was ordinary memory on the source may be kernel-created there: a task's original
/// vDSO becomes ordinary memory on other kernels, and CRIU turns it back into the real vDSO when
/// the task returns.
fn normalize(side: Side, mut all: Vec<Mapping>) -> Vec<Mapping> {
    all.retain(|mapping| side == Side::Target || !mapping.is_kernel_owned);
    all.dedup_by(|next, last| {
        let can_merge = last.can_merge_with(next);
        if can_merge {
            last.end = next.end;
        }
        can_merge
    });
    all
}

impl Mapping {
    fn can_merge_with(&self, next: &Self) -> bool {
        let file_at_end = || {
            self.file
                .clone()
                .map(|(name, offset)| (name, offset.wrapping_add(self.end - self.start)))
        };
        (self.end, self.flags, self.is_kernel_owned)
            == (next.start, next.flags, next.is_kernel_owned)
            && file_at_end() == next.file
    }
}

impl fmt::Display for Mapping {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Omit the size of a stack, which grows when CRIU uses it.
        match self.flags & GROWS_DOWN {
            0 => write!(f, "{}K", (self.end - self.start) >> 10)?,
            _ => f.write_str("a stack")?,
        }

        let set = VM_FLAG_NAMES
            .iter()
            .enumerate()
            .filter(|(position, _)| self.flags >> position & 1 == 1);
        for (_, flag) in set {
            f.write_str(" ").and(f.write_str(flag))?;
        }

        if let Some((name, offset)) = &self.file {
            write!(f, " {name}+{offset:x}")?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::io::Read;
    use std::process::{Command, Stdio};

    use super::*;

    #[test]
    fn merges_indistinguishable_neighbors() {
        let parts = [
            ("rd", Some(0)),
            ("rd", Some(0x1000)),
            ("rd", Some(0x1000)),
            ("rd", None),
            ("rd", None),
            ("rd wf", None),
        ];

        let all = (0..).step_by(0x1000).zip(parts).map(|(start, (flags, offset))| Mapping {
            start,
            end: start + 0x1000,
            flags: bits(flags),
            file: offset.map(|offset| ("a".into(), offset)),
            is_kernel_owned: false,
        });
        let rendered: Vec<_> =
            normalize(Side::Source, all.collect()).iter().map(Mapping::to_string).collect();
        assert_eq!(rendered, ["8K rd a+0", "4K rd a+1000", "8K rd", "4K rd wf"]);
    }

    #[test]
    fn socket_is_named_without_its_inode() {
        assert_eq!(["socket:[7]", "/lib/socket:[7]"].map(base_name), ["socket", "socket:[7]"]);
    }

    #[test]
    fn old_vdso_matches_real_vdso_on_target() {
        let render = |side, vdso_is_real| {
            let all = [(0, "rd ex", vdso_is_real), (0x2000, "rd wr", false)];
            let all = all.map(|(start, flags, is_kernel_owned)| Mapping {
                start,
                end: start + 0x2000,
                flags: bits(flags),
                file: None,
                is_kernel_owned,
            });
            normalize(side, all.into()).iter().map(Mapping::to_string).collect::<Vec<_>>()
        };
        assert_eq!(render(Side::Source, false), render(Side::Target, true));

        assert_eq!(render(Side::Source, true), ["8K rd wr"]);
    }

    /// One node in a migration may use the BPF iterator while the other falls back to `smaps`.
    #[test]
    fn bpf_iterator_matches_smaps() {
        let mut shell = Command::new("sh");
        let mut shell = shell
            .args(["-c", "echo; read x"])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        shell.stdout.as_mut().unwrap().read_exact(&mut [0]).unwrap();

        let dir = ProcDir::of(shell.id().cast_signed()).unwrap();
        let both =
            [vmas::list(shell.id().cast_signed()).unwrap(), parse(&dir.read("smaps").unwrap())];
        let [quick, slow] =
            both.map(|listed| FileNameCache::default().name_mappings(&listed, &dir).unwrap());
        let code = format!("rd ex {}+", base_name(&dir.describe_mapped_file("exe").unwrap().0));
        shell.wait().unwrap();
        assert_eq!(quick, slow);

        assert!(quick.iter().any(|mapping| mapping.to_string().contains(&code)), "{quick:?}");
    }
}
