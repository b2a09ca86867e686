//! Applies several operations atomically.
//!
//! All steps share one Raft log index, so the workloads that a transaction writes get the same
//! etag, and nobody can observe the state between two steps. Secrets must come before the workloads
//! that use them.

use std::collections::BTreeSet;

use dray_model::WorkloadName;
use dray_model::limits::{COMMAND_BYTES_MAX, stored_bytes};

use super::apply_op;
use crate::command::Op;
use crate::outcome::{Change, OpResult, Reply};
use crate::refusal::Refusal;
use crate::state::{Claim, State};

/// Applies all steps, also those after a refused one, so that the user learns of all problems at
/// once. That is safe because `state` is a copy, which the caller discards after a refusal.
pub(super) fn apply(state: &mut State, steps: &[Op]) -> OpResult {
    // A step may refer to a workload that a later step applies. Announce those workloads for the
    // duration of the transaction, so that such a reference isn't refused.
    state.set_upcoming(steps.iter().filter_map(Op::applied_workload).cloned().collect());

    let mut replies = Vec::new();
    let mut refusals = Vec::new();
    let mut workload_rewrites = Rewrites::default();
    for (index, step) in steps.iter().enumerate() {
        let first_new_change = state.changes().len();
        match apply_op(state, step) {
            Ok(reply) => replies.push(reply),
            Err(refusal) => refusals.push((index, refusal)),
        }
        // A step that changes a secret rewrites the workloads that use it. Limit how much is
        // rewritten repeatedly, or a transaction could take quadratic time.
        workload_rewrites.count_and_check_limit(state, &state.changes()[first_new_change..])?;
    }

    state.set_upcoming(BTreeSet::new());
    if refusals.is_empty() {
        Ok(Reply::Transaction { replies })
    } else {
        Err(Refusal::Transaction { refusals })
    }
}

/// A changed secret rewrites the workloads that use it. Without a limit on repeated rewrites, a
/// transaction would take quadratic time.
#[derive(Default)]
struct Rewrites {
    workloads: BTreeSet<WorkloadName>,
    repeated_bytes: u64,
}

impl Rewrites {
    fn count_and_check_limit(&mut self, state: &State, changes: &[Change]) -> Result<(), Refusal> {
        for change in changes {
            let Change::Secret(id) = change else { continue };
            for workload in state.claimants(&Claim::Secret(*id.clone())) {
                if !self.workloads.insert(workload.name.clone()) {
                    self.repeated_bytes +=
                        stored_bytes(&state.tables().templates.get(&workload.name));
                }
            }
        }

        if self.repeated_bytes > COMMAND_BYTES_MAX { Err(Refusal::CommandTooLarge) } else { Ok(()) }
    }
}

#[cfg(test)]
mod tests {
    use dray_model::{MigrationReason, NodeName};

    use super::*;
    use crate::testing::{cluster, run};
    use crate::{Change, ClusterVersion, Command};

    fn node(number: u8) -> NodeName {
        format!("node-{number}").parse().unwrap()
    }

    fn if_match(etag: &str, op: Op) -> Op {
        Op::IfMatch { object: Change::Node(node(1)), etag: etag.into(), op: Box::new(op) }
    }

    #[test]
    fn applies_all_steps_or_none() {
        let cordon = |numbers: &[u8]| {
            let steps = numbers.iter().map(|number| Op::Cordon { node: node(*number) }).collect();
            Command::new(0, Op::Transaction { steps })
        };
        let mut state = cluster(2);
        let before = state.clone();
        let index = state.applied();
        let refused = crate::apply(&mut state, index, &cordon(&[8, 1, 9]));
        let refusals =
            [(0, 8), (2, 9)].map(|(at, number)| (at, Refusal::UnknownNode { node: node(number) }));
        assert_eq!(refused.result, Err(Refusal::Transaction { refusals: refusals.into() }));
        assert!(refused.changes.is_empty() && refused.affected.is_empty() && state == before);

        let applied = crate::apply(&mut state, index + 1, &cordon(&[1, 2]));
        assert_eq!(applied.changes[..2], [Change::Node(node(1)), Change::Node(node(2))]);
        assert_eq!(applied.affected.nodes, BTreeSet::from([node(1), node(2)]));
    }

    #[test]
    fn etag_of_a_node_changes_with_its_settings() {
        let mut state = cluster(1);
        let given = state.etag(&Change::Node(node(1))).unwrap();
        run(&mut state, if_match(&given, Op::Cordon { node: node(1) })).unwrap();

        let current = state.etag(&Change::Node(node(1))).unwrap();
        let result = run(&mut state, if_match(&given, Op::Uncordon { node: node(1) }));
        assert_eq!(
            result,
            Err(Refusal::EtagMismatch { object: "node/node-1".into(), given, current })
        );

        assert_eq!(state.etag(&Change::Node(node(2))), None);
    }

    #[test]
    fn nested_operations_keep_their_version_and_lose_their_choices() {
        let nest = |op| Op::Transaction { steps: vec![if_match("1", op)] };
        assert_eq!(nest(Op::TestNextVersion).min_version(), ClusterVersion::TEST_NEXT);
        let migrate = |chosen| Op::CreateMigration {
            tasks: BTreeSet::new(),
            target: None,
            overrides: Box::default(),
            reason: MigrationReason::User,
            chosen,
        };
        assert_eq!(nest(migrate(Some([].into()))).without_choices(), nest(migrate(None)));
    }
}
