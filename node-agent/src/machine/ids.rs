//! The host UIDs and GIDs reserved for containers. Each cluster IP address has its own ID range,
//! and the first range starts at `first_id`.
//!
//! Images, volumes and writable layers are stored with unshifted IDs, so `first_id` can be changed
//! whenever no container is running.

use std::fs;

use anyhow::{Result, ensure};
use dray_host::file::replace_file;
use dray_linux::error::OsContext as _;
use dray_model::ClusterCidr;
use dray_model::address::ID_RANGE;

use super::config::Config;

/// Rejects a change of `first_id` (the first host UID and GID mapped into containers) while the
/// node has containers, because a new container could get an existing one's IDs.
pub(super) fn ensure_first_id_unchanged(config: &Config) -> Result<()> {
    let record = config.run_dir.join("first-id");
    let before =
        fs::read_to_string(&record).ok().and_then(|text| text.parse().ok()).unwrap_or(ID_RANGE);
    if before == config.first_id {
        return Ok(());
    }

    ensure!(
        fs::read_dir(config.run_dir.join("containers"))?.next().is_none(),
        "first_id can't change while this node has containers with IDs starting at {before}: \
         revert it and drain the node, or reboot the node"
    );

    replace_file(&record, config.first_id.to_string().as_bytes()).path_context("write", &record)?;
    Ok(())
}

/// Checks that there are enough host UIDs and GIDs to give each address in the cluster CIDR its own
/// range.
pub(super) fn check_id_ranges(first_id: u32, cidr: ClusterCidr) -> Result<()> {
    ensure!(
        first_id.checked_add(cidr.hosts() * ID_RANGE).is_some(),
        "first_id: not enough IDs above {first_id} for all addresses in {cidr}; use a lower value"
    );
    Ok(())
}
