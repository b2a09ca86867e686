//! Finds the schedulers to connect to, and the certificates to use. `context::resolve` has already
//! filled in the flags from the environment and the current context.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context as _;
use clap::Args;
use dray_client::Client;
use dray_model::ids::is_label;
use dray_model::installed::{LOCAL_CLUSTER_DIR, SCHEDULER_SOCKET};
use dray_model::namespace;
use dray_pki::tls::{self, Credentials};
use serde::{Deserialize, Serialize};

use crate::error::{UsageError, bail_usage};
use crate::local_cluster::sockets;

/// Global flags that select the cluster and the client certificate.
#[derive(Debug, Clone, Default, Args)]
#[command(next_help_heading = "Global options")]
pub(crate) struct Connection {
    /// Name of the context to use, instead of the current one (see `clusterctl context`) [env:
    /// DRAY_CONTEXT]
    #[arg(long, global = true, value_name = "CONTEXT", hide_short_help = true)]
    pub(crate) context: Option<String>,
    /// Namespace (default: the context's) [env: DRAY_NAMESPACE]
    #[arg(short, long, global = true, value_name = "NAMESPACE", value_parser = parse_namespace)]
    pub(crate) namespace: Option<String>,
    /// The namespace of the environment or the context. Unlike `--namespace`, a manifest may
    /// override it.
    #[arg(skip)]
    pub(crate) default_namespace: Option<String>,
    /// Scheduler address; can be repeated [env: DRAY_SERVER, comma-separated]
    #[arg(long, global = true, value_name = "HOST:PORT", value_delimiter = ',')]
    #[arg(hide_short_help = true)]
    pub(crate) server: Vec<String>,
    /// Path to the Unix socket of a local scheduler [env: DRAY_SOCKET]
    #[arg(long, global = true, value_name = "PATH", hide_short_help = true)]
    pub(crate) socket: Option<PathBuf>,
    /// Directory containing ca.pem, cert.pem and key.pem [env: DRAY_CERT_DIR]
    #[arg(long, global = true, value_name = "DIR", hide_short_help = true)]
    pub(crate) cert_dir: Option<PathBuf>,
    /// Path to the cluster's CA certificate (overrides ca.pem)
    #[arg(long, global = true, value_name = "FILE", hide_short_help = true)]
    pub(crate) ca: Option<PathBuf>,
    /// Path to the client certificate (overrides cert.pem)
    #[arg(long, global = true, value_name = "FILE", hide_short_help = true)]
    pub(crate) cert: Option<PathBuf>,
    /// Path to the client key (overrides key.pem)
    #[arg(long, global = true, value_name = "FILE", hide_short_help = true)]
    pub(crate) key: Option<PathBuf>,
    /// The token of the context or of `DRAY_TOKEN`. It has no flag, because `ps` would show that.
    #[arg(skip)]
    pub(crate) token: Option<Token>,
    /// The CA certificate that the context contains, as PEM.
    #[arg(skip)]
    pub(crate) saved_ca: Option<String>,
    /// Time limit, e.g. 2m (default: 30s per request, none for waits)
    #[arg(long, global = true, value_name = "DURATION", value_parser = humantime::parse_duration)]
    pub(crate) timeout: Option<Duration>,
}

/// The text of a bearer token.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub(crate) struct Token(pub(crate) String);

impl std::fmt::Debug for Token {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Token(..)")
    }
}

/// Lets one attempt of a call take as long as it needs, apart from `--timeout`. For
/// [`Client::call_with`].
pub(crate) const NO_ATTEMPT_TIMEOUT: Option<Duration> = None;

/// The schedulers to connect to, in the order in which they are tried.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Endpoints {
    /// Unix sockets of schedulers on this machine.
    Sockets(Vec<PathBuf>),
    /// The address of each scheduler as `HOST:PORT`, and the TLS certificates to connect with.
    Servers { servers: Vec<String>, certificates: Certificates },
}

/// Where a client's TLS certificates are. With a token, it needs only the CA's.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Certificates {
    Files(tls::CertificateFiles),
    CaFile(PathBuf),
    CaText(String),
}

impl Certificates {
    fn load(self) -> anyhow::Result<Credentials> {
        Ok(match self {
            Certificates::Files(files) => Credentials::load(&files)?,
            Certificates::CaText(text) => Credentials::anonymous(&text)?,
            Certificates::CaFile(path) => Credentials::anonymous(
                &std::fs::read_to_string(&path)
                    .with_context(|| format!("failed to read {}", path.display()))?,
            )?,
        })
    }
}

/// An error in resolving which schedulers to connect to.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum EndpointsError {
    /// `--server` was given without certificates.
    #[error(
        "--server requires certificates: add --cert-dir DIR (with ca.pem, cert.pem and key.pem), \
         or --ca, --cert and --key\n\
        with a token in DRAY_TOKEN, --ca is enough"
    )]
    NoCertificates,
    /// Certificates were given, but the connection would use a Unix socket, which ignores them.
    #[error(
        "--cert-dir, --ca, --cert and --key require --server HOST:PORT: Unix sockets do not use \
         certificates"
    )]
    UnusedCertificates,
    /// No scheduler was specified, and none was found on this machine.
    #[error(
        "no cluster found: no local cluster in {local} and no scheduler at {SCHEDULER_SOCKET}\n\
        start a local cluster with `clusterctl local up`, or specify a scheduler with --server \
        HOST:PORT or --socket PATH\n\
        for a cluster of machines, see `clusterctl cluster init` and `clusterctl context import`"
    )]
    NoCluster {
        /// The directory that was searched for a local cluster.
        local: String,
    },
    /// No scheduler was specified, and this user can't look for one on this machine.
    #[error(
        "permission denied: cannot look for a cluster in {dir}\n\
        only root can use the sockets of a cluster on this machine: use sudo, or specify a \
        scheduler with --server HOST:PORT"
    )]
    PermissionDenied {
        /// The directory that can't be read.
        dir: String,
    },
}

/// Access to environment variables and the file system, injectable for tests.
pub(crate) struct HostEnv<'a> {
    /// Reads an environment variable.
    pub(crate) variable: &'a dyn Fn(&str) -> Option<String>,
    /// Lists the scheduler API sockets of the local (single-machine) cluster in the given
    /// directory, in scheduler order.
    pub(crate) sockets: &'a dyn Fn(&Path) -> Vec<PathBuf>,
    /// Whether a file exists.
    pub(crate) exists: &'a dyn Fn(&Path) -> bool,
    /// Whether this user lacks the permission to read a directory.
    pub(crate) is_denied: &'a dyn Fn(&Path) -> bool,
}

impl Connection {
    /// Returns the namespace that names on the command line are relative to.
    pub(crate) fn namespace(&self) -> &str {
        self.namespace
            .as_deref()
            .or(self.default_namespace.as_deref())
            .unwrap_or(namespace::DEFAULT)
    }

    pub(crate) fn has_address(&self) -> bool {
        self.socket.is_some() || !self.server.is_empty()
    }

    /// Creates a client. Connections are established lazily, by the first request.
    pub(crate) fn client(&self) -> anyhow::Result<Client> {
        let client = match self.endpoints()? {
            Endpoints::Sockets(paths) => Client::with_sockets(&paths)?,
            Endpoints::Servers { servers, certificates } => {
                Client::with_servers(&servers, &certificates.load()?)?
            }
        };

        let client = match &self.token {
            Some(Token(text)) => client.with_token(text)?,
            None => client,
        };
        Ok(client.with_timeout(self.timeout))
    }

    /// Returns the schedulers that the flags name, or else those on this machine.
    pub(crate) fn endpoints(&self) -> Result<Endpoints, EndpointsError> {
        self.endpoints_in(&HostEnv {
            variable: &variable,
            sockets: &sockets,
            exists: &|path| path.exists(),
            is_denied: &|dir| {
                dir.read_dir().is_err_and(|error| error.kind() == ErrorKind::PermissionDenied)
            },
        })
    }

    /// Returns the directory of the local (single-machine) cluster that the flags and environment
    /// select, whether or not it is running, or `None` if they select another cluster.
    pub(crate) fn local_dir(&self) -> Option<PathBuf> {
        self.local_dir_in(&variable)
    }

    fn local_dir_in(&self, variable: &dyn Fn(&str) -> Option<String>) -> Option<PathBuf> {
        let local = local_dir(variable);
        let meant = self
            .socket
            .as_ref()
            .map_or(self.server.is_empty(), |socket| socket.starts_with(&local));
        meant.then_some(local)
    }

    /// Returns the schedulers to connect to: `--socket`, else `--server`, else the sockets of the
    /// local cluster followed by that of this machine's scheduler service.
    fn endpoints_in(&self, host: &HostEnv<'_>) -> Result<Endpoints, EndpointsError> {
        let local = local_dir(host.variable);
        if self.socket.is_none() && !self.server.is_empty() {
            // The local cluster's admin certificates are the default, if they exist.
            let admin_dir = Some(local.join("admin")).filter(|dir| (host.exists)(dir));
            return self.servers(admin_dir);
        }

        let mut sockets = Vec::new();
        if let Some(socket) = &self.socket {
            sockets.push(socket.clone());
        } else {
            sockets.extend((host.sockets)(&local));
            if (host.exists)(Path::new(SCHEDULER_SOCKET)) {
                sockets.push(PathBuf::from(SCHEDULER_SOCKET));
            }
        }

        if sockets.is_empty() {
            return Err(why_no_sockets(&local, host));
        }
        if [&self.cert_dir, &self.ca, &self.cert, &self.key].into_iter().any(Option::is_some) {
            return Err(EndpointsError::UnusedCertificates);
        }

        Ok(Endpoints::Sockets(sockets))
    }

    /// Returns the `--server` addresses. Each certificate file comes from its flag, else from the
    /// certificate directory, else from the local cluster's `admin_dir`.
    fn servers(&self, admin_dir: Option<PathBuf>) -> Result<Endpoints, EndpointsError> {
        let dir = self.cert_dir.clone().or(admin_dir);
        let file = |flag: &Option<PathBuf>, name: &str| certificate_file(flag, &dir, name);

        let certificates = match (&self.token, &self.saved_ca) {
            (Some(_), Some(text)) if self.ca.is_none() && self.cert_dir.is_none() => {
                Certificates::CaText(text.clone())
            }
            (Some(_), _) => Certificates::CaFile(file(&self.ca, "ca.pem")?),
            (None, _) => Certificates::Files(tls::CertificateFiles {
                ca: file(&self.ca, "ca.pem")?,
                cert: file(&self.cert, "cert.pem")?,
                key: file(&self.key, "key.pem")?,
            }),
        };

        Ok(Endpoints::Servers { servers: self.server.clone(), certificates })
    }
}

/// A directory that this user can't read may well have a cluster.
fn why_no_sockets(local: &Path, host: &HostEnv<'_>) -> EndpointsError {
    let mut searched = [Some(local), Path::new(SCHEDULER_SOCKET).parent()].into_iter().flatten();
    match searched.find(|dir| (host.is_denied)(dir)) {
        Some(dir) => EndpointsError::PermissionDenied { dir: dir.display().to_string() },
        None => EndpointsError::NoCluster { local: local.display().to_string() },
    }
}

fn certificate_file(
    flag: &Option<PathBuf>,
    dir: &Option<PathBuf>,
    name: &str,
) -> Result<PathBuf, EndpointsError> {
    match (flag, dir) {
        (Some(path), _) => Ok(path.clone()),
        (None, Some(dir)) => Ok(dir.join(name)),
        (None, None) => Err(EndpointsError::NoCertificates),
    }
}

pub(crate) fn parse_namespace(text: &str) -> Result<String, UsageError> {
    if !is_label(text) {
        bail_usage!("invalid namespace {text:?}: must be 1 to 63 characters of a-z, 0-9 and '-'");
    }
    Ok(text.to_owned())
}

/// Reads an environment variable, treating an empty value as unset.
pub(crate) fn variable(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|value| !value.is_empty())
}

fn local_dir(variable: &dyn Fn(&str) -> Option<String>) -> PathBuf {
    variable("DRAY_LOCAL_DIR").unwrap_or_else(|| LOCAL_CLUSTER_DIR.into()).into()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn resolved(flags: &Connection, variable: &dyn Fn(&str) -> Option<String>) -> Connection {
        crate::context::resolve_with(flags.clone(), variable, || Ok(Default::default())).unwrap()
    }

    fn decide(flags: &Connection, variables: &[(&str, &str)], there: &[&str]) -> String {
        let around = HostEnv {
            variable: &|name| {
                variables.iter().find(|(n, _)| *n == name).map(|(_, v)| (*v).to_owned())
            },
            sockets: &|dir| {
                let sockets = (1..=2).map(|n| dir.join(format!("scheduler-{n}/api.sock")));
                sockets.filter(|path| there.contains(&path.to_str().unwrap())).collect()
            },
            exists: &|path| there.contains(&path.to_str().unwrap()),
            is_denied: &|dir| dir == Path::new("/denied"),
        };

        match resolved(flags, around.variable).endpoints_in(&around) {
            Ok(Endpoints::Sockets(paths)) => format!("{paths:?}"),
            Ok(Endpoints::Servers { servers, certificates: Certificates::Files(files) }) => {
                format!("{servers:?} {}", files.key.display())
            }
            Ok(Endpoints::Servers { servers, certificates }) => {
                format!("{servers:?} {certificates:?}")
            }
            Err(error) => error.to_string().lines().next().unwrap().into(),
        }
    }

    #[test]
    fn flags_override_environment_and_discovery() {
        let none = Connection::default();
        let socket = Connection { socket: Some("/s".into()), ..Default::default() };
        let server = Connection { server: vec!["a:1".into()], ..Default::default() };
        let context = Connection { cert_dir: Some("/c".into()), ..server.clone() };
        let key = Connection { key: Some("/k".into()), ..context.clone() };
        let local = ["/l/scheduler-2/api.sock", "/l/admin", SCHEDULER_SOCKET];
        let at = ("DRAY_LOCAL_DIR", "/l");

        let table = [
            (
                &none,
                vec![],
                vec![],
                "no cluster found: no local cluster in /var/lib/dray/local and no scheduler at \
                 /run/dray-scheduler/api.sock",
            ),
            (
                &none,
                vec![at],
                local.to_vec(),
                r#"["/l/scheduler-2/api.sock", "/run/dray-scheduler/api.sock"]"#,
            ),
            (&none, vec![("DRAY_SOCKET", "/e")], local.to_vec(), r#"["/e"]"#),
            (
                &none,
                vec![("DRAY_SERVER", "a:1, b:2"), ("DRAY_CERT_DIR", "/c")],
                vec![],
                r#"["a:1", "b:2"] /c/key.pem"#,
            ),
            (&socket, vec![("DRAY_SOCKET", "/e")], vec![], r#"["/s"]"#),
            (&server, vec![at], local.to_vec(), r#"["a:1"] /l/admin/key.pem"#),
            (
                &server,
                vec![("DRAY_SOCKET", "/e")],
                vec![],
                "--server requires certificates: add --cert-dir DIR (with ca.pem, cert.pem and \
                 key.pem), or --ca, --cert and --key",
            ),
            (&context, vec![("DRAY_CERT_DIR", "/x")], vec![], r#"["a:1"] /c/key.pem"#),
            (&key, vec![], vec![], r#"["a:1"] /k"#),
            (&context, vec![("DRAY_TOKEN", "t")], vec![], r#"["a:1"] CaFile("/c/ca.pem")"#),
        ];
        for (flags, variables, there, expected) in table {
            assert_eq!(decide(flags, &variables, &there), expected);
        }

        let default = Connection { context: Some("default".into()), ..Default::default() };
        assert!(
            decide(&default, &[("DRAY_SERVER", "prod:1"), at], &local).contains("/l/scheduler-2")
        );

        let only_context = Connection { server: Vec::new(), ..context };
        assert!(decide(&only_context, &[at], &local).contains("require --server"));
        assert_eq!(decide(&only_context, &[("DRAY_SERVER", "a:1")], &[]), r#"["a:1"] /c/key.pem"#);
    }

    #[test]
    fn unreadable_local_cluster_is_not_reported_as_missing() {
        let flags = Connection::default();
        let denied = [("DRAY_LOCAL_DIR", "/denied")];

        assert_eq!(
            decide(&flags, &denied, &[]),
            "permission denied: cannot look for a cluster in /denied"
        );
        assert!(decide(&flags, &denied, &[SCHEDULER_SOCKET]).contains(SCHEDULER_SOCKET));
    }

    #[test]
    fn defaults_to_local_cluster() {
        let named = |server: &[&str], socket: Option<&str>| Connection {
            server: server.iter().map(|server| (*server).to_owned()).collect(),
            socket: socket.map(PathBuf::from),
            ..Default::default()
        };

        for (flags, variables, local) in [
            (named(&[], None), &[][..], true),
            (named(&[], Some("/l/scheduler-1/api.sock")), &[("DRAY_SERVER", "a:1")], true),
            (named(&[], Some("/run/api.sock")), &[], false),
            (named(&["a:1"], None), &[("DRAY_SOCKET", "/l/scheduler-1/api.sock")], false),
            (named(&[], None), &[("DRAY_SOCKET", "/l/scheduler-1/api.sock")], true),
            (named(&[], None), &[("DRAY_SOCKET", "/run/api.sock")], false),
            (named(&[], None), &[("DRAY_SERVER", "a:1")], false),
        ] {
            let all = [variables, &[("DRAY_LOCAL_DIR", "/l")]].concat();
            let variable = |name: &str| {
                all.iter().find(|(n, _)| *n == name).map(|(_, value)| (*value).to_owned())
            };
            let found = resolved(&flags, &variable).local_dir_in(&variable);
            assert_eq!(found, local.then(|| PathBuf::from("/l")), "{flags:?} {variables:?}");
        }
    }
}
