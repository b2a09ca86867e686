//! Validates a container's probes.

use super::{Violations, check_duration};
use crate::health::{Health, Probe, ProbeCheck};
use crate::spec::Container;
use std::collections::BTreeMap;
use std::time::Duration;

const PROBE_INTERVAL_MIN: Duration = Duration::from_millis(100);
const PROBE_TIMEOUT_MIN: Duration = Duration::from_millis(10);
const HOUR: Duration = Duration::from_secs(3600);
const HEADERS_MAX: usize = 32;
const FAILURES_MAX: u32 = 100;
/// Maximum length of an HTTP path, a header name or value, or a gRPC service name, in bytes.
const TEXT_MAX: usize = 1024;

pub(super) fn check_health(found: &mut Violations, path: &str, container: &Container) {
    if let Some(Health::Probe(probe)) = &container.healthcheck {
        check_probe(found, &format!("{path}.healthcheck"), probe);
    }
    for (field, probe) in
        [("readinessProbe", &container.readiness_probe), ("livenessProbe", &container.liveness_probe)]
    {
        probe.iter().for_each(|probe| check_probe(found, &format!("{path}.{field}"), probe));
    }
}

fn check_probe(found: &mut Violations, path: &str, probe: &Probe) {
    check_probe_action(found, path, &probe.check);
    check_duration(found, &format!("{path}.interval"), probe.interval, PROBE_INTERVAL_MIN, HOUR);
    let longer = probe.timeout > probe.interval;
    found.check(
        !longer,
        format!("{path}.timeout"),
        format!(
            "{} must not be longer than the interval ({})",
            humantime::format_duration(probe.timeout),
            humantime::format_duration(probe.interval)
        ),
    );
    if !longer {
        check_duration(found, &format!("{path}.timeout"), probe.timeout, PROBE_TIMEOUT_MIN, HOUR);
    }
    found.check(
        (1..=FAILURES_MAX).contains(&probe.failure_threshold),
        format!("{path}.failureThreshold"),
        format!("{} is out of range: use 1 to {FAILURES_MAX}", probe.failure_threshold),
    );
    check_duration(found, &format!("{path}.startPeriod"), probe.start_period, Duration::ZERO, 24 * HOUR);
}

fn check_probe_action(found: &mut Violations, path: &str, check: &ProbeCheck) {
    let mut check_port = |kind: &str, port: u16| {
        found.check(port > 0, format!("{path}.{kind}.port"), "must be between 1 and 65535")
    };
    match check {
        ProbeCheck::Http { port, path: asked, scheme: _, headers } => {
            check_port("http", *port);
            check_headers(found, &format!("{path}.http.headers"), headers);
            let fine = asked.starts_with('/') && asked.len() <= TEXT_MAX;
            found.check(
                fine && asked.bytes().all(|byte| byte.is_ascii_graphic() && byte != b'#'),
                format!("{path}.http.path"),
                format!("invalid path {asked:?}: must start with / and contain no spaces, such as /healthz"),
            );
        }
        ProbeCheck::Tcp { port } => check_port("tcp", *port),
        ProbeCheck::Exec { command } => {
            let named = command.first().is_some_and(|program| !program.is_empty());
            found.check(named, format!("{path}.exec.command"), "must not be empty");
            let fine = command.iter().all(|word| !word.contains('\0'));
            found.check(fine, format!("{path}.exec.command"), "contains a NUL byte");
        }
        ProbeCheck::Grpc { port, service } => {
            check_port("grpc", *port);
            let fine = service.len() <= TEXT_MAX && service.bytes().all(|byte| byte.is_ascii_graphic());
            found.check(
                fine,
                format!("{path}.grpc.service"),
                format!("invalid gRPC service name {service:?}"),
            );
        }
    }
}

/// Validates HTTP headers: names must be tokens, and values must have no control characters (RFC 9110, 5.1
/// and 5.5).
fn check_headers(found: &mut Violations, path: &str, headers: &BTreeMap<String, String>) {
    found.check(headers.len() <= HEADERS_MAX, path, format!("has more than {HEADERS_MAX} headers"));
    for (name, value) in headers {
        let is_token =
            name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"!#$%&'*+-.^_`|~".contains(&byte));
        found.check(
            is_token && (1..=TEXT_MAX).contains(&name.len()),
            path,
            format!("invalid header name {name:?}"),
        );
        let is_text =
            value.len() <= TEXT_MAX && value.bytes().all(|byte| byte == b' ' || byte.is_ascii_graphic());
        found.check(
            is_text,
            path,
            format!("the value of {name:?} must be printable ASCII, at most {TEXT_MAX} bytes"),
        );
    }
}
