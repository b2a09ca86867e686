//! Remembers on which node a task has written to host paths.
//!
//! A writable host path that nodes don't share has other files on each node. The node where a task
//! has last had it is the task's *home*. Like a volume, a home belongs to the task's name, and
//! outlives the task and its workload.

use std::collections::BTreeSet;

use dray_model::ids::{NodeName, TaskId, WorkloadName};
use dray_model::spec::Template;
use dray_model::{Node, Task};
use serde::{Deserialize, Serialize};

use super::State;
use crate::version::ClusterVersion;

/// Maximum number of homes that are kept for deleted workloads. One-off tasks have random names, so
/// there is no end to them.
const ORPHANS_MAX: usize = 1000;

/// The node that has a task's files.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Home {
    pub(crate) node: NodeName,
    /// The task's writable host paths that the node doesn't share.
    paths: BTreeSet<String>,
    /// When the task has last left the node, in Unix milliseconds.
    left_ms: u64,
}

/// One of the host paths that keep a task on a node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LocalPath {
    pub node: NodeName,
    pub path: String,
}

impl State {
    /// Returns where a task has written to one of the host paths of `template`.
    pub(crate) fn local_path(&self, id: &TaskId, template: &Template) -> Option<LocalPath> {
        template.writable_host_paths().next()?;

        let present = self.task(id).and_then(|task| self.present_home(task));
        present.iter().chain(self.tables.homes.get(id)).find_map(|home| {
            let path = template.writable_host_paths().find(|path| home.paths.contains(*path))?;
            Some(LocalPath { node: home.node.clone(), path: path.into() })
        })
    }

    /// Returns the writable host paths of a template that a node doesn't share.
    pub(crate) fn unshared_paths(&self, template: &Template, node: &Node) -> BTreeSet<String> {
        if self.cluster_version() < ClusterVersion::V2 {
            return BTreeSet::new();
        }

        let shares = &node.info.capabilities.shares;
        let paths = template.writable_host_paths().filter(|path| !shares.contains_key(*path));
        paths.map(Into::into).collect()
    }

    /// Records a task's home, before its record stops showing it.
    pub(crate) fn remember_home(&mut self, task: &Task) {
        if let Some(home) = self.present_home(task) {
            self.tables.homes.insert(task.id.clone(), home);
        }
    }

    pub(crate) fn forget_homes_on(&mut self, node: &NodeName) {
        let there = self.tables.homes.iter().filter(|(_, home)| home.node == *node);
        self.forget_homes(there.map(|(id, _)| id.clone()).collect());
    }

    pub(crate) fn forget_homes_of(&mut self, workload: &WorkloadName) {
        let theirs = self.tables.homes.range(TaskId::all_of(workload));
        self.forget_homes(theirs.map(|(id, _)| id.clone()).collect());
    }

    /// Forgets the oldest homes of deleted workloads, if there are too many.
    pub(crate) fn prune_homes(&mut self) {
        if self.tables.homes.len() <= ORPHANS_MAX {
            return;
        }

        let homes = self.tables.homes.iter();
        let mut orphans: Vec<_> =
            homes.filter(|(id, _)| self.workload(&id.workload).is_none()).collect();
        orphans.sort_by_key(|(_, home)| home.left_ms);
        orphans.truncate(orphans.len().saturating_sub(ORPHANS_MAX));

        self.forget_homes(orphans.into_iter().map(|(id, _)| id.clone()).collect());
    }

    fn forget_homes(&mut self, tasks: Vec<TaskId>) {
        for task in &tasks {
            self.tables.homes.remove(task);
        }
    }

    /// Returns the home that follows from a task's record. A daemon's task has its node anyway.
    fn present_home(&self, task: &Task) -> Option<Home> {
        let node = self.node_of(task)?;
        let paths = self.unshared_paths(self.template_of(task)?, node);
        if paths.is_empty() || self.is_daemon_task(task) {
            return None;
        }

        Some(Home { node: node.name.clone(), paths, left_ms: self.clock_ms() })
    }
}
