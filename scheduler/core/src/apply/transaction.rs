//! Applies several operations atomically.
//!
//! All steps share one Raft log index, so the workloads that a transaction writes get the same etag, and
//! nobody can observe the state between two steps. Secrets must come before the workloads that use them.

use super::apply_op;
use crate::command::Op;
use crate::outcome::{OpResult, Reply};
use crate::refusal::Refusal;
use crate::state::State;
use dray_model::WorkloadName;
use std::collections::BTreeSet;

/// Applies the steps to a clone of the state, which replaces the state if no step is refused. The steps after
/// a refused one are still tried, so that the user learns of all problems at once.
pub(super) fn apply(state: &mut State, steps: &[Op]) -> OpResult {
    let mut draft = state.clone();
    draft.set_upcoming(steps.iter().flat_map(applied_workloads).collect());
    let (mut replies, mut refusals) = (Vec::new(), Vec::new());
    for (index, step) in steps.iter().enumerate() {
        match apply_op(&mut draft, step) {
            Ok(reply) => replies.push(reply),
            Err(refusal) => refusals.push((index, refusal)),
        }
    }
    draft.set_upcoming(BTreeSet::new());
    if refusals.is_empty() {
        refusals.extend(
            steps
                .iter()
                .enumerate()
                .filter_map(|(index, step)| Some((index, check_routes(state, &draft, step).err()?))),
        );
    }
    if !refusals.is_empty() {
        return Err(Refusal::Transaction { refusals });
    }
    *state = draft;
    Ok(Reply::Transaction { replies })
}

/// Checks the routes that a step has changed against the result of the whole transaction.
fn check_routes(before: &State, after: &State, step: &Op) -> Result<(), Refusal> {
    for new in applied_workloads(step).iter().filter_map(|name| after.workload(name)) {
        if before.workload(&new.name).is_none_or(|old| old.spec.ingress != new.spec.ingress) {
            crate::ingress::check_routes(after, &new.name, &new.spec)?;
        }
    }
    Ok(())
}

/// Returns the workloads that an operation creates or updates from a spec.
fn applied_workloads(op: &Op) -> Vec<WorkloadName> {
    if let Op::ApplyWorkload { name, .. } = op {
        return vec![name.clone()];
    }
    op.nested().iter().flat_map(applied_workloads).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{cluster, run};
    use crate::{Change, ClusterVersion, Command};
    use dray_model::NodeName;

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
        let (before, index) = (state.clone(), state.applied());
        let refused = crate::apply(&mut state, index, &cordon(&[8, 1, 9]));
        let refusals = [(0, 8), (2, 9)].map(|(at, number)| (at, Refusal::UnknownNode { node: node(number) }));
        assert_eq!(refused.result, Err(Refusal::Transaction { refusals: refusals.into() }));
        assert!(refused.changes.is_empty() && refused.affected.is_empty() && state == before);

        let applied = crate::apply(&mut state, index + 1, &cordon(&[1, 2]));
        assert_eq!(applied.changes[..2], [Change::Node(node(1)), Change::Node(node(2))]);
        assert_eq!(applied.affected.nodes, BTreeSet::from([node(1), node(2)]));
    }

    #[test]
    fn etag_of_a_node_changes_with_its_record() {
        let mut state = cluster(1);
        let given = state.etag(&Change::Node(node(1))).unwrap();
        run(&mut state, if_match(&given, Op::Cordon { node: node(1) })).unwrap();
        let current = state.etag(&Change::Node(node(1))).unwrap();
        let result = run(&mut state, if_match(&given, Op::Uncordon { node: node(1) }));
        assert_eq!(result, Err(Refusal::EtagMismatch { object: "node/node-1".into(), given, current }));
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
            reason: String::new(),
            chosen,
        };
        assert_eq!(nest(migrate(Some([].into()))).without_choices(), nest(migrate(None)));
    }
}
