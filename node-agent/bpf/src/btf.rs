//! The layouts of the running kernel's structs, from its BTF (Documentation/bpf/btf.rst).

use std::collections::HashMap;
use std::ffi::CString;
use std::io;

use libbpf_rs::Btf;
use libbpf_rs::btf::types::{Composite, MemberAttr};
use libbpf_rs::btf::{BtfKind, BtfType, TypeId};

use crate::{object, sys};

/// Layouts by the name of their struct.
pub type Layouts = HashMap<&'static str, Layout>;

/// The size of a struct, and the places of its members.
#[derive(Debug)]
pub struct Layout {
    pub name: &'static str,
    pub bytes: usize,
    /// Keyed by a path as in C, such as `pending.signal`.
    pub members: HashMap<String, Member>,
}

/// The place of a member in the outermost struct.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Member {
    pub offset_bits: usize,
    pub bits: usize,
}

/// Which members a [`Layout`] lists. Those of an anonymous struct or union count as direct ones.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Depth {
    Direct,
    /// The members of members too, which take several times the memory.
    Nested,
}

/// Reads the layouts of those of the named structs that this kernel has. A name may also be that of
/// a typedef. All else is dropped, because the kernel's BTF takes several megabytes.
///
/// # Errors
/// Fails if the kernel has no valid BTF.
pub fn read_layouts(names: &[&'static str], depth: Depth) -> io::Result<Layouts> {
    object::capture_log();
    let btf = Btf::from_vmlinux().map_err(|cause| io::Error::other(format!("{cause:#}")))?;

    let mut layouts = Layouts::new();
    for &name in names {
        if let Some(id) = find_struct(&btf, name)? {
            let bytes = sys::type_size(&btf, id).ok_or_else(|| invalid(id))?;
            let mut reader = MemberReader { btf: &btf, depth, members: HashMap::new() };
            reader.add_members(id, "", 0)?;
            layouts.insert(name, Layout { name, bytes, members: reader.members });
        }
    }

    drop(btf);
    sys::trim_heap();
    Ok(layouts)
}

fn find_struct(btf: &Btf<'_>, name: &str) -> io::Result<Option<TypeId>> {
    let name = CString::new(name)?;
    let find = |kind| sys::find_type(btf, kind, &name);

    Ok(find(BtfKind::Struct).or_else(|| find(BtfKind::Typedef)))
}

/// Collects the members of one struct.
struct MemberReader<'a> {
    btf: &'a Btf<'a>,
    depth: Depth,
    members: HashMap<String, Member>,
}

impl MemberReader<'_> {
    /// Adds the members of the type `id`, if it has any. It starts at `base_bits`, and the paths of
    /// its members start with `prefix`.
    fn add_members(&mut self, id: TypeId, prefix: &str, base_bits: usize) -> io::Result<()> {
        let btf = self.btf;
        let declared: BtfType<'_> = btf.type_by_id(id).ok_or_else(|| invalid(id))?;
        let Ok(composite) = Composite::try_from(declared.skip_mods_and_typedefs()) else {
            return Ok(());
        };

        for member in composite.iter() {
            let (offset, bits) = match member.attr {
                MemberAttr::BitField { offset, size } => (offset, usize::from(size)),
                MemberAttr::Normal { offset } => {
                    let bytes = sys::type_size(btf, member.ty).ok_or_else(|| invalid(member.ty))?;
                    (offset, bytes * 8)
                }
            };
            let offset_bits = base_bits + offset as usize;

            // As in C, the members of an anonymous struct or union belong to the enclosing type.
            let Some(name) = member.name else {
                self.add_members(member.ty, prefix, offset_bits)?;
                continue;
            };

            let path = [prefix, &name.to_string_lossy()].concat();
            if self.depth == Depth::Nested {
                self.add_members(member.ty, &format!("{path}."), offset_bits)?;
            }
            self.members.insert(path, Member { offset_bits, bits });
        }

        Ok(())
    }
}

fn invalid(id: TypeId) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("type {id} of the kernel's BTF is invalid"))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// These structs are part of the kernel's ABI, so their layouts never change.
    #[test]
    fn finds_nested_anonymous_and_bit_field_members() {
        let names = ["iphdr", "__kernel_itimerspec", "sigset_t", "nonsense"];
        let nested = read_layouts(&names, Depth::Nested).unwrap();
        let place = |name: &str, path: &str| {
            let Member { offset_bits, bits } = nested[name].members[path];
            (offset_bits, bits)
        };

        assert_eq!(nested["iphdr"].bytes, 20);
        assert_eq!(place("iphdr", "version"), (4, 4));
        // In an anonymous struct in an anonymous union.
        assert_eq!(place("iphdr", "daddr"), (128, 32));
        assert_eq!(place("__kernel_itimerspec", "it_value.tv_nsec"), (192, 64));
        assert_eq!(place("sigset_t", "sig"), (0, 64));
        assert!(!nested.contains_key("nonsense"));

        let direct = read_layouts(&names, Depth::Direct).unwrap();
        assert!(direct["iphdr"].members.contains_key("daddr"));
        assert_eq!(direct["__kernel_itimerspec"].members.len(), 2);
    }
}
