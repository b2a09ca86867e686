//! Parses a container image's `HEALTHCHECK`, a Docker extension to the OCI image config.

use std::time::Duration;

use serde::Deserialize;

/// A container image's health check command and timing. `None` means that the image doesn't set the
/// value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Healthcheck {
    /// The executable and its arguments.
    pub command: Vec<String>,
    /// Time between health checks.
    pub interval: Option<Duration>,
    /// Timeout of a single health check.
    pub timeout: Option<Duration>,
    /// Time after container startup during which failed health checks don't count.
    pub start_period: Option<Duration>,
    /// Number of consecutive failures that make the container unhealthy.
    pub retries: Option<u32>,
}

#[derive(Deserialize)]
struct Configuration {
    config: Option<Config>,
}

#[derive(Deserialize)]
struct Config {
    #[serde(rename = "Healthcheck")]
    healthcheck: Option<RawHealthcheck>,
}

/// The health check as Docker serializes it. Durations are in nanoseconds, and zero means unset.
#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct RawHealthcheck {
    test: Vec<String>,
    interval: u64,
    timeout: u64,
    start_period: u64,
    retries: u32,
}

impl Healthcheck {
    /// Parses the health check from an image's config. Returns `None` if it is absent, disabled
    /// (`NONE`) or malformed; a malformed health check doesn't invalidate the image.
    pub(crate) fn read(configuration: &[u8]) -> Option<Healthcheck> {
        let raw =
            serde_json::from_slice::<Configuration>(configuration).ok()?.config?.healthcheck?;
        let time = |nanos: u64| Some(Duration::from_nanos(nanos)).filter(|time| !time.is_zero());
        Some(Healthcheck {
            command: command(&raw.test)?,
            interval: time(raw.interval),
            timeout: time(raw.timeout),
            start_period: time(raw.start_period),
            retries: Some(raw.retries).filter(|retries| *retries > 0),
        })
    }
}

fn command(test: &[String]) -> Option<Vec<String>> {
    let (kind, args) = test.split_first()?;
    match (kind.as_str(), args) {
        ("CMD", [_, ..]) => Some(args.to_vec()),
        ("CMD-SHELL", [script]) => Some(vec!["/bin/sh".into(), "-c".into(), script.clone()]),
        _none => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_docker_healthchecks() {
        let read = |check: &str| {
            Healthcheck::read(
                format!(r#"{{"config":{{"Cmd":["x"],"Healthcheck":{check}}}}}"#).as_bytes(),
            )
        };

        let plain = |command: &[&str]| Healthcheck {
            command: command.iter().map(|word| (*word).to_owned()).collect(),
            interval: None,
            timeout: None,
            start_period: None,
            retries: None,
        };

        assert_eq!(
            read(r#"{"Test":["CMD","redis-cli","ping"]}"#),
            Some(plain(&["redis-cli", "ping"]))
        );

        let full = Healthcheck {
            interval: Some(Duration::from_secs(5)),
            retries: Some(10),
            start_period: Some(Duration::from_secs(2)),
            ..plain(&["/bin/sh", "-c", "curl -f x || exit 1"])
        };

        let text = r#"{"Test":["CMD-SHELL","curl -f x || exit 1"],"Interval":5000000000,
            "StartPeriod":2000000000,
            "StartInterval":1,"Timeout":0,"Retries":10}"#;
        assert_eq!(read(text), Some(full));

        for none in [
            r#"{"Test":["NONE"]}"#,
            r#"{"Test":[]}"#,
            "null",
            "{}",
            r#"{"Test":"ping"}"#,
            r#"{"Retries":-1}"#,
        ] {
            assert_eq!(read(none), None, "{none}");
        }

        assert_eq!(Healthcheck::read(b"{}"), None);
    }
}
