//! The node's nftables firewall: anti-spoofing, network policy, published ports and NAT.
//!
//! [`rules::render`] renders the whole ruleset as one file, which `nft` applies atomically: the
//! node is never without rules or with only some of them. Dray's tables are named `dray` and
//! `dray_udp`. Other tables are left alone, and packets that they drop stay dropped.

mod rules;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::atomic::Ordering;
use std::{fs, io};

use crate::address::HOST_END_PREFIX;
use crate::flows::{PublishedPort, Transport};
use crate::netns::NetNsError;
use crate::node::{NodeNetwork, set_sysctl};
use crate::sets::list_addresses;
use crate::{flows, sets, tool};

/// The mark of a packet for a task that the rules have let pass. A packet without it has arrived
/// while the rules were missing. The kernel clears a packet's mark when it leaves a container.
pub const FILTERED_MARK: u32 = 0xd7a0;
/// The mark of a datagram for a closed task from a peer that the task doesn't admit.
const UNADMITTED_MARK: u32 = 0xd7a1;
/// The mark of a closed task's datagram to a peer that the task doesn't admit.
const REQUEST_MARK: u32 = 0xd7a2;

/// The binary that loads the ruleset.
const NFT: &str = "nft";

/// A sample nftables ruleset that tests for kernel features that the firewall needs and that not
/// every kernel has.
const PROBE_RULESET: &str = "
table bridge dray {
    chain probe {
        type filter hook prerouting priority -300
        ether type arp accept
    }
}
table ip dray {
    chain probe {
        type nat hook prerouting priority dstnat
        fib daddr type local ct mark set 1
    }
}
";

/// Directory of the per-interface IPv4 sysctls.
const LINK_SYSCTL_DIR: &str = "/proc/sys/net/ipv4/conf";

/// Minimum conntrack timeout for half-closed TCP connections, in seconds. The kernel's defaults of
/// a minute or two would cut a client that has finished sending and awaits a slow response.
const HALF_CLOSED_TIMEOUT_S: u32 = 3600;

/// The input from which a node's firewall ruleset is rendered.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FirewallRules {
    /// The IP address of each task instance on this node. Packets from a task with any other source
    /// address are dropped.
    pub instances: BTreeMap<String, Ipv4Addr>,
    /// Tasks on this node that are not migrating. Their external clients are not masqueraded, so
    /// the tasks see the real client address.
    pub local_tasks: BTreeSet<Ipv4Addr>,
    /// Local tasks with an ingress policy, each with the addresses that may connect to it.
    pub ingress_restricted: BTreeMap<Ipv4Addr, BTreeSet<Ipv4Addr>>,
    /// Local tasks that may not connect to hosts outside the cluster.
    pub egress_denied: BTreeSet<Ipv4Addr>,
    /// Maps each node's underlay address to its overlay address. While it is empty (nodes not known
    /// yet), VXLAN packets are accepted from any host.
    pub nodes: BTreeMap<Ipv4Addr, Ipv4Addr>,
    /// The addresses of the schedulers, which needn't be on nodes.
    pub schedulers: BTreeSet<SocketAddr>,
    /// Whether tasks may connect to the schedulers, and to services that run on the nodes.
    pub allow_node_access: bool,
    /// Whether tasks may connect to link-local addresses and the clouds' metadata services.
    pub allow_metadata: bool,
    /// Ports of this node that are forwarded to tasks.
    pub published: BTreeMap<(Transport, u16), PublishedPort>,
    /// Whether other machines' new connections to `published` are refused. Open ones go on.
    pub refuses_connections: bool,
    /// The floating IPs of all tasks in the cluster. Every node forwards them.
    pub floating: BTreeMap<Ipv4Addr, FloatingIpRules>,
}

/// What the firewall must know about one floating IP. The address shares the network policy of its
/// task.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FloatingIpRules {
    pub task: Ipv4Addr,
    /// The ports that anybody may connect to.
    pub ports: BTreeSet<(Transport, u16)>,
}

/// An error while applying or checking the firewall.
#[derive(Debug, thiserror::Error)]
pub enum FirewallError {
    /// `nft` could not be started.
    #[error("failed to run {NFT} (install the nftables package)")]
    Run(#[source] io::Error),
    /// `nft` rejected the ruleset. Holds the first lines of its stderr.
    #[error("{NFT} rejected the firewall rules: {0}")]
    Refused(String),
    #[error("failed to read the nftables ruleset")]
    Read(#[source] io::Error),
    /// A network interface's `forwarding` sysctl could not be written.
    #[error("failed to enable IP forwarding in {LINK_SYSCTL_DIR}")]
    Forward(#[source] io::Error),
    /// Stale conntrack entries could not be deleted, so UDP traffic may still go to tasks that are
    /// gone.
    #[error("failed to delete stale UDP conntrack entries")]
    Conntrack(#[source] io::Error),
    /// The node's network namespace could not be entered.
    #[error(transparent)]
    Namespace(#[from] NetNsError),
}

impl NodeNetwork {
    /// Atomically replaces the node's firewall rules. Blocks for about 20 ms.
    ///
    /// # Errors
    /// If `nft` is missing or rejects the rules, the old ones stay. After `Forward` or `Conntrack`,
    /// the new rules are already loaded.
    pub fn apply_firewall(&self, rules: &FirewallRules) -> Result<(), FirewallError> {
        self.namespace().run(|| {
            let node = rules::Node { spec: self.spec(), is_router: is_router() };
            load("-f", &rules::render(&node, rules))?;
            tracing::debug!(is_router = node.is_router, "loaded the firewall's rules");
            self.was_router.store(node.is_router, Ordering::Relaxed);
            relax_conntrack();

            // Enable forwarding only after the rules are loaded, so that all forwarded traffic is
            // filtered.
            if !node.is_router {
                enable_link_forwarding().map_err(FirewallError::Forward)?;
            }

            flows::delete_stale_udp_entries(self.spec().underlay, &rules.published)
                .map_err(FirewallError::Conntrack)
        })?
    }

    /// Like [`Self::apply_firewall`], but quicker if `wanted` only adds instances to the rules that
    /// are `applied`.
    ///
    /// # Errors
    /// As for [`Self::apply_firewall`], to which it falls back if the instances can't be added.
    pub fn update_firewall(
        &self,
        applied: Option<&FirewallRules>,
        wanted: &FirewallRules,
    ) -> Result<(), FirewallError> {
        if let Some(added) = applied.and_then(|applied| rules::added_instances(applied, wanted)) {
            let Err(error) = self.namespace().run(|| sets::add_instances(&added))? else {
                return Ok(());
            };
            tracing::warn!(%error, "failed to add instances to the firewall, so it is reloaded");
        }

        self.apply_firewall(wanted)
    }

    /// Lists the floating IPs of other nodes' tasks for which packets from the outside have just
    /// arrived here.
    ///
    /// # Errors
    /// Returns `Read` if the kernel's set of these addresses can't be listed.
    pub fn forwarded_floating_ips(&self) -> Result<Vec<Ipv4Addr>, FirewallError> {
        self.namespace().run(|| list_addresses("detours").map_err(FirewallError::Read))?
    }

    /// Whether the loaded rules are still there, and right for the machine. Loading
    /// `/etc/nftables.conf` flushes them, and Docker makes the machine a router. If so, enables
    /// forwarding on interfaces that are new, and undoes a reset of conntrack's settings.
    ///
    /// # Errors
    /// Returns `Read` if nftables can't be queried, and `Forward` if an interface's sysctl can't be
    /// written. Missing rules are no error.
    pub fn check_firewall(&self) -> Result<bool, FirewallError> {
        self.namespace().run(|| {
            let is_loaded = sets::are_loaded().map_err(FirewallError::Read)?;
            let was_router = self.was_router.load(Ordering::Relaxed);
            let is_current = is_loaded && is_router() == was_router;
            if is_current {
                relax_conntrack();
            }
            if is_current && !was_router {
                enable_link_forwarding().map_err(FirewallError::Forward)?;
            }
            Ok(is_current)
        })?
    }
}

/// Makes conntrack track a TCP connection for as long as its ends use it. By default, conntrack
/// drops a half-closed connection after a minute and treats out-of-window packets as invalid. Such
/// packets are then delivered to the node itself, which resets the connection.
fn relax_conntrack() {
    set_sysctl("net/netfilter/nf_conntrack_tcp_be_liberal", "1");
    for state in ["close_wait", "fin_wait"] {
        let setting = format!("net/netfilter/nf_conntrack_tcp_timeout_{state}");
        let seconds = fs::read_to_string(format!("/proc/sys/{setting}"));
        if seconds.is_ok_and(|seconds| {
            seconds.trim().parse().is_ok_and(|seconds: u32| seconds < HALF_CLOSED_TIMEOUT_S)
        }) {
            set_sysctl(&setting, &HALF_CLOSED_TIMEOUT_S.to_string());
        }
    }
}

/// Whether IP forwarding is enabled machine-wide. If so, the firewall leaves forwarded traffic that
/// isn't Dray's alone.
fn is_router() -> bool {
    fs::read_to_string("/proc/sys/net/ipv4/ip_forward").is_ok_and(|on| on.trim() == "1")
}

/// Enables IP forwarding on each existing network interface, so that inbound packets and replies
/// can reach tasks. The global `ip_forward` stays off, so that a restarted agent can still tell
/// that the machine is not a router.
fn enable_link_forwarding() -> io::Result<()> {
    for link in fs::read_dir(LINK_SYSCTL_DIR)? {
        let name = link?.file_name().to_string_lossy().into_owned();
        // The containers' links are ports of the bridge, which does their routing.
        if ["all", "default", "lo"].contains(&&*name) || name.starts_with(HOST_END_PREFIX) {
            continue;
        }

        let setting = format!("{LINK_SYSCTL_DIR}/{name}/forwarding");
        if fs::read_to_string(&setting).is_ok_and(|on| on.trim() == "0") {
            match fs::write(&setting, "1") {
                // The link was just deleted.
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                written => written?,
            }
        }
    }

    Ok(())
}

/// Checks that `nft` is installed and that the kernel supports the firewall's features. Changes
/// nothing.
///
/// # Errors
/// Returns `Run` if `nft` can't be started, and `Refused` if the kernel lacks a feature or the
/// caller lacks `CAP_NET_ADMIN`.
pub fn check_firewall_support() -> Result<(), FirewallError> {
    load("-cf", PROBE_RULESET)
}

/// Passes a ruleset to `nft`. The flag `-f` loads it, and `-cf` only validates it.
fn load(flag: &str, text: &str) -> Result<(), FirewallError> {
    let output = tool::run(NFT, &[flag, "-"], text).map_err(FirewallError::Run)?;
    if output.status.success() {
        return Ok(());
    }
    let stderr = String::from_utf8_lossy(&output.stderr);
    let first: Vec<&str> = stderr.lines().take(3).map(str::trim).collect();
    Err(FirewallError::Refused(first.join(" | ")))
}
