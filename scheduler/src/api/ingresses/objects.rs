//! The objects that make up the ingress. They are ordinary ones; the leader writes the routes.

use dray_api::manifest::{self, Definition};
use dray_model::ingress::{
    CADDYFILE_KEY, NAMESPACE, OPTIONS_CONFIG, OPTIONS_KEY, ROUTES_DIR, ROUTES_SECRET, STATUS_PORT,
    WORKLOAD,
};
use dray_model::namespace::short;
use dray_model::secret::{SecretId, SecretKind};
use dray_model::validate::Violation;
use dray_proto::convert::ValidationError;
use dray_proto::v1 as wire;
use dray_scheduler_core::State;
use serde_json::{Value, json};
use tonic::Status;

use crate::api::error::{invalid, parse_field};

const DEFAULT_IMAGE: &str = "caddy:2";
const OPTIONS_DIR: &str = "/etc/caddy/options";
const ACME_CA_KEY: &str = "acme-ca.pem";

/// The settings of Caddy's workload.
struct Settings {
    image: String,
    floating_ip: Option<String>,
    http_port: u32,
    https_port: u32,
}

/// Returns the ingress's objects, without those that exist and must stay as they are. The workload
/// is last.
pub(super) fn definitions(
    state: &State,
    request: &wire::EnableIngressRequest,
) -> Result<Vec<Definition>, Status> {
    check_request(request)?;
    let exists = |kind, name: &str| state.secret(&SecretId { kind, name: name.into() }).is_some();

    let mut definitions = Vec::new();
    if state.namespace(NAMESPACE).is_none() {
        definitions.push(definition("Namespace", NAMESPACE, "spec", json!({}))?);
    }

    // Until the leader writes the routes, Caddy needs a Caddyfile that answers the health check.
    if !exists(SecretKind::Secret, ROUTES_SECRET) {
        let no_routes = format!(
            "{{\n\tadmin off\n}}\n:{STATUS_PORT} {{\n\trespond /healthz 200\n\trespond 404\n}}\n"
        );
        let data = json!({ CADDYFILE_KEY: no_routes });
        definitions.push(definition("Secret", ROUTES_SECRET, "data", data)?);
    }

    // A request without options keeps the existing ones.
    let options = global_options(request);
    if !options.is_empty() || !exists(SecretKind::Config, OPTIONS_CONFIG) {
        let mut data = json!({ OPTIONS_KEY: options.join("\n") + "\n" });
        if !request.acme_ca.is_empty() {
            data[ACME_CA_KEY] = request.acme_ca.as_str().into();
        }
        definitions.push(definition("Config", OPTIONS_CONFIG, "data", data)?);
    }

    let settings = Settings::resolve(state, request)?;
    definitions.push(definition("Workload", WORKLOAD, "spec", spec(&settings))?);
    Ok(definitions)
}

fn check_request(request: &wire::EnableIngressRequest) -> Result<(), Status> {
    for (field, port) in [("http_port", request.http_port), ("https_port", request.https_port)] {
        if u16::try_from(port).is_err() {
            return Err(invalid(field, "must be at most 65535"));
        }
    }

    for (field, word) in [("email", &request.email), ("acme_server", &request.acme_server)] {
        if word.contains(char::is_whitespace) {
            return Err(invalid(field, "must not contain spaces"));
        }
    }

    Ok(())
}

/// Returns the lines of Caddy's global options.
fn global_options(request: &wire::EnableIngressRequest) -> Vec<String> {
    let mut lines = Vec::new();
    if !request.email.is_empty() {
        lines.push(format!("email {}", request.email));
    }
    if !request.acme_server.is_empty() {
        lines.push(format!("acme_ca {}", request.acme_server));
    }
    if !request.acme_ca.is_empty() {
        lines.push(format!("acme_ca_root {OPTIONS_DIR}/{ACME_CA_KEY}"));
    }

    lines.extend(request.options.iter().cloned());
    lines
}

impl Settings {
    /// Returns the ingress's settings. One that the request leaves empty keeps its current value,
    /// or gets its default if there is no ingress yet.
    fn resolve(state: &State, request: &wire::EnableIngressRequest) -> Result<Settings, Status> {
        let workload = state.workload(&parse_field(WORKLOAD, "name")?);
        let current_spec = workload.map(|workload| dray_api::spec::write(workload.spec.clone()));
        let container =
            current_spec.as_ref().and_then(|spec| spec.template.as_ref()?.containers.last());

        let has_pool = || state.ip_pools().any(|(_, pool)| pool.allows(NAMESPACE));
        let floating_ip = match (request.floating_ip.as_str(), &current_spec) {
            ("none", _) => None,
            // An ingress keeps its address, because DNS points at it.
            ("", Some(spec)) => Some(spec.floating_ip.clone()).filter(|ip| !ip.is_empty()),
            ("", None) => has_pool().then(|| "auto".into()),
            (chosen, _) => Some(chosen.into()),
        };

        let image = match request.image.as_str() {
            "" => container.map_or(DEFAULT_IMAGE, |container| container.image.as_str()),
            chosen => chosen,
        };

        Ok(Settings {
            image: image.into(),
            floating_ip,
            http_port: node_port(container, 80, request.http_port),
            https_port: node_port(container, 443, request.https_port),
        })
    }
}

/// Returns the nodes' port for one of Caddy's: the requested one, the present one, or the same.
fn node_port(present: Option<&wire::Container>, port: u32, requested: u32) -> u32 {
    if requested != 0 {
        return requested;
    }

    let mut ports = present.into_iter().flat_map(|container| &container.ports);
    ports.find(|one| one.port == port).and_then(|one| one.publish).unwrap_or(port)
}

/// Returns the spec of the workload that runs Caddy, as in a manifest.
fn spec(settings: &Settings) -> Value {
    let port = |port: u16, publish: u32| {
        // With a floating IP, clients connect to the task itself, so no node's port is published.
        let publish = settings.floating_ip.is_none().then_some(publish);
        json!({ "port": port, "publish": publish })
    };
    let container = json!({
        "image": settings.image,
        "command": ["caddy", "run", "--watch", "--config", format!("{ROUTES_DIR}/{CADDYFILE_KEY}")],
        "env": [
            { "name": "XDG_DATA_HOME", "value": "/data" },
            { "name": "XDG_CONFIG_HOME", "value": "/tmp" },
        ],
        "ports": [port(80, settings.http_port), port(443, settings.https_port)],
        "resources": { "requests": { "cpu": "100m", "memory": "64Mi" } },
        "files": [
            { "path": ROUTES_DIR, "secret": short(ROUTES_SECRET), "onChange": "update" },
            { "path": OPTIONS_DIR, "config": short(OPTIONS_CONFIG), "onChange": "update" },
        ],
        "tmpfs": [{ "mountPath": "/tmp", "size": "16Mi" }],
        // Old certificates are better than no ingress, so the replica may be of any age.
        "volumes": [{
            "name": "data",
            "mountPath": "/data",
            "size": "256Mi",
            "replicas": 2,
            "replicationInterval": "10s",
            "maxLag": "365days",
        }],
        "healthcheck": {
            "http": { "port": STATUS_PORT, "path": "/healthz" },
            "interval": "5s",
            "timeout": "5s",
            "failureThreshold": 6,
        },
    });

    json!({
        "floatingIP": settings.floating_ip,
        // All HTTP traffic depends on this one task, so it is placed before any other, and restarts
        // elsewhere as soon as possible: a lease of zero means the shortest one.
        "priority": i32::MAX,
        "onNodeLoss": "restart",
        "lease": "0s",
        "update": { "minReady": "2s" },
        "migration": { "timeout": "1m", "onTimeout": "force" },
        "template": { "containers": [container] },
    })
}

/// Reads the manifest of an object whose `field` has `content`.
fn definition(kind: &str, name: &str, field: &str, content: Value) -> Result<Definition, Status> {
    let document = json!({
        "apiVersion": dray_api::API_VERSION,
        "kind": kind,
        "metadata": { "name": name },
        field: content,
    });

    match manifest::parse(&document.to_string()).pop() {
        Some(Ok(document)) => Ok(document.definition),
        Some(Err(problems)) => {
            let violations =
                problems.into_iter().map(|one| Violation { field: one.field, problem: one.text });
            Err(ValidationError { violations: violations.collect() }.into())
        }
        None => Err(Status::internal("the ingress's manifest is empty")),
    }
}
