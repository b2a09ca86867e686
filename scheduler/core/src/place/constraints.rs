//! Node filtering for one task, including the rules that depend on where other tasks run.

use std::collections::{BTreeMap, BTreeSet};

use dray_model::ids::{NodeName, TaskId, WorkloadName};
use dray_model::node_probe::NodeProbe;
use dray_model::placement::TopologySpread;
use dray_model::{MemoryBytes, Node, Task};

use super::snapshot::Horizon;
use super::{ClusterSnapshot, TaskRequirements, check_node_and_capacity, check_node_matches};
use crate::load::Demand;
use crate::refusal::PlacementBlocker;
use crate::state::{Reservation, ResourceClaim};

/// One task's requirements and placement rules, resolved against the planner's view of where other
/// tasks run.
#[derive(Debug, Clone)]
pub(crate) struct Constraints {
    pub(crate) needs: TaskRequirements,
    pub(crate) demand: Demand,
    workload: WorkloadName,
    /// Workloads with anti-affinity to or from this task's workload.
    avoided: BTreeSet<WorkloadName>,
    /// Workloads that the task must run with (`affinity.with`) and that currently have a task to
    /// co-locate with.
    partners: Vec<WorkloadName>,
    /// Workloads whose `affinity.with` names this task's workload.
    followers: Vec<WorkloadName>,
    /// For each topology spread rule, the number of the workload's other tasks per label value.
    domains: Vec<(TopologySpread, BTreeMap<String, u64>)>,
}

/// By how much a node misses a task's soft placement rules (preferred nodes and spread).
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct SoftRulePenalty {
    pub(crate) unmet_preferences: usize,
    /// Number of the workload's other tasks in the node's topology domains (zone, rack and so on).
    pub(crate) siblings_in_domains: u64,
    /// Number of the workload's other tasks on the node itself.
    pub(crate) siblings: u64,
}

impl SoftRulePenalty {
    /// Returns the part of the penalty that matters more than a node's load: the user's soft rules,
    /// and whether the node already runs a task of the same workload.
    pub(crate) fn part_ranked_before_load(self) -> (usize, u64, bool) {
        (self.unmet_preferences, self.siblings_in_domains, self.siblings > 0)
    }
}

impl Constraints {
    /// Resolves the placement constraints of a task. Its CPU and memory demand is estimated from
    /// its resource requests.
    pub(crate) fn new(
        snapshot: &ClusterSnapshot<'_>,
        workload: &WorkloadName,
        needs: TaskRequirements,
    ) -> Constraints {
        let state = snapshot.state();

        // The rules of other workloads bind this one too: it avoids those that avoid it, and its
        // followers are those that must run with it.
        let mut avoided = needs.affinity.away_from.clone();
        let mut followers = Vec::new();
        for other in state.workloads_with_affinity() {
            let affinity = &other.spec.template.affinity;
            if affinity.away_from.contains(workload) {
                avoided.insert(other.name.clone());
            }
            if affinity.with.contains(workload) {
                followers.push(other.name.clone());
            }
        }

        // A workload in `affinity.with` is ignored while it has no task to join, or two workloads
        // that name each other could never start.
        let partners = needs
            .affinity
            .with
            .iter()
            .filter(|partner| can_be_joined(snapshot, partner))
            .cloned()
            .collect();
        let demand = Demand::steady(Reservation::of_requests(needs.amounts).weight);
        let mut constraints = Constraints {
            needs,
            demand,
            workload: workload.clone(),
            avoided,
            partners,
            followers,
            domains: Vec::new(),
        };

        // Counting the tasks per topology domain needs the other constraints, so it comes last.
        for rule in &constraints.needs.topology_spread {
            let counts = constraints.count_domains(snapshot, rule);
            constraints.domains.push((rule.clone(), counts));
        }

        constraints
    }

    /// Counts the workload's other tasks per topology domain (zone, rack and so on). Domains
    /// without an eligible node are left out, or a strict spread rule would wait for them forever.
    fn count_domains(
        &self,
        snapshot: &ClusterSnapshot<'_>,
        rule: &TopologySpread,
    ) -> BTreeMap<String, u64> {
        let mut domains = BTreeMap::<&String, (u64, bool)>::new();
        for node in snapshot.state().ready_nodes() {
            let Some(value) = node.info.labels.get(&rule.key) else { continue };
            let (count, has_eligible_node) = domains.entry(value).or_default();
            *count += self.count_other_tasks(
                snapshot,
                &node.name,
                &self.workload,
                Horizon::AfterDepartures,
            );
            *has_eligible_node = *has_eligible_node
                || (node.is_schedulable() && check_node_matches(&self.needs, node).is_ok());
        }

        domains.retain(|_, (_, has_eligible_node)| *has_eligible_node);
        domains.into_iter().map(|(value, (count, _))| (value.clone(), count)).collect()
    }

    /// Whether the task needs a task of some workload on its node (`affinity.with`).
    pub(crate) fn has_partners(&self) -> bool {
        !self.partners.is_empty()
    }

    /// Stops requiring that the target of `task` runs the workloads of the other tasks in `group`,
    /// which migrate there along with it.
    pub(crate) fn waive_partners(&mut self, task: &TaskId, group: &[&Task]) {
        self.partners.retain(|partner| {
            !group.iter().any(|other| other.id.workload == *partner && other.id != *task)
        });
    }

    /// Whether the task has topology spread rules, so that placing one task changes the scores of
    /// other nodes for the next.
    pub(crate) fn has_topology_spread(&self) -> bool {
        !self.domains.is_empty()
    }

    /// Reserves capacity for the task on a node in the planner's working copy of the cluster.
    pub(crate) fn reserve(&self, snapshot: &mut ClusterSnapshot<'_>, node: &NodeName) {
        let claim = ResourceClaim {
            workload: &self.workload,
            amounts: self.needs.amounts,
            counted: &self.needs.counted,
        };
        snapshot.add(node, claim, &self.demand);
        snapshot.held.insert(self.workload.clone());
    }

    /// Whether the task's affinity or spread rules count another task whose placement is only
    /// planned. That task isn't in the replicated state yet, so `apply` would validate this task's
    /// migration without it.
    pub(crate) fn depends_on_planned_placement(&self, snapshot: &ClusterSnapshot<'_>) -> bool {
        self.partners.iter().any(|partner| snapshot.held.contains(partner))
            || (self.has_topology_spread() && snapshot.held.contains(&self.workload))
    }

    /// Reserves capacity for the task on a node where it will fit once the tasks that are leaving
    /// that node are gone, and returns that node.
    pub(crate) fn reserve_after_departures<'a>(
        &self,
        snapshot: &mut ClusterSnapshot<'a>,
    ) -> Option<&'a NodeName> {
        let node = snapshot
            .nodes_with_departures()
            .find(|node| self.check(snapshot, node, Horizon::AfterDepartures).is_ok())?;
        self.reserve(snapshot, &node.name);
        Some(&node.name)
    }

    /// Reserves capacity on the task's nominated node, where other tasks were preempted for it.
    /// Returns the node, and whether the task fits now or only once they have left. The task waits
    /// for that node because capacity elsewhere may have been freed for another task.
    pub(crate) fn reserve_nominated<'a>(
        &self,
        snapshot: &mut ClusterSnapshot<'a>,
        task: &Task,
    ) -> Option<(&'a NodeName, Horizon)> {
        let node = snapshot
            .state()
            .node(task.nominated_node.as_ref().filter(|name| !snapshot.is_silent(name))?)?;
        snapshot.mark_stopping_as_leaving();
        self.check(snapshot, node, Horizon::AfterDepartures).ok()?;

        let when = self
            .check(snapshot, node, Horizon::Now)
            .map_or(Horizon::AfterDepartures, |()| Horizon::Now);
        self.reserve(snapshot, &node.name);

        Some((&node.name, when))
    }

    /// Checks whether a node can run the task.
    ///
    /// `when` says whether tasks that are about to leave the node still count.
    ///
    /// # Errors
    /// The first blocker found. Permanent blockers are checked before transient ones.
    pub(crate) fn check(
        &self,
        snapshot: &ClusterSnapshot<'_>,
        node: &Node,
        when: Horizon,
    ) -> Result<(), PlacementBlocker> {
        // Refuse a node whose health probes report a fault that affects the task. A lost node's
        // probe results are stale, so skip them, and let the next check report it as lost.
        if node.is_ready() {
            self.check_probes(snapshot, node)?;
        }

        check_node_and_capacity(&self.needs, node, snapshot.free(node, when))?;
        self.check_device_numbers(node)?;
        self.check_counted_resources(snapshot, node, when)?;

        // A pinned task has only one node to start on, so the rules about the other tasks there
        // (its neighbors) don't block it. It can migrate to a better node afterwards.
        if self.needs.pinned_node.is_none() {
            self.check_neighbors(snapshot, node, when)?;
        }

        // Check the memory that is really in use too. That is possible only for a migrating task,
        // which runs already, so its memory has been measured.
        let is_migrating = self.needs.source_node.is_some();
        if is_migrating {
            self.check_memory_in_use(snapshot, node)?;
        }

        Ok(())
    }

    fn check_device_numbers(&self, node: &Node) -> Result<(), PlacementBlocker> {
        match self.needs.device_clashes.iter().find(|(name, _)| *name == node.name) {
            Some((_, other)) => Err(PlacementBlocker::DeviceNumbers { task: other.clone() }),
            None => Ok(()),
        }
    }

    fn check_counted_resources(
        &self,
        snapshot: &ClusterSnapshot<'_>,
        node: &Node,
        when: Horizon,
    ) -> Result<(), PlacementBlocker> {
        for (resource, &needs) in &self.needs.counted {
            let free = snapshot.free_count(node, resource, when);
            if needs > free {
                return Err(PlacementBlocker::Counted { resource: resource.clone(), needs, free });
            }
        }
        Ok(())
    }

    /// Checks that the task fits into the memory that is really free, whatever is reserved. A node
    /// without recent metrics passes.
    fn check_memory_in_use(
        &self,
        snapshot: &ClusterSnapshot<'_>,
        node: &Node,
    ) -> Result<(), PlacementBlocker> {
        let Some(load) = snapshot.load(&node.name) else { return Ok(()) };
        let needs = self.demand.memory_bytes;
        let free = load.memory_headroom_bytes();
        if free < needs {
            return Err(PlacementBlocker::MemoryInUse {
                needs: mebibytes(needs),
                free: mebibytes(free),
            });
        }
        Ok(())
    }

    /// A task goes to a failing node only if it has no better place, since it may still be of some
    /// use there.
    fn check_probes(
        &self,
        snapshot: &ClusterSnapshot<'_>,
        node: &Node,
    ) -> Result<(), PlacementBlocker> {
        for probe in node.faults.keys().filter(|probe| self.needs.depends_on(probe)) {
            let has_choice =
                self.needs.pinned_node.is_none() && snapshot.state().failing_percent(probe) < 100;
            let cuts_connections = self.needs.source_node.is_some() && *probe == NodeProbe::Overlay;
            if has_choice || cuts_connections || *probe == NodeProbe::Disk {
                return Err(PlacementBlocker::Fault { probe: probe.clone() });
            }
        }
        Ok(())
    }

    /// Checks that the task's current node still meets the task's hard placement rules.
    pub(crate) fn check_current_node(
        &self,
        snapshot: &ClusterSnapshot<'_>,
        node: &Node,
    ) -> Result<(), PlacementBlocker> {
        check_node_matches(&self.needs, node)?;
        self.check_neighbors(snapshot, node, Horizon::AfterDepartures)
    }

    fn check_neighbors(
        &self,
        snapshot: &ClusterSnapshot<'_>,
        node: &Node,
        when: Horizon,
    ) -> Result<(), PlacementBlocker> {
        self.check_affinity_and_spread(snapshot, node)?;
        match self
            .avoided
            .iter()
            .find(|avoided| self.count_other_tasks(snapshot, &node.name, avoided, when) > 0)
        {
            Some(workload) => Err(PlacementBlocker::AntiAffinity { workload: workload.clone() }),
            None => Ok(()),
        }
    }

    /// Whether the task has anti-affinity with a workload.
    pub(crate) fn avoids(&self, workload: &WorkloadName) -> bool {
        self.avoided.contains(workload)
    }

    /// Whether the task must run with `workload` and the node has at most one task of that workload
    /// left.
    pub(crate) fn depends_on_last(
        &self,
        snapshot: &ClusterSnapshot<'_>,
        node: &NodeName,
        workload: &WorkloadName,
    ) -> bool {
        self.partners.contains(workload)
            && snapshot.count(node, workload, Horizon::AfterDepartures) <= 1
    }

    /// Whether the node runs a task that must be co-located with this task's workload, but no task
    /// of that workload.
    pub(crate) fn has_waiting_follower(
        &self,
        snapshot: &ClusterSnapshot<'_>,
        node: &NodeName,
    ) -> bool {
        let has = |workload| {
            self.count_other_tasks(snapshot, node, workload, Horizon::AfterDepartures) > 0
        };
        self.followers.iter().any(has) && !has(&self.workload)
    }

    /// Checks the inter-task rules that removing tasks from the node can't satisfy: `affinity.with`
    /// and strict topology spread.
    pub(crate) fn check_affinity_and_spread(
        &self,
        snapshot: &ClusterSnapshot<'_>,
        node: &Node,
    ) -> Result<(), PlacementBlocker> {
        // A pinned task has no other node to start on.
        if self.needs.pinned_node.is_some() {
            return Ok(());
        }

        for partner in &self.partners {
            if self.count_other_tasks(snapshot, &node.name, partner, Horizon::AfterDepartures) == 0
            {
                return Err(PlacementBlocker::Affinity { workload: partner.clone() });
            }
        }

        for (rule, tasks_by_domain) in self.domains.iter().filter(|(rule, _)| rule.strict) {
            let Some(domain) = node.info.labels.get(&rule.key) else {
                return Err(PlacementBlocker::Label { label: rule.key.clone() });
            };
            // A strict rule allows only the domains with the fewest tasks. A domain without an
            // eligible node has no count, and passes.
            if let Some(count) = tasks_by_domain.get(domain)
                && tasks_by_domain.values().any(|other| other < count)
            {
                return Err(PlacementBlocker::Skew { key: rule.key.clone() });
            }
        }

        Ok(())
    }

    /// Whether `target` is worse than `source` by those soft placement rules that outrank load.
    pub(crate) fn worsens_soft_rules(
        &self,
        snapshot: &ClusterSnapshot<'_>,
        source: &Node,
        target: &Node,
    ) -> bool {
        self.soft_rule_penalty(snapshot, target).part_ranked_before_load()
            > self.soft_rule_penalty(snapshot, source).part_ranked_before_load()
    }

    /// Returns by how much a node misses the task's soft placement rules (preferred nodes and
    /// spread). A node that lacks a topology spread rule's label is worse than all that have it.
    pub(crate) fn soft_rule_penalty(
        &self,
        snapshot: &ClusterSnapshot<'_>,
        node: &Node,
    ) -> SoftRulePenalty {
        let labels = &node.info.labels;
        let mut siblings_in_domains = 0;
        for (rule, counts) in &self.domains {
            siblings_in_domains += match labels.get(&rule.key) {
                Some(value) => counts.get(value).copied().unwrap_or(0),
                // More than any real count, but small enough that the sum can't overflow.
                None => u64::from(u32::MAX),
            };
        }

        SoftRulePenalty {
            unmet_preferences: self
                .needs
                .affinity
                .preferred()
                .filter(|rule| !rule.selects(labels))
                .count(),
            siblings_in_domains,
            siblings: self.count_other_tasks(
                snapshot,
                &node.name,
                &self.workload,
                Horizon::AfterDepartures,
            ),
        }
    }

    /// Counts a workload's tasks on a node, excluding the task being placed.
    fn count_other_tasks(
        &self,
        snapshot: &ClusterSnapshot<'_>,
        node: &NodeName,
        workload: &WorkloadName,
        when: Horizon,
    ) -> u64 {
        let is_itself = *workload == self.workload && self.needs.source_node.as_ref() == Some(node);
        snapshot.count(node, workload, when).saturating_sub(is_itself.into())
    }
}

/// Whether a workload has a task, running or planned, that stays on its node.
fn can_be_joined(snapshot: &ClusterSnapshot<'_>, workload: &WorkloadName) -> bool {
    if snapshot.adds(workload) {
        return true;
    }

    let state = snapshot.state();
    state.tasks_of(workload).any(|task| {
        let stays = state.node_of(task).is_some_and(|node| !node.draining);
        stays && !state.is_vacant(task) && !state.has_exited(task)
    })
}

/// Rounds a byte count down to whole MiB for display.
#[expect(clippy::cast_possible_truncation, reason = "the cast saturates")]
pub(crate) fn mebibytes(bytes: f32) -> MemoryBytes {
    MemoryBytes(bytes as u64 >> 20 << 20)
}
