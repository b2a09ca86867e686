//! A container image's runtime configuration: entrypoint, environment, user and other container
//! defaults.

use oci_spec::image::{Config, ConfigBuilder, ImageConfiguration};

use crate::healthcheck::Healthcheck;

/// The execution defaults of a container image. An empty field means that the image doesn't set it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ImageConfig {
    /// The executable and its fixed arguments.
    pub entrypoint: Vec<String>,
    /// Arguments after the entrypoint, or the whole command where there is no entrypoint.
    pub command: Vec<String>,
    /// Environment variables, in the order of the container image's config.
    pub env: Vec<(String, String)>,
    /// The user to run as: `user`, `uid`, `user:group` or `uid:gid`. Names are resolved in the
    /// container image's `/etc/passwd` and `/etc/group`.
    pub user: String,
    /// Working directory, as an absolute path inside the container.
    pub working_dir: String,
    /// Stop signal as a name (`SIGTERM`, `SIGRTMIN+3`) or a number.
    pub stop_signal: Option<String>,
    /// Directories in which the application stores data (`VOLUME` in a Dockerfile).
    pub volumes: Vec<String>,
    /// The image's health check (`HEALTHCHECK` in a Dockerfile).
    pub healthcheck: Option<Healthcheck>,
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

        let mut entrypoint = list(config.entrypoint());
        // `ENTRYPOINT [""]` removes the entry point of the base image.
        if entrypoint == [""] {
            entrypoint.clear();
        }
        let env =
            list(config.env()).iter().map(|entry| parse_env(entry)).collect::<Result<_, _>>()?;

        Ok(Self {
            entrypoint,
            volumes: list(config.volumes()),
            command: list(config.cmd()),
            env,
            user: config.user().clone().unwrap_or_default(),
            working_dir: parse_working_dir(config),
            stop_signal: config.stop_signal().clone().filter(|signal| !signal.is_empty()),

            // Health checks are a Docker extension that the OCI config type lacks.
            healthcheck: None,
        })
    }

    /// Converts to the OCI image specification's config type.
    pub(crate) fn to_oci(&self) -> Config {
        let env =
            self.env.iter().map(|(name, value)| format!("{name}={value}")).collect::<Vec<_>>();
        let mut config = ConfigBuilder::default()
            .entrypoint(self.entrypoint.clone())
            .cmd(self.command.clone())
            .env(env)
            .user(self.user.clone())
            .working_dir(self.working_dir.clone())
            .build()
            .unwrap_or_default();
        config.set_stop_signal(self.stop_signal.clone());

        config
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
            r#"{{"architecture":"amd64","os":"linux","rootfs":{{"type":"layers","diff_ids":[]}},
                "config":{config}}}"#
        );
        ImageConfig::from_oci(&serde_json::from_str(&text).expect("document"))
    }

    #[test]
    fn parses_all_fields() {
        let config = parse(
            r#"{"Entrypoint":["/e"],"Cmd":["a"],"Env":["A=b=c","EMPTY="],
                "User":"999:999","WorkingDir":"/data",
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

            healthcheck: None,
        };

        assert_eq!(config, Ok(expected));
    }

    #[test]
    fn null_fields_are_unset() {
        let nulls =
            parse(r#"{"Entrypoint":null,"Cmd":null,"Env":null,"ExposedPorts":null,"Labels":null}"#);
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
            r#"{"ExposedPorts":{"33060-33061/tcp":{},"8080,/tcp":{},"0/tcp":{},
                "70000":{},"80/icmp":{},"$PORT":{}},
                "WorkingDir":"app","Entrypoint":[""]}"#,
        )
        .expect("a configuration");

        assert_eq!((config.working_dir.as_str(), config.entrypoint.len()), ("/app", 0));
    }
}
