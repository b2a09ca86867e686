//! Lets CRIU restore a container on a CPU without XSAVE.

use std::path::Path;

use crate::image_file::{ImageFile, ImagePatchError, images_named};
use crate::messages::Core;
use crate::wire::MalformedMessage;

/// Removes the extended registers of all threads. CRIU refuses them on a CPU without XSAVE, even if
/// they are unused. The caller must have checked that they are.
///
/// # Errors
/// Fails if `images` can't be listed, or a `core-*.img` is malformed or can't be read or written.
/// Some images may already be patched.
pub fn remove_xsave(images: &Path) -> Result<(), ImagePatchError> {
    for path in images_named(images, "core-")? {
        ImageFile::load(path)?.edit_each(remove_from)?;
    }
    Ok(())
}

fn remove_from(core: &mut Core<'_>) -> Result<(), MalformedMessage> {
    let Some(mut registers) = core.registers()? else { return Ok(()) };
    let mut fpu = registers.fpu()?;
    fpu.set_xsave(None);
    registers.set_fpu(fpu);
    core.set_registers(Some(registers));

    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::{Message, RawMessage};

    #[test]
    fn keeps_all_other_registers() {
        // Each level has the field 1. The innermost message also has an empty XSAVE area.
        let raw = RawMessage::parse(b"\x08\x01\x12\x08\x08\x02\x1a\x04\x08\x03\x6a\x00").unwrap();
        let mut core = Core::from_raw(raw);
        remove_from(&mut core).unwrap();
        assert_eq!(core.encode(), b"\x08\x01\x12\x06\x08\x02\x1a\x02\x08\x03");
        remove_from(&mut Core::default()).unwrap();
    }
}
