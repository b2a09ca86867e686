//! Checks that every public call has a test.

use std::collections::BTreeSet;
use std::path::Path;

use prost_reflect::DescriptorPool;

/// Tests, each with calls that it makes and whose outcome it checks.
type Tests = &'static [(&'static str, &'static str)];

/// The tests in this directory.
const CLUSTER: Tests = &[
    ("api::manifests_are_applied_as_one_change", "Apply PutWorkload"),
    ("api::stale_etags_are_refused", "LabelNode PutSecret DeleteSecret"),
    ("api::wait_ends_with_a_verdict", "WaitWorkload DeleteWorkload"),
    (
        "calls::backup_schedule_needs_its_secret",
        "GetBackupSchedule ListBackupSchedules WatchBackupSchedules WaitBackupSchedule \
         PutBackupSchedule DeleteBackupSchedule",
    ),
    (
        "calls::host_says_that_the_ingress_is_not_enabled",
        "GetIngress ListIngresses WatchIngresses WaitIngress",
    ),
    ("calls::ingress_is_enabled_and_keeps_its_settings", "EnableIngress"),
    (
        "calls::maintenance_is_started_paused_resumed_and_canceled",
        "GetMaintenance StartMaintenance PauseMaintenance ResumeMaintenance CancelMaintenance",
    ),
    ("calls::ip_pools_do_not_overlap", "GetIpPool ListIpPools WatchIpPools PutIpPool DeleteIpPool"),
    ("calls::balancer_is_configured_and_explains_a_node", "GetBalancer ConfigureBalancer Explain"),
    (
        "calls::config_and_secret_of_one_name_are_separate",
        "GetConfig ListConfigs WatchConfigs PutConfig RevealConfig DeleteConfig GetSecret \
         ListSecrets WatchSecrets",
    ),
    (
        "calls::imported_checkpoint_is_ready_until_deleted",
        "GetCheckpoint ListCheckpoints WatchCheckpoints WaitCheckpoint DeleteCheckpoint",
    ),
    (
        "calls::imported_volume_is_moved_and_deleted",
        "GetVolume ListVolumes WatchVolumes ImportVolume FailoverVolumes MoveVolume DeleteVolume",
    ),
    (
        "calls::namespace_holds_workloads_until_it_is_deleted",
        "GetNamespace ListNamespaces WatchNamespaces PutNamespace DeleteNamespace",
    ),
    (
        "calls::node_is_cordoned_tainted_drained_and_deleted",
        "GetNode ListNodes WatchNodes WaitNode CordonNode UncordonNode TaintNode DrainNode \
         DeleteNode MarkNodeOff GetImage ListImages WatchImages",
    ),
    (
        "calls::running_task_is_ready_and_its_rollout_can_be_paused",
        "GetTask ListTasks WatchTasks WaitTask PauseRollout",
    ),
    (
        "calls::wait_for_cancelled_migration_fails",
        "GetMigration ListMigrations WatchMigrations WaitMigration CreateMigration CancelMigration",
    ),
    (
        "calls::workload_is_scaled_restarted_and_rolled_back",
        "GetWorkload ListWorkloads WatchWorkloads ScaleWorkload RestartWorkload UndoWorkload \
         GetEvent ListEvents WatchEvents",
    ),
    ("compose::project_is_checked_and_applied_in_order", "ApplyCompose"),
    ("compose::project_is_pruned_and_deleted_with_the_callers_rights", "DeleteCompose"),
    ("disasters::backup_is_restored_only_where_that_is_safe", "BackupCluster RestoreCluster"),
    ("disasters::survivor_recovers_and_shuts_out_the_old_voters", "RecoverCluster"),
    ("membership::unsafe_changes_are_refused", "AddScheduler RemoveScheduler"),
    ("migrations::preflight_combines_scheduler_and_source_findings", "PreflightMigration"),
    ("operator_errors::node_ahead_of_log_holds_cluster_once_per_term", "GetCluster ResumeCluster"),
    ("operator_errors::wiped_scheduler_cannot_vote", "BootstrapCluster"),
    (
        "registries::registry_is_found_under_any_spelling",
        "GetRegistry ListRegistries WatchRegistries LoginRegistry LogoutRegistry",
    ),
    ("relays::checkpoint_import_and_export_are_relayed", "ImportCheckpoint ExportCheckpoint"),
    ("relays::exec_is_bidirectional_and_closes_with_either_side", "Exec"),
    ("relays::forward_resolves_an_address_and_relays_data", "Forward"),
    ("relays::imported_image_is_listed_immediately", "ImportImage DeleteImage"),
    ("relays::logs_stream_closes_when_client_disconnects", "Logs"),
    ("secrets::values_are_encrypted_at_rest_and_denied_to_idle_nodes", "RevealSecret"),
    ("trust::join_token_admits_one_machine", "CreateJoinToken ListJoinTokens DeleteJoinToken"),
    ("trust::node_is_limited_approved_and_revoked", "ApproveNode RevokeNode"),
    ("trust::rotation_shuts_out_the_old_key_and_keeps_secrets", "GetClusterKey RotateClusterKey"),
    ("users::only_a_renewable_token_is_renewed", "RenewToken"),
    ("users::audit_log_merges_the_schedulers_and_has_no_secrets", "ExportAuditLog"),
    (
        "users::revocation_ends_open_calls",
        "GetUser ListUsers WatchUsers PutUser DeleteUser CreateToken DeleteToken GetIdentity",
    ),
];

/// The end-to-end tests of calls that need real nodes. They make the calls through `clusterctl` or
/// the console.
const END_TO_END: Tests = &[
    (
        "backup_schedules::schedule_survives_its_leader_and_is_restored",
        "RunBackupSchedule ListVolumeBackups RestoreVolume",
    ),
    ("balancing::rebalances_hot_node_but_ignores_throttled_task", "ListTaskUsage"),
    ("checkpoints::restore_rolls_back_memory_and_files", "CreateCheckpoint RestoreCheckpoint"),
    ("console::console_operates_a_cluster_under_a_client", "ListNodeUsage GetUsageHistory"),
    ("network::drain_waits_for_connections_until_interrupted", "ListConnections"),
    ("precopy::migration_group_is_atomic", "CreateMigrationGroup"),
    ("recovery::drain_and_rebalance_restart_no_task", "Rebalance"),
    (
        "registries::platforms_signatures_and_tool_interop",
        "TagImage InspectImage ExportImage SearchImages",
    ),
    ("registries::pull_and_push_fail_over_to_another_node", "PullImage PushImage"),
    ("task_commands::attach_and_unread_input_survive_migration", "Attach ListFileChanges"),
    ("task_commands::cp_stays_in_container_and_commit_omits_secrets", "CopyIn CopyOut CommitImage"),
    ("task_commands::one_task_is_signaled_and_restarted", "Signal RestartTask"),
    (
        "task_commands::paused_task_stays_frozen_until_unpaused_or_stopped",
        "PauseTask ListProcesses ListContainerStats",
    ),
    (
        "volume_groups::group_is_exported_drained_and_attached_atomically",
        "ExportVolume AttachVolume",
    ),
];

/// Whether `MODULE::FUNCTION` is a test in `directory` that isn't ignored.
fn is_test(directory: &str, test: &str) -> bool {
    let (module, function) = test.split_once("::").unwrap();
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join(directory).join(format!("{module}.rs"));
    let text = std::fs::read_to_string(path).unwrap_or_default();
    let Some((before, _)) = text.split_once(&format!("fn {function}(")) else { return false };
    let attributes = before.rsplit("\n\n").next().unwrap();
    (attributes.contains("#[test]") || attributes.contains("#[tokio::test"))
        && !attributes.contains("#[ignore")
}

#[test]
fn every_public_call_has_a_test() {
    let mut tested = BTreeSet::new();
    for (directory, tests) in [("tests/cluster", CLUSTER), ("../tests/e2e/tests/e2e", END_TO_END)] {
        for (test, calls) in tests {
            assert!(
                is_test(directory, test),
                "{test} is not a test in {directory}; update {}",
                file!()
            );
            tested.extend(calls.split_whitespace().map(String::from));
        }
    }

    let mut public = BTreeSet::new();
    for service in DescriptorPool::decode(dray_proto::DESCRIPTORS).unwrap().services() {
        for call in service.methods() {
            assert!(
                public.insert(call.name().to_owned()),
                "two services have a call {}",
                call.name()
            );
        }
    }

    let untested: Vec<_> = public.difference(&tested).collect();
    assert!(
        untested.is_empty(),
        "{untested:?} have no test; write one, and name it in {}",
        file!()
    );

    assert_eq!(tested, public, "a listed call doesn't exist");
}
