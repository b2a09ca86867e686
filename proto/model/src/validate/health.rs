//! Validates a container's probes and lifecycle hooks.

use std::collections::BTreeMap;
use std::time::Duration;

use humantime::format_duration;

use super::{DAY, HOUR, Violations};
use crate::health::{Health, Hook, Probe, ProbeCheck};
use crate::spec::Container;

/// More frequent probes would keep a node busy, and detect hardly anything sooner.
const PROBE_INTERVAL_MIN: Duration = Duration::from_millis(100);
/// With less, even a healthy container would fail by waiting for a CPU.
const PROBE_TIMEOUT_MIN: Duration = Duration::from_millis(10);
/// Far more than a health check needs.
const HEADERS_MAX: usize = 32;
/// Far above a useful threshold. A slow start has `startPeriod` instead.
const FAILURES_MAX: u32 = 100;
/// Maximum length of an HTTP path, a header name or value, or a gRPC service name, in bytes. Fits a
/// bearer token.
const TEXT_MAX: usize = 1024;

pub(super) fn check_health(found: &mut Violations<'_>, container: &Container) {
    if let Some(Health::Probe(probe)) = &container.healthcheck {
        check_probe(&mut found.within("healthcheck"), probe);
    }
    if let Some(probe) = &container.readiness_probe {
        check_probe(&mut found.within("readinessProbe"), probe);
    }
    if let Some(probe) = &container.liveness_probe {
        check_probe(&mut found.within("livenessProbe"), probe);
    }

    let hooks = &container.lifecycle;
    for (field, hook) in
        [("lifecycle.postStart", &hooks.post_start), ("lifecycle.preStop", &hooks.pre_stop)]
    {
        let found = &mut found.within(field);
        match hook {
            Some(Hook::Action(action)) => check_probe_action(found, action),
            Some(Hook::Sleep(duration)) => {
                found.check_duration("sleep", *duration, Duration::ZERO..=HOUR)
            }
            None => {}
        }
    }
}

fn check_probe(found: &mut Violations<'_>, probe: &Probe) {
    check_probe_action(found, &probe.check);
    found.check_duration("interval", probe.interval, PROBE_INTERVAL_MIN..=HOUR);
    if probe.timeout > probe.interval {
        let [timeout, interval] = [probe.timeout, probe.interval].map(format_duration);
        found
            .add("timeout", format!("{timeout} must not be longer than the interval ({interval})"));
    } else {
        found.check_duration("timeout", probe.timeout, PROBE_TIMEOUT_MIN..=HOUR);
    }

    found.check_range("failureThreshold", probe.failure_threshold, 1..=FAILURES_MAX);
    found.check_duration("startPeriod", probe.start_period, Duration::ZERO..=DAY);
}

fn check_probe_action(found: &mut Violations<'_>, check: &ProbeCheck) {
    match check {
        ProbeCheck::Http { port, path, scheme: _, headers } => {
            check_port(found, "http.port", *port);
            check_headers(found, "http.headers", headers);

            let is_path = path.starts_with('/') && is_word(path) && !path.contains('#');
            let problem = format_args!(
                "invalid path {path:?}: must start with / and contain no spaces, such as /healthz"
            );
            found.check(is_path, "http.path", problem);
        }
        ProbeCheck::Tcp { port } => check_port(found, "tcp.port", *port),
        ProbeCheck::Exec { command } => check_command(found, "exec.command", command),
        ProbeCheck::Grpc { port, service } => {
            check_port(found, "grpc.port", *port);

            let problem = format_args!("invalid gRPC service name {service:?}");
            found.check(is_word(service), "grpc.service", problem);
        }
    }
}

fn check_port(found: &mut Violations<'_>, field: &str, port: u16) {
    found.check(port > 0, field, "must be between 1 and 65535");
}

fn check_command(found: &mut Violations<'_>, field: &str, command: &[String]) {
    match command.first().map(String::as_str) {
        None | Some("") => found.add(field, "must not be empty"),
        Some("CMD" | "CMD-SHELL") => found.add(
            field,
            "must start with the program: remove CMD, or use [sh, -c, '...'] instead of CMD-SHELL",
        ),
        Some(program) if program.contains(' ') && !program.contains('/') => found.add(
            field,
            format!(
                "{program:?} is not a program: write one item per argument, or use [sh, -c, '...']"
            ),
        ),
        Some(_) => {}
    }

    found.check(command.iter().all(|arg| !arg.contains('\0')), field, "contains a NUL byte");
}

fn is_word(text: &str) -> bool {
    text.len() <= TEXT_MAX && text.bytes().all(|byte| byte.is_ascii_graphic())
}

/// Validates HTTP headers: names must be tokens, and values must have no control characters (RFC
/// 9110, 5.1 and 5.5).
fn check_headers(found: &mut Violations<'_>, field: &str, headers: &BTreeMap<String, String>) {
    found.check(
        headers.len() <= HEADERS_MAX,
        field,
        format_args!("has more than {HEADERS_MAX} headers"),
    );

    let is_token_byte =
        |byte: u8| byte.is_ascii_alphanumeric() || b"!#$%&'*+-.^_`|~".contains(&byte);
    let is_text_byte = |byte: u8| byte == b' ' || byte.is_ascii_graphic();
    for (name, value) in headers {
        let is_token = (1..=TEXT_MAX).contains(&name.len()) && name.bytes().all(is_token_byte);
        found.check(is_token, field, format_args!("invalid header name {name:?}"));
        let problem =
            format_args!("the value of {name:?} must be printable ASCII, at most {TEXT_MAX} bytes");
        found.check(value.len() <= TEXT_MAX && value.bytes().all(is_text_byte), field, problem);
    }
}
