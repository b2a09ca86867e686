//! Allocates the disk space that volumes have reserved ([`dray_agent_core::disk`]).

use anyhow::{Context as _, Result};
use dray_agent_core::disk::DiskLimits;
use dray_image::DiskReserve;
use dray_linux::error::OsContext as _;
use dray_model::assignment::VolumeAssignment;
use dray_volume::{LocalReplica, VolumeIoError};

use super::LocalVolume;
use crate::machine::Machine;

/// Images consist of blocks of this size.
const BLOCK_BYTES: u64 = 4096;

const NO_SPACE: &str = "the node's disk can't hold the space that the volume reserves; free some, \
                        or lower the volume's `size` or `reserve`";

impl LocalVolume {
    /// Allocates the image of a volume of `size_bytes`, if it is to be thick.
    pub(crate) fn allocate(
        &self,
        machine: &Machine,
        size_bytes: u64,
        reserved_bytes: u64,
    ) -> Result<(), VolumeIoError> {
        let Some(bytes) = thick_bytes(machine, size_bytes, reserved_bytes) else { return Ok(()) };
        dray_volume::allocate(&self.image(), bytes, spare_bytes(&machine.limits.reserve))
    }

    /// A volume that has data is mounted even without its space, because its task can run nowhere
    /// else. It then gets the space once that is free.
    pub(super) fn allocate_before_mount(
        &self,
        machine: &Machine,
        volume: &VolumeAssignment,
    ) -> Result<()> {
        // The assigned size may be larger. Growing allocates the rest.
        let size_bytes = self.image().metadata().path_context("stat", self.image())?.len();
        let allocated = self.allocate(machine, size_bytes, volume.reserved_bytes.min(size_bytes));
        if volume.used && !machine.config.limits.thick_volumes {
            return Ok(());
        }
        allocated.context(NO_SPACE)
    }
}

/// Allocates a copy that receives a volume of `size_bytes`, if it is to be thick.
pub(crate) fn allocate_copy(
    machine: &Machine,
    copy: &LocalReplica,
    size_bytes: u64,
    reserved_bytes: u64,
) -> Result<()> {
    let Some(bytes) = thick_bytes(machine, size_bytes, reserved_bytes) else { return Ok(()) };
    copy.allocate(bytes, spare_bytes(&machine.limits.reserve)).context(NO_SPACE)
}

/// Returns how much to allocate for a volume of `size_bytes`, or `None` if it is thin.
pub(crate) fn thick_bytes(machine: &Machine, size_bytes: u64, reserved_bytes: u64) -> Option<u64> {
    let [size_bytes, reserved_bytes] = [size_bytes, reserved_bytes]
        .map(|bytes| bytes.div_ceil(BLOCK_BYTES).saturating_mul(BLOCK_BYTES));
    let is_thick = reserved_bytes >= size_bytes || machine.config.limits.thick_volumes;
    (is_thick && machine.limits.can_allocate).then_some(size_bytes.max(reserved_bytes))
}

/// The space that must be free after an allocation, or for a trim.
pub(crate) fn spare_bytes(reserve: &DiskReserve) -> u64 {
    let limits = DiskLimits { reserve_bytes: reserve.bytes };
    limits.spare_bytes().saturating_add(reserve.promised_bytes())
}
