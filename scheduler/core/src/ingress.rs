//! The ingress's hosts, and whether they are ready. [`caddyfile`] renders them.

pub mod caddyfile;

use std::cmp::Reverse;

use dray_model::condition::Condition;
use dray_model::ingress::{self, HostStatus, IngressRoute, OPTIONS_ACCEPTED, TlsMode};
use dray_model::secret::{SecretId, SecretKind};
use dray_model::spec::WorkloadSpec;
use dray_model::{Task, Workload};

use crate::hash::digest_of;
use crate::state::{IngressHost, State};

const READY: &str = "Ready";

/// The keys of a `tlsSecret`, as in Kubernetes.
pub const TLS_KEYS: [&str; 2] = ["tls.crt", "tls.key"];

/// A host with all its routes.
#[derive(Debug, Clone)]
pub struct Site<'a> {
    pub host: &'a str,
    pub namespace: &'a str,
    /// Longest path first. Never empty.
    pub routes: Vec<(&'a Workload, &'a IngressRoute)>,
    state: &'a State,
}

impl<'a> Site<'a> {
    pub fn of(state: &'a State, host: &'a IngressHost) -> Site<'a> {
        // A cluster that has adopted its nodes' workloads may have one host in two namespaces.
        let own = host.workloads.iter().filter(|name| name.namespace() == host.namespace());
        let routes = own.filter_map(|name| state.workload(name)).flat_map(|workload| {
            workload
                .spec
                .ingress
                .iter()
                .filter(|route| route.host == host.name)
                .map(move |route| (workload, route))
        });
        let mut routes: Vec<_> = routes.collect();
        routes.sort_by_key(|(_, route)| Reverse(prefix(route).len()));

        Site { host: &host.name, namespace: host.namespace(), routes, state }
    }

    pub fn all(state: &'a State) -> impl Iterator<Item = Site<'a>> {
        state.ingress_hosts().values().map(|host| Site::of(state, host))
    }

    pub fn tls(&self) -> TlsMode {
        self.routes[0].1.tls
    }

    pub fn tls_secret(&self) -> Option<SecretId> {
        self.routes[0].1.tls_secret(self.namespace)
    }

    /// Returns the first of a certificate's `names` that the host's namespace has no right to.
    /// Presenting such a certificate would keep another namespace from obtaining its own.
    ///
    /// A namespace has a right to its policy's domains, and to the hosts that it has. Those may be
    /// outside the domains, if an admin has applied them or the policy has become stricter. A name
    /// without a dot, such as a descriptive common name, doesn't count as a domain.
    pub fn foreign_name<'n>(&self, names: &'n [String]) -> Option<&'n str> {
        names.iter().map(String::as_str).find(|name| name.contains('.') && !self.has_right_to(name))
    }

    fn has_right_to(&self, name: &str) -> bool {
        let spec = self.state.namespace_spec(self.namespace);
        let mut own_hosts =
            self.state.ingress_hosts().values().filter(|host| host.namespace() == self.namespace);

        spec.is_some_and(|spec| spec.policy.allows_host(name))
            || own_hosts.any(|host| ingress::covers(&host.name, name))
    }

    /// A digest of everything that the host's configuration is made from.
    pub fn inputs_digest(&self) -> u64 {
        let routes: Vec<_> = self
            .routes
            .iter()
            .map(|(workload, route)| {
                (&workload.name, workload.service_ip, workload.spec.session_affinity, route)
            })
            .collect();

        let values =
            self.tls_secret().and_then(|id| self.state.secret(&id)).map(|secret| &secret.values);
        let fingerprints: Vec<u64> =
            values.into_iter().flatten().map(|(_, value)| value.fingerprint).collect();
        digest_of(&(routes, fingerprints, published_ports(self.state)))
    }

    /// What the leader has recorded about the host.
    pub fn status(&self) -> Option<&'a HostStatus> {
        self.state.namespace(ingress::NAMESPACE)?.status.get(self.host)?.as_host()
    }

    /// Whether clients are served the host's current routes, with a valid certificate.
    pub fn condition(&self, now_ms: u64) -> Condition {
        if workload(self.state).is_none() {
            return Condition::unmet(READY, "NotEnabled", NOT_ENABLED);
        }
        if task(self.state).is_none() {
            let message = format!(
                "the ingress is down; see `clusterctl describe workload {}`",
                ingress::WORKLOAD
            );
            return Condition::unmet(READY, "NotRunning", message);
        }

        // A status that was recorded for an earlier configuration says nothing about this one.
        let Some(status) = self.status().filter(|status| status.inputs == self.inputs_digest())
        else {
            return Condition::unmet(
                READY,
                "Pending",
                "waiting for the ingress to load the routes",
            );
        };
        if let Some(error) = &status.error {
            return Condition::failed(READY, "Invalid", error);
        }
        if let Some(problem) = self.certificate_problem(status, now_ms) {
            return problem;
        }

        if let Some(backend) = self.backend_without_ready_task() {
            let message = format!("workload {} has no ready task", backend.name);
            return Condition::unmet(READY, "NoBackend", message);
        }

        Condition::met(READY, "Ready", "")
    }

    fn backend_without_ready_task(&self) -> Option<&'a Workload> {
        let state = self.state;
        // A route without a port is a redirect, which needs no task.
        self.routes
            .iter()
            .filter(|(_, route)| route.port.is_some())
            .map(|(backend, _)| *backend)
            .find(|backend| !state.tasks_of(&backend.name).any(|task| state.is_task_ready(task)))
    }

    fn certificate_problem(&self, status: &HostStatus, now_ms: u64) -> Option<Condition> {
        let (reason, message) = match (&status.certificate, &status.certificate_error) {
            _ if self.tls() == TlsMode::None => return None,
            (None, Some(error)) => ("OrderFailed", format!("{error}; Caddy retries with backoff")),
            (Some(_), Some(error)) => {
                ("RenewalFailed", format!("{error}; Caddy retries with backoff"))
            }
            (None, None) => ("NoCertificate", "waiting for a certificate".into()),
            (Some(certificate), None) if certificate.expires_ms <= now_ms => {
                ("Expired", "the certificate has expired".into())
            }
            (Some(_), None) => return None,
        };

        Some(Condition::unmet(READY, reason, message))
    }
}

const NOT_ENABLED: &str = "the cluster has no ingress; run `clusterctl ingress enable`";

/// The workload that runs Caddy, if the ingress is enabled.
pub fn workload(state: &State) -> Option<&Workload> {
    state.workload(&ingress::WORKLOAD.parse().ok()?).filter(|workload| !workload.deleting)
}

/// The node ports for HTTP and HTTPS, unless the ingress has a floating IP.
fn published_ports(state: &State) -> [Option<u16>; 2] {
    [80, 443].map(|port| {
        workload(state)?
            .spec
            .template
            .container()
            .ports
            .iter()
            .find(|one| one.port == port)?
            .publish
    })
}

/// The task that runs Caddy, if it is ready.
pub fn task(state: &State) -> Option<&Task> {
    state.tasks_of(&workload(state)?.name).find(|task| state.is_task_ready(task))
}

/// The config with the operator's global options.
pub fn options_id() -> SecretId {
    SecretId { kind: SecretKind::Config, name: ingress::OPTIONS_CONFIG.into() }
}

/// A digest of what Caddy's verdict on the global options depends on: their config, and the running
/// Caddy, since the next one may be another version.
pub fn options_digest(state: &State) -> u64 {
    let caddy = task(state).map(|task| (task.epoch, task.observed.restarts));
    let values = state.secret(&options_id()).map(|config| &config.values);
    let fingerprints: Vec<u64> =
        values.into_iter().flatten().map(|(_, value)| value.fingerprint).collect();
    digest_of(&(caddy, fingerprints))
}

/// What the leader has recorded about the global options.
pub fn options_status(state: &State) -> Option<&HostStatus> {
    state.namespace(ingress::NAMESPACE)?.status.get(caddyfile::OPTIONS)?.as_host()
}

/// Whether Caddy accepts the current global options. Its error may quote a key, so this is a
/// condition of the ingress's own workload, which other namespaces don't see.
pub(crate) fn options_condition(state: &State) -> Condition {
    judge_options(options_status(state), options_digest(state))
}

fn judge_options(status: Option<&HostStatus>, digest: u64) -> Condition {
    let Some(status) = status.filter(|status| status.inputs == digest) else {
        let message = "waiting for the ingress to validate its options";
        return Condition::unmet(OPTIONS_ACCEPTED, "Pending", message);
    };
    let Some(error) = &status.error else {
        return Condition::met(OPTIONS_ACCEPTED, "Accepted", "");
    };

    let message = format!(
        "the ingress has refused its options, and keeps the previous ones: {error}; run \
         `clusterctl ingress enable` with valid options, or with `--option ''` for none"
    );
    Condition::failed(OPTIONS_ACCEPTED, "Invalid", message)
}

/// Returns a warning if a workload has routes that nothing serves, or that probably lead to a
/// closed port.
pub(crate) fn warning(state: &State, spec: &WorkloadSpec) -> Option<String> {
    if !spec.ingress.is_empty() && workload(state).is_none() {
        return Some(format!("ingress: {NOT_ENABLED}"));
    }
    port_warning(spec)
}

fn port_warning(spec: &WorkloadSpec) -> Option<String> {
    let declared = || {
        spec.template.containers.iter().flat_map(|container| &container.ports).map(|port| port.port)
    };
    let first = declared().next()?;

    let port = spec
        .ingress
        .iter()
        .filter_map(|route| route.port)
        .find(|port| declared().all(|other| other != *port))?;

    Some(format!(
        "ingress: a route leads to port {port}, which is in no container's `ports`; did you mean \
         {first}?"
    ))
}

/// A route's path without a trailing slash. Empty for the root.
fn prefix(route: &IngressRoute) -> &str {
    route.path.trim_end_matches('/')
}

#[cfg(test)]
mod tests {
    use dray_model::namespace::NamespaceSpec;
    use dray_model::object::{ObjectDefinition, ObjectSpec};
    use dray_model::policy::NamespacePolicy;

    use super::*;
    use crate::Op;
    use crate::command::ImportedImage;
    use crate::testing::{cluster, run, workload_spec};

    fn routed_to(port: u16) -> WorkloadSpec {
        let route = IngressRoute {
            host: "shop.test".into(),
            path: "/".into(),
            port: Some(port),
            protocol: Default::default(),
            strip_prefix: false,
            redirect: None,
            tls: TlsMode::Auto,
            tls_secret: None,
            directives: String::new(),
        };

        WorkloadSpec { ingress: vec![route], ..workload_spec() }
    }

    #[test]
    fn route_to_an_undeclared_port_gets_a_warning() {
        assert_eq!(port_warning(&routed_to(80)), None);
        assert!(port_warning(&routed_to(8080)).unwrap().ends_with("did you mean 80?"));
    }

    #[test]
    fn only_a_verdict_on_the_current_options_counts() {
        let accepted = HostStatus { inputs: 1, ..HostStatus::default() };
        let refused = HostStatus { error: Some("bogus".into()), ..accepted.clone() };

        assert!(judge_options(Some(&accepted), 1).status);
        let condition = judge_options(Some(&refused), 1);
        assert!(condition.failed && condition.message.contains("bogus"));

        for outdated in [None, Some(&accepted), Some(&refused)] {
            assert_eq!(judge_options(outdated, 2).reason, "Pending");
        }
    }

    /// Returns a cluster with one workload, which has the host `shop.test`.
    fn cluster_with_host() -> State {
        let mut state = cluster(1);
        let node = "node-1".parse().unwrap();
        let reference = "web:1".into();
        let digest = "sha256:a".into();

        run(
            &mut state,
            Op::ImportImage(ImportedImage {
                node,
                reference,
                digest,
                size_bytes: 1,
                charge: None,
                volumes: Vec::new(),
            }),
        )
        .unwrap();

        let name = "shop".parse().unwrap();
        let spec = routed_to(80).into();
        run(&mut state, Op::ApplyWorkload { name, labels: [].into(), spec }).unwrap();

        state
    }

    #[test]
    fn section_is_not_kept_once_its_workload_is_gone() {
        let state = cluster_with_host();
        let section = Site::all(&state).next().unwrap().render("");
        assert!(caddyfile::has_its_backends(&state, &section));
        assert!(!caddyfile::has_its_backends(&cluster(1), &section));
    }

    #[test]
    fn host_outside_the_domains_may_not_present_foreign_names() {
        let mut state = cluster_with_host();
        let names = ["shop.test", "my shop", "*.team.test", "blog.test"].map(String::from);
        assert_eq!(Site::all(&state).next().unwrap().foreign_name(&names), None);

        let domains = ["team.test".to_owned()].into();
        let policy = NamespacePolicy { domains, ..NamespacePolicy::permissive() };
        let spec = ObjectSpec::Namespace(NamespaceSpec { policy, ..NamespaceSpec::default() });
        let narrowed = ObjectDefinition { name: "default".into(), labels: [].into(), spec };
        run(&mut state, Op::PutObject(Box::new(narrowed))).unwrap();

        assert_eq!(Site::all(&state).next().unwrap().foreign_name(&names), Some("blog.test"));
    }
}
