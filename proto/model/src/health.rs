//! Container health checks and lifecycle hooks.
//!
//! A running process may still be unable to serve: it is starting up, has lost its database, or
//! hangs. Probes detect this, and `dray-agent-core` decides how to act on their results.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::duration;

/// A container's health check setting.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Health {
    /// Disables health checks, including the image's HEALTHCHECK. The container is ready as soon as
    /// it runs.
    Off,
    /// The container is ready when this probe succeeds.
    Probe(Probe),
}

/// A periodic check of a container's health.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Probe {
    pub check: ProbeCheck,
    /// Interval between probe attempts.
    #[serde(with = "duration")]
    pub interval: Duration,
    /// Timeout of each probe attempt.
    #[serde(with = "duration")]
    pub timeout: Duration,
    /// Number of consecutive failures after which the probe counts as failed.
    pub failure_threshold: u32,
    /// How long after a container starts its probe failures are ignored. Ends early on the first
    /// success.
    #[serde(with = "duration")]
    pub start_period: Duration,
}

impl Probe {
    /// The default probe interval. Kubernetes has the same.
    pub const DEFAULT_INTERVAL: Duration = Duration::from_secs(10);
    /// The default timeout of a probe attempt. Twice Kubernetes' default, so that a busy node
    /// causes fewer false failures.
    pub const DEFAULT_TIMEOUT: Duration = Duration::from_secs(2);
    /// The default number of consecutive failures after which a probe counts as failed. Kubernetes
    /// has the same.
    pub const DEFAULT_FAILURE_THRESHOLD: u32 = 3;
    /// The default start period, during which probe failures are ignored. Balances restarting a
    /// slow starter against how late a stuck one is noticed.
    pub const DEFAULT_START_PERIOD: Duration = Duration::from_secs(60);

    /// Creates a probe with the default timing and failure threshold.
    pub fn new(check: ProbeCheck) -> Probe {
        Probe {
            check,
            interval: Probe::DEFAULT_INTERVAL,
            timeout: Probe::DEFAULT_TIMEOUT,
            failure_threshold: Probe::DEFAULT_FAILURE_THRESHOLD,
            start_period: Probe::DEFAULT_START_PERIOD,
        }
    }
}

/// The action that a probe performs. Network probes go from the node to the task's IP.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum ProbeCheck {
    /// An HTTP GET request, which succeeds on a status from 200 to 399.
    Http {
        port: u16,
        /// Request path and query string, starting with a slash.
        path: String,
        scheme: Scheme,
        /// Request headers. These override default headers of the same name, such as `Host`.
        #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
        headers: BTreeMap<String, String>,
    },
    /// A TCP connection attempt, which succeeds if the connection is accepted.
    Tcp { port: u16 },
    /// A command that runs in the container, and succeeds if it exits with code 0.
    Exec {
        /// The executable and its arguments.
        command: Vec<String>,
    },
    /// A call to the standard gRPC health service (`grpc.health.v1`), which succeeds on `SERVING`.
    Grpc {
        port: u16,
        /// The service name to pass to the gRPC health check. Empty means the whole server.
        service: String,
    },
}

/// What runs after a container has started, and before it is signaled to stop.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Lifecycle {
    /// The container is unready until this hook has succeeded, and restarts if it fails.
    pub post_start: Option<Hook>,
    /// Runs within the termination grace period.
    pub pre_stop: Option<Hook>,
}

/// A lifecycle hook.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Hook {
    /// A command or an HTTP request.
    Action(ProbeCheck),
    Sleep(#[serde(with = "duration")] Duration),
}

/// The URL scheme of an HTTP probe.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Scheme {
    /// Plain HTTP.
    #[default]
    Http,
    /// HTTP over TLS. The certificate is not verified, because the probe only checks health.
    Https,
}
