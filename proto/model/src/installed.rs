//! Where an installed Dray keeps its files, and on which ports it listens. The systemd units use
//! the same paths.

pub const AGENT_CONFIG: &str = "/etc/dray/node-agent.toml";
/// The node's certificate and key.
pub const AGENT_CERTIFICATE_DIR: &str = "/etc/dray/node";
pub const AGENT_DATA_DIR: &str = "/var/lib/dray";
pub const AGENT_RUN_DIR: &str = "/run/dray";
pub const AGENT_PORT: u16 = 7100;

pub const SCHEDULER_CONFIG: &str = "/etc/dray/scheduler.toml";
pub const SCHEDULER_DATA_DIR: &str = "/var/lib/dray-scheduler";
/// Apart from the data, so that a copy of the data reveals no secret.
pub const CLUSTER_KEY: &str = "/var/lib/dray-scheduler-key/cluster.key";
pub const SCHEDULER_SOCKET: &str = "/run/dray-scheduler/api.sock";
pub const SCHEDULER_PORT: u16 = 7000;

/// The default directory of `clusterctl local`.
pub const LOCAL_CLUSTER_DIR: &str = "/var/lib/dray/local";
