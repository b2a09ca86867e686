//! The ingress: routes from HTTP hosts and paths to workloads. Caddy serves them, as an ordinary
//! workload that the leader configures.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::namespace;
use crate::secret::{SecretId, SecretKind};

/// The namespace of the ingress's objects. Its status has a [`HostStatus`] for each host, and one
/// for the global options.
pub const NAMESPACE: &str = "dray-system";
/// The workload that runs Caddy.
pub const WORKLOAD: &str = "ingress.dray-system";
/// The secret with the Caddyfile and the users' certificates, which only the leader writes, and
/// where Caddy sees it.
pub const ROUTES_SECRET: &str = "ingress-routes.dray-system";
pub const ROUTES_DIR: &str = "/etc/caddy/routes";
pub const CADDYFILE_KEY: &str = "Caddyfile";
/// The config whose key [`OPTIONS_KEY`] has the operator's global options for Caddy.
pub const OPTIONS_CONFIG: &str = "ingress-options.dray-system";
pub const OPTIONS_KEY: &str = "options";
/// The condition of [`WORKLOAD`] that says whether Caddy accepts the current global options.
pub const OPTIONS_ACCEPTED: &str = "OptionsAccepted";
/// The port on which Caddy answers health checks, and says which configuration it has loaded.
pub const STATUS_PORT: u16 = 2020;
/// How long Caddy uses one answer to its DNS query for a workload's ready tasks. A stopping task
/// waits for twice this, while each refresh is only a query to Caddy's own node.
pub const TASKS_REFRESH_INTERVAL: Duration = Duration::from_millis(250);

/// Sends the requests for a host and a path to the workload.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct IngressRoute {
    pub host: String,
    /// A prefix of whole path segments.
    pub path: String,
    /// The containers' port. `None` for a redirect.
    pub port: Option<u16>,
    pub protocol: BackendProtocol,
    pub strip_prefix: bool,
    pub redirect: Option<String>,
    pub tls: TlsMode,
    /// The short name of a secret with the keys `tls.crt` and `tls.key`.
    pub tls_secret: Option<String>,
    /// Caddyfile directives.
    pub directives: String,
}

impl IngressRoute {
    /// The secret with the certificate, for a workload in `namespace`.
    pub fn tls_secret(&self, namespace: &str) -> Option<SecretId> {
        Some(SecretId {
            kind: SecretKind::Secret,
            name: namespace::moved(self.tls_secret.as_ref()?, namespace),
        })
    }
}

/// What the ingress speaks to a workload.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum BackendProtocol {
    /// HTTP/1.1, including WebSocket and server-sent events.
    #[default]
    Http,
    /// HTTP/2 without TLS.
    Grpc,
}

/// Where a host's certificate comes from, unless it has a secret.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum TlsMode {
    /// From ACME, or from the internal CA for a name that can't be public, such as
    /// `shop.localhost`.
    #[default]
    Auto,
    /// From the ingress's own CA.
    Internal,
    /// The host is served over plain HTTP.
    None,
}

/// What the leader has found out about a host, or about the global options.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostStatus {
    /// A digest of the routes and secrets that Caddy has loaded, or that `error` is about.
    pub inputs: u64,
    /// Why the routes were refused. Earlier ones may still be served.
    pub error: Option<String>,
    /// The certificate that Caddy presents.
    pub certificate: Option<Certificate>,
    /// Why the last attempt to obtain or renew a certificate failed.
    pub certificate_error: Option<String>,
}

/// The facts about a certificate that an operator looks for.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Certificate {
    pub issuer: String,
    pub expires_ms: u64,
}

/// Whether a host name or a wildcard such as `*.example.com` matches `host`. A wildcard stands for
/// one label.
pub fn covers(pattern: &str, host: &str) -> bool {
    pattern == host
        || pattern
            .strip_prefix("*.")
            .is_some_and(|domain| host.split_once('.').is_some_and(|(_, rest)| rest == domain))
}

/// Whether one request or one certificate could concern both hosts.
pub fn overlap(one: &str, other: &str) -> bool {
    covers(one, other) || covers(other, one)
}
