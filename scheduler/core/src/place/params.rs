//! Derives the parameters of a migration from the task's policy and the capabilities of both nodes.

use std::time::Duration;

use dray_model::migration::{DirtyTracking, MigrationParams};
use dray_model::node::{Capabilities, is_older, is_other_release};
use dray_model::spec::{MigrationMode, MigrationPolicy, OnTimeout};

use super::RestoreRequirements;
use crate::refusal::PlacementBlocker;

/// Returns the parameters for migrating a task between nodes with the given capabilities.
pub(super) fn migration_params(
    policy: &MigrationPolicy,
    source: &Capabilities,
    target: &Capabilities,
) -> MigrationParams {
    let dirty_tracking = match policy.mode {
        MigrationMode::StopCopy | MigrationMode::Never => DirtyTracking::None,
        MigrationMode::Auto | MigrationMode::PreCopy | MigrationMode::PostCopy => {
            best_tracking(source, target)
        }
    };

    MigrationParams {
        mode: policy.mode,
        dirty_tracking,
        downtime_budget_ms: millis(policy.downtime_budget),
        max_downtime_ms: policy.max_downtime.map(millis),
        allow_file_renumbering: policy.allow_file_renumbering,
        timeout_ms: millis(policy.timeout.unwrap_or(MigrationPolicy::STALL_TIMEOUT)),
        is_stall_timeout: policy.timeout.is_none(),
        on_timeout: policy.on_timeout,
        bandwidth_bytes_per_s: policy.bandwidth.map(|bytes| bytes.0),
        engine: policy.engine,
        verify: policy.verify,
    }
}

/// Returns the parameters for taking a checkpoint, treated as a migration from a node to itself.
/// The migration mode `never` doesn't prevent a checkpoint, and neither post-copy nor `maxDowntime`
/// applies.
pub(crate) fn checkpoint_params(policy: &MigrationPolicy, node: &Capabilities) -> MigrationParams {
    let mode = match policy.mode {
        MigrationMode::Never | MigrationMode::Auto => MigrationMode::Auto,
        MigrationMode::PreCopy | MigrationMode::PostCopy => MigrationMode::PreCopy,
        MigrationMode::StopCopy => MigrationMode::StopCopy,
    };

    let on_timeout = match policy.on_timeout {
        OnTimeout::Cancel => OnTimeout::Cancel,
        OnTimeout::Force | OnTimeout::PostCopy => OnTimeout::Force,
    };

    // A checkpoint reports no progress.
    let timeout = policy.timeout.or(Some(MigrationPolicy::STALL_TIMEOUT));
    migration_params(
        &MigrationPolicy { mode, timeout, on_timeout, max_downtime: None, ..policy.clone() },
        node,
        node,
    )
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

/// Returns the best dirty page tracking method that both nodes support.
pub(crate) fn best_tracking(source: &Capabilities, target: &Capabilities) -> DirtyTracking {
    source.dirty_tracking.intersection(&target.dirty_tracking).max().copied().unwrap_or_default()
}

/// Checks that the agents of two nodes have the same transfer protocol. A checkpoint doesn't need
/// that.
pub(super) fn check_release(
    source: &Capabilities,
    target: &Capabilities,
) -> Result<(), PlacementBlocker> {
    if is_other_release(&source.agent_version, &target.agent_version) {
        return Err(PlacementBlocker::OtherRelease {
            has: target.agent_version.clone(),
            needs: source.agent_version.clone(),
        });
    }
    Ok(())
}

/// Checks that a node can restore a task that was dumped on another node.
///
/// # Errors
/// The first capability that the target lacks.
pub(super) fn check_target(
    restore: &RestoreRequirements,
    target: &Capabilities,
) -> Result<(), PlacementBlocker> {
    let source = &restore.source;
    if target.criu.is_empty() {
        return Err(PlacementBlocker::NoCriu);
    }

    if is_older(&target.criu, &source.criu) {
        return Err(PlacementBlocker::OlderCriu {
            has: target.criu.clone(),
            needs: source.criu.clone(),
        });
    }

    let mut lacks = source.cpu_features.missing_on(&target.cpu_features);
    lacks.truncate(LISTED_FEATURES_MAX);
    if !lacks.is_empty() {
        return Err(PlacementBlocker::CpuFeatures { lacks: lacks.join(", ") });
    }
    if restore.precopy && best_tracking(source, target) == DirtyTracking::None {
        return Err(PlacementBlocker::NoDirtyTracking);
    }

    Ok(())
}

/// Maximum number of missing CPU features to list when explaining why a node can't be a migration's
/// target. Few, because an older CPU can lack dozens.
const LISTED_FEATURES_MAX: usize = 4;

#[cfg(test)]
mod tests {
    use dray_model::CpuFeatures;

    use super::*;

    fn node(criu: &str, dirty_tracking: &[DirtyTracking], features: &[&str]) -> Capabilities {
        Capabilities {
            criu: criu.into(),
            dirty_tracking: dirty_tracking.iter().copied().collect(),
            cpu_features: CpuFeatures {
                flags: features.iter().map(|f| (*f).to_owned()).collect(),
                xsave_bytes: 0,
            },
            ..Capabilities::default()
        }
    }

    #[test]
    fn picks_best_common_engine_unless_stop_copy() {
        use DirtyTracking::{None, SoftDirty, WriteProtect};

        let both = node("4.2.1", &[SoftDirty, WriteProtect], &[]);
        let old = node("4.2.1", &[SoftDirty], &[]);
        let bare = node("4.2.1", &[], &[]);
        let auto = MigrationPolicy::default();
        let stop = MigrationPolicy { mode: MigrationMode::StopCopy, ..auto.clone() };

        for (policy, source, target, dirty_tracking) in [
            (&auto, &both, &both, WriteProtect),
            (&auto, &both, &old, SoftDirty),
            (&auto, &old, &bare, None),
            (&stop, &both, &both, None),
        ] {
            assert_eq!(migration_params(policy, source, target).dirty_tracking, dirty_tracking);
        }
    }

    #[test]
    fn checkpoint_ignores_never_and_postcopy() {
        let node = node("4.2.1", &[DirtyTracking::WriteProtect], &[]);
        for (mode, taken, dirty_tracking) in [
            (MigrationMode::Never, MigrationMode::Auto, DirtyTracking::WriteProtect),
            (MigrationMode::PostCopy, MigrationMode::PreCopy, DirtyTracking::WriteProtect),
            (MigrationMode::StopCopy, MigrationMode::StopCopy, DirtyTracking::None),
        ] {
            let policy = MigrationPolicy {
                mode,
                on_timeout: OnTimeout::PostCopy,
                ..MigrationPolicy::default()
            };
            let params = checkpoint_params(&policy, &node);
            assert_eq!(
                (params.mode, params.dirty_tracking, params.on_timeout),
                (taken, dirty_tracking, OnTimeout::Force)
            );
            assert!(!params.is_postcopy());
        }
    }

    #[test]
    fn blocker_names_missing_capability() {
        let check = |source: &Capabilities, target: &Capabilities, precopy| {
            let restore = RestoreRequirements { source: source.clone(), precopy };
            check_target(&restore, target).map_err(|blocker| blocker.to_string())
        };
        let source = node("4.2.1", &[], &["avx", "avx512f", "sse"]);
        let refused = |text: &str| Err(text.to_owned());
        assert_eq!(check(&source, &source, false), Ok(()));
        assert_eq!(check(&source, &node("4.10", &[], &[]), false), Ok(()));
        assert_eq!(check(&source, &node("", &[], &[]), false), refused("node has no working CRIU"));
        assert_eq!(
            check(&source, &node("4.1.2", &[], &[]), false),
            refused("node's CRIU 4.1.2 is older than the source's 4.2.1")
        );
        assert_eq!(
            check(&source, &node("4.2.1", &[], &["sse"]), false),
            refused("node lacks CPU features of the source: avx, avx512f")
        );

        assert_eq!(
            check(&source, &source, true),
            refused(
                "node and source have no dirty page tracking method in common, which `mode: \
                 precopy` requires"
            )
        );
    }
}
