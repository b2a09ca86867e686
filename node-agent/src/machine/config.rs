//! The agent's configuration file (TOML). Unknown keys are rejected.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use dray_linux::BOOT_ID_PATH;
use dray_linux::error::OsContext as _;
use dray_migration::verify::VerifyMode;
use dray_model::address::ID_RANGE;
use dray_model::spec::Labels;
use dray_model::{CpuMillis, MemoryBytes, NodeName, installed};
use dray_pki::tls::CertificateFiles;
use serde::Deserialize;

/// A host directory that containers may mount: `/srv/photos` is read-only, `/srv/photos:rw` is
/// writable.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(try_from = "String")]
pub(crate) struct AllowedPath {
    pub(crate) path: String,
    pub(crate) writable: bool,
}

impl TryFrom<String> for AllowedPath {
    type Error = anyhow::Error;
    fn try_from(text: String) -> Result<AllowedPath> {
        let path = text.strip_suffix(":rw").unwrap_or(&text);
        let is_plain =
            Path::new(path).is_absolute() && !path.ends_with('/') && !path.contains("/.");
        ensure!(
            is_plain && !path.contains(':'),
            "invalid host path {text:?}: must be a normalized absolute path, optionally followed \
             by `:rw`"
        );
        Ok(AllowedPath { path: path.to_owned(), writable: path != text })
    }
}

/// The node agent's configuration, as set by the operator.
#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Config {
    /// The node's name in the cluster.
    pub(crate) name: NodeName,
    /// Directory for data that must survive a reboot: images, volumes, logs and checkpoints.
    #[serde(default = "default_data_dir")]
    pub(crate) data_dir: PathBuf,
    /// Directory for state that a reboot may delete. Migrations are faster if it is a tmpfs.
    #[serde(default = "default_run_dir")]
    pub(crate) run_dir: PathBuf,
    /// The address at which other agents and the schedulers reach this agent.
    pub(crate) listen: SocketAddr,
    /// The node's IP address in the underlay network, used as the endpoint of the tunnels between
    /// nodes.
    pub(crate) underlay_ip: Ipv4Addr,
    /// Scheduler addresses. One is enough to find the leader, but list all of them in case one is
    /// down.
    pub(crate) schedulers: Vec<SocketAddr>,
    /// Parent cgroup of all containers, relative to the agent's own cgroup.
    #[serde(default = "default_cgroup")]
    pub(crate) cgroup: PathBuf,
    /// The CA certificates, and the node's certificate and key. The agent rewrites them when it
    /// renews.
    #[serde(default = "default_tls")]
    pub(crate) tls: CertificateFiles,
    /// Labels by which workloads select nodes.
    #[serde(default)]
    pub(crate) labels: Labels,
    /// Node-local directories that containers may mount. Containers that use them can't migrate.
    #[serde(default)]
    pub(crate) host_paths: Vec<AllowedPath>,
    /// Directories that containers may mount and that have the same contents on every node that
    /// lists them, such as a network filesystem.
    #[serde(default)]
    pub(crate) shared_paths: Vec<AllowedPath>,
    /// Resources available to all tasks combined. Defaults to the whole machine.
    #[serde(default)]
    pub(crate) capacity: Capacity,
    /// Limits that keep tasks and container images from exhausting the machine's disk and memory.
    #[serde(default)]
    pub(crate) limits: Limits,
    /// The first host UID and GID mapped into containers. Must be the same on all nodes of a
    /// cluster.
    #[serde(default = "default_first_id")]
    pub(crate) first_id: u32,
    /// The VXLAN overlay that connects containers across nodes.
    #[serde(default)]
    pub(crate) vxlan: Vxlan,
    /// Encryption of task traffic between nodes. Must be the same on all nodes of a cluster.
    #[serde(default)]
    pub(crate) encryption: Encryption,
    /// Settings for migrations from and to this node.
    #[serde(default)]
    pub(crate) migration: MigrationConfig,
    /// How the machine is upgraded, rebooted and shut down.
    #[serde(default)]
    pub(crate) maintenance: MaintenanceConfig,
    /// The file whose contents change with each boot.
    #[serde(default = "default_boot_id_file")]
    pub(crate) boot_id_file: PathBuf,
    /// Whether nodes on this kernel share a migrating task's mounts instead of copying its files.
    /// Such nodes trust each other with all of their files.
    #[serde(default)]
    pub(crate) hand_over_mounts: bool,
    /// Whether this node's tasks may connect to non-Dray services on the cluster's nodes, such as a
    /// database.
    #[serde(default)]
    pub(crate) open_nodes: bool,
    /// Whether this node's tasks may connect to link-local addresses, and so to a cloud's metadata
    /// service.
    #[serde(default)]
    pub(crate) open_metadata: bool,
    /// TCP ports that are never forwarded to a task, besides Dray's own.
    #[serde(default = "default_reserved_ports")]
    pub(crate) reserved_ports: Vec<u16>,
    /// A program that is told when a floating IP comes to this node or leaves it.
    #[serde(default)]
    pub(crate) floating_ip_hook: Option<PathBuf>,
    /// Whether the output of containers also goes to journald.
    #[serde(default)]
    pub(crate) journald: bool,
}

/// How task traffic between nodes is encrypted.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Encryption {
    #[default]
    None,
    Wireguard,
}

/// Maximum number of network connections per migration. No network needs more to be saturated, and
/// each uses up to 36 MiB of the agent's memory.
const CONNECTIONS_MAX: u32 = 16;

/// Resources available to all tasks on the node combined, enforced by the kernel. Unset fields
/// default to what the machine has.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct Capacity {
    pub(crate) cpu: Option<CpuMillis>,
    pub(crate) memory: Option<MemoryBytes>,
    pub(crate) pids: Option<u64>,
    /// Disk space available to volumes.
    pub(crate) disk: Option<MemoryBytes>,
    /// Extended resources that the scheduler counts but the node doesn't enforce, such as
    /// `gpu = 2`.
    pub(crate) counted: dray_model::placement::CountedResources,
}

/// Limits that keep tasks and images from exhausting the machine. The defaults are in
/// [`super::limits`].
#[derive(Debug, Clone, Copy, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct Limits {
    /// Free space in `data_dir` that container images and incoming migrations must leave unused.
    pub(crate) disk_reserve: Option<MemoryBytes>,
    /// Memory reserved for the system, which tasks can't use.
    pub(crate) memory_reserve: Option<MemoryBytes>,
    /// Maximum size of one unpacked container image.
    pub(crate) image: Option<MemoryBytes>,
    /// Maximum bytes that one container may write outside its volumes.
    pub(crate) container_files: Option<MemoryBytes>,
    /// Whether a volume's full size is allocated on disk when it is mounted (thick provisioning).
    pub(crate) thick_volumes: bool,
}

/// Settings for migrations from and to this node.
#[derive(Debug, Clone, Copy, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct MigrationConfig {
    /// Combined bandwidth limit of all outgoing migrations, in bytes per second.
    pub(crate) bandwidth: Option<MemoryBytes>,
    /// Maximum number of connections per migration. The default depends on the number of CPUs.
    pub(crate) connections: Option<u32>,
    /// How thoroughly a task's restored processes are compared with the dumped ones after a restore
    /// on this node.
    pub(crate) verify: VerifyMode,
}

/// How the machine is upgraded, rebooted and shut down.
#[derive(Debug, Clone, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct MaintenanceConfig {
    pub(crate) reboot_command: String,
    /// Upgrades Dray, while the node's tasks run.
    pub(crate) install_command: Option<String>,
    /// Upgrades the drained machine.
    pub(crate) upgrade_command: Option<String>,
    /// Whether admins may have other commands run.
    pub(crate) allow_commands: bool,
    /// How long a shutdown waits for the node's drain. Zero skips the drain.
    #[serde(with = "dray_model::duration")]
    pub(crate) shutdown_deadline: Duration,
}

impl Default for MaintenanceConfig {
    fn default() -> Self {
        MaintenanceConfig {
            reboot_command: "systemctl reboot".into(),
            install_command: None,
            upgrade_command: None,
            allow_commands: false,
            shutdown_deadline: Duration::from_mins(2),
        }
    }
}

/// The VXLAN overlay between the nodes. Must be the same on all nodes of a cluster.
#[derive(Debug, Clone, Copy, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct Vxlan {
    /// The VXLAN network identifier.
    pub(crate) vni: u32,
    /// The UDP port of the VXLAN tunnel.
    pub(crate) port: u16,
}

impl Default for Vxlan {
    fn default() -> Self {
        Vxlan { vni: 42, port: 4789 }
    }
}

fn default_data_dir() -> PathBuf {
    installed::AGENT_DATA_DIR.into()
}

fn default_run_dir() -> PathBuf {
    installed::AGENT_RUN_DIR.into()
}

fn default_tls() -> CertificateFiles {
    CertificateFiles::in_dir(installed::AGENT_CERTIFICATE_DIR.as_ref())
}

fn default_reserved_ports() -> Vec<u16> {
    const SSH: u16 = 22;
    vec![SSH]
}

fn default_boot_id_file() -> PathBuf {
    BOOT_ID_PATH.into()
}

fn default_cgroup() -> PathBuf {
    "dray".into()
}

fn default_first_id() -> u32 {
    ID_RANGE
}

impl Config {
    /// Reads and validates a configuration file.
    pub(crate) fn load(path: &Path) -> Result<Config> {
        let text = std::fs::read_to_string(path).path_context("read", path)?;
        Config::parse(&text).with_context(|| format!("invalid configuration in {}", path.display()))
    }

    /// Whether other nodes run on this node's kernel, as in a local cluster.
    pub(crate) fn shares_kernel(&self) -> bool {
        self.boot_id_file != default_boot_id_file()
    }

    /// The tmpfs with the boot ID of each task instance.
    pub(crate) fn boot_ids_dir(&self) -> PathBuf {
        self.run_dir.join("boot-ids")
    }

    pub(crate) fn boot_id(&self) -> Result<String> {
        Ok(std::fs::read_to_string(&self.boot_id_file)
            .path_context("read", &self.boot_id_file)?
            .trim()
            .into())
    }

    fn parse(text: &str) -> Result<Config> {
        let config: Config = toml::from_str(text)?;
        ensure!(!config.schedulers.is_empty(), "schedulers: must list at least one address");
        ensure!(config.listen.port() != 0, "listen: port must not be 0");
        ensure!(
            !config.listen.ip().is_unspecified(),
            "listen: must be the address that other machines connect to, not a wildcard"
        );
        ensure!(
            (1..1 << 24).contains(&config.vxlan.vni),
            "vxlan.vni: must be between 1 and 16777215"
        );
        ensure!(
            config.first_id >= ID_RANGE && config.first_id.is_multiple_of(ID_RANGE),
            "first_id: must be a positive multiple of {ID_RANGE}, such as 1073741824"
        );

        let connections = config.migration.connections.unwrap_or(1);
        ensure!(
            (1..=CONNECTIONS_MAX).contains(&connections),
            "migration.connections: must be between 1 and {CONNECTIONS_MAX}"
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
    fn parses_minimal_config() {
        let config = Config::parse(GOOD).unwrap();
        assert_eq!(config.capacity.memory, Some(MemoryBytes(4 << 30)));
        assert_eq!(config.migration.bandwidth, Some(MemoryBytes(200 << 20)));
        assert_eq!(config.run_dir, Path::new("/run/dray"));
    }

    #[test]
    fn errors_name_the_invalid_field() {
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
