//! Lets CRIU restore a container on a CPU without XSAVE.

use std::path::Path;

use crate::image::{ImagePatchError, edit_entries, images_named};
use crate::wire::{MalformedMessage, RawMessage};

/// The field numbers on the way from a `core` image to its extended registers (`core.proto` and
/// `core-x86.proto`).
pub const CORE_REGISTERS: u32 = 2;
pub const REGISTERS_FPU: u32 = 3;
pub const FPU_XSAVE: u32 = 13;

/// Removes the extended registers of all threads. CRIU refuses them on a CPU without XSAVE, even if
/// they are unused. The caller must have checked that they are.
pub fn remove_xsave(images: &Path) -> Result<(), ImagePatchError> {
    images_named(images, "core-")?
        .iter()
        .try_for_each(|path| edit_entries(path, |cores| cores.iter_mut().try_for_each(remove_from)))
}

fn remove_from(core: &mut RawMessage<'_>) -> Result<(), MalformedMessage> {
    // A zombie has no registers.
    if !core.has(CORE_REGISTERS) {
        return Ok(());
    }

    let mut registers = core.message(CORE_REGISTERS)?;
    let mut fpu = registers.message(REGISTERS_FPU)?;
    fpu.set_numbers(FPU_XSAVE, []);
    registers.set_bytes(REGISTERS_FPU, [fpu.encode()]);
    core.set_bytes(CORE_REGISTERS, [registers.encode()]);

    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keeps_all_other_registers() {
        // Each level has the field 1. The innermost message also has an empty XSAVE area.
        let mut core =
            RawMessage::parse(b"\x08\x01\x12\x08\x08\x02\x1a\x04\x08\x03\x6a\x00").unwrap();
        remove_from(&mut core).unwrap();
        assert_eq!(core.encode(), b"\x08\x01\x12\x06\x08\x02\x1a\x02\x08\x03");
        remove_from(&mut RawMessage::default()).unwrap();
    }
}
