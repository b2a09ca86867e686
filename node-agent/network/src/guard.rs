//! The node's packet filter: who may send what, and what may come in from outside.
//!
//! [`rules::text`] writes all rules as one file for `nft`, which replaces the old ones in one step: there is no moment without
//! rules, and none in which only half of them hold. The tables are called `dray`. Nobody else's tables are touched, and
//! whatever another table drops stays dropped.

mod rules;

use crate::flows::{Published, Transport};
use crate::{flows, tool};
use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::{fs, io};

use crate::netns::NetNsError;
use crate::node::{NodeNetwork, set};

/// The program that loads the rules.
const NFT: &str = "nft";

/// Some of what the rules need of the kernel: not every kernel has it.
const PROBE: &str = "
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

/// Where the kernel has its settings for each link.
const LINK_SETTINGS: &str = "/proc/sys/net/ipv4/conf";

/// How long a connection is remembered that is closed on one side, in seconds.
const HALF_CLOSED_S: u32 = 3600;

/// What the packet filter of a node goes by.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Rules {
    /// The address of each instance on this node. An instance can send from no other address.
    pub instances: BTreeMap<String, Ipv4Addr>,
    /// Tasks that are on this node, and neither come nor go. Clients outside see them directly.
    pub here: BTreeSet<Ipv4Addr>,
    /// Tasks of this node to which only some may connect, and the addresses of those.
    pub closed: BTreeMap<Ipv4Addr, BTreeSet<Ipv4Addr>>,
    /// Tasks of this node that may send nothing to the outside.
    pub sealed: BTreeSet<Ipv4Addr>,
    /// The underlay address of each node of the cluster, and its address in the cluster's range. Empty: not known yet, and tunnelled
    /// frames are taken from everybody.
    pub nodes: BTreeMap<Ipv4Addr, Ipv4Addr>,
    /// Whether tasks may connect to what runs on the nodes beside Dray.
    pub opens_nodes: bool,
    /// Ports of this node that lead to tasks.
    pub published: BTreeMap<(Transport, u16), Published>,
}

/// Why the packet filter can't be set.
#[derive(Debug, thiserror::Error)]
pub enum GuardError {
    /// `nft` could not be started.
    #[error("run {NFT} (Debian's package nftables has it)")]
    Run(#[source] io::Error),
    /// `nft` refused the rules.
    #[error("{NFT} refuses the rules: {0}")]
    Refused(String),
    /// A setting of the kernel could not be written.
    #[error("let packets pass from link to link ({LINK_SETTINGS})")]
    Forward(#[source] io::Error),
    /// Datagrams may go on to tasks that are gone.
    #[error("change the kernel's table of connections")]
    Forget(#[source] io::Error),
    /// The node's namespace could not be joined.
    #[error(transparent)]
    Namespace(#[from] NetNsError),
}

impl NodeNetwork {
    /// Puts these rules in the place of the earlier ones. Blocks for some 20 ms.
    pub fn guard(&self, rules: &Rules) -> Result<(), GuardError> {
        self.namespace().run(|| {
            let node = rules::Node { spec: self.spec(), is_router: is_router() };
            load("-f", &rules::text(&node, rules))?;
            be_patient();
            // After that: what is forwarded from now on is filtered.
            if !node.is_router {
                forward().map_err(GuardError::Forward)?;
            }
            flows::forget_datagrams(self.spec().underlay, &rules.published).map_err(GuardError::Forget)
        })?
    }

    /// Whether the rules are still there: whoever loads `/etc/nftables.conf` deletes all.
    pub fn is_guarded(&self) -> Result<bool, GuardError> {
        self.namespace().run(|| {
            let listed = tool::run(NFT, &["list", "tables"], "").map_err(GuardError::Run)?;
            let tables = String::from_utf8_lossy(&listed.stdout).into_owned();
            Ok(["table bridge dray", "table ip dray"]
                .iter()
                .all(|ours| tables.lines().any(|table| table == *ours)))
        })?
    }
}

/// Has the kernel keep connections that it tracks for as long as their ends do. By default it forgets one that is closed on one side
/// after a minute, and takes a packet that is late, or far ahead, for none of its connection: the node itself gets it then, and resets
/// the connection.
fn be_patient() {
    set("net/netfilter/nf_conntrack_tcp_be_liberal", "1");
    for state in ["close_wait", "fin_wait"] {
        let setting = format!("net/netfilter/nf_conntrack_tcp_timeout_{state}");
        let seconds = fs::read_to_string(format!("/proc/sys/{setting}"));
        if seconds
            .is_ok_and(|seconds| seconds.trim().parse().is_ok_and(|seconds: u32| seconds < HALF_CLOSED_S))
        {
            set(&setting, &HALF_CLOSED_S.to_string());
        }
    }
}

/// Whether the machine forwards packets anyway. Then what it forwards for others isn't our business.
fn is_router() -> bool {
    fs::read_to_string("/proc/sys/net/ipv4/ip_forward").is_ok_and(|on| on.trim() == "1")
}

/// Lets packets in from each link that the machine has now, so that they can get to tasks, and answers, too. The setting for all
/// links stays off: by that another agent sees that the machine is no router.
fn forward() -> io::Result<()> {
    for link in fs::read_dir(LINK_SETTINGS)? {
        let setting = link?.path().join("forwarding");
        let is_own =
            ["all", "default", "lo"].iter().any(|name| setting.ends_with(format!("{name}/forwarding")));
        if !is_own && fs::read_to_string(&setting).is_ok_and(|on| on.trim() == "0") {
            match fs::write(&setting, "1") {
                // A link that has just gone, such as that of a container.
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                written => written?,
            }
        }
    }
    Ok(())
}

/// Finds out whether this machine can have a packet filter. Changes nothing.
///
/// # Errors
/// What it lacks.
pub fn check_guard() -> Result<(), GuardError> {
    load("-cf", PROBE)
}

/// Gives a text to `nft`: `-f` loads it, `-cf` only looks whether that could be done.
fn load(how: &str, text: &str) -> Result<(), GuardError> {
    let ended = tool::run(NFT, &[how, "-"], text).map_err(GuardError::Run)?;
    if ended.status.success() {
        return Ok(());
    }
    let said = String::from_utf8_lossy(&ended.stderr);
    let first: Vec<&str> = said.lines().take(3).map(str::trim).collect();
    Err(GuardError::Refused(first.join(" | ")))
}
