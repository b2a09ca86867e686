//! Validates the vDSO of each process (vdso(7)), which an application can overwrite like any other
//! memory.
//!
//! If the dumped vDSO differs from this kernel's, CRIU writes a jump instruction at the address of
//! each of its symbols. A forged symbol could point into CRIU's restorer code, which runs in the
//! process with all capabilities and no seccomp filter.
//!
//! Only those entry points work afterwards, so no thread may be in the middle of such a vDSO.

use std::collections::BTreeSet;
use std::fs::File;
use std::ops::Range;
use std::os::unix::fs::FileExt;

use dray_criu::messages::{Memory, PageRun, PagemapHead, mapping_status};
use dray_criu::wire::MalformedMessage;
use dray_fixups::vdso::HandlerReturns;
use dray_process::ranges::PAGE_BYTES;

use super::images::ImageDir;
use super::processes::DumpedProcess;
use super::{ImageValidationError, require};

/// The flag of a [`PageRun`] whose pages are in the `pages` image.
const IS_PRESENT: u32 = 4;

/// Bounds what is read of an untrusted image. The vDSO of x86-64 has two pages.
const VDSO_BYTES_MAX: u64 = 64 << 10;
const JUMP_BYTES: usize = 16;

/// Validates a process's vDSO, and that none of its threads or signal handlers would resume in code
/// that the restore doesn't preserve.
pub(super) fn check(
    images: &ImageDir<'_>,
    process: &DumpedProcess,
    handler_returns: &HandlerReturns,
) -> Result<(), ImageValidationError> {
    let pid = process.pid;
    let return_addresses = handler_returns.get(&pid);

    // Start with every address at which the process may resume, and cross off those in mappings
    // that the restore preserves.
    let mut lost_addresses: BTreeSet<u64> =
        process.threads.iter().map(|thread| thread.instruction_pointer).collect();
    lost_addresses.extend(return_addresses.into_iter().flatten());

    for mapping in images.read(&format!("mm-{pid}"))?.first::<Memory>()?.mappings() {
        let mapping = mapping?;
        let start = mapping.start()?;
        let end = mapping.end()?;
        let in_mapping: Vec<u64> = lost_addresses.range(start..end.max(start)).copied().collect();

        if mapping.status()? & mapping_status::VDSO != 0 {
            let vdso = read_dumped_memory(images, pid, start, end.wrapping_sub(start))?;
            require!(vdso.as_deref().is_some_and(is_harmless), "process {pid} has a modified vDSO");

            // An address in the vDSO is preserved only if this kernel has the identical vDSO.
            if in_mapping.is_empty() || !vdso.as_deref().is_some_and(is_host_vdso) {
                continue;
            }
        }

        for address in in_mapping {
            lost_addresses.remove(&address);
        }
    }

    // Each remaining address is either in a vDSO that differs from this kernel's, or outside of all
    // mappings. The latter is in the vDSO of an earlier restore, which CRIU omits from the images.
    // Signal handlers are checked first only because they need different advice.
    require!(
        return_addresses.is_none_or(|addresses| addresses.is_disjoint(&lost_addresses)),
        "a signal handler of process {pid} may return into a vDSO that this kernel lacks: try \
         again later or on a node with the same kernel, or restart the task"
    );
    require!(
        lost_addresses.is_empty(),
        "process {pid} was frozen inside a vDSO that this kernel lacks: try again, after SIGCONT \
         if it is stopped"
    );
    Ok(())
}

/// Reads a range of a dumped process's memory, if the CRIU images contain all of it. Pages that are
/// adjacent in memory are also contiguous in CRIU's pages file.
fn read_dumped_memory(
    images: &ImageDir<'_>,
    pid: u32,
    start: u64,
    bytes: u64,
) -> Result<Option<Vec<u8>>, ImageValidationError> {
    let pagemap = images.read(&format!("pagemap-{pid}"))?;
    let end = start.saturating_add(bytes);
    // The pages file holds all present pages back to back. Add up those below the range, which give
    // its offset in the file, and those inside it. The pagemap's first entry is its header.
    let mut file_offset = 0_u64;
    let mut present_bytes = 0_u64;
    for run in present_runs(pagemap.entries().skip(1))? {
        file_offset += run.end.min(start).saturating_sub(run.start);
        present_bytes += run.end.min(end).saturating_sub(run.start.max(start));
    }

    if present_bytes != bytes || bytes > VDSO_BYTES_MAX {
        return Ok(None);
    }

    let mut memory = vec![0; usize::try_from(bytes).map_err(|_| MalformedMessage::Corrupt)?];
    let pages_id = pagemap.first::<PagemapHead>()?.pages_id()?;
    images.read_at(&format!("pages-{pages_id}"), file_offset, &mut memory)?;

    Ok(Some(memory))
}

/// Returns the address ranges of a pagemap whose pages are in the pages file, in the file's order.
///
/// Refuses what CRIU might read differently, because it could then restore other bytes than those
/// that were validated.
fn present_runs<'a>(
    runs: impl Iterator<Item = Result<PageRun<'a>, MalformedMessage>>,
) -> Result<Vec<Range<u64>>, ImageValidationError> {
    let mut present = Vec::new();
    let mut previous_end = 0;

    for run in runs {
        let run = run?;
        // A checkpoint that CRIU 4.1 or older has written has only the legacy count.
        let count = run.count()?.unwrap_or(run.legacy_count()?);

        let start = run.start()?;
        let end = count.checked_mul(PAGE_BYTES).and_then(|bytes| start.checked_add(bytes));
        let end = end.ok_or(MalformedMessage::Corrupt)?;
        require!(start >= previous_end, "a pagemap's entries overlap or are out of order");
        previous_end = end;

        // CRIU takes a run without flags to be present (`init_compat_pagemap_entry`).
        if run.flags()?.is_none_or(|flags| flags & IS_PRESENT != 0) {
            present.push(start..end);
        }
    }

    Ok(present)
}

/// Returns whether CRIU can patch this dumped vDSO without writing outside of it.
fn is_harmless(vdso: &[u8]) -> bool {
    symbols_in_bounds(vdso) == Some(true) || is_host_vdso(vdso)
}

/// Returns whether all function symbols point inside the vDSO, or `None` if it is malformed.
/// Offsets are from elf(5).
///
/// CRIU looks up symbols through a hash table, which can point anywhere after the first symbol, so
/// all those bytes are checked as symbols.
fn symbols_in_bounds(vdso: &[u8]) -> Option<bool> {
    const STRINGS: usize = 5;
    const SYMBOLS: usize = 6;

    // The offsets and sizes are those of `Elf64_Ehdr`, `Elf64_Phdr`, `Elf64_Dyn` and `Elf64_Sym`
    // (elf(5)).
    let header = vdso.get(..64).filter(|header| header.starts_with(b"\x7fELF\x02"))?;
    let segments_offset = number(&header[32..40]);
    let segment_count = number(&header[56..58]);
    let segments = vdso.get(segments_offset..)?.as_chunks::<56>().0.iter().take(segment_count);

    let segment = |kind: u32| only(segments.clone().filter(|one| one[..4] == kind.to_le_bytes()));
    let load_address = number(&segment(libc::PT_LOAD)?[16..24]);
    let dynamic = vdso.get(number(&segment(libc::PT_DYNAMIC)?[8..16])..)?;
    let strings = vdso.get(table_offset(dynamic, STRINGS)?..)?;
    let symbols = vdso.get(table_offset(dynamic, SYMBOLS)?..)?;

    let mut used =
        symbols.as_chunks::<24>().0.iter().filter(|symbol| is_used_symbol(*symbol, strings));
    Some(load_address == 0 && used.all(|symbol| number(&symbol[8..16]) <= vdso.len() - JUMP_BYTES))
}

/// Returns the value of the only entry with this tag in an ELF dynamic section.
fn table_offset(dynamic: &[u8], tag: usize) -> Option<usize> {
    let entries = dynamic.as_chunks::<16>().0.iter().take_while(|entry| number(&entry[..8]) != 0);
    let entry = only(entries.filter(|entry| number(&entry[..8]) == tag))?;
    Some(number(&entry[8..]))
}

fn is_used_symbol(symbol: &[u8], strings: &[u8]) -> bool {
    let name = strings.get(number(&symbol[..4])..).unwrap_or_default();
    let is_function_or_global = symbol[4] & 0xf == 2 || symbol[4] >> 4 == 1;
    is_function_or_global && (name.starts_with(b"__vdso_") || name.starts_with(b"__kernel_"))
}

/// Returns whether `vdso` is identical to this kernel's. Such a vDSO is accepted even if it fails
/// the symbol check, because its code may look like an out-of-bounds symbol by chance.
fn is_host_vdso(vdso: &[u8]) -> bool {
    read_host_vdso(vdso.len()).is_some_and(|ours| ours == vdso)
}

fn read_host_vdso(bytes: usize) -> Option<Vec<u8>> {
    let start =
        *procfs::process::Process::myself().ok()?.auxv().ok()?.get(&libc::AT_SYSINFO_EHDR)?;
    let mut vdso = vec![0; bytes];
    File::open("/proc/self/mem").ok()?.read_exact_at(&mut vdso, start).ok().map(|()| vdso)
}

fn number(little_endian: &[u8]) -> usize {
    little_endian.iter().rev().fold(0, |number, byte| number << 8 | usize::from(*byte))
}

fn only<T>(mut all: impl Iterator<Item = T>) -> Option<T> {
    let first = all.next()?;
    if all.next().is_none() { Some(first) } else { None }
}

#[cfg(test)]
mod tests {
    use dray_criu::wire::{Message, RawMessage};

    use super::*;

    /// A run's first page, legacy count, flags and count.
    type Run = (u64, u64, Option<u32>, Option<u64>);

    /// Returns the first and the last page, exclusive, of each present run, or `None` if refused.
    fn present_pages(runs: &[Run]) -> Option<Vec<(u64, u64)>> {
        let encode = |&(first, legacy_count, flags, count): &Run| {
            let mut raw = RawMessage::parse(&[]).unwrap();
            raw.set(1, [first * PAGE_BYTES]);
            raw.set(2, [legacy_count]);
            raw.set(4, flags);
            raw.set(5, count);
            Ok(PageRun::from_raw(raw))
        };
        let present = present_runs(runs.iter().map(encode)).ok()?;
        Some(present.iter().map(|run| (run.start / PAGE_BYTES, run.end / PAGE_BYTES)).collect())
    }

    #[test]
    fn pagemap_is_read_as_criu_reads_it_or_refused() {
        let present = Some(IS_PRESENT);
        let without_flags = [(1, 2, None, None), (3, 1, Some(0), None), (8, 1, present, None)];
        assert_eq!(present_pages(&without_flags), Some(vec![(1, 3), (8, 9)]));
        assert_eq!(present_pages(&[(1, 0, present, Some(2))]), Some(vec![(1, 3)]));
        assert_eq!(present_pages(&[(1, 5, present, Some(1))]), Some(vec![(1, 2)]));

        for forged in [
            [(8, 1, present, None), (1, 1, present, None)],
            [(1, 2, present, None), (2, 1, present, None)],
            [(1, 0, present, Some(1)), (8, 0, present, Some(u64::MAX))],
        ] {
            assert_eq!(present_pages(&forged), None, "{forged:?}");
        }
    }

    #[test]
    fn host_vdso_passes_symbol_check() {
        let vdso = read_host_vdso(8 << 10).or_else(|| read_host_vdso(4 << 10)).unwrap();
        assert_eq!(symbols_in_bounds(&vdso), Some(true));
        assert_eq!(symbols_in_bounds(&vdso[..100]), None);
    }
}
