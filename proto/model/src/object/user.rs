//! Users of the API: their roles and their tokens.

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::ids::is_label;
use crate::validate::Violations;

/// The caller on a scheduler's Unix socket, who is always an admin. No user may have this name.
pub const ROOT: &str = "root";
/// The user that a new cluster has.
pub const FIRST_ADMIN: &str = "admin";
/// Maximum number of unexpired tokens of one user. Bounds the replicated state. Far more than one
/// user's machines and pipelines need.
pub const TOKENS_MAX: usize = 100;
/// Ten years: as good as forever for those who want that, yet every token has an expiry.
pub const TOKEN_LIFETIME_MAX: Duration = Duration::from_hours(10 * 365 * 24);

/// What a user may do. Each role includes the ones before it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Role {
    Metrics,
    Viewer,
    Operator,
    Admin,
}

/// A role in one namespace, or in the whole cluster. Written `ROLE` or `ROLE:NAMESPACE`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RoleBinding {
    pub role: Role,
    pub namespace: Option<String>,
}

/// The desired state of a user.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct UserSpec {
    pub roles: Vec<RoleBinding>,
    /// Whether a certificate with the user's name authenticates. Unlike a token, it outlives the
    /// user.
    pub allow_certificate: bool,
}

/// What the cluster keeps of a bearer token. Times are in Unix milliseconds.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Token {
    /// The SHA-256 of the token's text, in hexadecimal.
    pub hash: String,
    pub description: String,
    pub created_ms: u64,
    pub expires_ms: u64,
    /// The lifetime from each renewal on, if the holder may renew the token.
    pub renewal_ms: Option<u64>,
}

impl Role {
    pub const ALL: [Role; 4] = [Role::Metrics, Role::Viewer, Role::Operator, Role::Admin];
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Role::Metrics => "metrics",
            Role::Viewer => "viewer",
            Role::Operator => "operator",
            Role::Admin => "admin",
        })
    }
}

impl RoleBinding {
    /// Whether this binding includes `role` in a namespace, or in the whole cluster if that is
    /// `None`.
    pub fn grants(&self, role: Role, namespace: Option<&str>) -> bool {
        self.role >= role && (self.namespace.is_none() || self.namespace.as_deref() == namespace)
    }
}

impl fmt::Display for RoleBinding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.role)?;
        if let Some(namespace) = &self.namespace {
            write!(f, ":{namespace}")?;
        }
        Ok(())
    }
}

impl FromStr for RoleBinding {
    type Err = String;
    fn from_str(text: &str) -> Result<RoleBinding, String> {
        let (name, namespace) =
            text.split_once(':').map_or((text, None), |(name, rest)| (name, Some(rest)));
        let role = Role::ALL.into_iter().find(|role| role.to_string() == name);
        match (role, namespace) {
            (None, _) => Err(format!(
                "unknown role {name:?}; the roles are metrics, viewer, operator and admin"
            )),
            (Some(Role::Admin), Some(name)) => {
                Err(format!("an admin can't be restricted to a namespace; use operator:{name}"))
            }
            (Some(_), Some(name)) if !is_label(name) => Err(format!("invalid namespace {name:?}")),
            (Some(role), namespace) => {
                Ok(RoleBinding { role, namespace: namespace.map(String::from) })
            }
        }
    }
}

impl UserSpec {
    /// The spec of [`ROOT`] and of [`FIRST_ADMIN`].
    pub fn admin() -> UserSpec {
        UserSpec {
            roles: vec![RoleBinding { role: Role::Admin, namespace: None }],
            allow_certificate: true,
        }
    }

    /// See [`RoleBinding::grants`].
    pub fn grants(&self, role: Role, namespace: Option<&str>) -> bool {
        self.roles.iter().any(|binding| binding.grants(role, namespace))
    }

    /// Whether the user is bound by the namespaces' policies, and gets only a share of a
    /// scheduler's time.
    pub fn is_tenant(&self) -> bool {
        !self.grants(Role::Operator, None)
    }

    /// Whether these roles allow everything that `other`'s do.
    pub fn includes(&self, other: &UserSpec) -> bool {
        other.roles.iter().all(|binding| self.grants(binding.role, binding.namespace.as_deref()))
    }

    /// Returns the namespaces that have a binding of at least `role`.
    pub fn namespaces(&self, role: Role) -> impl Iterator<Item = &str> {
        self.roles
            .iter()
            .filter(move |one| one.role >= role)
            .filter_map(|one| one.namespace.as_deref())
    }
}

pub(super) fn check_name(found: &mut Violations<'_>, name: &str) {
    found.check_name(name);
    found.check(
        name != ROOT,
        "name",
        "\"root\" is reserved for a scheduler's Unix socket; choose another name",
    );
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn binding_grants_lower_roles_within_its_namespace() {
        for (binding, role, namespace, is_granted) in [
            ("operator:shop", Role::Viewer, Some("shop"), true),
            ("operator:shop", Role::Viewer, Some("blog"), false),
            ("operator:shop", Role::Metrics, None, false),
            ("viewer", Role::Viewer, Some("blog"), true),
            ("viewer", Role::Operator, Some("blog"), false),
            ("operator", Role::Admin, None, false),
        ] {
            let parsed: RoleBinding = binding.parse().unwrap();
            assert_eq!(
                (parsed.grants(role, namespace), parsed.to_string()),
                (is_granted, binding.into())
            );
        }

        for invalid in ["", "root", "admin:shop", "viewer:", "viewer:a:b"] {
            assert!(invalid.parse::<RoleBinding>().is_err(), "{invalid}");
        }
    }
}
