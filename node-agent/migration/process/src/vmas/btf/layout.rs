//! The complete layouts of structs: each member's place and width, including those of nested
//! structs.

use std::collections::HashMap;

use super::{MEMBER_BYTES, Sections, TYPE_BYTES, kind, kind_of, word};

#[derive(Debug)]
pub(crate) struct Layout {
    pub(crate) name: &'static str,
    pub(crate) bytes: usize,
    /// Keyed by a path as in C, such as `pending.signal`.
    pub(crate) members: HashMap<String, Member>,
}

#[derive(Debug, Clone, Copy)]
pub(crate) struct Member {
    pub(crate) offset_bits: usize,
    pub(crate) bits: usize,
}

/// Finds the named structs. Of several with the same name, the first counts.
pub(crate) fn parse(btf: &[u8], names: &[&'static str]) -> Option<HashMap<&'static str, Layout>> {
    let btf = Sections::parse(btf)?;

    let mut layouts = HashMap::new();
    for (id, &at) in btf.offsets.iter().enumerate().skip(1) {
        if kind_of(word(btf.types, at + 4)?) == kind::STRUCT
            && let Some(name) = btf.name_among(at, names)
        {
            let mut layout = Layout { name, bytes: btf.size_of(id)?, members: HashMap::new() };
            btf.flatten(id, "", 0, &mut layout)?;
            layouts.entry(name).or_insert(layout);
        }
    }
    Some(layouts)
}

impl Sections<'_> {
    fn flatten(&self, id: usize, prefix: &str, base_bits: usize, into: &mut Layout) -> Option<()> {
        let at = self.resolve(id)?;
        let info = word(self.types, at + 4)?;
        if !matches!(kind_of(info), kind::STRUCT | kind::UNION) {
            return Some(());
        }

        for member in (at + TYPE_BYTES..).step_by(MEMBER_BYTES).take(info & 0xffff) {
            let member_type = word(self.types, member + 4)?;
            let place = word(self.types, member + 8)?;
            let offset_bits = base_bits + (place & 0x00ff_ffff);
            let bits = match place >> 24 {
                0 => self.size_of(member_type)? * 8,
                width => width,
            };

            match str::from_utf8(self.name(member)?).ok()? {
                "" => self.flatten(member_type, prefix, offset_bits, into)?,
                name => {
                    into.members.insert(format!("{prefix}{name}"), Member { offset_bits, bits });
                    self.flatten(member_type, &format!("{prefix}{name}."), offset_bits, into)?;
                }
            }
        }

        Some(())
    }

    fn size_of(&self, id: usize) -> Option<usize> {
        let at = self.resolve(id)?;
        match kind_of(word(self.types, at + 4)?) {
            kind::POINTER => Some(size_of::<usize>()),
            kind::ARRAY => {
                let element = word(self.types, at + TYPE_BYTES)?;
                let count = word(self.types, at + TYPE_BYTES + 8)?;
                Some(self.size_of(element)? * count)
            }
            _ => word(self.types, at + 8),
        }
    }

    /// Returns the byte offset of a type, past its typedefs and qualifiers.
    fn resolve(&self, id: usize) -> Option<usize> {
        let at = *self.offsets.get(id)?;
        match kind_of(word(self.types, at.checked_add(4)?)?) {
            kind::TYPEDEF..=kind::RESTRICT | kind::TYPE_TAG => {
                self.resolve(word(self.types, at + 8)?)
            }
            _ => Some(at),
        }
    }
}
