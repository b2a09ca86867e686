//! The ledger: what this node has accepted from a leader. It is written before anything is done by it.
//!
//! A restarted agent learns from the ledger what its containers are, before any scheduler answers. The ledger gives
//! no right to start anything; only a leader's word in a session does. It may also be out of date: if it can't be
//! written, because a directory is full, the agent goes on all the same. So whatever can't be undone waits for an
//! assignment of a leader, whose generation isn't zero.
//!
//! There are two main files. One has the node's place in the cluster, which never changes; it is synced to the disk. The
//! other has the assignment. Containers don't outlive a reboot, and the assignment needn't, either: it lies in the
//! run directory and isn't synced, because frozen tasks would have to wait for the disk. Only its log position is copied
//! to a third file a moment later, so that a rebooted node still knows its cluster, and how far that had come.

use crate::machine::{Place, private_dir};
use anyhow::{Context, Result};
use dray_linux::file::{replace_file, replace_file_durably};
use dray_model::LogPosition;
use dray_model::assignment::Assignment;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};

/// The files of the ledger.
#[derive(Debug)]
pub(crate) struct Ledger {
    dir: PathBuf,
    run_dir: PathBuf,
    boot_id: String,
    /// What the synced file says, once that is known.
    synced: Mutex<Option<Standing>>,
}

/// What both files say together.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct Page {
    /// What outlives a reboot.
    pub(crate) standing: Standing,
    /// The last assignment since the machine has booted.
    pub(crate) assignment: Assignment,
}

/// The content of the file that outlives a reboot.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Standing {
    /// This node's place in the cluster, once that is known.
    pub(crate) place: Option<Place>,
    /// How long a lease lasts, in milliseconds. Zero while that is unknown.
    pub(crate) lease_ms: u64,
}

/// The content of the file that doesn't outlive a reboot. It counts only if the machine still has this boot id.
#[derive(Serialize, Deserialize)]
struct Accepted {
    boot_id: String,
    assignment: Assignment,
}

impl Ledger {
    /// Opens the ledger. The first directory is made, and only root may enter it. The second must be there.
    pub(crate) fn open(dir: PathBuf, run_dir: PathBuf) -> Result<Ledger> {
        private_dir(&dir)?;
        let boot_id =
            std::fs::read_to_string("/proc/sys/kernel/random/boot_id").context("read the boot id")?;
        Ok(Ledger { dir, run_dir, boot_id: boot_id.trim().into(), synced: Mutex::default() })
    }

    fn standing_path(&self) -> PathBuf {
        self.dir.join("ledger.json")
    }

    fn position_path(&self) -> PathBuf {
        self.dir.join("position.json")
    }

    fn assignment_path(&self) -> PathBuf {
        self.run_dir.join("assignment.json")
    }

    /// Reads the ledger. It is empty if there was none. The assignment's generation is set to zero, because no leader
    /// says it now.
    pub(crate) fn read(&self) -> Result<Page> {
        let standing: Standing = read(&self.standing_path())?.unwrap_or_default();
        let accepted = read::<Accepted>(&self.assignment_path()).unwrap_or_else(|error| {
            // Only a loss of power leaves a damaged file, and after that no container runs.
            tracing::warn!("read the last assignment; begin without it: {error:#}");
            None
        });
        let accepted = accepted.filter(|accepted| accepted.boot_id == self.boot_id);
        let assignment = accepted.map(|accepted| accepted.assignment).unwrap_or_default();
        let position = LogPosition::latest([read(&self.position_path())?, assignment.position]);
        Ok(Page { standing, assignment: Assignment { generation: 0, position, ..assignment } })
    }

    /// Makes an assignment's log position outlive a reboot. This waits for the disk.
    pub(crate) fn write_position(&self, position: &LogPosition) -> Result<()> {
        replace(&self.position_path(), position, replace_file_durably)
    }

    /// Writes the ledger. If the agent is killed meanwhile, each file is the old one or the new. If the directory of
    /// one file is full, the other one is written all the same.
    pub(crate) fn write(&self, page: &Page) -> Result<()> {
        let accepted = Accepted { boot_id: self.boot_id.clone(), assignment: page.assignment.clone() };
        let written = replace(&self.assignment_path(), &accepted, replace_file);
        self.write_standing(&page.standing).and(written)
    }

    fn write_standing(&self, standing: &Standing) -> Result<()> {
        let mut synced = self.synced.lock().unwrap_or_else(PoisonError::into_inner);
        if synced.as_ref() != Some(standing) {
            replace(&self.standing_path(), standing, replace_file_durably)?;
            *synced = Some(standing.clone());
        }
        Ok(())
    }
}

/// Reads a file, if it exists.
fn read<T: DeserializeOwned>(path: &Path) -> Result<Option<T>> {
    match std::fs::read(path) {
        Ok(bytes) => {
            let content = serde_json::from_slice(&bytes);
            content.map(Some).with_context(|| format!("understand {}", path.display()))
        }
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error).with_context(|| format!("read {}", path.display())),
    }
}

/// `put` replaces the file, durably or not.
fn replace(
    path: &Path,
    content: &impl Serialize,
    put: fn(&Path, &[u8]) -> std::io::Result<()>,
) -> Result<()> {
    let bytes = serde_json::to_vec(content).context("encode the ledger")?;
    put(path, &bytes).with_context(|| format!("write {}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::PermissionsExt as _;

    fn ledger(dir: &Path) -> Ledger {
        std::fs::create_dir_all(dir.join("run")).unwrap();
        Ledger::open(dir.join("ledger"), dir.join("run")).unwrap()
    }

    fn page() -> Page {
        let place = Place { cidr: "10.88.0.0/16".parse().unwrap(), overlay_ip: [10, 88, 0, 1].into() };
        let standing = Standing { place: Some(place), lease_ms: 5 };
        Page { standing, assignment: Assignment { generation: 7, ..Assignment::default() } }
    }

    #[test]
    fn a_page_survives() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(ledger(dir.path()).read().unwrap(), Page::default());
        ledger(dir.path()).write(&page()).unwrap();
        let assignment = Assignment { generation: 0, ..page().assignment };
        assert_eq!(ledger(dir.path()).read().unwrap(), Page { assignment, ..page() });
    }

    #[test]
    fn only_root_can_read_it() {
        let dir = tempfile::tempdir().unwrap();
        let mode = |name| dir.path().join(name).metadata().unwrap().permissions().mode() & 0o777;
        for name in ["assignment.json", "assignment.new"] {
            std::fs::write(ledger(dir.path()).run_dir.join(name), "null").unwrap();
        }
        ledger(dir.path()).write(&page()).unwrap();
        assert_eq!(
            (mode("run/assignment.json"), mode("ledger/ledger.json"), mode("ledger")),
            (0o600, 0o600, 0o700)
        );
    }

    #[test]
    fn what_can_be_written_is_written() {
        let dir = tempfile::tempdir().unwrap();
        let lost = ledger(dir.path());
        std::fs::remove_dir(dir.path().join("ledger")).unwrap();
        assert!(lost.write(&page()).is_err());
        assert!(lost.assignment_path().exists());
        let found = ledger(dir.path());
        std::fs::remove_dir_all(dir.path().join("run")).unwrap();
        assert!(found.write(&page()).is_err());
        assert_eq!(found.read().unwrap(), Page { assignment: Assignment::default(), ..page() });
    }

    #[test]
    fn an_assignment_is_worth_nothing_after_a_reboot() {
        let dir = tempfile::tempdir().unwrap();
        ledger(dir.path()).write(&page()).unwrap();
        let rebooted = Ledger { boot_id: "another".into(), ..ledger(dir.path()) };
        assert_eq!(rebooted.read().unwrap(), Page { assignment: Assignment::default(), ..page() });
        std::fs::write(rebooted.assignment_path(), b"{\"boot_id\":").unwrap();
        assert_eq!(rebooted.read().unwrap().standing, page().standing);
    }

    #[test]
    fn the_log_position_survives_a_reboot() {
        let dir = tempfile::tempdir().unwrap();
        let at =
            |index| LogPosition { cluster: dray_model::ClusterId(1), generation: 1, leadership: 2, index };
        let assignment = Assignment { position: Some(at(9)), ..page().assignment };
        ledger(dir.path()).write(&Page { assignment, ..page() }).unwrap();
        ledger(dir.path()).write_position(&at(7)).unwrap();
        assert_eq!(ledger(dir.path()).read().unwrap().assignment.position, Some(at(9)));
        let rebooted = Ledger { boot_id: "another".into(), ..ledger(dir.path()) };
        assert_eq!(rebooted.read().unwrap().assignment.position, Some(at(7)));
    }

    #[test]
    fn a_damaged_standing_is_an_error_not_an_empty_one() {
        let dir = tempfile::tempdir().unwrap();
        let ledger = ledger(dir.path());
        std::fs::write(ledger.standing_path(), b"{\"place\":").unwrap();
        assert!(ledger.read().is_err());
    }
}
