//! Persists the assignment that this node has accepted from a leader. The agent writes it before
//! acting on it.
//!
//! A restarted agent uses the persisted assignment to identify its containers before any scheduler
//! responds. With a valid lease, it authorizes restarting a container, and nothing else. It may
//! also be stale, because the agent continues if a write fails on a full disk. So irreversible
//! actions wait for an assignment from a leader, which has a nonzero generation.
//!
//! `addressing.json` holds the node's addressing and the schedulers' addresses, and is synced to
//! disk. `assignment.json` is in the run directory and isn't synced: containers don't survive a
//! reboot anyway, and frozen tasks would have to wait for the disk. It is copied to
//! `last-assignment.json` shortly afterwards, so that a rebooted node still knows its cluster and
//! how far the log had advanced, and can tell a restored cluster its tasks.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;

use anyhow::Result;
use dray_model::LogPosition;
use dray_model::assignment::Assignment;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::files::{read_json, write_json, write_json_durably};
use crate::machine::{Config, NodeAddressing, private_dir};

/// On-disk store for the node's cluster membership and its assignment (desired state).
#[derive(Debug)]
pub(crate) struct StateStore {
    dir: PathBuf,
    run_dir: PathBuf,
    boot_id: String,
    /// The cluster membership that this process last synced to disk, used to skip redundant writes.
    synced: Mutex<Option<MembershipFile>>,
}

/// The node's persisted state: its cluster membership and its last assignment (desired state).
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct PersistedState {
    pub(crate) membership: Membership,
    /// The last assignment (desired state) that the node has accepted from a leader since the
    /// machine booted.
    pub(crate) assignment: Arc<Assignment>,
}

/// The node's cluster membership, which survives a reboot.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Membership {
    /// The node's addressing in the overlay network. `None` until the node has joined.
    pub(crate) place: Option<NodeAddressing>,
}

/// The contents of `addressing.json`.
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct MembershipFile {
    membership: Membership,
    /// From the assignment. The schedulers in the configuration file may all have been replaced.
    schedulers: BTreeSet<SocketAddr>,
}

/// The contents of `assignment.json`, which are valid only while the machine has the same boot ID.
#[derive(Serialize, Deserialize)]
struct AssignmentFile {
    boot_id: String,
    assignment: Arc<Assignment>,
}

impl StateStore {
    /// Opens the node's state directories. The run directory must already exist.
    pub(crate) fn open(config: &Config) -> Result<StateStore> {
        StateStore::at(config.data_dir.join("state"), config.run_dir.clone(), config.boot_id()?)
    }

    fn at(dir: PathBuf, run_dir: PathBuf, boot_id: String) -> Result<StateStore> {
        private_dir(&dir)?;
        Ok(StateStore { dir, run_dir, boot_id, synced: Mutex::default() })
    }

    fn membership_path(&self) -> PathBuf {
        self.dir.join("addressing.json")
    }

    fn synced_path(&self) -> PathBuf {
        self.dir.join("last-assignment.json")
    }

    fn assignment_path(&self) -> PathBuf {
        self.run_dir.join("assignment.json")
    }

    /// Reads the node's persisted state, or an empty one if there is none. The generation (version)
    /// of the stored assignment is reset to zero, which marks it as not yet confirmed by a leader.
    pub(crate) fn read(&self) -> Result<PersistedState> {
        let MembershipFile { membership, schedulers } =
            read_json(&self.membership_path())?.unwrap_or_default();
        let assignment = match self.read_assignment_of_this_boot() {
            Some(assignment) => assignment,
            // Only the schedulers' addresses outlast a reboot.
            None => Assignment { schedulers, ..Assignment::default() },
        };

        // The log position must survive a reboot, and the copy on disk may lag behind.
        let synced_position = self.read_synced()?.and_then(|synced| synced.position);
        let position = LogPosition::latest([synced_position, assignment.position]);
        Ok(PersistedState {
            membership,
            assignment: Arc::new(Assignment { generation: 0, position, ..assignment }),
        })
    }

    /// Returns the last accepted assignment, unless it is unreadable or from before a reboot.
    fn read_assignment_of_this_boot(&self) -> Option<Assignment> {
        match read_json::<AssignmentFile>(&self.assignment_path()) {
            Ok(Some(file)) if file.boot_id == self.boot_id => {
                Some(Arc::unwrap_or_clone(file.assignment))
            }
            Ok(_) => None,
            // Only a power loss corrupts this file, and no container survives one.
            Err(error) => {
                tracing::warn!(
                    "failed to read the persisted assignment; starting without it: {error:#}"
                );
                None
            }
        }
    }

    /// Durably writes a copy of the node's assignment, which survives a reboot. Blocks on fsync.
    pub(crate) fn write_synced(&self, assignment: &Assignment) -> Result<()> {
        write_json_durably(&self.synced_path(), assignment)
    }

    /// Reads what [`StateStore::write_synced`] last wrote, possibly in an earlier boot.
    pub(crate) fn read_synced(&self) -> Result<Option<Assignment>> {
        read_json(&self.synced_path())
    }

    /// Persists the node's assignment and cluster membership, each in its own file. Each file is
    /// replaced atomically, and a failure to write one doesn't prevent writing the other.
    pub(crate) fn write(&self, state: &PersistedState) -> Result<()> {
        let accepted =
            AssignmentFile { boot_id: self.boot_id.clone(), assignment: state.assignment.clone() };
        let written = write_json(&self.assignment_path(), &accepted);
        let membership = state.membership.clone();
        let schedulers = state.assignment.schedulers.clone();
        self.write_membership(MembershipFile { membership, schedulers }).and(written)
    }

    fn write_membership(&self, file: MembershipFile) -> Result<()> {
        let mut synced = self.synced.lock();
        if synced.as_ref() != Some(&file) {
            write_json_durably(&self.membership_path(), &file)?;
            *synced = Some(file);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;
    use std::path::Path;

    use super::*;

    fn open_store(dir: &Path) -> StateStore {
        std::fs::create_dir_all(dir.join("run")).unwrap();
        StateStore::at(dir.join("state"), dir.join("run"), "boot".into()).unwrap()
    }

    fn sample_state() -> PersistedState {
        let place = NodeAddressing {
            cidr: "10.88.0.0/16".parse().unwrap(),
            overlay_ip: [10, 88, 0, 1].into(),
        };
        let membership = Membership { place: Some(place) };
        PersistedState {
            membership,
            assignment: Arc::new(Assignment { generation: 7, ..Assignment::default() }),
        }
    }

    #[test]
    fn state_round_trips() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(open_store(dir.path()).read().unwrap(), PersistedState::default());
        open_store(dir.path()).write(&sample_state()).unwrap();

        let assignment =
            Assignment { generation: 0, ..Assignment::clone(&sample_state().assignment) };
        assert_eq!(
            open_store(dir.path()).read().unwrap(),
            PersistedState { assignment: assignment.into(), ..sample_state() }
        );
    }

    #[test]
    fn files_are_readable_only_by_root() {
        let dir = tempfile::tempdir().unwrap();
        let mode = |name| dir.path().join(name).metadata().unwrap().permissions().mode() & 0o777;
        for name in ["assignment.json", "assignment.json.new"] {
            std::fs::write(open_store(dir.path()).run_dir.join(name), "null").unwrap();
        }

        open_store(dir.path()).write(&sample_state()).unwrap();
        assert_eq!(
            (mode("run/assignment.json"), mode("state/addressing.json"), mode("state")),
            (0o600, 0o600, 0o700)
        );
    }

    #[test]
    fn one_failed_write_does_not_block_the_other() {
        let dir = tempfile::tempdir().unwrap();
        let lost = open_store(dir.path());
        std::fs::remove_dir(dir.path().join("state")).unwrap();
        assert!(lost.write(&sample_state()).is_err());
        assert!(lost.assignment_path().exists());

        let found = open_store(dir.path());
        std::fs::remove_dir_all(dir.path().join("run")).unwrap();
        assert!(found.write(&sample_state()).is_err());
        assert_eq!(
            found.read().unwrap(),
            PersistedState { assignment: Arc::default(), ..sample_state() }
        );
    }

    #[test]
    fn reboot_keeps_the_schedulers() {
        let dir = tempfile::tempdir().unwrap();
        let mut state = sample_state();
        Arc::make_mut(&mut state.assignment).schedulers = ["10.0.0.4:7000".parse().unwrap()].into();
        open_store(dir.path()).write(&state).unwrap();
        let rebooted = StateStore { boot_id: "another".into(), ..open_store(dir.path()) };
        assert_eq!(rebooted.read().unwrap().assignment.schedulers, state.assignment.schedulers);
    }

    #[test]
    fn reboot_discards_assignment() {
        let dir = tempfile::tempdir().unwrap();
        open_store(dir.path()).write(&sample_state()).unwrap();
        let rebooted = StateStore { boot_id: "another".into(), ..open_store(dir.path()) };
        assert_eq!(
            rebooted.read().unwrap(),
            PersistedState { assignment: Arc::default(), ..sample_state() }
        );
        std::fs::write(rebooted.assignment_path(), b"{\"boot_id\":").unwrap();
        assert_eq!(rebooted.read().unwrap().membership, sample_state().membership);
    }

    #[test]
    fn log_position_survives_reboot() {
        let dir = tempfile::tempdir().unwrap();
        let at = |index| LogPosition {
            cluster: dray_model::ClusterId(1),
            generation: 1,
            leadership: 2,
            index,
        };
        let assignment =
            Assignment { position: Some(at(9)), ..Assignment::clone(&sample_state().assignment) };
        open_store(dir.path())
            .write(&PersistedState { assignment: assignment.into(), ..sample_state() })
            .unwrap();

        let synced =
            Assignment { position: Some(at(7)), ..Assignment::clone(&sample_state().assignment) };
        open_store(dir.path()).write_synced(&synced).unwrap();
        assert_eq!(open_store(dir.path()).read().unwrap().assignment.position, Some(at(9)));

        let rebooted = StateStore { boot_id: "another".into(), ..open_store(dir.path()) };
        assert_eq!(rebooted.read().unwrap().assignment.position, Some(at(7)));
        assert_eq!(rebooted.read_synced().unwrap(), Some(synced));
    }

    #[test]
    fn corrupt_membership_is_an_error() {
        let dir = tempfile::tempdir().unwrap();
        let persisted = open_store(dir.path());
        std::fs::write(persisted.membership_path(), b"{\"place\":").unwrap();
        assert!(persisted.read().is_err());
    }

    #[test]
    fn assignment_of_a_newer_release_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        let store = open_store(dir.path());
        let mut newer = serde_json::to_value(Assignment::default()).unwrap();
        newer["novelty"] = true.into();
        write_json(&store.synced_path(), &newer).unwrap();

        let error = format!("{:#}", store.read().unwrap_err());
        assert!(error.contains("unknown key novelty"), "{error}");
    }

    #[test]
    fn recorded_directories_are_read() {
        let open = |dir: &Path| StateStore {
            dir: dir.into(),
            run_dir: dir.into(),
            boot_id: "boot".into(),
            synced: Mutex::default(),
        };
        let task = serde_json::json!({
            "task": "web-0", "epoch": 1, "revision": 1, "ip": "10.88.0.2",
            "template": { "containers": [{ "name": "web", "image": "nginx:1" }] },
            "devices": { "first": 1, "count": 1 },
            "desired": "Run", "on_node_loss": "restart", "lease_ms": 0, "restarts": 0,
            "volumes": [], "finished": false, "network": { "egress": "all" },
        });
        let tasks = serde_json::from_value(serde_json::json!({ "web-0": task })).unwrap();
        let assignment = Arc::new(Assignment { tasks, ..Assignment::default() });
        let state = PersistedState { assignment, ..sample_state() };
        let record = |dir: &Path| {
            open(dir).write(&state).unwrap();
            open(dir).write_synced(&state.assignment).unwrap();
        };

        for sample in dray_samples::recorded("agent-state", record) {
            assert_eq!(open(&sample).read().unwrap(), state);
            assert_eq!(open(&sample).read_synced().unwrap().as_ref(), Some(&*state.assignment));
        }
    }
}
