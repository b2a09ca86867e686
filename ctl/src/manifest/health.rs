//! Manifest syntax of probes: `healthcheck: { http: { port: 8080, path: /healthz }, interval: 10s }`, or
//! `healthcheck: none`.

use dray_model::duration;
use dray_model::health::{Health, Probe, ProbeCheck, Scheme};
use serde::de::value::MapAccessDeserializer;
use serde::de::{Error, Expected, MapAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

/// The `healthcheck` value that disables the container image's built-in health check.
const NONE: &str = "none";

/// A probe as written in a manifest. Exactly one of `http`, `tcp`, `exec` and `grpc` must be set.
#[derive(Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
struct RawProbe {
    #[serde(default, skip_serializing_if = "Option::is_none")]
    http: Option<Http>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    tcp: Option<Tcp>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    exec: Option<Exec>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    grpc: Option<Grpc>,
    #[serde(default = "interval", with = "duration")]
    interval: Duration,
    #[serde(default = "timeout", with = "duration")]
    timeout: Duration,
    #[serde(default = "failure_threshold")]
    failure_threshold: u32,
    #[serde(default = "start_period", with = "duration")]
    start_period: Duration,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Http {
    port: u16,
    #[serde(default = "root")]
    path: String,
    #[serde(default)]
    scheme: Scheme,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    headers: BTreeMap<String, String>,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Tcp {
    port: u16,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Exec {
    command: Vec<String>,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Grpc {
    port: u16,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    service: String,
}

fn interval() -> Duration {
    Probe::DEFAULT_INTERVAL
}

fn timeout() -> Duration {
    Probe::DEFAULT_TIMEOUT
}

fn failure_threshold() -> u32 {
    Probe::DEFAULT_FAILURE_THRESHOLD
}

fn start_period() -> Duration {
    Probe::DEFAULT_START_PERIOD
}

fn root() -> String {
    "/".into()
}

impl RawProbe {
    /// Converts to a [`Probe`]. Fails unless exactly one check type is set.
    fn into_probe<E: Error>(self) -> Result<Probe, E> {
        let RawProbe { http, tcp, exec, grpc, interval, timeout, failure_threshold, start_period } = self;
        let http = http.map(|Http { port, path, scheme, headers }| {
            ("http", ProbeCheck::Http { port, path, scheme, headers })
        });
        let tcp = tcp.map(|Tcp { port }| ("tcp", ProbeCheck::Tcp { port }));
        let exec = exec.map(|Exec { command }| ("exec", ProbeCheck::Exec { command }));
        let grpc = grpc.map(|Grpc { port, service }| ("grpc", ProbeCheck::Grpc { port, service }));
        let mut checks = [http, tcp, exec, grpc].into_iter().flatten();
        match (checks.next(), checks.next()) {
            (Some((_, check)), None) => {
                Ok(Probe { check, interval, timeout, failure_threshold, start_period })
            }
            (Some((one, _)), Some((other, _))) => Err(E::custom(format!(
                "both {one} and {other} are set; a probe must have exactly one check type"
            ))),
            (None, _) => Err(E::custom("missing check type; set one of http, tcp, exec, grpc")),
        }
    }

    fn from_probe(probe: &Probe) -> RawProbe {
        let Probe { check, interval, timeout, failure_threshold, start_period } = probe.clone();
        let times = RawProbe { interval, timeout, failure_threshold, start_period, ..RawProbe::default() };
        match check {
            ProbeCheck::Http { port, path, scheme, headers } => {
                RawProbe { http: Some(Http { port, path, scheme, headers }), ..times }
            }
            ProbeCheck::Tcp { port } => RawProbe { tcp: Some(Tcp { port }), ..times },
            ProbeCheck::Exec { command } => RawProbe { exec: Some(Exec { command }), ..times },
            ProbeCheck::Grpc { port, service } => RawProbe { grpc: Some(Grpc { port, service }), ..times },
        }
    }
}

/// Reads and writes `readinessProbe` and `livenessProbe`.
pub(super) mod probe {
    use super::*;

    pub(crate) fn serialize<S: Serializer>(probe: &Option<Probe>, to: S) -> Result<S::Ok, S::Error> {
        probe.as_ref().map(RawProbe::from_probe).serialize(to)
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Option<Probe>, D::Error> {
        RawProbe::deserialize(from)?.into_probe().map(Some)
    }
}

pub(super) fn serialize<S: Serializer>(health: &Option<Health>, to: S) -> Result<S::Ok, S::Error> {
    match health {
        None => to.serialize_none(),
        Some(Health::Off) => to.serialize_str(NONE),
        Some(Health::Probe(probe)) => RawProbe::from_probe(probe).serialize(to),
    }
}

pub(super) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Option<Health>, D::Error> {
    from.deserialize_any(ProbeOrNone).map(Some)
}

struct ProbeOrNone;

impl<'de> Visitor<'de> for ProbeOrNone {
    type Value = Health;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "a probe such as {{tcp: {{port: 8080}}}}, or {NONE}")
    }

    fn visit_str<E: Error>(self, word: &str) -> Result<Health, E> {
        match word {
            NONE => Ok(Health::Off),
            _ => Err(E::custom(format!("invalid value {word:?}: expected {}", &self as &dyn Expected))),
        }
    }

    fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<Health, A::Error> {
        RawProbe::deserialize(MapAccessDeserializer::new(map))?.into_probe().map(Health::Probe)
    }
}
