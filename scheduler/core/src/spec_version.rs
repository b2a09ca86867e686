//! Which cluster version a workload's spec needs.

use dray_model::spec::{RestartMode, WorkloadSpec};
use dray_model::update::OnFailure;

use crate::version::ClusterVersion;

/// Returns the first cluster version whose schedulers and agents can read a spec.
pub(crate) fn min_version(spec: &WorkloadSpec) -> ClusterVersion {
    let restart = &spec.template.restart;
    let needs_v2 = restart.keep_files
        || restart.ignore_unhealthy
        || spec.update.on_failure == OnFailure::AlwaysRollback
        || spec.template.volumes().any(|volume| volume.anonymous);

    if needs_v2 { ClusterVersion::V2 } else { ClusterVersion::FIRST }
}

/// Reduces a user's spec to what a cluster in the middle of an upgrade can store, so that the same
/// manifests and Compose files apply throughout. Returns a warning if that changes their meaning.
pub fn limit_to(version: ClusterVersion, spec: &mut WorkloadSpec) -> Option<String> {
    if version >= ClusterVersion::V2 {
        return None;
    }

    // At version 1, every rollback is unconditional.
    if spec.update.on_failure == OnFailure::AlwaysRollback {
        spec.update.on_failure = OnFailure::Rollback;
    }

    let restart = &mut spec.template.restart;
    if !restart.keep_files && !restart.ignore_unhealthy {
        return None;
    }

    // A container that its health check can stop must be able to come back.
    let has_check = spec.template.containers.iter().any(|one| one.healthcheck.is_some());
    if restart.ignore_unhealthy && has_check && restart.mode == RestartMode::Never {
        restart.mode = RestartMode::OnFailure;
    }
    restart.keep_files = false;
    restart.ignore_unhealthy = false;

    Some(format!(
        "`restart.keepFiles` and `restart.ignoreUnhealthy` need cluster version 2, but the cluster \
         is at version {version}; apply again once it is upgraded"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::Op;
    use crate::testing::workload_spec;

    #[test]
    fn new_fields_need_version_2_and_are_left_out_before() {
        type Edit = fn(&mut WorkloadSpec);
        let edits: [(Edit, bool); 3] = [
            (|spec| spec.template.restart.keep_files = true, true),
            (|spec| spec.template.restart.ignore_unhealthy = true, true),
            (|spec| spec.update.on_failure = OnFailure::AlwaysRollback, false),
        ];

        for (edit, warns) in edits {
            let mut spec = workload_spec();
            edit(&mut spec);
            assert_eq!(limit_to(ClusterVersion::V2, &mut spec), None);

            let name = "web".parse().unwrap();
            let op = Op::ApplyWorkload { name, labels: [].into(), spec: spec.clone().into() };
            assert_eq!(Op::Transaction { steps: vec![op] }.min_version(), ClusterVersion::V2);

            assert_eq!(limit_to(ClusterVersion::FIRST, &mut spec).is_some(), warns);
            assert_eq!(spec, workload_spec());
        }
    }
}
