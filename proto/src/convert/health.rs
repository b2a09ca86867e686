//! Conversions for container probes. A zero interval or timeout on the wire means the default.

use super::Invalid;
use super::spec::{duration, millis};
use crate::v1 as wire;
use dray_model::health::{Check, Health, Probe, Scheme};
use std::time::Duration;
use wire::probe::Check as Asked;

impl From<Health> for wire::Health {
    fn from(health: Health) -> Self {
        let health = match health {
            Health::Off => wire::health::Health::Off(true),
            Health::Probe(probe) => wire::health::Health::Probe(probe.into()),
        };
        wire::Health { health: Some(health) }
    }
}

impl TryFrom<wire::Health> for Health {
    type Error = Invalid;
    fn try_from(health: wire::Health) -> Result<Self, Invalid> {
        match health.health {
            Some(wire::health::Health::Off(_)) => Ok(Health::Off),
            Some(wire::health::Health::Probe(probe)) => Ok(Health::Probe(probe.try_into()?)),
            None => Err(Invalid::field(
                "spec.template.containers[0].healthcheck",
                "has a missing or unsupported probe type",
            )),
        }
    }
}

impl From<Probe> for wire::Probe {
    fn from(probe: Probe) -> Self {
        let check = match probe.check {
            Check::Http { port, path, scheme, headers } => {
                let scheme = match scheme {
                    Scheme::Http => wire::Scheme::Http,
                    Scheme::Https => wire::Scheme::Https,
                };
                Asked::Http(wire::HttpCheck { port: port.into(), path, scheme: scheme.into(), headers })
            }
            Check::Tcp { port } => Asked::Tcp(wire::TcpCheck { port: port.into() }),
            Check::Exec { command } => Asked::Exec(wire::ExecCheck { command }),
            Check::Grpc { port, service } => Asked::Grpc(wire::GrpcCheck { port: port.into(), service }),
        };
        wire::Probe {
            check: Some(check),
            interval_ms: millis(probe.interval),
            timeout_ms: millis(probe.timeout),
            failure_threshold: probe.failure_threshold,
            start_period_ms: Some(millis(probe.start_period)),
        }
    }
}

impl TryFrom<wire::Probe> for Probe {
    type Error = Invalid;
    fn try_from(probe: wire::Probe) -> Result<Self, Invalid> {
        let check = match probe.check {
            Some(Asked::Http(http)) => {
                let scheme = match http.scheme() {
                    wire::Scheme::Unspecified | wire::Scheme::Http => Scheme::Http,
                    wire::Scheme::Https => Scheme::Https,
                };
                Check::Http { port: port(http.port)?, path: http.path, scheme, headers: http.headers }
            }
            Some(Asked::Tcp(tcp)) => Check::Tcp { port: port(tcp.port)? },
            Some(Asked::Exec(exec)) => Check::Exec { command: exec.command },
            Some(Asked::Grpc(grpc)) => Check::Grpc { port: port(grpc.port)?, service: grpc.service },
            None => {
                let problem = "has a missing or unsupported probe type";
                return Err(Invalid::field("spec.template.containers[0].healthcheck", problem));
            }
        };
        Ok(Probe {
            check,
            interval: duration(probe.interval_ms, Probe::DEFAULT_INTERVAL),
            timeout: duration(probe.timeout_ms, Probe::DEFAULT_TIMEOUT),
            failure_threshold: if probe.failure_threshold == 0 {
                Probe::DEFAULT_FAILURE_THRESHOLD
            } else {
                probe.failure_threshold
            },
            start_period: probe.start_period_ms.map_or(Probe::DEFAULT_START_PERIOD, Duration::from_millis),
        })
    }
}

fn port(number: u32) -> Result<u16, Invalid> {
    let invalid =
        |_| Invalid::field("spec.template.containers[0].healthcheck", format!("invalid port {number}"));
    u16::try_from(number).map_err(invalid)
}
