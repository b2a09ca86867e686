//! How a container is asked whether it works.
//!
//! A program can run and not work: it still starts, it has lost its database, or it hangs. So a container may have probes.
//! `agent-core` decides what follows from their answers.

use crate::duration;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::time::Duration;

/// What a manifest says of a container's health.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Health {
    /// Nobody asks, also if the image has a HEALTHCHECK. The container is ready when it runs.
    Off,
    /// The container is ready when this succeeds.
    Probe(Probe),
}

/// One question to a container, and how often it is asked.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Probe {
    /// What is asked.
    pub check: Check,
    /// The time from one question to the next.
    #[serde(with = "duration")]
    pub interval: Duration,
    /// How long the answer may take.
    #[serde(with = "duration")]
    pub timeout: Duration,
    /// How many failures in a row count as an answer.
    pub failure_threshold: u32,
    /// How long failures don't count after a start, unless the probe has succeeded since.
    #[serde(with = "duration")]
    pub start_period: Duration,
}

impl Probe {
    /// The pause between two questions if the user doesn't choose one.
    pub const DEFAULT_INTERVAL: Duration = Duration::from_secs(10);
    /// How long an answer may take if the user doesn't say it.
    pub const DEFAULT_TIMEOUT: Duration = Duration::from_secs(2);
    /// How many failures in a row count if the user doesn't say it.
    pub const DEFAULT_FAILURE_THRESHOLD: u32 = 3;
    /// How long a program may take to start if the user doesn't say it.
    pub const DEFAULT_START_PERIOD: Duration = Duration::from_secs(60);

    /// A probe with the default times.
    pub fn new(check: Check) -> Probe {
        Probe {
            check,
            interval: Probe::DEFAULT_INTERVAL,
            timeout: Probe::DEFAULT_TIMEOUT,
            failure_threshold: Probe::DEFAULT_FAILURE_THRESHOLD,
            start_period: Probe::DEFAULT_START_PERIOD,
        }
    }
}

/// What a container is asked. The node asks at the task's own address.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Check {
    /// A GET request, which must be answered with a status from 200 to 399.
    Http {
        /// Where the program listens.
        port: u16,
        /// Path and query; begins with a slash.
        path: String,
        /// Whether the connection is encrypted.
        scheme: Scheme,
        /// Request headers. They replace the default ones of the same names, such as `Host`.
        #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
        headers: BTreeMap<String, String>,
    },
    /// A connection, which must be accepted.
    Tcp {
        /// Where the program listens.
        port: u16,
    },
    /// A command in the container, which must end with exit code 0.
    Exec {
        /// The program and its arguments.
        command: Vec<String>,
    },
    /// The standard health service of gRPC (`grpc.health.v1`), which must answer `SERVING`.
    Grpc {
        /// Where the program listens.
        port: u16,
        /// The name of the service that is asked about. Empty: the server as a whole.
        service: String,
    },
}

/// How an HTTP server is reached.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Scheme {
    /// Without encryption.
    #[default]
    Http,
    /// With TLS. Any certificate will do: the question is whether the program works.
    Https,
}
