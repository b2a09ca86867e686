//! The names, addresses and directories of a local cluster. All are derived from the cluster's
//! directory and its scheduler and node counts, so `down` can find whatever a crashed `up` left
//! behind.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddrV4};
use std::path::{Path, PathBuf};
use std::{fmt, fs, io};

use anyhow::{Context, Result};
use dray_pki::authority::CLUSTER_KEY_FILE;
use ring::digest::{SHA256, digest};
use serde::{Deserialize, Serialize};

use super::files::entries;

/// The file, in a node's own `/run`, that stands in for the kernel's boot ID.
pub(crate) const BOOT_ID_FILE: &str = "/run/boot_id";

/// Default directory of a local cluster.
pub const DEFAULT_DIR: &str = dray_model::installed::LOCAL_CLUSTER_DIR;

/// The CIDR for task IP addresses. Matches the schedulers' default.
pub(crate) const CLUSTER_CIDR: &str = "10.88.0.0/16";

/// Directory of the bind mounts that keep named network namespaces alive, shared with `ip netns`.
pub(crate) const NETNS_DIR: &str = "/run/netns";

/// Directory of the symlinks that record which local cluster owns which namespace and cgroup names;
/// see [`super::owner`].
const OWNERS_DIR: &str = "/run/dray-local";

/// The runtime directory (`run_dir`) of each node agent in a local cluster. It is on a tmpfs in the
/// node's own mount namespace.
pub(crate) const RUN_DIR: &str = "/run/dray";

/// The name of the network namespace with the bridge that connects all simulated machines of a
/// local cluster.
const FABRIC: &str = "fabric";

/// Prefix length of the underlay network that connects a local cluster's simulated machines.
pub(crate) const UNDERLAY_PREFIX: u8 = 24;

/// Maximum number of schedulers in a local cluster. Above the five that a real cluster has at most.
pub const MAX_SCHEDULERS: u8 = 9;
/// Maximum number of nodes in a local cluster. All machines must fit into the one /24 of
/// [`UNDERLAY_PREFIX`].
pub const MAX_NODES: u8 = 150;

/// The file name of a scheduler's API socket.
pub(crate) const SOCKET: &str = "api.sock";

/// The directory and the size of a local cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Layout {
    /// The cluster's directory, as an absolute path with symlinks resolved.
    pub dir: PathBuf,
    /// Number of schedulers.
    pub schedulers: u8,
    /// Number of nodes.
    pub nodes: u8,
    /// Whether each scheduler runs on the machine of the node with its number, at an address of its
    /// own.
    #[serde(default)]
    pub colocated: bool,
}

/// What a member (simulated machine) of a local cluster runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Role {
    /// The simulated machine runs a scheduler.
    Scheduler,
    /// The simulated machine runs a node agent.
    Node,
    /// The simulated machine runs no daemon. Tests use it to run clients outside the cluster.
    Client,
}

/// A member of a local cluster: a network namespace that simulates a machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Member {
    pub role: Role,
    /// The 1-based index among the local cluster's machines with the same role: the 2 in `node-2`.
    pub number: u8,
}

impl fmt::Display for Member {
    /// Formats the simulated machine's name, such as `node-2`, as used in
    /// `clusterctl local exec NAME`.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.role {
            Role::Scheduler => write!(f, "scheduler-{}", self.number),
            Role::Node => write!(f, "node-{}", self.number),
            Role::Client => f.write_str("client"),
        }
    }
}

impl Member {
    /// Parses the name of a local cluster's member, such as `node-2`. Doesn't check that the member
    /// exists.
    pub fn parse(name: &str) -> Option<Self> {
        let (role, number) = match name.split_once('-') {
            Some(("scheduler", number)) => (Role::Scheduler, number.parse().ok()?),
            Some(("node", number)) => (Role::Node, number.parse().ok()?),
            Some(_) => return None,
            None => (Role::Client, 1),
        };
        Some(Self { role, number }).filter(|member| member.to_string() == name)
    }

    /// Returns the scheduler with this 1-based number.
    pub fn scheduler(number: u8) -> Self {
        Self { role: Role::Scheduler, number }
    }

    /// Returns the node with this 1-based number.
    pub fn node(number: u8) -> Self {
        Self { role: Role::Node, number }
    }

    /// Whether this member of a local cluster runs a scheduler or a node agent.
    pub fn has_process(self) -> bool {
        self.role != Role::Client
    }

    /// This simulated machine's IP address on the network that connects the local cluster's
    /// machines.
    pub fn underlay(self) -> Ipv4Addr {
        let host = match self.role {
            Role::Scheduler => self.number,
            Role::Node => 10 + self.number,
            Role::Client => 200,
        };
        Ipv4Addr::new(10, 77, 0, host)
    }

    /// The address and port that this simulated machine's scheduler or node agent listens on.
    pub fn listen(self) -> SocketAddrV4 {
        let port = match self.role {
            Role::Scheduler => 7000,
            Role::Node | Role::Client => 7100,
        };
        SocketAddrV4::new(self.underlay(), port)
    }
}

impl Layout {
    /// Returns all members (simulated machines) of the local cluster in start order: schedulers,
    /// nodes, client.
    pub fn members(&self) -> Vec<Member> {
        let schedulers = (1..=self.schedulers).map(Member::scheduler);
        let nodes = (1..=self.nodes).map(Member::node);
        let client = Member { role: Role::Client, number: 1 };
        schedulers.chain(nodes).chain([client]).collect()
    }

    /// Returns the member whose network namespace and cable a member uses.
    pub fn machine(&self, member: Member) -> Member {
        let is_guest =
            self.colocated && member.role == Role::Scheduler && member.number <= self.nodes;
        if is_guest { Member::node(member.number) } else { member }
    }

    /// Returns the members on a machine.
    pub(crate) fn members_on(&self, machine: Member) -> impl Iterator<Item = Member> {
        self.members().into_iter().filter(move |member| self.machine(*member) == machine)
    }

    /// The directory that holds the configuration, certificates and data of one member of the local
    /// cluster.
    pub fn member_dir(&self, member: Member) -> PathBuf {
        self.dir.join(member.to_string())
    }

    /// The `data_dir` of a scheduler or node agent of the local cluster.
    pub fn data_dir(&self, member: Member) -> PathBuf {
        self.member_dir(member).join("data")
    }

    /// The cluster key, which new schedulers get a copy of.
    pub fn cluster_key(&self) -> PathBuf {
        self.dir.join("ca").join(CLUSTER_KEY_FILE)
    }

    /// A scheduler's copy of the cluster key.
    pub fn key_file(&self, member: Member) -> PathBuf {
        self.member_dir(member).join(CLUSTER_KEY_FILE)
    }

    /// The API socket of a scheduler.
    pub fn socket(&self, member: Member) -> PathBuf {
        self.member_dir(member).join(SOCKET)
    }

    /// The configuration file of a scheduler or node agent of the local cluster.
    pub fn config(&self, member: Member) -> PathBuf {
        self.member_dir(member).join("config.toml")
    }

    /// The file that records the PID of a scheduler or node agent of the local cluster.
    pub(crate) fn process_record(&self, member: Member) -> PathBuf {
        self.member_dir(member).join("process.json")
    }

    /// The log file of a scheduler or node agent of the local cluster.
    pub fn log(&self, member: Member) -> PathBuf {
        self.dir.join("logs").join(format!("{member}.log"))
    }

    /// The directory of the bind mounts that keep the nodes' mount namespaces alive.
    pub(crate) fn pins(&self) -> PathBuf {
        pins_dir(&self.dir)
    }

    /// The path of the bind mount that keeps a node's mount namespace alive.
    pub(crate) fn mount_pin(&self, member: Member) -> PathBuf {
        self.pins().join(format!("{member}.mnt"))
    }

    /// The path of the bind mount that keeps a simulated machine's network namespace alive, usable
    /// with `nsenter --net` and `ip netns`.
    pub fn netns(&self, member: Member) -> PathBuf {
        self.netns_of(&self.machine(member).to_string())
    }

    /// The path of the bind mount for the network namespace whose bridge connects all simulated
    /// machines of the local cluster.
    pub(crate) fn fabric(&self) -> PathBuf {
        self.netns_of(FABRIC)
    }

    /// Whether a file in [`NETNS_DIR`] names one of this local cluster's network namespaces,
    /// regardless of how many schedulers and nodes the cluster currently has.
    pub(crate) fn owns_netns(&self, file_name: &str) -> bool {
        let Some(name) = file_name.strip_prefix(&self.netns_prefix()) else { return false };
        name == FABRIC || Member::parse(name).is_some()
    }

    /// The name of the cgroup that contains all containers of this cluster.
    pub fn cgroup(&self) -> String {
        self.tag().map_or("dray-local".to_owned(), |tag| format!("dray-local-{tag}"))
    }

    /// The marker file that reserves this local cluster's network namespace and cgroup names on the
    /// host; see [`super::owner`].
    pub(crate) fn owner_mark(&self) -> PathBuf {
        Path::new(OWNERS_DIR).join(self.tag().as_deref().unwrap_or("default"))
    }

    fn netns_of(&self, name: &str) -> PathBuf {
        Path::new(NETNS_DIR).join(format!("{}{name}", self.netns_prefix()))
    }

    fn netns_prefix(&self) -> String {
        self.tag().map_or("dray-".to_owned(), |tag| format!("dray-{tag}-"))
    }

    /// Returns the tag that makes this local cluster's namespace and cgroup names unique on the
    /// host: 48 bits of a hash of its directory's path. The cluster in the default directory has no
    /// tag, to keep its names short.
    fn tag(&self) -> Option<String> {
        let hash = digest(&SHA256, self.dir.as_os_str().as_encoded_bytes());
        let tag = || hash.as_ref()[..6].iter().map(|byte| format!("{byte:02x}")).collect();
        (self.dir != Path::new(DEFAULT_DIR)).then(tag)
    }
}

/// Resolves symlinks in the path of a local cluster's directory, which need not exist. The
/// cluster's namespace and cgroup names are derived from the resolved path, and the kernel lists
/// mounts by it.
pub(crate) fn resolve(dir: &Path) -> Result<PathBuf> {
    match (fs::canonicalize(dir), dir.parent(), dir.file_name()) {
        (Err(error), Some(parent), Some(name)) if error.kind() == io::ErrorKind::NotFound => {
            let parent = if parent.as_os_str().is_empty() { Path::new(".") } else { parent };
            Ok(resolve(parent)?.join(name))
        }
        (resolved, ..) => resolved.with_context(|| format!("failed to resolve {}", dir.display())),
    }
}

/// Lists the per-machine subdirectories, such as `node-2`, that exist in a local cluster's
/// directory, regardless of the cluster's recorded size.
pub(crate) fn member_dirs(dir: &Path) -> Result<BTreeMap<Member, PathBuf>> {
    let member = |path: &Path| Member::parse(path.file_name()?.to_str()?);
    Ok(entries(dir)?.into_iter().filter_map(|path| Some((member(&path)?, path))).collect())
}

/// The API sockets of the schedulers in a local cluster's directory. The list is empty if the
/// directory can't be read.
pub fn sockets(dir: &Path) -> Vec<PathBuf> {
    let members = member_dirs(dir).unwrap_or_default().into_values();
    members.map(|member| member.join(SOCKET)).filter(|socket| socket.exists()).collect()
}

/// The subdirectory of a local cluster's directory that holds the bind mounts that keep the nodes'
/// mount namespaces alive.
pub(crate) fn pins_dir(dir: &Path) -> PathBuf {
    dir.join("ns")
}

/// Path of the file that describes the local cluster in `dir` (`cluster.json`).
pub(crate) fn record_file(dir: &Path) -> PathBuf {
    dir.join("cluster.json")
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    fn layout(dir: &str) -> Layout {
        Layout { dir: dir.into(), schedulers: 3, nodes: 2, colocated: false }
    }

    #[test]
    fn members_have_names_and_addresses() {
        let all: Vec<String> = layout(DEFAULT_DIR)
            .members()
            .into_iter()
            .map(|member| {
                format!(
                    "{member} {} {}",
                    member.listen(),
                    layout(DEFAULT_DIR).netns(member).display()
                )
            })
            .collect();

        assert_eq!(
            all,
            [
                "scheduler-1 10.77.0.1:7000 /run/netns/dray-scheduler-1",
                "scheduler-2 10.77.0.2:7000 /run/netns/dray-scheduler-2",
                "scheduler-3 10.77.0.3:7000 /run/netns/dray-scheduler-3",
                "node-1 10.77.0.11:7100 /run/netns/dray-node-1",
                "node-2 10.77.0.12:7100 /run/netns/dray-node-2",
                "client 10.77.0.200:7100 /run/netns/dray-client",
            ]
        );

        for member in layout(DEFAULT_DIR).members() {
            assert_eq!(Member::parse(&member.to_string()), Some(member));
        }

        for name in ["node", "node-", "node-x", "node-01", "node-300", "client-1", "clients", ""] {
            assert_eq!(Member::parse(name), None, "{name}");
        }
    }

    #[test]
    fn largest_cluster_has_unique_addresses() {
        let largest =
            Layout { schedulers: MAX_SCHEDULERS, nodes: MAX_NODES, ..layout(DEFAULT_DIR) };
        let mut addresses: Vec<Ipv4Addr> =
            largest.members().into_iter().map(Member::underlay).collect();
        addresses.sort_unstable();
        addresses.dedup();
        assert_eq!(addresses.len(), largest.members().len());
    }

    #[test]
    fn similar_directories_get_distinct_names() {
        let names: BTreeSet<String> =
            (0..10_000).map(|n| layout(&format!("/tmp/c{n}")).cgroup()).collect();
        assert_eq!(names.len(), 10_000);
    }

    #[test]
    fn clusters_in_different_directories_do_not_collide() {
        let default = layout(DEFAULT_DIR);
        let one = layout("/tmp/c1");
        let other = layout("/tmp/c2");
        let node = |layout: &Layout| {
            layout.netns(Member::node(1)).file_name().unwrap().to_str().unwrap().to_owned()
        };

        for (owner, name, owns) in [
            (&default, node(&default), true),
            (&default, node(&one), false),
            (&one, node(&one), true),
            (&one, node(&other), false),
            (&one, node(&default), false),
            (&default, "dray-fabric".to_owned(), true),
            (&default, "dray-node-99".to_owned(), true),
            (&default, "dray-node-x".to_owned(), false),
            (&default, "dray".to_owned(), false),
        ] {
            assert_eq!(owner.owns_netns(&name), owns, "{name}");
        }

        assert_ne!(one.cgroup(), other.cgroup());
        assert_ne!(one.owner_mark(), other.owner_mark());
    }
}
