//! Migrates the vDSO (vdso(7)). A process looks up the vDSO's functions once and keeps their
//! addresses, so those addresses must still work on the target.
//!
//! If the target runs the same kernel, it moves its vDSO to the original's address. Another
//! kernel's vDSO has its functions at other offsets. The target then moves its vDSO to an unused
//! address, and puts a *proxy* in the original's place: the old vDSO's code (its *image*) as
//! ordinary memory, in which each function jumps to the new vDSO. A later migration changes those
//! jumps, so proxies don't pile up.

use std::collections::BTreeMap;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt as _;

use dray_fixups::vdso::handler_returns;
use dray_linux::process::open_memory;
use dray_process::kernel::KernelThread;
use dray_process::ranges::Span;
use elf::ElfBytes;
use elf::endian::LittleEndian;
use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;

use crate::container::Process;
use crate::error::{Error, Result, Unsupported, require};
use crate::mappings::{self, Listing};
use crate::process::auxiliary_vector;
use crate::script::{Script, Step, call};
use crate::x86_64::{GETRANDOM_CODE, jump_target, jump_to};

/// A vDSO has two pages today. This leaves a wide margin, and bounds what is read from an untrusted
/// source.
const IMAGE_BYTES_MAX: u64 = 64 << 10;
/// Ends a search through proxies that a task has made into a cycle. Far more than the kernel
/// changes that a task is expected to live through.
const PROXIES_MAX: usize = 64;
/// Far from where the kernel puts programs, libraries and stacks.
const UNUSED_ADDRESSES: u64 = 0x6000_0000_0000;

/// What a process takes for its vDSO.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Proxy {
    address: u64,
    image: ByteBuf,
    /// Whether an earlier migration has created it.
    exists: bool,
}

/// The target's own vDSO, at an address that the task doesn't use.
#[derive(Debug)]
pub(crate) struct Replacement {
    pub(crate) spans: Vec<Span>,
    /// Addresses by name.
    functions: BTreeMap<String, u64>,
}

/// Returns this kernel's vDSO.
///
/// # Errors
/// Fails if the kernel's structs can't be read.
pub fn vdso_image() -> io::Result<Vec<u8>> {
    let pid = std::process::id().cast_signed();
    read_memory(pid, KernelThread::get(pid)?.vdso()?)
}

/// Fails if a process has patched its vDSO, as tools that fake the time do. `image` is the
/// kernel's.
pub(crate) fn ensure_unmodified(process: &Process, image: &[u8]) -> Result<()> {
    /// When CRIU replaces a vDSO, it writes a note over the new one's ELF header.
    const HEADER_BYTES: usize = size_of::<libc::Elf64_Ehdr>();

    let own = read_memory(process.pid, process.threads[0].handle.vdso()?)?;
    require(own.get(HEADER_BYTES..) == image.get(HEADER_BYTES..), Unsupported::ModifiedVdso)
}

impl Proxy {
    /// Reads what the process takes for its vDSO: the real one, or an earlier migration's proxy.
    /// Fails if a thread or a signal handler would resume inside it. `instruction_pointers` are
    /// those of all threads.
    pub(crate) fn read(
        pid: i32,
        listing: &Listing,
        mut instruction_pointers: impl Iterator<Item = u64>,
    ) -> Result<Self> {
        let leader = KernelThread::get(pid)?;
        let real = leader.vdso()?;
        // The auxiliary vector has the address at which the process has found its vDSO.
        let entries = auxiliary_vector(&leader.read()?.follow("mm", "mm_struct")?)?;
        let [_, address] = *entries
            .iter()
            .find(|[key, _]| *key == libc::AT_SYSINFO_EHDR)
            .ok_or(Unsupported::Vdso)?;

        let is_already_proxy = address != real.start;
        // The address ranges that a call passes through: any proxies, and then the real vDSO.
        let mut images = follow_proxies(pid, listing, address, &real)?;
        images.push(real);

        // The first image is the one that the process has found.
        let starts_at_address = images[0].start == address;
        let is_in_use =
            instruction_pointers.any(|pointer| images.iter().any(|image| image.contains(&pointer)));
        require(starts_at_address && !is_in_use, Unsupported::Vdso)?;
        // No running signal handler may return into the vDSO either.
        require(handler_returns(&[pid])?.is_empty(), Unsupported::Vdso)?;

        let image = read_memory(pid, images.swap_remove(0))?;
        Ok(Self { address, image: image.into(), exists: is_already_proxy })
    }

    pub(crate) fn restore(&self, replacement: &Replacement, script: &mut Script) -> Result<()> {
        let Self { address, .. } = *self;
        let bytes = self.image.len() as u64;
        require(bytes <= IMAGE_BYTES_MAX, Error::Invalid("vDSO"))?;
        mappings::validate([Span { start: address, end: address.saturating_add(bytes) }])?;

        if !self.exists {
            let kind = libc::MAP_PRIVATE | libc::MAP_ANONYMOUS | libc::MAP_FIXED_NOREPLACE;
            call!(script, mmap(address, bytes, libc::PROT_READ | libc::PROT_EXEC, kind, -1, 0))
                .returning(address);
        }
        script.push(Step::Write { address, bytes: replacement.redirect(&self.image)? });
        Ok(())
    }
}

impl Replacement {
    /// `spans` are the vDSO and its data in the blank `init`.
    pub(crate) fn new(init: i32, spans: &[Span]) -> Result<Self> {
        // CRIU turns an earlier replacement into a proxy, so each has another address.
        let address = UNUSED_ADDRESSES + (u64::from(init.unsigned_abs()) << 20);
        let first = spans.first().ok_or(Unsupported::AddressSpace)?.start;
        let moved = |old: u64| old - first + address;

        let code = moved(KernelThread::get(init)?.vdso()?.start);
        let offsets = functions(&vdso_image()?)?;
        Ok(Self {
            spans: spans
                .iter()
                .map(|span| Span { start: moved(span.start), end: moved(span.end) })
                .collect(),
            functions: offsets
                .into_iter()
                .map(|(name, offset)| (name, code + offset as u64))
                .collect(),
        })
    }

    fn redirect(&self, image: &[u8]) -> Result<Vec<u8>> {
        let by_offset: BTreeMap<_, _> =
            functions(image)?.into_iter().map(|(name, offset)| (offset, name)).collect();

        let mut patched = image.to_vec();
        let mut next_function = image.len();
        for (offset, name) in by_offset.into_iter().rev() {
            let code = match self.functions.get(&name) {
                Some(address) => jump_to(*address),
                None if name == "getrandom" => GETRANDOM_CODE.to_vec(),
                // Those for futexes and SGX read no data of the kernel.
                None => continue,
            };
            require(offset + code.len() <= next_function, Unsupported::Vdso)?;
            patched[offset..][..code.len()].copy_from_slice(&code);
            next_function = offset;
        }
        Ok(patched)
    }
}

/// Returns the address ranges of the proxies that lead to the `real` vDSO, by following the jumps
/// of `clock_gettime`. `address` is where the process believes its vDSO to be (`AT_SYSINFO_EHDR`).
/// There may be several proxies, because CRIU adds one for each new kernel.
fn follow_proxies(
    pid: i32,
    listing: &Listing,
    address: u64,
    real: &Range<u64>,
) -> Result<Vec<Range<u64>>> {
    let mut proxies = Vec::new();
    let mut next = address;
    while !real.contains(&next) {
        // A proxy is anonymous memory, and `early` includes all anonymous mappings.
        let mapping = listing
            .early
            .iter()
            .find(|mapping| (mapping.span.start..mapping.span.end).contains(&next));
        let Span { start, end } = mapping.ok_or(Unsupported::Vdso)?.span;
        require(end - start <= IMAGE_BYTES_MAX && proxies.len() < PROXIES_MAX, Unsupported::Vdso)?;

        let image = read_memory(pid, start..end)?;
        next = functions(&image)?
            .get("clock_gettime")
            .and_then(|offset| jump_target(&image[*offset..]))
            .ok_or(Unsupported::Vdso)?;
        proxies.push(start..end);
    }

    Ok(proxies)
}

/// Returns the offsets of an image's functions, by their names without `__vdso_`.
fn functions(image: &[u8]) -> Result<BTreeMap<String, usize>> {
    let tables =
        ElfBytes::<LittleEndian>::minimal_parse(image).and_then(|file| file.dynamic_symbol_table());
    let Ok(Some((symbols, names))) = tables else { return Err(Unsupported::Vdso.into()) };

    let mut offsets = BTreeMap::new();
    for symbol in symbols {
        if let Ok(name) = names.get(symbol.st_name as usize)
            && let Some(name) = name.strip_prefix("__vdso_")
        {
            let offset =
                usize::try_from(symbol.st_value).ok().filter(|offset| *offset < image.len());
            offsets.insert(name.to_owned(), offset.ok_or(Unsupported::Vdso)?);
        }
    }
    Ok(offsets)
}

fn read_memory(pid: i32, addresses: Range<u64>) -> io::Result<Vec<u8>> {
    let mut bytes = vec![0; addresses.clone().count()];
    open_memory(pid)?.read_exact_at(&mut bytes, addresses.start)?;
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_functions_that_the_target_has_are_redirected() {
        let image = vdso_image().unwrap();
        let offsets = functions(&image).unwrap();
        let replacement =
            Replacement { spans: Vec::new(), functions: [("time".to_owned(), 0x1234)].into() };

        let patched = replacement.redirect(&image).unwrap();

        assert!(patched[offsets["time"]..].starts_with(&jump_to(0x1234)));
        assert!(patched[offsets["getcpu"]..].starts_with(&image[offsets["getcpu"]..][..12]));
        assert_eq!(functions(&patched).unwrap(), offsets);
        assert!(replacement.redirect(&image[..100]).is_err());
    }
}
