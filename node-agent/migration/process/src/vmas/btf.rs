//! Parses the kernel's BTF type information (Documentation/bpf/btf.rst) to find struct member
//! offsets and function IDs.

pub(crate) mod layout;

use std::collections::BTreeMap;
use std::ffi::CStr;
use std::sync::LazyLock;

/// The kernel's structs and functions that Dray's BPF programs refer to. Only these are kept in
/// memory, because the whole BTF data takes several megabytes.
const STRUCTS: [&str; 31] = [
    "bpf_array",
    "bpf_iter_seq_task_common",
    "fdtable",
    "file",
    "files_struct",
    "inode",
    "kioctx",
    "kioctx_table",
    "mm_context_t",
    "mm_struct",
    "path",
    "percpu_ref",
    "percpu_ref_data",
    "pt_regs",
    "restart_block",
    "sem_undo",
    "sem_undo_list",
    "sighand_struct",
    "signal_struct",
    "sigpending",
    "sk_buff",
    "sk_buff_head",
    "sock",
    "sock_common",
    "socket",
    "sysv_sem",
    "task_struct",
    "tcp_sock",
    "thread_struct",
    "vdso_image",
    "vm_area_struct",
];
const FUNCTIONS: [&str; 2] = ["bpf_iter_task", "bpf_iter_task_vma"];

/// The BTF type kinds used by this module.
mod kind {
    pub(super) const POINTER: u32 = 2;
    pub(super) const ARRAY: u32 = 3;
    pub(super) const STRUCT: u32 = 4;
    pub(super) const UNION: u32 = 5;
    pub(super) const TYPEDEF: u32 = 8;
    pub(super) const RESTRICT: u32 = 11;
    pub(super) const FUNCTION: u32 = 12;
    pub(super) const TYPE_TAG: u32 = 18;
}

/// Sizes of `struct btf_type` (without trailing data) and of `struct btf_member`.
const TYPE_BYTES: usize = 12;
const MEMBER_BYTES: usize = 12;

/// The bit offsets of a struct's members, by name.
type Members = BTreeMap<Vec<u8>, usize>;

/// The layouts of some of the kernel's structs, and the IDs of some of its functions.
#[derive(Default)]
pub struct BtfTypes {
    structs: BTreeMap<&'static str, Members>,
    functions: BTreeMap<&'static str, u32>,
}

/// The sections of BTF data.
struct Sections<'a> {
    types: &'a [u8],
    strings: &'a [u8],
    /// Byte offset of each type, indexed by type ID.
    offsets: Vec<usize>,
}

impl BtfTypes {
    /// Returns the running kernel's types, which are read on first use. `None` if the kernel has no
    /// valid BTF.
    pub fn of_kernel() -> Option<&'static Self> {
        static KERNEL: LazyLock<Option<BtfTypes>> = LazyLock::new(|| {
            BtfTypes::parse(&std::fs::read("/sys/kernel/btf/vmlinux").ok()?, &STRUCTS, &FUNCTIONS)
        });
        KERNEL.as_ref()
    }

    /// Returns the BTF ID of a kernel function that is listed in [`FUNCTIONS`].
    pub fn function(&self, name: &str) -> Option<u32> {
        self.functions.get(name).copied()
    }

    /// Returns the byte offset of a member of a struct that is listed in [`STRUCTS`], in the form
    /// that a BPF instruction takes.
    pub fn offset(&self, structure: &str, member: &str) -> Option<i16> {
        i16::try_from(self.structs.get(structure)?.get(member.as_bytes())? / 8).ok()
    }

    /// Finds the named structs and functions in one pass. Of several with the same name, the first
    /// counts.
    fn parse(bytes: &[u8], structs: &[&'static str], functions: &[&'static str]) -> Option<Self> {
        let btf = Sections::parse(bytes)?;
        let mut found = Self::default();
        for (id, &at) in (0..).zip(&btf.offsets).skip(1) {
            match kind_of(word(btf.types, at + 4)?) {
                kind::STRUCT if let Some(name) = btf.name_among(at, structs) => {
                    found.structs.entry(name).or_insert(btf.members(at)?);
                }
                kind::TYPEDEF if let Some(name) = btf.name_among(at, structs) => {
                    let unnamed = *btf.offsets.get(word(btf.types, at + 8)?)?;
                    found.structs.entry(name).or_insert(btf.members(unnamed)?);
                }
                kind::FUNCTION if let Some(name) = btf.name_among(at, functions) => {
                    found.functions.entry(name).or_insert(id);
                }
                _ => {}
            }
        }

        Some(found)
    }
}

impl<'a> Sections<'a> {
    fn parse(bytes: &'a [u8]) -> Option<Self> {
        // The header holds magic, version, flags and its own length, then the offset and length of
        // the type and string sections.
        let header = word(bytes, 4)?;
        let section = |offsets: usize| {
            let start = header.checked_add(word(bytes, offsets)?)?;
            bytes.get(start..start.checked_add(word(bytes, offsets + 4)?)?)
        };
        let types = section(8)?;
        let strings = section(16)?;

        // Id 0 stands for `void`, and has no entry.
        let mut offsets = vec![usize::MAX];
        let mut next = 0;
        while next < types.len() {
            offsets.push(next);
            next += TYPE_BYTES + following_bytes(word(types, next + 4)?)?;
        }

        Some(Self { types, strings, offsets })
    }

    /// Lists the members of the type at byte offset `at`, including those of nested anonymous
    /// structs and unions.
    fn members(&self, at: usize) -> Option<Members> {
        let info = word(self.types, at + 4)?;
        let mut members = Members::new();
        let count =
            if matches!(kind_of(info), kind::STRUCT | kind::UNION) { info & 0xffff } else { 0 };
        for member in (at + TYPE_BYTES..).step_by(MEMBER_BYTES).take(count) {
            // If the struct has bit fields, the top byte holds the field's width.
            let start = word(self.types, member + 8)? & 0x00ff_ffff;
            match self.name(member)? {
                b"" => {
                    let nested = self.members(*self.offsets.get(word(self.types, member + 4)?)?)?;
                    members.extend(nested.into_iter().map(|(name, within)| (name, start + within)));
                }
                name => drop(members.insert(name.to_vec(), start)),
            }
        }

        Some(members)
    }

    fn name_among(&self, at: usize, wanted: &[&'static str]) -> Option<&'static str> {
        // Finding the end of each of the kernel's 50,000 names would take milliseconds.
        let text = self.strings.get(word(self.types, at)?..)?;
        wanted.iter().copied().find(|wanted| {
            text.get(wanted.len()) == Some(&0) && text.starts_with(wanted.as_bytes())
        })
    }

    /// Returns the name of the type or member at byte offset `at`.
    fn name(&self, at: usize) -> Option<&'a [u8]> {
        Some(
            CStr::from_bytes_until_nul(self.strings.get(word(self.types, at)?..)?).ok()?.to_bytes(),
        )
    }
}

/// Extracts a BTF type's kind from its `info` word.
fn kind_of(info: usize) -> u32 {
    u32::try_from(info >> 24 & 0x1f).unwrap_or_default()
}

/// Returns the size of the data that follows a BTF type, given its `info` word.
fn following_bytes(info: usize) -> Option<usize> {
    let count = info & 0xffff;
    match kind_of(info) {
        // Nothing follows pointers, forward declarations, typedefs, qualifiers, functions, floats
        // and type tags.
        2 | 7..=12 | 16 | 18 => Some(0),
        // One word follows integers, variables and declaration tags.
        1 | 14 | 17 => Some(4),
        // Three words follow arrays.
        3 => Some(12),
        // Two words follow for each value of an enumeration and for each parameter of a function.
        6 | 13 => Some(count * 8),
        // Three words follow for each struct or union member, section variable and 64-bit enum
        // value.
        4 | 5 | 15 | 19 => Some(count * 12),
        _ => None,
    }
}

fn word(bytes: &[u8], at: usize) -> Option<usize> {
    let bytes = bytes.get(at..at.checked_add(4)?)?.try_into().ok()?;
    usize::try_from(u32::from_le_bytes(bytes)).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `struct a { int; union { x; struct { y; z; }; }; }` and a function `f`.
    fn sample() -> Vec<u8> {
        let strings = b"\0a\0x\0y\0z\0f\0";
        let [a, x, y, z, f] = [1, 3, 5, 7, 9];
        let mut types: Vec<u32> = vec![0, 1 << 24, 4, 32];
        types.extend([0, 4 << 24 | 2, 16, y, 1, 0, z, 1, 64]);
        types.extend([0, 5 << 24 | 2, 16, x, 1, 0, 0, 2, 0]);
        types.extend([a, 4 << 24 | 1, 24, 0, 3, 64]);
        types.extend([f, 12 << 24, 1]);

        let types: Vec<u8> = types.iter().flat_map(|word| word.to_le_bytes()).collect();
        let [types_bytes, strings_bytes] =
            [types.len(), strings.len()].map(|bytes| u32::try_from(bytes).unwrap());
        let lengths = [24, 0, types_bytes, types_bytes, strings_bytes];
        let header = lengths.iter().flat_map(|word| word.to_le_bytes());
        [0x9f, 0xeb, 1, 0].into_iter().chain(header).chain(types.clone()).chain(*strings).collect()
    }

    #[test]
    fn finds_nested_members_and_functions() {
        let bytes = sample();
        let types = BtfTypes::parse(&bytes, &["a"], &["f", "a"]).unwrap();
        assert_eq!(
            ["x", "y", "z", "q"].map(|name| types.offset("a", name)),
            [Some(8), Some(8), Some(16), None]
        );
        assert_eq!((types.function("f"), types.function("a")), (Some(5), None));
    }

    #[test]
    fn kernel_has_every_listed_name() {
        let types = BtfTypes::of_kernel().unwrap();
        assert_eq!((types.structs.len(), types.functions.len()), (STRUCTS.len(), FUNCTIONS.len()));
    }

    #[test]
    fn rejects_truncated_input() {
        let bytes = sample();
        assert!(
            (0..bytes.len()).all(|length| BtfTypes::parse(&bytes[..length], &[], &[]).is_none())
        );
    }
}
