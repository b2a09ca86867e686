//! Ties the data directory to its machine. To the schedulers, a clone would look like a reboot of
//! the original, and get the tasks that the original may still be running.

use std::io::ErrorKind;
use std::path::Path;

use anyhow::{Result, ensure};

use crate::files::{PathContext as _, read_json, write_json_durably};

/// Hypervisors give a clone a new UUID, and keep it when they migrate a machine (SMBIOS, 7.2.1).
const SYSTEM_UUID: &str = "/sys/class/dmi/id/product_uuid";

/// Refuses a data directory that another machine has used.
pub(super) fn ensure_same_machine(data_dir: &Path) -> Result<()> {
    let uuid = match std::fs::read_to_string(SYSTEM_UUID) {
        Err(error) if error.kind() == ErrorKind::NotFound => String::new(),
        read => read.failed_to("read", Path::new(SYSTEM_UUID))?,
    };

    let file = data_dir.join("system-uuid");
    let Some(recorded) = read_json::<String>(&file)? else {
        return write_json_durably(&file, &uuid.trim());
    };

    ensure!(
        recorded == uuid.trim(),
        "this disk comes from another machine, with the system UUID {recorded:?}. If that one is off for good, run \
         `rm {}`. If this is its clone, run `clusterctl leave --yes` here",
        file.display()
    );
    Ok(())
}
