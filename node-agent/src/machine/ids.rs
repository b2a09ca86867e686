//! The host UIDs and GIDs reserved for containers. Each cluster IP address has its own ID range,
//! and the first range starts at `first_id`.
//!
//! Images, volumes and writable layers are stored with unshifted IDs, so `first_id` can be changed
//! whenever no container is running.

use std::fs;
use std::ops::Range;

use anyhow::{Context as _, Result, ensure};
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
/// range. Warns about host users whose subordinate IDs overlap them.
pub(super) fn check_id_ranges(first_id: u32, cidr: ClusterCidr) -> Result<()> {
    let ids = all(first_id, cidr)?;
    for file in ["/etc/subuid", "/etc/subgid"] {
        for user in overlapping_users(&fs::read_to_string(file).unwrap_or_default(), &ids) {
            tracing::warn!(
                "{file} gives {user} IDs that overlap those of containers, so {user} can act as \
                 container users: remove the entry, or change `first_id`"
            );
        }
    }
    Ok(())
}

fn all(first_id: u32, cidr: ClusterCidr) -> Result<Range<u64>> {
    let end = first_id.checked_add(cidr.hosts() * ID_RANGE).with_context(|| {
        format!(
            "first_id: not enough IDs above {first_id} for all addresses in {cidr}; use a lower \
             value"
        )
    })?;
    Ok(first_id.into()..end.into())
}

/// The users in a subuid(5) or subgid file whose ranges overlap `ids`.
fn overlapping_users<'l>(list: &'l str, ids: &Range<u64>) -> Vec<&'l str> {
    list.lines()
        .filter_map(parse_subordinate_ids)
        .filter(|(_, own)| own.start < ids.end && ids.start < own.end)
        .map(|(user, _)| user)
        .collect()
}

/// Parses `user:first:count` (subuid(5)).
fn parse_subordinate_ids(line: &str) -> Option<(&str, Range<u64>)> {
    let (user, range) = line.split_once(':')?;
    let (first, count) = range.split_once(':')?;
    let first: u64 = first.parse().ok()?;
    let count: u64 = count.parse().ok()?;
    Some((user, first..first.saturating_add(count)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_overlapping_subordinate_ids() {
        let list = "ann:100000:65536\n# remark\nbelow:1073741823:1\nwithin:1073741823:2\n";
        let users = |first_id, cidr: &str| {
            all(first_id, cidr.parse().unwrap()).map(|ids| overlapping_users(list, &ids)).ok()
        };
        assert_eq!(users(ID_RANGE, "10.88.0.0/16"), Some(vec!["ann", "below", "within"]));
        assert_eq!(users(1 << 30, "10.88.0.0/18"), Some(vec!["within"]));
        assert_eq!(users(1 << 30, "10.88.0.0/16"), None);
    }
}
