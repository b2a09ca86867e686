//! Chooses the version of the transfer protocol for a move, and refuses what that version can't carry.

use agent_core::versions::{FILE_LOCKS, RENAMED_DIRECTORIES, Side, Versions, agree};
use anyhow::{Result, ensure};
use container_checkpoint::manifest::Manifest;
use container_checkpoint::preflight::Report;
use dray_model::NodeName;
use dray_proto::v1::OfferResponse;
use std::path::Path;

/// Chooses the version for a move to a target that has made this offer. An error if there is none, or if it can't carry
/// what the container has. The error names the node to upgrade.
pub(crate) fn choose(
    source: &NodeName,
    target: &NodeName,
    offer: &OfferResponse,
    report: &Report,
) -> Result<u32> {
    let speaks = offer
        .versions
        .map_or(Versions::only(0), |said| Versions { oldest: said.oldest, newest: said.newest });
    let version = agree(Side { node: source, speaks: Versions::HERE }, Side { node: target, speaks })?;
    let locker = report.locker.as_ref().map(ToString::to_string);
    check_locks(version, target, locker)?;
    Ok(version)
}

/// Refuses the locks that a frozen container has taken since the version was chosen.
pub(super) fn check_dump(version: u32, target: &NodeName, images: &Path) -> Result<()> {
    let locks = Manifest::read(images)?.locks;
    let held = locks.iter().find(|held| held.lock.may_be_lost());
    check_locks(version, target, held.map(|held| format!("process {}", held.process)))
}

/// Refuses a frozen container that has renamed a directory of its image, if the target would show it without its content.
pub(super) fn check_renamed(version: u32, target: &NodeName, upper: &Path) -> Result<()> {
    if version >= RENAMED_DIRECTORIES {
        return Ok(());
    }
    let mut left = vec![upper.to_owned()];
    while let Some(dir) = left.pop() {
        ensure!(
            rustix::fs::lgetxattr(&dir, "trusted.overlay.redirect", &mut [0_u8; 0][..]).is_err(),
            "the container has renamed a directory of its image to /{}, and the agent of {target} is too old for that: \
             upgrade Dray on {target}",
            dir.strip_prefix(upper)?.display()
        );
        for entry in std::fs::read_dir(&dir)? {
            let entry = entry?;
            left.extend(entry.file_type()?.is_dir().then(|| entry.path()));
        }
    }
    Ok(())
}

fn check_locks(version: u32, target: &NodeName, locker: Option<String>) -> Result<()> {
    let locker = locker.filter(|_| version < FILE_LOCKS).unwrap_or_default();
    ensure!(
        locker.is_empty(),
        "{locker} has locked a file, and the agent of {target} is too old to restore the lock: upgrade Dray on {target}"
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use container_checkpoint::preflight::Name;
    use dray_proto::v1::TransferVersions;

    #[test]
    fn an_older_target_gets_no_renamed_directory() {
        let (upper, target) = (tempfile::tempdir().unwrap(), "node-2".parse().unwrap());
        let dir = upper.path().join("opt/new");
        std::fs::create_dir_all(&dir).unwrap();
        check_renamed(3, &target, upper.path()).unwrap();
        rustix::fs::setxattr(dir, "trusted.overlay.redirect", b"old", rustix::fs::XattrFlags::empty())
            .unwrap();
        check_renamed(4, &target, upper.path()).unwrap();
        assert!(check_renamed(3, &target, upper.path()).unwrap_err().to_string().contains("to /opt/new"));
    }

    #[test]
    fn an_older_target_gets_no_locked_files() {
        let [source, target] = ["node-1", "node-2"].map(|name| name.parse::<NodeName>().unwrap());
        let check = |versions, locker: Option<&str>, chosen: Result<u32, &str>| {
            let locker = locker.map(|command| Name { pid: 7, command: command.into() });
            let offer = OfferResponse { versions, findings: Vec::new() };
            let report = Report { locker, ..Report::default() };
            let found = choose(&source, &target, &offer, &report).map_err(|error| error.to_string());
            assert_eq!(found, chosen.map_err(str::to_owned));
        };
        let newer = Some(TransferVersions { oldest: 1, newest: 9 });
        check(None, None, Ok(1));
        check(newer, None, Ok(Versions::HERE.newest));
        check(newer, Some("sqlite3"), Ok(Versions::HERE.newest));
        check(
            None,
            Some("sqlite3"),
            Err(
                "process 7 (sqlite3) has locked a file, and the agent of node-2 is too old to restore the lock: \
                 upgrade Dray on node-2",
            ),
        );
    }
}
