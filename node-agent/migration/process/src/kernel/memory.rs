//! Reads kernel memory through BPF. A bad address causes an error, never a crash.

use std::io;
use std::sync::OnceLock;

use dray_bpf::btf::{Depth, Layouts, read_layouts};
use dray_bpf::kernel::KernelPrograms;

pub(super) const POINTER_BYTES: u64 = 8;

/// The structs whose members an [`Address`] can find. The shim of each restored container keeps
/// their layouts, so there are fewer than of `KernelStruct`, and without nested members.
const STRUCTS: &str = "\
    bpf_array bpf_iter_seq_task_common eventfd_ctx fdtable file files_struct inode kioctx \
    kioctx_table mm_context_t mm_struct percpu_ref percpu_ref_data pt_regs restart_block \
    scm_fp_list sem_undo sem_undo_list sighand_struct signal_struct sigpending sk_buff \
    sk_buff_head sock sock_common sock_reuseport socket sysv_sem task_io_accounting task_struct \
    tcp_sock thread_struct unix_skb_parms vdso_image";

/// An address in the kernel.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Address(pub(super) u64);

/// Reads kernel memory.
///
/// # Errors
/// Fails if the BPF programs can't be loaded, or a part of the range isn't mapped.
pub fn read_kernel(address: u64, length: usize) -> io::Result<Vec<u8>> {
    let mut bytes = vec![0; length];
    programs()?.read(address, &mut bytes)?;
    Ok(bytes)
}

impl Address {
    pub(super) fn is_null(self) -> bool {
        self.0 == 0
    }

    pub(super) fn plus(self, bytes: u64) -> Self {
        Self(self.0.wrapping_add(bytes))
    }

    /// Returns the address of a member of the struct at this address.
    pub(super) fn member(self, structure: &str, member: &str) -> io::Result<Self> {
        Ok(self.plus(offset(structure, member)?))
    }

    /// Reads a member that is a pointer.
    pub(super) fn follow(self, structure: &str, member: &str) -> io::Result<Self> {
        self.member(structure, member)?.read_pointer()
    }

    pub(super) fn read_pointer(self) -> io::Result<Self> {
        self.read_u64().map(Self)
    }

    pub(super) fn read_u64(self) -> io::Result<u64> {
        self.read().map(u64::from_ne_bytes)
    }

    pub(super) fn read_u32(self) -> io::Result<u32> {
        self.read().map(u32::from_ne_bytes)
    }

    pub(super) fn read<const N: usize>(self) -> io::Result<[u8; N]> {
        let mut bytes = [0; N];
        programs()?.read(self.0, &mut bytes)?;
        Ok(bytes)
    }

    /// Sums the per-CPU counter at this address.
    pub(super) fn sum_per_cpu(self) -> io::Result<u64> {
        static OFFSETS: OnceLock<Vec<u64>> = OnceLock::new();

        let mut sum = 0_u64;
        for offset in cached(&OFFSETS, per_cpu_offsets)? {
            sum = sum.wrapping_add(self.plus(*offset).read_u64()?);
        }

        Ok(sum)
    }
}

/// Returns the BPF programs. The first call does all that is slow, so that none of it is left for a
/// freeze.
pub(crate) fn programs() -> io::Result<&'static KernelPrograms> {
    let programs = KernelPrograms::get()?;
    layouts()?;
    Ok(programs)
}

/// Computes a value once. A failure isn't kept, because it may be temporary.
pub(super) fn cached<T>(cell: &OnceLock<T>, compute: fn() -> io::Result<T>) -> io::Result<&T> {
    if let Some(value) = cell.get() {
        return Ok(value);
    }

    let value = compute()?;
    Ok(cell.get_or_init(|| value))
}

/// Returns the offset in bytes of a member of one of the [`STRUCTS`].
pub(super) fn offset(structure: &str, member: &str) -> io::Result<u64> {
    match layouts()?.get(structure).and_then(|layout| layout.members.get(member)) {
        Some(member) => Ok(member.offset_bits as u64 / 8),
        None => {
            Err(io::Error::other(format!("unsupported kernel: its BTF lacks {structure}.{member}")))
        }
    }
}

fn layouts() -> io::Result<&'static Layouts> {
    static LAYOUTS: OnceLock<Layouts> = OnceLock::new();
    cached(&LAYOUTS, load_layouts)
}

fn load_layouts() -> io::Result<Layouts> {
    let names: Vec<_> = STRUCTS.split_ascii_whitespace().collect();
    let layouts = read_layouts(&names, Depth::Direct)?;

    // Without this member, an iterator would list the threads of all processes.
    let iterator = layouts.get("bpf_iter_seq_task_common");
    if !iterator.is_some_and(|iterator| iterator.members.contains_key("pid")) {
        return Err(io::Error::other("unsupported kernel: migration needs Linux 6.1 or newer"));
    }

    Ok(layouts)
}

/// Returns what each CPU adds to a per-CPU pointer. Few kernels list `__per_cpu_offset` among their
/// symbols, so this compares the per-CPU pointer of a BPF map with the addresses of its values.
fn per_cpu_offsets() -> io::Result<Vec<u64>> {
    let mut offsets = Vec::new();
    while let Some(value) = programs()?.locate_per_cpu(offsets.len())? {
        let pointer = Address(value.array).follow("bpf_array", "pptrs")?;
        offsets.push(value.address.wrapping_sub(pointer.0));
    }

    Ok(offsets)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kernel_has_every_listed_struct() {
        for name in STRUCTS.split_ascii_whitespace() {
            assert!(layouts().unwrap().contains_key(name), "{name}");
        }
    }
}
