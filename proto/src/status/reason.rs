//! The reasons of the API's errors. Programs rely on them, so a reason's name, code and meaning
//! never change.

use tonic::Code;

macro_rules! reasons {
    ($($(#[doc = $meaning:literal])+ $reason:ident = $name:literal, $code:ident;)+) => {
        /// Why a call failed: the `reason` of a `google.rpc.ErrorInfo`.
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub enum Reason { $($(#[doc = $meaning])+ $reason),+ }

        impl Reason {
            pub const ALL: &[Reason] = &[$(Reason::$reason),+];

            /// The reason as clients see it, such as `NOT_FOUND`.
            pub fn name(self) -> &'static str {
                match self { $(Reason::$reason => $name),+ }
            }

            /// The gRPC code of every error with this reason.
            pub fn code(self) -> Code {
                match self { $(Reason::$reason => Code::$code),+ }
            }

            /// The reason's description in the API reference.
            pub fn meaning(self) -> &'static str {
                // Each line of a doc comment starts with a space, which separates the lines.
                match self { $(Reason::$reason => concat!($($meaning),+).trim_start()),+ }
            }
        }
    };
}

reasons! {
    /// Fields of the request are invalid. A `BadRequest` detail names them.
    InvalidField = "INVALID_FIELD", InvalidArgument;
    /// A different request has already used this `request_id`.
    RequestIdReused = "REQUEST_ID_REUSED", InvalidArgument;
    /// The caller presented neither a valid token nor the certificate of a user who may use one.
    Unauthenticated = "UNAUTHENTICATED", Unauthenticated;
    /// The caller's roles don't allow this call, or not in this namespace.
    PermissionDenied = "PERMISSION_DENIED", PermissionDenied;
    /// An object that the request names doesn't exist.
    NotFound = "NOT_FOUND", NotFound;
    /// The name is taken.
    AlreadyExists = "ALREADY_EXISTS", AlreadyExists;
    /// The object has changed since the request's `etag` was read. Read it again, and retry.
    EtagMismatch = "ETAG_MISMATCH", Aborted;
    /// The cluster changed while the request was being served. Retry.
    Conflict = "CONFLICT", Aborted;
    /// The watch can't resume at this index. Watch again without one.
    Compacted = "COMPACTED", OutOfRange;
    /// The awaited condition won't become true unless somebody intervenes. The message says why.
    ConditionFailed = "CONDITION_FAILED", FailedPrecondition;
    /// The awaited condition wasn't true within the request's `timeout`. The message says what is
    /// missing.
    WaitTimeout = "WAIT_TIMEOUT", Aborted;

    /// The object can't be deleted, because something uses it or it still has data.
    InUse = "IN_USE", FailedPrecondition;
    /// The object is being deleted.
    BeingDeleted = "BEING_DELETED", FailedPrecondition;
    /// The user is the only admin, and can't be deleted or lose that role.
    LastAdmin = "LAST_ADMIN", FailedPrecondition;
    /// The user has used up today's share of the audit log, or the log can't be written.
    AuditLogFull = "AUDIT_LOG_FULL", ResourceExhausted;
    /// The export lacks the entries of a scheduler that doesn't respond.
    AuditLogIncomplete = "AUDIT_LOG_INCOMPLETE", FailedPrecondition;
    /// The task would not fit on any node, even an empty one.
    TooLarge = "TOO_LARGE", FailedPrecondition;
    /// The change would exceed a namespace's quota, or a container lacks a request that the quota
    /// requires.
    QuotaExceeded = "QUOTA_EXCEEDED", FailedPrecondition;
    /// The namespace's policy doesn't allow the change. An operator of the whole cluster can change
    /// the policy.
    PolicyDenied = "POLICY_DENIED", FailedPrecondition;
    /// The change would exceed one of the cluster's fixed limits.
    LimitExceeded = "LIMIT_EXCEEDED", FailedPrecondition;
    /// The workload has no revision to roll back to.
    NoSuchRevision = "NO_SUCH_REVISION", FailedPrecondition;
    /// The workload has no rolling update in progress.
    NoRollout = "NO_ROLLOUT", FailedPrecondition;
    /// The task isn't running.
    TaskNotRunning = "TASK_NOT_RUNNING", FailedPrecondition;
    /// The task is paused.
    TaskPaused = "TASK_PAUSED", FailedPrecondition;
    /// The task is being migrated or checkpointed. Retry when that has finished.
    TaskBusy = "TASK_BUSY", FailedPrecondition;
    /// The task can't be restarted, because it wouldn't start again as it was.
    NotRestartable = "NOT_RESTARTABLE", FailedPrecondition;
    /// The task's workload or its node doesn't allow a migration or a checkpoint.
    NotMigratable = "NOT_MIGRATABLE", FailedPrecondition;
    /// The task already runs on the target node.
    AlreadyOnNode = "ALREADY_ON_NODE", FailedPrecondition;
    /// The target node can't take the task, or no node can.
    NoTarget = "NO_TARGET", FailedPrecondition;
    /// The migration is already committed or aborted.
    MigrationDecided = "MIGRATION_DECIDED", FailedPrecondition;
    /// The checkpoint can't be restored, exported or used as a base.
    CheckpointUnusable = "CHECKPOINT_UNUSABLE", FailedPrecondition;
    /// The volume can't be attached, moved, exported or failed over.
    VolumeUnavailable = "VOLUME_UNAVAILABLE", FailedPrecondition;
    /// A backup schedule's repository can't be read. The message has restic's error.
    RepositoryUnreadable = "REPOSITORY_UNREADABLE", FailedPrecondition;
    /// No node can connect to the image registry.
    RegistryUnreachable = "REGISTRY_UNREACHABLE", FailedPrecondition;
    /// The image registry or the node refused an operation on an image.
    ImageRefused = "IMAGE_REFUSED", FailedPrecondition;
    /// The cluster has no nodes yet.
    NoNodes = "NO_NODES", FailedPrecondition;
    /// The cluster's IP address range is exhausted.
    NoAddress = "NO_ADDRESS", ResourceExhausted;
    /// Another maintenance is in progress, none is, or a machine can't go down.
    MaintenanceRefused = "MAINTENANCE_REFUSED", FailedPrecondition;

    /// The schedulers have no leader. Nothing was changed; retry, preferably on another scheduler.
    NoLeader = "NO_LEADER", Unavailable;
    /// The write may or may not have been applied. Retry with the same `request_id`.
    OutcomeUnknown = "OUTCOME_UNKNOWN", Unavailable;
    /// The leader has too many pending writes, or the user too many open calls. Nothing was
    /// changed; retry later.
    Overloaded = "OVERLOADED", ResourceExhausted;
    /// No node that could serve the request is ready.
    NoReadyNode = "NO_READY_NODE", Unavailable;
    /// The scheduler has no data, and waits for `clusterctl cluster bootstrap` or `clusterctl
    /// scheduler add`.
    NotBootstrapped = "NOT_BOOTSTRAPPED", Unavailable;
    /// No scheduler responds at the address to be added.
    SchedulerUnreachable = "SCHEDULER_UNREACHABLE", FailedPrecondition;
    /// The scheduler can't be added or removed: its settings or data don't fit, or the quorum would
    /// be lost.
    MembershipRefused = "MEMBERSHIP_REFUSED", FailedPrecondition;
    /// A bootstrap is unsafe, because there are signs of an earlier cluster.
    BootstrapRefused = "BOOTSTRAP_REFUSED", FailedPrecondition;
    /// The cluster refuses changes, because its log has lost entries. See `docs/recovery.md`.
    ClusterOnHold = "CLUSTER_ON_HOLD", FailedPrecondition;
    /// The cluster isn't on hold, so it can't be resumed.
    ClusterNotOnHold = "CLUSTER_NOT_ON_HOLD", FailedPrecondition;
    /// The cluster can't be resumed yet, because nodes haven't reported what they run.
    NodesMissing = "NODES_MISSING", FailedPrecondition;
    /// The backup is damaged, has another key, or is from another cluster or an incompatible
    /// release.
    BackupUnusable = "BACKUP_UNUSABLE", FailedPrecondition;
    /// A restore or a recovery is unsafe, because the cluster works, or a scheduler has newer data.
    RecoveryRefused = "RECOVERY_REFUSED", FailedPrecondition;
    /// The request needs a newer cluster version. Finish the upgrade first.
    ClusterVersionTooOld = "CLUSTER_VERSION_TOO_OLD", FailedPrecondition;
    /// The scheduler's `cluster.key` is outdated, or the key can't be rotated by this caller.
    ClusterKey = "CLUSTER_KEY", FailedPrecondition;
    /// The cluster has too many join tokens, or doesn't accept a machine's token or name.
    JoinRefused = "JOIN_REFUSED", FailedPrecondition;

    /// Over REST only: no call has this path.
    NoSuchRoute = "NO_SUCH_ROUTE", NotFound;
    /// Over REST only: the method or a header is wrong, or the body is too large or too slow. The
    /// HTTP status says which.
    InvalidHttpRequest = "INVALID_HTTP_REQUEST", InvalidArgument;

    /// Between daemons only: the call must go to the leader.
    NotLeader = "NOT_LEADER", FailedPrecondition;
    /// Between daemons only: the leader can't decode a forwarded command.
    MalformedCommand = "MALFORMED_COMMAND", Internal;
    /// Between daemons only: the calling scheduler was removed from the cluster.
    SchedulerRemoved = "SCHEDULER_REMOVED", PermissionDenied;
    /// Between daemons only: the node's agent is too old or too new for the cluster.
    AgentVersion = "AGENT_VERSION", FailedPrecondition;
    /// Between daemons only: the node has followed another cluster, or a newer log.
    LogMismatch = "LOG_MISMATCH", FailedPrecondition;
    /// The node has an address that no admin has approved, or its key was revoked.
    NodeNotApproved = "NODE_NOT_APPROVED", PermissionDenied;
}
