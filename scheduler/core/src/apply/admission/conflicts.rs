//! Refuses a workload that takes a port, a host or an address from another.

use dray_model::ingress::IngressRoute;
use dray_model::namespace::explicit;
use dray_model::spec::WorkloadSpec;
use dray_model::validate::Violation;
use dray_model::{Workload, WorkloadName};

use crate::floating_ips;
use crate::ingress::TLS_KEYS;
use crate::refusal::Refusal;
use crate::state::{Claim, State, tls_settings};

/// A field of a route, and what is wrong with it.
type RouteProblem = (&'static str, String);

/// Checks what a workload has added since `old`, in the state after the command.
pub(super) fn check(
    state: &State,
    old: Option<&WorkloadSpec>,
    workload: &Workload,
) -> Result<(), Refusal> {
    let Workload { name, spec, .. } = workload;

    let mut violations = port_violations(state, old, workload);
    if old.is_none_or(|old| old.ingress != spec.ingress) {
        violations.extend(route_violations(state, workload));
    }
    Refusal::check_violations(violations)?;

    if old.is_none_or(|old| old.floating_ip != spec.floating_ip || old.replicas < spec.replicas) {
        floating_ips::check_request(state, name, spec)?;
    }
    Ok(())
}

/// Returns a violation for each port that a workload publishes, that its `old` spec didn't, and
/// that another workload has.
fn port_violations(
    state: &State,
    old: Option<&WorkloadSpec>,
    workload: &Workload,
) -> Vec<Violation> {
    let mut violations = Vec::new();
    for (field, (protocol, port)) in
        workload.spec.template.newly_published(old.map(|old| &old.template))
    {
        let problem =
            match state.rival_claimant(&Claim::Port(protocol, port), workload.name.as_str()) {
                Some(Workload { name, deleting: true, .. }) => {
                    format!(
                        "port {port} is in use until the last task of deleted workload {name} has \
                     stopped"
                    )
                }
                Some(Workload { name, .. }) => {
                    format!("port {port} is already published by workload {name}")
                }
                None => continue,
            };

        violations.push(Violation { field, problem: format!("{problem}; choose another port") });
    }

    violations
}

fn route_violations(state: &State, Workload { name, spec, .. }: &Workload) -> Vec<Violation> {
    let mut violations = Vec::new();
    for (i, route) in spec.ingress.iter().enumerate() {
        let problem = foreign_host(state, name.namespace(), &route.host)
            .or_else(|| taken_path(state, name, route, &spec.ingress[..i]))
            .or_else(|| other_certificate(state, route))
            .or_else(|| missing_certificate(state, name.namespace(), route));

        if let Some((field, problem)) = problem {
            violations.push(Violation { field: format!("spec.ingress[{i}].{field}"), problem });
        }
    }

    violations
}

fn foreign_host(state: &State, namespace: &str, host: &str) -> Option<RouteProblem> {
    let overlapping = host.split_once('.').map(|(label, domain)| match label {
        "*" => Claim::Subdomain(domain.into()),
        _ => Claim::Host(format!("*.{domain}")),
    });
    let mut claims = [Claim::Host(host.into())].into_iter().chain(overlapping);

    let rival = claims.find_map(|claim| state.rival_claimant(&claim, namespace))?;
    let theirs =
        rival.spec.ingress.iter().find(|route| dray_model::ingress::overlap(&route.host, host));
    let host = theirs.map_or(host, |route| &route.host);
    Some(("host", format!("{host} belongs to the namespace {}", rival.name.namespace())))
}

fn taken_path(
    state: &State,
    name: &WorkloadName,
    route: &IngressRoute,
    earlier: &[IngressRoute],
) -> Option<RouteProblem> {
    let claim = Claim::of_route(route);
    let is_repeated =
        earlier.iter().any(|other| other.host == route.host && Claim::of_route(other) == claim);

    let other = if is_repeated { name } else { &state.rival_claimant(&claim, name.as_str())?.name };
    Some(("path", format!("{}{} is already routed to workload {other}", route.host, route.path)))
}

fn other_certificate(state: &State, route: &IngressRoute) -> Option<RouteProblem> {
    let host = &route.host;
    let other =
        &state.rival_claimant(&Claim::Certificate(host.clone()), &tls_settings(route))?.name;
    Some((
        "tls",
        format!(
            "a host has one certificate, but workload {other} has other TLS settings for {host}"
        ),
    ))
}

fn missing_certificate(
    state: &State,
    namespace: &str,
    route: &IngressRoute,
) -> Option<RouteProblem> {
    let id = route.tls_secret(namespace)?;
    if state
        .secret(&id)
        .is_some_and(|secret| TLS_KEYS.iter().all(|key| secret.values.contains_key(*key)))
    {
        return None;
    }

    let verb = if state.secret(&id).is_some() { "set" } else { "create" };
    let problem = format!(
        "needs a secret with the keys tls.crt and tls.key: `clusterctl secret {verb} {} \
         --from-file tls.crt --from-file tls.key`",
        explicit(&id.name)
    );
    Some(("tlsSecret", problem))
}
