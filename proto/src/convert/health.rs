//! Conversions for container probes. A zero interval or timeout on the wire means the default.

use super::spec::{duration, millis};
use super::{ValidationError, enumeration, if_set};
use crate::v1 as wire;
use dray_model::health::{Health, Probe, ProbeCheck, Scheme};
use std::time::Duration;
use wire::probe::Check as WireCheck;

/// The field that errors name. A probe doesn't know which container and field it belongs to.
const FIELD: &str = "spec.template.containers[0].healthcheck";

enumeration!(Scheme, default, { Http, Https });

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
    type Error = ValidationError;
    fn try_from(health: wire::Health) -> Result<Self, ValidationError> {
        match health.health {
            Some(wire::health::Health::Off(_)) => Ok(Health::Off),
            Some(wire::health::Health::Probe(probe)) => Ok(Health::Probe(probe.try_into()?)),
            None => Err(unsupported_probe()),
        }
    }
}

impl From<Probe> for wire::Probe {
    fn from(probe: Probe) -> Self {
        let check = match probe.check {
            ProbeCheck::Http { port, path, scheme, headers } => {
                let scheme = wire::Scheme::from(scheme).into();
                WireCheck::Http(wire::HttpCheck { port: port.into(), path, scheme, headers })
            }
            ProbeCheck::Tcp { port } => WireCheck::Tcp(wire::TcpCheck { port: port.into() }),
            ProbeCheck::Exec { command } => WireCheck::Exec(wire::ExecCheck { command }),
            ProbeCheck::Grpc { port, service } => {
                WireCheck::Grpc(wire::GrpcCheck { port: port.into(), service })
            }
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
    type Error = ValidationError;
    fn try_from(probe: wire::Probe) -> Result<Self, ValidationError> {
        let check = match probe.check {
            Some(WireCheck::Http(http)) => {
                let scheme = http.scheme().try_into()?;
                ProbeCheck::Http { port: port(http.port)?, path: http.path, scheme, headers: http.headers }
            }
            Some(WireCheck::Tcp(tcp)) => ProbeCheck::Tcp { port: port(tcp.port)? },
            Some(WireCheck::Exec(exec)) => ProbeCheck::Exec { command: exec.command },
            Some(WireCheck::Grpc(grpc)) => ProbeCheck::Grpc { port: port(grpc.port)?, service: grpc.service },
            None => return Err(unsupported_probe()),
        };
        Ok(Probe {
            check,
            interval: duration(probe.interval_ms, Probe::DEFAULT_INTERVAL),
            timeout: duration(probe.timeout_ms, Probe::DEFAULT_TIMEOUT),
            failure_threshold: if_set(probe.failure_threshold).unwrap_or(Probe::DEFAULT_FAILURE_THRESHOLD),
            start_period: probe.start_period_ms.map_or(Probe::DEFAULT_START_PERIOD, Duration::from_millis),
        })
    }
}

fn port(number: u32) -> Result<u16, ValidationError> {
    u16::try_from(number).map_err(|_| ValidationError::field(FIELD, format!("invalid port {number}")))
}

fn unsupported_probe() -> ValidationError {
    ValidationError::field(FIELD, "has a missing or unsupported probe type")
}
