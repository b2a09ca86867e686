//! The agent's configuration file (TOML). A key that the agent doesn't know is an error.

use anyhow::{Context, Result, ensure};
use container_checkpoint::verify::Verify;
use dray_model::address::ID_RANGE;
use dray_model::spec::Labels;
use dray_model::{CpuMillis, MemoryBytes, NodeName};
use serde::Deserialize;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};

/// A directory that containers may use: `/srv/photos` for reading, `/srv/photos:rw` also for writing.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(try_from = "String")]
pub(crate) struct Offer {
    pub(crate) path: String,
    pub(crate) writable: bool,
}

impl TryFrom<String> for Offer {
    type Error = anyhow::Error;
    fn try_from(text: String) -> Result<Offer> {
        let path = text.strip_suffix(":rw").unwrap_or(&text);
        let is_plain = Path::new(path).is_absolute() && !path.ends_with('/') && !path.contains("/.");
        ensure!(is_plain && !path.contains(':'), "{text:?} is not a plain absolute path, or one with `:rw`");
        Ok(Offer { path: path.to_owned(), writable: path != text })
    }
}

/// Everything that an operator can decide about one agent.
#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Config {
    /// The node's name in the cluster.
    pub(crate) name: NodeName,
    /// Holds what must outlive a reboot: images, volumes, logs, checkpoints.
    #[serde(default = "default_data_dir")]
    pub(crate) data_dir: PathBuf,
    /// Holds what a reboot may delete. Moves are faster if it is a tmpfs.
    #[serde(default = "default_run_dir")]
    pub(crate) run_dir: PathBuf,
    /// The address at which other agents and the schedulers reach this agent.
    pub(crate) listen: SocketAddr,
    /// The node's address in the network that connects the nodes. The tunnels between nodes end there.
    pub(crate) underlay_ip: Ipv4Addr,
    /// Addresses of schedulers. One is enough to find the leader; name all of them, in case one is down.
    pub(crate) schedulers: Vec<SocketAddr>,
    /// The cgroup in which the agent makes the cgroups of containers, relative to the agent's own cgroup.
    #[serde(default = "default_cgroup")]
    pub(crate) cgroup: PathBuf,
    /// Certificate files.
    pub(crate) tls: Tls,
    /// Labels by which workloads select nodes.
    #[serde(default)]
    pub(crate) labels: Labels,
    /// Directories that containers may use. They are this node's own, so such containers don't move.
    #[serde(default)]
    pub(crate) host_paths: Vec<Offer>,
    /// Directories that containers may use, and that have the same files on all nodes that list them: those of a network file
    /// system.
    #[serde(default)]
    pub(crate) shared_paths: Vec<Offer>,
    /// What all tasks may use together, if that isn't the whole machine.
    #[serde(default)]
    pub(crate) capacity: Capacity,
    /// What keeps tasks and images from taking all of the machine.
    #[serde(default)]
    pub(crate) limits: Limits,
    /// The lowest of the node's user ids that containers have. All nodes of a cluster need the same.
    #[serde(default = "default_first_id")]
    pub(crate) first_id: u32,
    /// The tunnel that connects the containers of all nodes.
    #[serde(default)]
    pub(crate) vxlan: Vxlan,
    /// Whether what tasks send each other between nodes is encrypted. All nodes of a cluster need the same.
    #[serde(default)]
    pub(crate) encryption: Encryption,
    /// How tasks move away from this node, and to it.
    #[serde(default)]
    pub(crate) migration: Migration,
    /// Whether tasks of this node may connect to what runs on the cluster's nodes beside Dray, such as a database.
    #[serde(default)]
    pub(crate) open_nodes: bool,
    /// CRIU versions that this node may use although Dray isn't tested with them.
    #[serde(default)]
    pub(crate) allow_untested_criu: Vec<String>,
}

/// By what packets between nodes are encrypted.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Encryption {
    #[default]
    None,
    Wireguard,
}

/// The most connections that one migration may use. No link needs more, and each takes up to 36 MiB of the agent's
/// memory.
const CONNECTIONS_MAX: u32 = 16;

/// The paths of the certificate files, all in PEM.
#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Tls {
    pub(crate) ca: PathBuf,
    pub(crate) cert: PathBuf,
    pub(crate) key: PathBuf,
}

/// What all tasks on the node may use together; the kernel enforces it. What isn't set is taken from the machine.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Capacity {
    pub(crate) cpu: Option<CpuMillis>,
    pub(crate) memory: Option<MemoryBytes>,
    pub(crate) pids: Option<u64>,
    /// How much volumes may take on the disk.
    pub(crate) disk: Option<MemoryBytes>,
    /// Resources that the scheduler only counts, such as `gpu = 2`.
    #[serde(default)]
    pub(crate) counted: dray_model::placement::Counted,
}

/// What keeps tasks and images from taking all of the machine. The module `bounds` has the defaults.
#[derive(Debug, Clone, Copy, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Limits {
    /// The free space in `data_dir` that images and arriving tasks must leave.
    pub(crate) disk_reserve: Option<MemoryBytes>,
    /// The memory that all tasks together must leave.
    pub(crate) memory_reserve: Option<MemoryBytes>,
    /// The size of one unpacked image.
    pub(crate) image: Option<MemoryBytes>,
    /// What one container may write outside of its volumes.
    pub(crate) container_files: Option<MemoryBytes>,
    /// Whether a volume takes its whole size of the disk when it is mounted.
    #[serde(default)]
    pub(crate) thick_volumes: bool,
}

/// How tasks move away from this node, and to it.
#[derive(Debug, Clone, Copy, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Migration {
    /// The bytes per second that all migrations from this node may send together.
    pub(crate) bandwidth: Option<MemoryBytes>,
    /// The most connections that one migration may open. If this isn't set, it follows from the number of processors.
    pub(crate) connections: Option<u32>,
    /// How much of a task that moves to this node is verified.
    #[serde(default)]
    pub(crate) verify: Verify,
}

/// The VXLAN tunnel between the nodes. All nodes of a cluster need the same values.
#[derive(Debug, Clone, Copy, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Vxlan {
    /// The identifier of the network (VNI).
    #[serde(default = "default_vni")]
    pub(crate) vni: u32,
    /// The UDP port.
    #[serde(default = "default_port")]
    pub(crate) port: u16,
}

impl Default for Vxlan {
    fn default() -> Self {
        Vxlan { vni: default_vni(), port: default_port() }
    }
}

fn default_data_dir() -> PathBuf {
    "/var/lib/dray".into()
}

fn default_run_dir() -> PathBuf {
    "/run/dray".into()
}

fn default_cgroup() -> PathBuf {
    "dray".into()
}

fn default_first_id() -> u32 {
    ID_RANGE
}

fn default_vni() -> u32 {
    42
}

fn default_port() -> u16 {
    4789
}

impl Config {
    /// Reads a configuration file and checks it.
    pub(crate) fn load(path: &Path) -> Result<Config> {
        let text = std::fs::read_to_string(path).with_context(|| format!("read {}", path.display()))?;
        let config = Config::parse(&text).with_context(|| path.display().to_string())?;
        Ok(config)
    }

    fn parse(text: &str) -> Result<Config> {
        let config: Config = toml::from_str(text)?;
        ensure!(!config.schedulers.is_empty(), "schedulers: name at least one");
        ensure!(config.listen.port() != 0, "listen: name a port");
        ensure!(!config.listen.ip().is_unspecified(), "listen: name the address that others connect to");
        ensure!((1..1 << 24).contains(&config.vxlan.vni), "vxlan.vni: use 1 to 16777215");
        ensure!(
            config.first_id >= ID_RANGE && config.first_id.is_multiple_of(ID_RANGE),
            "first_id: use a multiple of {ID_RANGE}, such as 1073741824"
        );
        let connections = config.migration.connections.unwrap_or(1);
        ensure!(
            (1..=CONNECTIONS_MAX).contains(&connections),
            "migration.connections: use 1 to {CONNECTIONS_MAX}"
        );
        Ok(config)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GOOD: &str = r#"
        name = "node-1"
        listen = "10.77.0.11:7100"
        underlay_ip = "10.77.0.11"
        schedulers = ["10.77.0.1:7000"]
        [tls]
        ca = "/a"
        cert = "/b"
        key = "/c"
        [capacity]
        cpu = "2000m"
        memory = "4Gi"
        [migration]
        bandwidth = "200Mi"
    "#;

    #[test]
    fn a_small_file_is_enough() {
        let config = Config::parse(GOOD).unwrap();
        assert_eq!(config.capacity.memory, Some(MemoryBytes(4 << 30)));
        assert_eq!(config.migration.bandwidth, Some(MemoryBytes(200 << 20)));
        assert_eq!(config.run_dir, Path::new("/run/dray"));
    }

    #[test]
    fn mistakes_are_named() {
        for (wrong, named) in [
            (GOOD.replace("schedulers", "scheduler"), "scheduler"),
            (GOOD.replace(r#"["10.77.0.1:7000"]"#, "[]"), "schedulers"),
            (GOOD.replace("node-1", "Node_1"), "Node_1"),
            (GOOD.replace("10.77.0.11:7100", "0.0.0.0:7100"), "listen"),
            (format!("first_id = 0{GOOD}"), "first_id"),
            (GOOD.replace("4Gi", "4Q"), "4Q"),
            (GOOD.replace("200Mi", "fast"), "fast"),
            (GOOD.replace("bandwidth = \"200Mi\"", "connections = 0"), "migration.connections"),
        ] {
            let error = format!("{:#}", Config::parse(&wrong).unwrap_err());
            assert!(error.contains(named), "{error}");
        }
    }
}
