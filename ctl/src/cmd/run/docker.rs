//! Parsers for the `run` flags that accept `docker run` syntax.

use std::path::PathBuf;

use anyhow::Context;
use dray_compose::short_syntax::{self, ShortMount, ShortPort, VOLUME_RESERVE};
use dray_model::resources::{MemoryBytes, QuantityError};
use dray_proto::v1::{EnvVar, HostPath, Port, Protocol, RestartMode, RestartPolicy, VolumeMount};

use crate::env_var::parse_env_var;

/// A value of `--volume`.
#[derive(Debug, Clone, PartialEq)]
pub(super) enum Mount {
    Volume(VolumeMount),
    HostPath(HostPath),
}

/// Parses `NAME:PATH` or `/DIR:PATH`, each with optional options such as `:ro`.
pub(super) fn parse_mount(text: &str) -> Result<Mount, String> {
    let mount = ShortMount::parse(text)?;
    let ShortMount { source, target, read_only, no_copy, propagation } = mount;
    if source.is_empty() {
        return Err("must be NAME:PATH or /DIR:PATH, optionally with :ro".into());
    }
    if propagation.is_some() {
        return Err("mount propagation is not supported".into());
    }

    let mount_path = target.to_owned();
    if source.starts_with('/') {
        return Ok(Mount::HostPath(HostPath { path: source.into(), mount_path, read_only }));
    }
    // Absolute paths have returned above, so this is a relative one.
    if mount.is_bind() || source.contains('/') {
        return Err(
            "a directory is on the node, and needs an absolute path; to copy local files, \
                    use `clusterctl cp`"
                .into(),
        );
    }

    Ok(Mount::Volume(VolumeMount {
        name: source.into(),
        mount_path,
        read_only,
        from_image: !no_copy,
        reserve: VOLUME_RESERVE.into(),
        ..Default::default()
    }))
}

/// Parses `[NODE_PORT:]PORT[/tcp|/udp]`. A single port is published under its own number.
pub(super) fn parse_port(text: &str) -> Result<Port, &'static str> {
    let ShortPort { host_ip, published, target, protocol } = ShortPort::split(text);
    let protocol = match protocol {
        "tcp" => Protocol::Tcp,
        "udp" => Protocol::Udp,
        _ => return Err("the protocol must be tcp or udp"),
    };

    let published = if published.is_empty() { target } else { published };
    let parts = (host_ip, published.parse::<u16>(), target.parse::<u16>());

    // The host IP must be empty, and neither port may be 0.
    let ("", Ok(publish @ 1..), Ok(port @ 1..)) = parts else {
        return Err(
            "must be PORT or NODE_PORT:PORT, each from 1 to 65535; a port is published on \
                    all addresses, so for this machine only, use `clusterctl port-forward`",
        );
    };

    Ok(Port {
        port: port.into(),
        publish: Some(publish.into()),
        protocol: protocol.into(),
        ..Default::default()
    })
}

/// Parses a restart policy of Docker or of kubectl.
pub(super) fn parse_restart(text: &str) -> Result<RestartPolicy, String> {
    let lower = text.to_ascii_lowercase();
    let as_in_docker = match lower.as_str() {
        "never" => "no",
        "onfailure" => "on-failure",
        other => other,
    };

    let (mode, retries) = short_syntax::parse_restart(as_in_docker)?;
    let mode = match mode {
        short_syntax::RestartMode::Never => RestartMode::Never,
        short_syntax::RestartMode::Always => RestartMode::Always,
        short_syntax::RestartMode::OnFailure => RestartMode::OnFailure,
    };

    Ok(RestartPolicy { mode: mode.into(), retries, ..Default::default() })
}

/// Parses a memory size in manifest units (`64Mi`, `64M`) or Docker's binary units (`64m`, `2g`,
/// `512mb`).
pub(super) fn parse_memory(text: &str) -> Result<MemoryBytes, QuantityError> {
    text.parse().or_else(|error| short_syntax::parse_size(text).map(MemoryBytes).ok_or(error))
}

/// Merges the variables from `--env-file` and then `--env`. The last definition of a name wins.
pub(super) fn environment(files: &[PathBuf], flags: &[String]) -> anyhow::Result<Vec<EnvVar>> {
    let mut all = Vec::new();
    for file in files {
        let text = dray_host::text::read(file)
            .with_context(|| format!("failed to read {}", file.display()))?;
        let lines = text
            .lines()
            .map(str::trim_start)
            .filter(|line| !line.is_empty() && !line.starts_with('#'));

        // As in Docker, quotes are part of the value, and a bare name that isn't set locally is
        // skipped.
        all.extend(lines.filter_map(|line| parse_env_var(line).ok()));
    }

    for flag in flags {
        all.push(parse_env_var(flag)?);
    }

    let mut unique: Vec<EnvVar> = Vec::new();
    for variable in all {
        unique.retain(|earlier| earlier.name != variable.name);
        unique.push(variable);
    }

    Ok(unique)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_docker_size_units() {
        for (text, bytes) in [
            ("64m", 64 << 20),
            ("1.5g", 3 << 29),
            ("512MB", 512 << 20),
            ("64Mi", 64 << 20),
            ("9b", 9),
        ] {
            assert_eq!(parse_memory(text).unwrap(), MemoryBytes(bytes), "{text}");
        }
        assert!(parse_memory("64x").is_err());
    }

    #[test]
    fn source_of_a_mount_is_a_directory_if_it_is_absolute() {
        let path = |read_only| HostPath { path: "/a".into(), mount_path: "/b".into(), read_only };
        assert_eq!(parse_mount("/a:/b"), Ok(Mount::HostPath(path(false))));
        assert_eq!(parse_mount("/a:/b:ro"), Ok(Mount::HostPath(path(true))));

        let Ok(Mount::Volume(volume)) = parse_mount("data:/b:ro") else { panic!("no volume") };
        assert!(volume.name == "data" && volume.mount_path == "/b" && volume.read_only);

        for wrong in ["/a", "./a:/b", "a/b:/c", "a:/b:x", "/a:/b:rshared"] {
            assert!(parse_mount(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn parses_published_ports() {
        let parse = |text| parse_port(text).map(|one| (one.publish, one.port, one.protocol()));
        assert_eq!(parse("8080:80"), Ok((Some(8080), 80, Protocol::Tcp)));
        assert_eq!(parse("53/udp"), Ok((Some(53), 53, Protocol::Udp)));

        for wrong in ["0", "127.0.0.1:80:80", "80/sctp", "70000:80"] {
            assert!(parse(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn parses_restart_policies_of_docker_and_kubectl() {
        let parse = |text| parse_restart(text).map(|policy| (policy.mode(), policy.retries));
        assert_eq!(parse("unless-stopped"), Ok((RestartMode::Always, None)));
        assert_eq!(parse("on-failure:2"), Ok((RestartMode::OnFailure, Some(2))));
        assert_eq!(parse("OnFailure"), Ok((RestartMode::OnFailure, None)));
        assert_eq!(parse("Never"), Ok((RestartMode::Never, None)));

        for wrong in ["sometimes", "on-failure:x"] {
            assert!(parse(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn flags_override_the_file() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, "# comment\n\nA=1\n  B=\"two\" #2\nNO_SUCH_VARIABLE\n").unwrap();
        let all = environment(&[file.path().to_owned()], &["A=3".into()]).unwrap();
        let all: Vec<_> = all.iter().map(|one| format!("{}={}", one.name, one.value)).collect();
        assert_eq!(all, ["B=\"two\" #2", "A=3"]);
    }
}
