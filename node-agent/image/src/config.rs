//! A container image's runtime configuration: entrypoint, environment, user and other container defaults.

use std::collections::{BTreeMap, BTreeSet};

use oci_spec::image::{Config, ConfigBuilder, ImageConfiguration};

use crate::healthcheck::Healthcheck;

/// Maximum number of exposed ports kept from a container image's config, since a single range entry can
/// expand to 65,535 ports.
const EXPOSED_PORTS_MAX: usize = 1024;

/// The execution defaults of a container image. An empty field means that the image doesn't set it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ImageConfig {
    /// The executable and its fixed arguments.
    pub entrypoint: Vec<String>,
    /// Arguments after the entrypoint, or the whole command where there is no entrypoint.
    pub command: Vec<String>,
    /// Environment variables, in the order of the container image's config.
    pub env: Vec<(String, String)>,
    /// The user to run as: `user`, `uid`, `user:group` or `uid:gid`. Names are resolved in the container
    /// image's `/etc/passwd` and `/etc/group`.
    pub user: String,
    /// Working directory, as an absolute path inside the container.
    pub working_dir: String,
    /// Stop signal as a name (`SIGTERM`, `SIGRTMIN+3`) or a number.
    pub stop_signal: Option<String>,
    /// Ports that the application listens on (`EXPOSE` in a Dockerfile).
    pub exposed_ports: Vec<ExposedPort>,
    /// Directories in which the application stores data (`VOLUME` in a Dockerfile).
    pub volumes: Vec<String>,
    /// The container image's labels (`LABEL` in a Dockerfile).
    pub labels: BTreeMap<String, String>,
    /// The image's health check (`HEALTHCHECK` in a Dockerfile).
    pub healthcheck: Option<Healthcheck>,
}

/// A port that a container image exposes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ExposedPort {
    pub port: u16,
    pub protocol: PortProtocol,
}

/// The transport protocol of an exposed port.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum PortProtocol {
    /// The default if the container image specifies no protocol for a port.
    Tcp,
    Udp,
    Sctp,
}

/// An invalid value in a container image's config.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum ConfigError {
    /// An environment variable in the container image's `Env` has no name.
    #[error("environment entry `{entry}` has no name")]
    Env { entry: String },
}

impl ImageConfig {
    pub(crate) fn from_oci(configuration: &ImageConfiguration) -> Result<Self, ConfigError> {
        let Some(config) = configuration.config() else { return Ok(Self::default()) };
        let exposed_ports: BTreeSet<_> = list(config.exposed_ports())
            .iter()
            .filter_map(|entry| parse_ports(entry))
            .flatten()
            .take(EXPOSED_PORTS_MAX)
            .collect();
        Ok(Self {
            // `ENTRYPOINT [""]` removes the entry point of the base image.
            entrypoint: config.entrypoint().clone().filter(|words| *words != [""]).unwrap_or_default(),
            volumes: list(config.volumes()),
            command: list(config.cmd()),
            env: list(config.env()).iter().map(|entry| parse_env(entry)).collect::<Result<_, _>>()?,
            user: config.user().clone().unwrap_or_default(),
            working_dir: parse_working_dir(config),
            stop_signal: config.stop_signal().clone().filter(|signal| !signal.is_empty()),
            exposed_ports: exposed_ports.into_iter().collect(),
            labels: config.labels().iter().flatten().map(|(k, v)| (k.clone(), v.clone())).collect(),
            // Health checks are a Docker extension that the OCI config type lacks.
            healthcheck: None,
        })
    }

    /// Converts to the OCI image specification's config type.
    pub(crate) fn to_oci(&self) -> Config {
        let ports = self
            .exposed_ports
            .iter()
            .map(|p| format!("{}/{}", p.port, p.protocol.name()))
            .collect::<Vec<_>>();
        let env = self.env.iter().map(|(name, value)| format!("{name}={value}")).collect::<Vec<_>>();
        let mut config = ConfigBuilder::default()
            .entrypoint(self.entrypoint.clone())
            .cmd(self.command.clone())
            .env(env)
            .user(self.user.clone())
            .working_dir(self.working_dir.clone())
            .exposed_ports(ports)
            .build()
            .unwrap_or_default();
        config.set_stop_signal(self.stop_signal.clone());
        if !self.labels.is_empty() {
            config.set_labels(Some(self.labels.clone().into_iter().collect()));
        }
        config
    }
}

impl PortProtocol {
    /// The protocol's name in the OCI image specification.
    pub fn name(self) -> &'static str {
        match self {
            Self::Tcp => "tcp",
            Self::Udp => "udp",
            Self::Sctp => "sctp",
        }
    }
}

fn list(values: &Option<Vec<String>>) -> Vec<String> {
    values.clone().unwrap_or_default()
}

/// Parses `NAME=value`. An entry without `=` has an empty value.
fn parse_env(entry: &str) -> Result<(String, String), ConfigError> {
    let (name, value) = entry.split_once('=').unwrap_or((entry, ""));
    if name.is_empty() {
        return Err(ConfigError::Env { entry: entry.to_owned() });
    }
    Ok((name.to_owned(), value.to_owned()))
}

/// Parses a port or port range. Returns `None` for an invalid entry, which is skipped because exposed ports
/// are only a hint.
fn parse_ports(entry: &str) -> Option<impl Iterator<Item = ExposedPort>> {
    let (ports, protocol) = entry.split_once('/').unwrap_or((entry, "tcp"));
    let protocols = [PortProtocol::Tcp, PortProtocol::Udp, PortProtocol::Sctp];
    let protocol = protocols.into_iter().find(|known| known.name().eq_ignore_ascii_case(protocol))?;
    let (first, last) = ports.split_once('-').unwrap_or((ports, ports));
    let number = |text: &str| text.trim_matches([' ', ',']).parse::<u16>().ok();
    Some((number(first)?.max(1)..=number(last)?).map(move |port| ExposedPort { port, protocol }))
}

/// Returns the working directory, resolving a relative path against `/`.
fn parse_working_dir(config: &Config) -> String {
    let path = config.working_dir().clone().unwrap_or_default();
    if path.is_empty() || path.starts_with('/') { path } else { format!("/{path}") }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(config: &str) -> Result<ImageConfig, ConfigError> {
        let text = format!(
            r#"{{"architecture":"amd64","os":"linux","rootfs":{{"type":"layers","diff_ids":[]}},"config":{config}}}"#
        );
        ImageConfig::from_oci(&serde_json::from_str(&text).expect("document"))
    }

    #[test]
    fn parses_all_fields() {
        let config = parse(
            r#"{"Entrypoint":["/e"],"Cmd":["a"],"Env":["A=b=c","EMPTY="],"User":"999:999","WorkingDir":"/data",
                "StopSignal":"SIGINT","ExposedPorts":{"80":{},"53/udp":{}},"Labels":{"k":"v"}}"#,
        );
        let expected = ImageConfig {
            volumes: Vec::new(),
            entrypoint: vec!["/e".into()],
            command: vec!["a".into()],
            env: vec![("A".into(), "b=c".into()), ("EMPTY".into(), String::new())],
            user: "999:999".into(),
            working_dir: "/data".into(),
            stop_signal: Some("SIGINT".into()),
            exposed_ports: vec![
                ExposedPort { port: 53, protocol: PortProtocol::Udp },
                ExposedPort { port: 80, protocol: PortProtocol::Tcp },
            ],
            labels: BTreeMap::from([("k".into(), "v".into())]),
            healthcheck: None,
        };
        assert_eq!(config, Ok(expected));
    }

    #[test]
    fn null_fields_are_unset() {
        let nulls = parse(r#"{"Entrypoint":null,"Cmd":null,"Env":null,"ExposedPorts":null,"Labels":null}"#);
        assert_eq!(nulls, Ok(ImageConfig::default()));
        assert_eq!(parse("null"), Ok(ImageConfig::default()));
    }

    #[test]
    fn rejects_env_without_name() {
        assert!(parse(r#"{"Env":["=x"]}"#).is_err());
    }

    #[test]
    fn tolerates_what_other_engines_accept() {
        let config = parse(
            r#"{"ExposedPorts":{"33060-33061/tcp":{},"8080,/tcp":{},"0/tcp":{},"70000":{},"80/icmp":{},"$PORT":{}},
                "WorkingDir":"app","Entrypoint":[""]}"#,
        ).expect("a configuration");
        let ports: Vec<_> = config.exposed_ports.iter().map(|exposed| exposed.port).collect();
        assert_eq!(ports, [8080, 33060, 33061]);
        assert_eq!((config.working_dir.as_str(), config.entrypoint.len()), ("/app", 0));
    }
}
