//! Ties the data directory to its machine. To the schedulers, a clone would look like a reboot of
//! the original, and get the tasks that the original may still be running.

use std::collections::BTreeSet;
use std::fs;
use std::io::{self, ErrorKind};
use std::path::Path;

use anyhow::{Result, ensure};
use dray_linux::error::OsContext as _;

use crate::files::{read_json, write_json_durably};

/// `NET_ADDR_PERM` (Linux: Documentation/ABI/testing/sysfs-class-net).
const PERMANENT_ADDRESS: &str = "0";

/// Refuses a data directory that another machine has used. Otherwise records the machine's current
/// hardware IDs.
pub(super) fn ensure_same_machine(data_dir: &Path, sysfs: &Path) -> Result<()> {
    let ids = hardware_ids(sysfs).path_context("identify the hardware in", sysfs)?;
    let file = data_dir.join("hardware-ids");
    let recorded: BTreeSet<String> = read_json(&file)?.unwrap_or_default();

    // One ID in common with the last start is enough, so that network cards can be added, and
    // replaced one at a time.
    ensure!(
        recorded.is_empty() || !recorded.is_disjoint(&ids),
        "this disk comes from another machine, with the hardware IDs {recorded:?}. If that one is \
         off for good, run `rm {}`. If this is its clone, run `clusterctl leave --yes` here",
        file.display()
    );

    if ids.is_empty() {
        tracing::warn!(
            "clones of this machine can't be detected: it has no system UUID and no permanent MAC \
             address"
        );
    } else if ids != recorded {
        write_json_durably(&file, &ids)?;
    }
    Ok(())
}

/// Returns the machine's system UUID or, if it has none, its permanent MAC addresses.
///
/// Hypervisors give a clone a new system UUID, and keep it when they migrate a machine (SMBIOS,
/// 7.2.1). MAC addresses are the second choice, because some clouds change them at a restart.
fn hardware_ids(sysfs: &Path) -> io::Result<BTreeSet<String>> {
    match read_trimmed(&sysfs.join("class/dmi/id/product_uuid")) {
        Ok(uuid) => Ok([uuid].into()),
        Err(error) if error.kind() == ErrorKind::NotFound => permanent_mac_addresses(sysfs),
        Err(error) => Err(error),
    }
}

fn permanent_mac_addresses(sysfs: &Path) -> io::Result<BTreeSet<String>> {
    let mut addresses = BTreeSet::new();
    for link in fs::read_dir(sysfs.join("class/net"))? {
        let link = link?.path();
        // A member of a bond shows its own address only here. Virtual links have no `device`.
        if let Ok(address) = read_trimmed(&link.join("bonding_slave/perm_hwaddr")) {
            addresses.insert(address);
        } else if link.join("device").exists()
            && read_trimmed(&link.join("addr_assign_type"))? == PERMANENT_ADDRESS
        {
            addresses.insert(read_trimmed(&link.join("address"))?);
        }
    }

    // Modems and CAN adapters have an empty or all-zero address.
    addresses.retain(|address| address.contains(|digit| digit != '0' && digit != ':'));
    Ok(addresses)
}

fn read_trimmed(path: &Path) -> io::Result<String> {
    Ok(fs::read_to_string(path)?.trim().to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Starts an agent on a machine with a network card for each of the `addresses`.
    fn is_accepted(disk: &Path, uuid: Option<&str>, addresses: &[&str]) -> bool {
        let sysfs = tempfile::tempdir().unwrap();
        for (index, address) in addresses.iter().enumerate() {
            let link = sysfs.path().join(format!("class/net/eth{index}"));
            fs::create_dir_all(link.join("device")).unwrap();
            fs::write(link.join("addr_assign_type"), PERMANENT_ADDRESS).unwrap();
            fs::write(link.join("address"), address).unwrap();
        }
        if let Some(uuid) = uuid {
            let dmi = sysfs.path().join("class/dmi/id");
            fs::create_dir_all(&dmi).unwrap();
            fs::write(dmi.join("product_uuid"), uuid).unwrap();
        }

        ensure_same_machine(disk, sysfs.path()).is_ok()
    }

    #[test]
    fn system_uuid_identifies_a_machine() {
        let disk = tempfile::tempdir().unwrap();
        assert!(is_accepted(disk.path(), Some("original"), &["a"]));
        assert!(!is_accepted(disk.path(), Some("clone"), &["a"]));
        assert!(is_accepted(disk.path(), Some("original"), &["b"]));
    }

    #[test]
    fn mac_address_identifies_a_machine_without_one() {
        let disk = tempfile::tempdir().unwrap();
        assert!(is_accepted(disk.path(), None, &["a"]));
        assert!(!is_accepted(disk.path(), None, &["b"]));
        assert!(is_accepted(disk.path(), None, &["a"]));
    }

    #[test]
    fn network_cards_can_be_replaced_one_at_a_time() {
        let disk = tempfile::tempdir().unwrap();
        assert!(is_accepted(disk.path(), None, &["a"]));
        assert!(is_accepted(disk.path(), None, &["a", "b"]));
        assert!(is_accepted(disk.path(), None, &["b"]));
        assert!(!is_accepted(disk.path(), None, &["a"]), "the old card is in another machine");
    }
}
