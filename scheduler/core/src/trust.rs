//! Which machines the cluster trusts, and with what. A certificate says who a node is; these
//! records say whether it may connect, and what it may claim about itself.
//!
//! ```text
//! join token --join--> idle --connects--> enrolled --node is deleted--> idle
//!                                             '--revoke, or another machine--> revoked
//!                                                takes the name
//! ```
//!
//! Only an enrolled node, which `get nodes` shows, outlives its certificate.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};

use dray_model::NodeName;
use dray_model::node::NodeInfo;
use dray_model::placement::CountedResources;
use dray_model::resources::{CpuMillis, MemoryBytes, ResourceAmounts};
use dray_model::secret::{SealedValue, SecretId};
use dray_model::spec::Labels;
use imbl::OrdMap;
use serde::{Deserialize, Serialize};

/// The longest lifetime of a node's certificate, and so how long a revocation is remembered. A
/// longer one lets nodes stay off for longer, but keeps a stolen certificate useful.
pub const CERTIFICATE_LIFETIME_MAX_MS: u64 = 30 * 24 * 3_600_000;
/// Bounds the replicated state. Tokens expire, so few exist at a time.
pub const JOIN_TOKENS_MAX: usize = 1_000;

/// The join tokens, the nodes' keys, and the number of the cluster key.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Trust {
    pub nodes: OrdMap<NodeName, Enrollment>,
    /// When each key was revoked, by its ID.
    pub revoked: OrdMap<String, u64>,
    pub tokens: OrdMap<String, JoinToken>,
    /// The highest ID that a joining scheduler was given.
    pub(crate) last_scheduler_id: u64,
    /// Number of finished rotations of the cluster key.
    pub(crate) rotations: u32,
    pub rotation: Option<Rotation>,
}

/// A node's key, and what the node may claim.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Enrollment {
    /// The ID of the key.
    pub key: String,
    pub labels: Labels,
    /// `None` until the node's first claim, which is allowed.
    pub machine: Option<Machine>,
    /// What the node has last claimed.
    pub claims: Option<Claims>,
    /// When the node joined, if it has yet to connect, or when it was deleted. The record outlives
    /// the certificate, or the node could claim anything.
    pub idle_since_ms: Option<u64>,
}

/// The part of what an agent reports that attracts tasks or traffic.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Claims {
    pub labels: Labels,
    pub machine: Machine,
}

/// A node's capacity and addresses.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Machine {
    capacity: ResourceAmounts,
    counted: CountedResources,
    peer_address: SocketAddr,
    underlay_ip: Ipv4Addr,
}

/// What a node claims beyond what an admin has allowed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UnapprovedClaims {
    /// The agent's address and the underlay IP, if either isn't the allowed one.
    pub addresses: Option<(SocketAddr, Ipv4Addr)>,
    /// Whether the node claims other labels, or more capacity.
    pub labels_or_capacity: bool,
    /// All of the claims, for people.
    pub text: String,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct JoinToken {
    /// The hash of the token's secret.
    pub hash: String,
    pub kind: JoinTokenKind,
    /// The only name that the token admits. Without one, it admits only unused names.
    pub node: Option<NodeName>,
    pub labels: Labels,
    pub expires_ms: u64,
    /// The machine that has used up a single-use token.
    pub used_by: Option<Joined>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum JoinTokenKind {
    /// Admits one node.
    Node,
    /// Admits one machine that is a node and a scheduler.
    Scheduler,
    /// Admits any number of nodes.
    Reusable,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Joined {
    pub node: NodeName,
    pub key: String,
    pub scheduler_id: Option<u64>,
}

/// A rotation of the cluster key that is in progress. Both the old and the new CA are trusted.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rotation {
    /// The new `cluster.key`, encrypted with the old one.
    pub key: SealedValue,
    pub since_ms: u64,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum TrustChange {
    CreateToken {
        id: String,
        token: JoinToken,
    },
    DeleteToken {
        id: String,
    },
    /// Enrolls a key. The proposer has checked the token's secret.
    Join {
        token: String,
        node: NodeName,
        key: String,
    },
    /// Records what a connecting node claims. The proposer has checked its certificate.
    Claim {
        node: NodeName,
        key: String,
        claims: Box<Claims>,
    },
    /// Allows a node these claims, if they are still its latest.
    Approve {
        node: NodeName,
        claims: Option<Box<Claims>>,
    },
    Revoke {
        node: NodeName,
    },
    /// Deletes all join tokens. Has no effect unless `key` is encrypted with the key in use, and no
    /// rotation is in progress.
    StartRotation {
        key: SealedValue,
    },
    /// Makes the key with this number the one in use. Every scheduler has it.
    FinishRotation {
        number: u32,
    },
    /// Replaces ciphertexts of a secret with those from another key.
    Reencrypt {
        secret: SecretId,
        key_number: u32,
        ciphertexts: BTreeMap<String, String>,
    },
}

/// Why a machine is refused.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum TrustError {
    #[error(
        "the cluster has {JOIN_TOKENS_MAX} join tokens; delete some with `clusterctl join-token \
         delete`"
    )]
    TooManyTokens,
    #[error(
        "the join token has expired, was deleted, or is for another cluster; create one with \
         `clusterctl join-token create`"
    )]
    UnknownToken,
    #[error(
        "{node} has already used the join token; create another one with `clusterctl join-token \
         create`"
    )]
    TokenUsed { node: NodeName },
    #[error("the join token admits only node {node}; add `--name {node}`")]
    OtherName { node: NodeName },
    #[error("another machine runs as node {node}; choose another name with --name")]
    NameInUse { node: NodeName },
    #[error(
        "the cluster already has a node {node}; if this machine is to replace it, add `--name \
         {node}` to `node add` or `join-token create`, and otherwise choose another name"
    )]
    NameKnown { node: NodeName },
    #[error(
        "the key of {node} was revoked; add the machine again with `clusterctl node add --name \
         {node}`"
    )]
    Revoked { node: NodeName },
    #[error(
        "{node} claims {claims}, which no admin has allowed; if that is right, run `clusterctl \
         node approve {node}`"
    )]
    NotApproved { node: NodeName, claims: String },
    #[error("what {node} claims has changed; run `clusterctl node approve {node}` again")]
    ClaimsChanged { node: NodeName },
}

impl Trust {
    /// Returns the number of the cluster key with which secrets are encrypted.
    pub fn key_number(&self) -> u32 {
        self.rotations.saturating_add(1)
    }

    /// Whether the node may renew a certificate for this key, however old that is.
    pub fn is_enrolled(&self, node: &NodeName, key: &str) -> bool {
        self.nodes.get(node).is_some_and(|one| one.key == key && one.idle_since_ms.is_none())
    }

    /// Returns the change that records a connecting node's claims, unless they are known.
    pub fn plan_claim(&self, node: &NodeName, key: &str, info: &NodeInfo) -> Option<TrustChange> {
        let claims = Claims::of(info);
        let is_same = self.nodes.get(node).is_some_and(|one| one.claims.as_ref() == Some(&claims));
        let change =
            || TrustChange::Claim { node: node.clone(), key: key.into(), claims: claims.into() };
        (!is_same || !self.is_enrolled(node, key)).then(change)
    }

    /// Returns the machines that have joined, but have never connected.
    pub fn unconnected(&self) -> impl Iterator<Item = &NodeName> {
        self.nodes.iter().filter(|(_, one)| one.claims.is_none()).map(|(node, _)| node)
    }

    /// Returns the nodes that claim more than is allowed, each with that excess.
    pub fn unapproved(&self) -> impl Iterator<Item = (&NodeName, UnapprovedClaims)> {
        let current = self.nodes.iter().filter(|(_, one)| one.idle_since_ms.is_none());
        current.filter_map(|(node, one)| Some((node, one.unapproved()?)))
    }

    /// Returns `info` with the allowed labels and at most the allowed capacity. Refuses other
    /// addresses.
    pub(crate) fn limit(&self, node: &NodeName, info: &NodeInfo) -> Result<NodeInfo, TrustError> {
        let mut info = info.clone();
        let Some(Enrollment { labels, machine: Some(allowed), .. }) = self.nodes.get(node) else {
            return Ok(info);
        };

        let claimed = Claims::of(&info).machine;
        if let Some(claims) = claimed.describe_address_change(allowed) {
            return Err(TrustError::NotApproved { node: node.clone(), claims });
        }

        Claims { labels: labels.clone(), machine: claimed.at_most(allowed) }.write_to(&mut info);
        Ok(info)
    }
}

impl Enrollment {
    /// Returns what the node claims beyond what an admin has allowed: another address, other labels
    /// or more capacity. Returns `None` if there is nothing, or if the node has made no claim yet.
    pub fn unapproved(&self) -> Option<UnapprovedClaims> {
        let Claims { labels: claimed_labels, machine: claimed } = self.claims.as_ref()?;
        let allowed = self.machine.as_ref()?;
        let address_change = claimed.describe_address_change(allowed);

        let added_labels =
            claimed_labels.iter().filter(|(key, value)| self.labels.get(*key) != Some(value));
        let removed_labels = self.labels.keys().filter(|key| !claimed_labels.contains_key(*key));
        let mut labels_and_capacity: Vec<_> =
            added_labels.map(|(key, value)| format!("label {key}={value}")).collect();
        labels_and_capacity.extend(removed_labels.map(|key| format!("no label {key}")));
        labels_and_capacity.extend(claimed.excess(allowed));
        if address_change.is_none() && labels_and_capacity.is_empty() {
            return None;
        }

        let addresses = if address_change.is_some() {
            Some((claimed.peer_address, claimed.underlay_ip))
        } else {
            None
        };
        let labels_or_capacity = !labels_and_capacity.is_empty();
        let descriptions: Vec<String> =
            address_change.into_iter().chain(labels_and_capacity).collect();

        Some(UnapprovedClaims { addresses, labels_or_capacity, text: descriptions.join(", ") })
    }
}

impl Claims {
    pub(crate) fn of(info: &NodeInfo) -> Claims {
        let machine = Machine {
            capacity: info.allocatable(),
            counted: info.capabilities.counted.clone(),
            peer_address: info.peer_address,
            underlay_ip: info.underlay_ip,
        };
        Claims { labels: info.labels.clone(), machine }
    }

    /// Sets the labels and the capacity. Addresses change only when the node registers.
    pub(crate) fn write_to(self, info: &mut NodeInfo) {
        let Machine { capacity, counted, .. } = self.machine;
        let disk_bytes = if capacity.disk_bytes == u64::MAX { 0 } else { capacity.disk_bytes };
        info.labels = self.labels;
        info.capabilities.counted = counted;
        info.capacity = ResourceAmounts { disk_bytes, ..capacity };
    }
}

impl Machine {
    fn describe_address_change(&self, allowed: &Machine) -> Option<String> {
        let Machine { peer_address, underlay_ip, .. } = self;
        let differs = (peer_address, underlay_ip) != (&allowed.peer_address, &allowed.underlay_ip);
        differs.then(|| {
            if peer_address.ip() == *underlay_ip {
                format!("the address {peer_address}")
            } else {
                format!("the addresses {peer_address} and {underlay_ip}")
            }
        })
    }

    fn at_most(mut self, allowed: &Machine) -> Machine {
        self.capacity = self.capacity.minus(self.capacity.minus(allowed.capacity));
        self.counted.retain(|name, _| allowed.counted.contains_key(name));
        for (name, count) in &mut self.counted {
            *count = allowed.counted.get(name).map_or(0, |most| (*count).min(*most));
        }
        self
    }

    /// Describes each resource of which this machine claims more than `allowed` has. Leaves out an
    /// excess of up to 5 %, which another kernel or file system can cause.
    fn excess(&self, allowed: &Machine) -> Vec<String> {
        let claimed = self.capacity;
        let limit = allowed.capacity;

        let mut excess = Vec::new();
        if exceeds_with_tolerance(claimed.cpu_millis, limit.cpu_millis) {
            excess.push(format!("{} CPU", CpuMillis(claimed.cpu_millis)));
        }
        if exceeds_with_tolerance(claimed.memory_bytes, limit.memory_bytes) {
            excess.push(format!("{} memory", MemoryBytes(claimed.memory_bytes)));
        }
        if exceeds_with_tolerance(claimed.pids, limit.pids) {
            excess.push(format!("{} processes", claimed.pids));
        }
        if exceeds_with_tolerance(claimed.disk_bytes, limit.disk_bytes) {
            excess.push(match claimed.disk_bytes {
                u64::MAX => "unlimited disk".into(),
                bytes => format!("{} disk", MemoryBytes(bytes)),
            });
        }

        for (name, &count) in &self.counted {
            if exceeds_with_tolerance(count, allowed.counted.get(name).copied().unwrap_or(0)) {
                excess.push(format!("{count} {name}"));
            }
        }

        excess
    }
}

fn exceeds_with_tolerance(claimed: u64, allowed: u64) -> bool {
    claimed > allowed.saturating_add(allowed / 20)
}
