//! The scheduler's configuration file: schema, defaults and validation. The only I/O is reading
//! that file.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, anyhow};
use dray_model::{ClusterCidr, CpuBaseline, NodeName, installed};
use dray_pki::authority::CERTIFICATE_LIFETIME;
use dray_scheduler_core::ClusterVersion;
use dray_scheduler_core::trust::CERTIFICATE_LIFETIME_MAX_MS;
use dray_scheduler_core::{liveness, plan};
use serde::{Deserialize, Serialize};

/// The validated configuration of one scheduler.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Config {
    /// The scheduler's Raft ID. IDs are never reused.
    pub id: u64,
    /// Directory for the Raft log and snapshots.
    pub data_dir: PathBuf,
    /// Address on which to serve users, agents and the other schedulers.
    pub listen: SocketAddr,
    /// Address at which agents and the other schedulers reach this one.
    pub advertise: SocketAddr,
    /// Unix socket on which to serve the machine's root user, without TLS.
    pub unix_socket: PathBuf,
    /// The overlay network's address range for tasks and nodes.
    pub cluster_cidr: ClusterCidr,
    /// The cluster key, which a rotation rewrites.
    pub key_file: PathBuf,
    /// How long the certificates that this scheduler issues to daemons are valid.
    pub certificate_lifetime: Duration,
    /// Raft and node liveness timing.
    pub timing: Timing,
    /// Limits on concurrent migrations.
    pub migrations: MigrationLimits,
    /// The `cpuBaseline` of workloads that are applied without one.
    pub cpu_baseline: Option<CpuBaseline>,
    /// The directories in which backup schedules may have local repositories.
    pub backup_dirs: Vec<PathBuf>,
    /// Scheduled backups of the cluster's state.
    pub state_backup: StateBackup,
    /// The highest cluster version (version of the rules that all schedulers follow) that this
    /// scheduler accepts. As long as one scheduler keeps the cluster version from being raised, all
    /// can still be rolled back to the previous release.
    pub cluster_version_max: ClusterVersion,
}

/// Scheduled backups of the cluster's state: the `[state_backup]` section.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct StateBackup {
    /// Where the files are written. A relative path starts at `data_dir`.
    pub dir: PathBuf,
    /// Time between backups.
    #[serde(with = "dray_model::duration")]
    pub interval: Duration,
    /// Number of files to keep. Zero disables the backups.
    pub keep: usize,
    /// A shell command that copies each backup and the audit log off the machine.
    pub copy_command: Option<String>,
}

impl Default for StateBackup {
    fn default() -> StateBackup {
        StateBackup {
            dir: "backups".into(),
            interval: Duration::from_secs(3600),
            keep: 48,
            copy_command: None,
        }
    }
}

/// Limits on concurrent migrations. Should be the same on all schedulers.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct MigrationLimits {
    /// Maximum number of concurrent migrations per node, inbound and outbound combined. Further
    /// migrations are queued. A migration group counts as one.
    pub per_node: u32,
    /// Overrides of `per_node` for individual nodes.
    pub nodes: BTreeMap<NodeName, u32>,
    /// Maximum number of concurrent migrations between the same two nodes, in either direction. If
    /// unset, only the per-node limits apply.
    pub per_link: Option<u32>,
}

impl Default for MigrationLimits {
    fn default() -> MigrationLimits {
        MigrationLimits { per_node: 2, nodes: BTreeMap::new(), per_link: None }
    }
}

impl MigrationLimits {
    fn check(&self) -> Result<(), String> {
        if self.per_node == 0 {
            return Err("migrations.per_node: must be at least 1".into());
        }
        if self.per_link == Some(0) {
            return Err("migrations.per_link: must be at least 1".into());
        }

        match self.nodes.iter().find(|(_, most)| **most == 0) {
            Some((node, _)) => Err(format!("migrations.nodes.{node}: must be at least 1")),
            None => Ok(()),
        }
    }
}

/// Raft and node liveness timing: the `[timing]` section.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Timing {
    /// Duration of a Raft tick, in milliseconds.
    pub tick_ms: u64,
    /// Minimum Raft election timeout, in ticks. The actual timeout is randomized up to twice this
    /// value.
    pub election_ticks: usize,
    /// Interval between the Raft leader's heartbeats, in ticks.
    pub heartbeat_ticks: usize,
    /// Interval between an agent's heartbeats, in milliseconds.
    pub heartbeat_ms: u64,
    /// Lease duration: how long a node agent may keep running tasks that could be restarted on
    /// another node, counted from when it sent its last acknowledged heartbeat.
    pub lease_ms: u64,
    /// Time without a heartbeat after which the leader declares a node lost.
    pub loss_ms: u64,
    /// Number of Raft log entries between snapshots.
    pub snapshot_entries: u64,
}

impl Default for Timing {
    fn default() -> Timing {
        Timing {
            tick_ms: 50,
            election_ticks: 10,
            heartbeat_ticks: 2,
            heartbeat_ms: 1_000,
            lease_ms: 10_000,
            loss_ms: 15_000,
            snapshot_entries: 10_000,
        }
    }
}

impl Timing {
    /// Returns the duration of a Raft tick.
    pub fn tick(&self) -> Duration {
        Duration::from_millis(self.tick_ms)
    }

    /// Returns the settings for agent heartbeats, leases and node loss.
    pub fn liveness(&self) -> liveness::HeartbeatTiming {
        let Timing { heartbeat_ms, lease_ms, loss_ms, .. } = *self;
        liveness::HeartbeatTiming { heartbeat_ms, lease_ms, loss_ms }
    }

    fn check(&self) -> Result<(), String> {
        let rules = [
            (self.tick_ms >= 5, "tick_ms: must be at least 5"),
            (self.heartbeat_ticks >= 1, "heartbeat_ticks: must be at least 1"),
            (
                self.election_ticks > 2 * self.heartbeat_ticks,
                "election_ticks: must be more than twice heartbeat_ticks",
            ),
            (self.heartbeat_ms >= 10, "heartbeat_ms: must be at least 10"),
            (
                self.lease_ms >= 2 * self.heartbeat_ms,
                "lease_ms: must be at least twice heartbeat_ms",
            ),
            (
                self.liveness().is_safe(),
                "loss_ms: must exceed lease_ms by a quarter, otherwise a task could run twice",
            ),
            (self.snapshot_entries >= 100, "snapshot_entries: must be at least 100"),
        ];

        for (is_met, problem) in rules {
            if !is_met {
                return Err(format!("timing.{problem}"));
            }
        }
        Ok(())
    }
}

/// The configuration file as parsed, before validation.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ConfigFile {
    id: u64,
    data_dir: Option<PathBuf>,
    listen: SocketAddr,
    advertise: Option<SocketAddr>,
    unix_socket: Option<PathBuf>,
    cluster_cidr: String,
    key_file: Option<PathBuf>,
    #[serde(default = "default_lifetime", with = "dray_model::duration")]
    certificate_lifetime: Duration,
    #[serde(default)]
    timing: Timing,
    #[serde(default)]
    migrations: MigrationLimits,
    cpu_baseline: Option<CpuBaseline>,
    #[serde(default)]
    backup_dirs: Vec<PathBuf>,
    #[serde(default)]
    state_backup: StateBackup,
    cluster_version_max: Option<u32>,
}

fn default_lifetime() -> Duration {
    CERTIFICATE_LIFETIME
}

impl Config {
    /// Reads and validates a configuration file.
    ///
    /// # Errors
    /// The error names the file and any invalid key.
    pub fn load(path: &Path) -> anyhow::Result<Config> {
        let text = std::fs::read_to_string(path)
            .with_context(|| format!("failed to read {}", path.display()))?;
        let config =
            toml::from_str(&text).map_err(|error| error.to_string()).and_then(Config::from_file);
        config.map_err(|problem| anyhow!("{}: {problem}", path.display()))
    }

    fn from_file(file: ConfigFile) -> Result<Config, String> {
        let data_dir = path_or("data_dir", file.data_dir, installed::SCHEDULER_DATA_DIR)?;

        let config = Config {
            id: file.id,
            state_backup: StateBackup {
                dir: data_dir.join(&file.state_backup.dir),
                ..file.state_backup
            },
            data_dir,
            listen: file.listen,
            advertise: file.advertise.unwrap_or(file.listen),
            unix_socket: path_or("unix_socket", file.unix_socket, installed::SCHEDULER_SOCKET)?,
            cluster_cidr: file.cluster_cidr.parse().map_err(|e| format!("cluster_cidr: {e}"))?,
            key_file: path_or("key_file", file.key_file, installed::CLUSTER_KEY)?,
            certificate_lifetime: file.certificate_lifetime,
            timing: file.timing,
            migrations: file.migrations,
            cpu_baseline: file.cpu_baseline,
            backup_dirs: file
                .backup_dirs
                .into_iter()
                .map(|dir| absolute("backup_dirs", dir))
                .collect::<Result<_, _>>()?,
            cluster_version_max: max_cluster_version(file.cluster_version_max)?,
        };
        config.check()?;

        Ok(config)
    }

    fn check(&self) -> Result<(), String> {
        self.timing.check()?;
        self.migrations.check()?;

        if self.id == 0 {
            return Err("id: must be at least 1".into());
        }

        // A node's certificate is renewed at a heartbeat, once a third of its lifetime has passed.
        let lifetime_min = Duration::from_millis(self.timing.heartbeat_ms.saturating_mul(3));
        let lifetime_max = Duration::from_millis(CERTIFICATE_LIFETIME_MAX_MS);
        if !(lifetime_min..=lifetime_max).contains(&self.certificate_lifetime) {
            return Err(
                "certificate_lifetime: must be between three times timing.heartbeat_ms and 30 days"
                    .into(),
            );
        }

        if self.state_backup.interval < Duration::from_secs(1) {
            return Err("state_backup.interval: must be at least 1s".into());
        }

        if self.advertise.ip().is_unspecified() {
            return Err(format!(
                "advertise: must be an address that others can reach, not {}",
                self.advertise
            ));
        }

        Ok(())
    }

    /// Returns the configuration for the reconciliation planner that runs on the Raft leader.
    pub fn planning(&self) -> plan::PlannerConfig {
        let MigrationLimits { per_node, nodes, per_link } = self.migrations.clone();
        plan::PlannerConfig {
            migrations_per_node: per_node,
            node_migration_limits: nodes,
            migrations_per_link: per_link,
            ..plan::PlannerConfig::default()
        }
    }
}

/// Returns the highest cluster version that this release supports, capped by the configured limit.
fn max_cluster_version(configured: Option<u32>) -> Result<ClusterVersion, String> {
    let supported = if dray_proto::version::simulates_next() {
        ClusterVersion::TEST_NEXT
    } else {
        ClusterVersion::LATEST
    };

    match configured.map(ClusterVersion::from_number) {
        Some(version) if version < ClusterVersion::FIRST => {
            Err(format!("cluster_version_max: must be at least {}", ClusterVersion::FIRST))
        }
        Some(version) => Ok(version.min(supported)),
        None => Ok(supported),
    }
}

fn path_or(key: &str, given: Option<PathBuf>, default: &str) -> Result<PathBuf, String> {
    absolute(key, given.unwrap_or_else(|| default.into()))
}

fn absolute(key: &str, path: PathBuf) -> Result<PathBuf, String> {
    if path.is_absolute() {
        Ok(path)
    } else {
        Err(format!("{key}: {path:?} must be an absolute path"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GOOD: &str = r#"
        data_dir = "/d"
        listen = "10.77.0.2:7000"
        unix_socket = "/d/api.sock"
        cluster_cidr = "10.88.0.0/16"
        id = 7
        [timing]
        tick_ms = 100
        [migrations]
        per_node = 4
        nodes = { node-3 = 1 }
        per_link = 3
    "#;

    fn check(text: &str) -> Result<Config, String> {
        Config::from_file(toml::from_str(text).map_err(|e| e.to_string())?)
    }

    #[test]
    fn valid_file_is_parsed() {
        let config = check(GOOD).unwrap();
        assert_eq!(config.advertise, config.listen);
        assert_eq!(config.timing, Timing { tick_ms: 100, ..Timing::default() });

        let planning = config.planning();
        assert_eq!((planning.migrations_per_node, planning.node_migration_limits.len()), (4, 1));
        assert_eq!(planning.migrations_per_link, Some(3));
        assert_eq!(
            check(&GOOD.replace("per_link = 3", "")).unwrap().planning().migrations_per_link,
            None
        );
    }

    #[test]
    fn errors_name_the_invalid_key() {
        for (from, to, word) in [
            ("10.77.0.2", "0.0.0.0", "advertise"),
            ("\"/d\"", "\"d\"", "data_dir"),
            ("/16", "/8", "cluster_cidr"),
            ("tick_ms = 100", "tick_ms = 0", "timing.tick_ms"),
            ("tick_ms = 100", "loss_ms = 10000", "timing.loss_ms"),
            ("tick_ms = 100", "ticks = 1", "ticks"),
            ("per_node = 4", "per_node = 0", "migrations.per_node"),
            ("node-3 = 1", "node-3 = 0", "migrations.nodes.node-3"),
            ("per_link = 3", "per_link = 0", "migrations.per_link"),
            ("node-3 = 1", "Node = 1", "not a valid name"),
            ("id = 7", "id = 7\nbackup_dirs = [\"b\"]", "backup_dirs"),
            ("id = 7", "id = 7\ncertificate_lifetime = \"2s\"", "certificate_lifetime"),
            ("id = 7", "id = 0", "id"),
            ("listen =", "advertise =", "listen"),
        ] {
            let error = check(&GOOD.replace(from, to)).unwrap_err();
            assert!(error.contains(word), "{to}: {error}");
        }
    }
}
