//! Declarative objects: the kinds that are a name, labels and a spec. The replicated state stores
//! all of them in one table, so a new kind needs no command, change or etag of its own.

pub mod backup;
pub mod ip_pool;
pub mod user;

use std::collections::BTreeMap;

use backup::{BackupResult, BackupRun, BackupScheduleSpec};
use ip_pool::IpPoolSpec;
use serde::{Deserialize, Serialize};
use user::{Token, UserSpec};

use crate::ingress::HostStatus;
use crate::namespace::{self, NamespaceSpec};
use crate::secret::{SecretId, SecretKind};
use crate::selector::Labels;
use crate::validate::{
    Violation, Violations, check_labels, check_namespace_spec, check_size, is_full_name,
};

/// A workload `example` in a namespace `com` would take over that domain for all tasks.
const RESERVED_NAMESPACES: [&str; 6] = ["arpa", "com", "io", "localhost", "net", "org"];

/// The spec of a declarative object, by kind.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ObjectSpec {
    Namespace(NamespaceSpec),
    BackupSchedule(BackupScheduleSpec),
    User(UserSpec),
    IpPool(IpPoolSpec),
}

/// One entry of a declarative object's status, by kind.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum StatusEntry {
    /// Keyed by task.
    Backup(BackupResult),
    /// A backup schedule has at most one.
    BackupRun(BackupRun),
    /// Keyed by the token's ID.
    Token(Token),
    /// Keyed by host, in the ingress's namespace. One more is for the ingress's global options.
    Host(HostStatus),
}

impl StatusEntry {
    pub fn as_backup(&self) -> Option<&BackupResult> {
        if let StatusEntry::Backup(result) = self { Some(result) } else { None }
    }

    pub fn as_backup_run(&self) -> Option<&BackupRun> {
        if let StatusEntry::BackupRun(run) = self { Some(run) } else { None }
    }

    pub fn as_host(&self) -> Option<&HostStatus> {
        if let StatusEntry::Host(status) = self { Some(status) } else { None }
    }

    pub fn as_token(&self) -> Option<&Token> {
        if let StatusEntry::Token(token) = self { Some(token) } else { None }
    }
}

impl ObjectSpec {
    pub const NAMESPACE: &str = "namespace";
    pub const BACKUP_SCHEDULE: &str = "backupschedule";
    pub const USER: &str = "user";
    pub const IP_POOL: &str = "ippool";

    /// The kind's name in keys, events and messages.
    pub fn kind(&self) -> &'static str {
        match self {
            ObjectSpec::Namespace(_) => ObjectSpec::NAMESPACE,
            ObjectSpec::BackupSchedule(_) => ObjectSpec::BACKUP_SCHEDULE,
            ObjectSpec::User(_) => ObjectSpec::USER,
            ObjectSpec::IpPool(_) => ObjectSpec::IP_POOL,
        }
    }

    pub fn as_namespace(&self) -> Option<&NamespaceSpec> {
        if let ObjectSpec::Namespace(spec) = self { Some(spec) } else { None }
    }

    pub fn as_backup_schedule(&self) -> Option<&BackupScheduleSpec> {
        if let ObjectSpec::BackupSchedule(spec) = self { Some(spec) } else { None }
    }

    pub fn as_ip_pool(&self) -> Option<&IpPoolSpec> {
        if let ObjectSpec::IpPool(spec) = self { Some(spec) } else { None }
    }

    pub fn as_user(&self) -> Option<&UserSpec> {
        if let ObjectSpec::User(spec) = self { Some(spec) } else { None }
    }
}

/// A declarative object as a user defines it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ObjectDefinition {
    /// The object's full name.
    pub name: String,
    pub labels: Labels,
    pub spec: ObjectSpec,
}

impl ObjectDefinition {
    /// Validates the object. Returns no violations if it may be stored.
    pub fn violations(&self) -> Vec<Violation> {
        let name = &self.name;
        Violations::collect("", |found| {
            check_size(found, &self.labels, &self.spec);
            check_labels(&mut found.within("metadata.labels"), &self.labels);
            // Each kind has its own rules for its spec and for its name.
            match &self.spec {
                ObjectSpec::Namespace(spec) => {
                    check_namespace_spec(&mut found.within("spec"), spec);
                    check_namespace(&mut found.within("metadata"), name);
                }
                ObjectSpec::User(_) => user::check_name(&mut found.within("metadata"), name),
                ObjectSpec::IpPool(spec) => {
                    spec.check(&mut found.within("spec"));
                    found.check(
                        name != "auto",
                        "metadata.name",
                        "`floatingIP: auto` means any pool; choose another name",
                    );
                    found.within("metadata").check_name(name);
                }
                ObjectSpec::BackupSchedule(spec) => {
                    spec.check(&mut found.within("spec"));
                    let problem = format!(
                        "invalid name {name:?}: must be 1 to 63 characters of a-z, 0-9 and '-'"
                    );
                    found.check(is_full_name(name), "metadata.name", problem);
                }
            }
        })
    }

    /// The secret in the field `spec.secret`, which must exist as long as the object does.
    pub fn secret(&self) -> Option<SecretId> {
        let short = &self.spec.as_backup_schedule()?.secret;
        Some(SecretId {
            kind: SecretKind::Secret,
            name: namespace::moved(short, self.namespace()?),
        })
    }

    pub fn key(&self) -> String {
        key(self.spec.kind(), &self.name)
    }

    /// The namespace that the object is in. A namespace is in itself, and users and pools are in
    /// none.
    pub fn namespace(&self) -> Option<&str> {
        match self.spec {
            ObjectSpec::Namespace(_) => Some(&self.name),
            ObjectSpec::BackupSchedule(_) => Some(namespace::of(&self.name)),
            ObjectSpec::User(_) | ObjectSpec::IpPool(_) => None,
        }
    }
}

fn check_namespace(found: &mut Violations<'_>, name: &str) {
    found.check_name(name);
    let problem = format!(
        "{name:?} is a top-level domain, which the namespace's DNS names would hide; choose \
         another name"
    );
    found.check(!RESERVED_NAMESPACES.contains(&name), "name", problem);
}

/// A declarative object as it is stored in the replicated state.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredObject {
    pub definition: ObjectDefinition,
    /// When the object was created, in Unix milliseconds.
    pub created_ms: u64,
    /// Whether the object has been deleted, and is only waiting for what it contains.
    pub deleting: bool,
    /// What the kind's controller has recorded. Not part of the etag.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub status: BTreeMap<String, StatusEntry>,
    /// Whether a namespace's DNS names give way to a public top-level domain of the same name. Set
    /// when the namespace is created, from cluster version 2 on.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub yields_to_public_domain: bool,
}

impl StoredObject {
    pub fn new(definition: ObjectDefinition, created_ms: u64) -> StoredObject {
        StoredObject {
            definition,
            created_ms,
            deleting: false,
            status: BTreeMap::new(),
            yields_to_public_domain: false,
        }
    }
}

/// Returns an object's key in the table: `KIND/NAME`.
pub fn key(kind: &str, name: &str) -> String {
    format!("{kind}/{name}")
}
