//! The right that each call requires. A call that the table doesn't list is refused.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::LazyLock;

use dray_model::object::user::Role::{Admin, Metrics, Operator, Viewer};
use dray_model::object::user::{Role, UserSpec};

/// What a caller must have to make a call.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Right {
    /// Nothing but being a user.
    User,
    /// Nothing but a token, which the call changes as far as an admin has allowed.
    OwnToken,
    /// The role in any one namespace. For what all namespaces share, such as nodes and images.
    Shared(Role),
    /// The role in the namespace of each object that the call names. Lists omit the other
    /// namespaces.
    Namespace(Role),
    /// The role in the whole cluster.
    Cluster(Role),
}

/// The right to scrape the schedulers and the nodes, and to discover targets.
pub const METRICS: Right = Right::Cluster(Metrics);

/// With this header, an admin's request has only an operator's rights. `clusterctl ui` adds it, so
/// that its link can't obtain credentials that outlast it.
pub const WITHOUT_ADMIN_HEADER: &str = "dray-without-admin";

/// Each right, and the calls that require it.
const TABLE: &[(Right, &str)] = &[
    (Right::User, "GetIdentity"),
    (Right::OwnToken, "RenewToken"),
    (
        Right::Shared(Metrics),
        "GetCluster GetBalancer GetNode ListNodes WatchNodes WaitNode ListNodeUsage",
    ),
    (Right::Namespace(Metrics), "ListContainerStats ListTaskUsage GetUsageHistory"),
    (Right::Shared(Viewer), "GetImage ListImages WatchImages InspectImage"),
    (
        Right::Namespace(Viewer),
        "GetWorkload ListWorkloads WatchWorkloads WaitWorkload GetTask ListTasks WatchTasks \
         WaitTask GetMigration ListMigrations WatchMigrations WaitMigration GetCheckpoint \
         ListCheckpoints WatchCheckpoints WaitCheckpoint GetVolume ListVolumes WatchVolumes \
         GetBackupSchedule ListBackupSchedules WatchBackupSchedules WaitBackupSchedule GetIngress \
         ListIngresses WatchIngresses WaitIngress GetSecret ListSecrets WatchSecrets GetConfig \
         ListConfigs WatchConfigs GetNamespace ListNamespaces WatchNamespaces GetEvent ListEvents \
         WatchEvents Logs ListProcesses ListFileChanges Explain",
    ),
    (
        Right::Cluster(Viewer),
        "ListConnections GetMaintenance GetIpPool ListIpPools WatchIpPools GetRegistry \
         ListRegistries WatchRegistries",
    ),
    (
        Right::Namespace(Operator),
        "Apply PutWorkload DeleteWorkload ScaleWorkload RestartWorkload UndoWorkload PauseRollout \
         PauseTask RestartTask CreateMigration CreateMigrationGroup PreflightMigration \
         CancelMigration CreateCheckpoint DeleteCheckpoint RestoreCheckpoint ExportCheckpoint \
         DeleteVolume AttachVolume MoveVolume FailoverVolumes ExportVolume PutSecret RevealSecret \
         DeleteSecret PutConfig RevealConfig DeleteConfig Exec Attach Forward Signal CopyOut \
         CopyIn ApplyCompose DeleteCompose",
    ),
    (
        Right::Cluster(Operator),
        "PutNamespace DeleteNamespace PutBackupSchedule DeleteBackupSchedule RunBackupSchedule \
         ListVolumeBackups PullImage PushImage SearchImages TagImage ExportImage ImportImage \
         DeleteImage CommitImage CordonNode UncordonNode DrainNode TaintNode ConfigureBalancer \
         Rebalance PauseMaintenance CancelMaintenance EnableIngress",
    ),
    // An imported checkpoint or volume is parsed by CRIU or the kernel as root, and so is a backup,
    // which anybody with the repository's password can forge. A registry's settings decide where
    // its password is sent.
    (
        Right::Cluster(Admin),
        "ImportCheckpoint ImportVolume RestoreVolume LoginRegistry LogoutRegistry LabelNode \
         DeleteNode MarkNodeOff PutIpPool DeleteIpPool BootstrapCluster AddScheduler \
         RemoveScheduler BackupCluster RestoreCluster RecoverCluster ResumeCluster \
         StartMaintenance ResumeMaintenance GetUser ListUsers WatchUsers PutUser DeleteUser \
         CreateToken DeleteToken ExportAuditLog CreateJoinToken ListJoinTokens DeleteJoinToken \
         ApproveNode RevokeNode GetClusterKey RotateClusterKey",
    ),
];

static RIGHTS: LazyLock<BTreeMap<&str, Right>> = LazyLock::new(|| calls().collect());

/// Returns all calls with their rights, from the lowest role to the highest.
pub fn calls() -> impl Iterator<Item = (&'static str, Right)> {
    TABLE.iter().flat_map(|(right, calls)| calls.split_whitespace().map(|call| (call, *right)))
}

/// Looks up a call by its name, such as `DeleteWorkload`.
pub fn find(call: &str) -> Option<(&'static str, Right)> {
    RIGHTS.get_key_value(call).map(|(call, right)| (*call, *right))
}

impl Right {
    pub fn role(self) -> Option<Role> {
        match self {
            Right::User | Right::OwnToken => None,
            Right::Shared(role) | Right::Namespace(role) | Right::Cluster(role) => Some(role),
        }
    }

    /// Whether calls with this right may change something or reveal a secret.
    pub fn is_audited(self) -> bool {
        self == Right::OwnToken || self.role() >= Some(Operator)
    }

    /// Whether a user has this right in a namespace. `None` asks for at least one namespace.
    pub fn is_held(self, user: &UserSpec, namespace: Option<&str>) -> bool {
        match (self, namespace) {
            (Right::User | Right::OwnToken, _) => true,
            (Right::Shared(role), _) | (Right::Namespace(role), None) => {
                user.roles.iter().any(|binding| binding.role >= role)
            }
            (Right::Namespace(role), Some(_)) => user.grants(role, namespace),
            (Right::Cluster(role), _) => user.grants(role, None),
        }
    }
}

impl fmt::Display for Right {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Right::User | Right::OwnToken => f.write_str("no role"),
            Right::Shared(role) => write!(f, "the role {role} in any namespace"),
            Right::Namespace(role) => write!(f, "the role {role} in the object's namespace"),
            Right::Cluster(role) => write!(f, "the role {role} in the whole cluster"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::descriptor::{self, POOL};

    #[test]
    fn every_call_is_listed_once() {
        let mut listed: Vec<_> = calls().map(|(call, _)| call.to_owned()).collect();
        let mut all: Vec<_> =
            descriptor::calls(&POOL).iter().map(|call| call.name().to_owned()).collect();
        listed.sort();
        all.sort();
        assert_eq!(listed, all);
    }

    /// The schedulers' test checks that the table is enforced. This one guards against a slip in
    /// the table.
    #[test]
    fn only_operators_change_anything() {
        for route in crate::route::routes(&POOL) {
            let is_write = route.verb != "GET" || route.call.is_client_streaming();
            let (_, right) = find(route.call.name()).unwrap();
            assert!(!is_write || right.is_audited(), "{}", route.call.name());
        }
    }
}
