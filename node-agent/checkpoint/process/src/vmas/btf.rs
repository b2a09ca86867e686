//! Parses the kernel's BTF type information (Documentation/bpf/btf.rst) to find struct member offsets and
//! function IDs.

/// Path of the running kernel's BTF data.
pub const FILE: &str = "/sys/kernel/btf/vmlinux";

/// The BTF type kinds used by this module.
mod kind {
    pub(super) const STRUCT: u32 = 4;
    pub(super) const UNION: u32 = 5;
    pub(super) const FUNCTION: u32 = 12;
}

/// Sizes of `struct btf_type` (without trailing data) and of `struct btf_member`.
const TYPE_BYTES: usize = 12;
const MEMBER_BYTES: usize = 12;

/// An index of the kernel's BTF types.
pub struct BtfTypes<'a> {
    types: &'a [u8],
    strings: &'a [u8],
    /// Byte offset of each type, indexed by type ID.
    offsets: Vec<usize>,
}

impl<'a> BtfTypes<'a> {
    pub fn parse(bytes: &'a [u8]) -> Option<Self> {
        // The header holds magic, version, flags and its own length, then the offset and length of the type
        // and string sections.
        let header = word(bytes, 4)?;
        let section = |offsets: usize| {
            let start = header.checked_add(word(bytes, offsets)?)?;
            bytes.get(start..start.checked_add(word(bytes, offsets + 4)?)?)
        };
        let (types, strings) = (section(8)?, section(16)?);
        // Id 0 stands for `void`, and has no entry.
        let mut offsets = vec![usize::MAX];
        let mut next = 0;
        while next < types.len() {
            offsets.push(next);
            next += TYPE_BYTES + following_bytes(word(types, next + 4)?)?;
        }
        Some(Self { types, strings, offsets })
    }

    /// Returns the BTF ID of a kernel function.
    pub fn function(&self, name: &str) -> Option<u32> {
        u32::try_from(self.find(name, kind::FUNCTION)?).ok()
    }

    /// Returns the byte offset of a struct member, in the form that a BPF instruction takes.
    pub fn offset(&self, structure: &str, member: &str) -> Option<i16> {
        let bits = self.member(self.find(structure, kind::STRUCT)?, member)?;
        i16::try_from(bits / 8).ok()
    }

    fn find(&self, name: &str, wanted: u32) -> Option<usize> {
        (1..self.offsets.len()).find(|number| {
            let at = self.offsets[*number];
            self.kind(at) == Some(wanted)
                && word(self.types, at).is_some_and(|text| self.is_named(text, name))
        })
    }

    /// Returns the bit offset of a struct member, searching nested anonymous structs and unions too.
    fn member(&self, structure: usize, name: &str) -> Option<usize> {
        let at = *self.offsets.get(structure)?;
        if !matches!(self.kind(at)?, kind::STRUCT | kind::UNION) {
            return None;
        }
        let members = word(self.types, at + 4)? & 0xffff;
        (0..members).map(|member| at + TYPE_BYTES + member * MEMBER_BYTES).find_map(|member| {
            let (text, of) = (word(self.types, member)?, word(self.types, member + 4)?);
            // If the struct has bit fields, the top byte holds the field's width.
            let begins = word(self.types, member + 8)? & 0x00ff_ffff;
            let within = if self.is_named(text, name) {
                Some(0)
            } else if self.is_named(text, "") {
                self.member(of, name)
            } else {
                None
            };
            within.map(|within| begins + within)
        })
    }

    fn kind(&self, at: usize) -> Option<u32> {
        word(self.types, at + 4).map(kind_of)
    }

    fn is_named(&self, text: usize, name: &str) -> bool {
        let rest = self.strings.get(text..).unwrap_or_default();
        rest.strip_prefix(name.as_bytes()).is_some_and(|rest| rest.first() == Some(&0))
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
        // Nothing follows pointers, forward declarations, typedefs, qualifiers, functions, floats and type tags.
        2 | 7..=12 | 16 | 18 => Some(0),
        // One word follows integers, variables and declaration tags.
        1 | 14 | 17 => Some(4),
        // Three words follow arrays.
        3 => Some(12),
        // Two words follow for each value of an enumeration and for each parameter of a function.
        6 | 13 => Some(count * 8),
        // Three words follow for each struct or union member, section variable and 64-bit enum value.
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
        let types = BtfTypes::parse(&bytes).unwrap();
        assert_eq!(
            ["x", "y", "z", "q"].map(|name| types.offset("a", name)),
            [Some(8), Some(8), Some(16), None]
        );
        assert_eq!((types.function("f"), types.function("a")), (Some(5), None));
    }

    #[test]
    fn rejects_truncated_input() {
        let bytes = sample();
        assert!((0..bytes.len()).all(|length| BtfTypes::parse(&bytes[..length]).is_none()));
    }
}
