//! Determines which services of a Compose project are enabled by the selected profiles, and sorts
//! the services in dependency order.

use super::mounts::{self, Mount};
use super::{Context, keys};
use crate::DependencyCondition;
use crate::limits::{Budget, ITEMS_MAX};
use crate::node::{Node, Result, choice, suggestion};

pub(super) struct Service<'a> {
    pub(super) name: &'a str,
    pub(super) node: &'a Node,
    /// Whether the selected Compose profiles enable the service.
    pub(super) is_active: bool,
    /// Whether another Compose service waits for this one to exit
    /// (`service_completed_successfully`).
    pub(super) runs_to_completion: bool,
    pub(super) dependencies: Vec<Dependency<'a>>,
    pub(super) mounts: Vec<Mount<'a>>,
}

/// A dependency of one Compose service on another, through `depends_on`, `links`, `volumes_from`,
/// `network_mode` or `pid`.
pub(super) struct Dependency<'a> {
    pub(super) on: &'a str,
    pub(super) node: &'a Node,
    pub(super) condition: DependencyCondition,
    pub(super) required: bool,
    /// Whether the two Compose services share a network or PID namespace, and so must run in one
    /// task.
    pub(super) shares_task: bool,
}

const CONDITIONS: [(&str, DependencyCondition); 3] = [
    ("service_started", DependencyCondition::Started),
    ("service_healthy", DependencyCondition::Healthy),
    ("service_completed_successfully", DependencyCondition::Completed),
];

/// Returns all services of the Compose project, including those of inactive profiles, in dependency
/// order.
pub(super) fn all<'a>(cx: &mut Context<'a>) -> Result<Vec<Service<'a>>> {
    let root = &cx.merged.root;
    let written = root.entries_at("services")?.iter();
    let services: Vec<_> =
        written.map(|(name, node)| read(cx, name, node)).collect::<Result<_>>()?;
    check_profiles(cx, &services)?;

    for service in services.iter().filter(|service| service.is_active) {
        for dependency in &service.dependencies {
            // Further errors would be dropped, so don't spend time on finding them.
            if !cx.report.is_full() {
                cx.report.ok_or_record(check_dependency(dependency, &services));
            }
        }
    }

    let mut services = topological_sort(services, Service::dependency_on, |cycle| {
        let names: Vec<_> = cycle.iter().map(|service| service.name).collect();
        format!("dependency cycle between services: {}", names.join(" -> "))
    })?;
    // Services inherit mounts through `volumes_from`. This step follows the sort, so that a
    // service's mounts are complete before another one inherits them.
    resolve_completion_and_mounts(&mut services, root, cx.inputs.budget)?;
    Ok(services)
}

/// Sets what a service gets from other services: whether one waits for it to complete, and its
/// inherited mounts. `services` must be in dependency order, so that a service's mounts are
/// complete before another one inherits them.
fn resolve_completion_and_mounts(
    services: &mut [Service<'_>],
    root: &Node,
    budget: &Budget,
) -> Result {
    for index in 0..services.len() {
        let mut dependencies = services.iter().flat_map(|service| &service.dependencies);
        let is_awaited_to_complete = dependencies.any(|dependency| {
            dependency.on == services[index].name
                && dependency.condition == DependencyCondition::Completed
        });
        let inherited = mounts::inherited(&services[index], services, budget)?;
        services[index].runs_to_completion = is_awaited_to_complete;
        services[index].mounts.extend(inherited);

        if services.iter().map(|service| service.mounts.len()).sum::<usize>() > ITEMS_MAX {
            return Err(root.diagnostic(format!("the services have more than {ITEMS_MAX} mounts")));
        }
    }

    Ok(())
}

impl<'a> Service<'a> {
    /// Returns the YAML node that declares this service's dependency on `other`, if any.
    pub(super) fn dependency_on(&self, other: &Service<'a>) -> Option<&'a Node> {
        self.dependencies.iter().find(|need| need.on == other.name).map(|need| need.node)
    }

    /// Whether the service may be a setup step that nothing waits for: its restart policy says not
    /// to restart it after it has succeeded, and nothing marks it as a server. It may still be a
    /// worker that never exits, so it can't become an init container.
    pub(super) fn may_be_setup(&self) -> bool {
        let policy = match self.node.find("deploy.restart_policy") {
            Some(policy) => policy.find("condition"),
            None => self.node.find("restart"),
        };
        let mode = policy.and_then(|word| word.text().ok()?.split(':').next());
        let stays_exited = matches!(mode, Some("no" | "false" | "none" | "on-failure"));

        let server_keys = ["ports", "expose", "healthcheck.test"];
        let is_server = server_keys.iter().any(|key| self.node.find(key).is_some());

        stays_exited && !is_server && !self.runs_to_completion
    }
}

/// Sorts items topologically, dependencies first. `waits_for(a, b)` returns the YAML node that
/// makes `a` depend on `b`, if any. `describe` builds the error message for a cycle.
pub(super) fn topological_sort<'n, T>(
    mut unsorted: Vec<T>,
    waits_for: impl Fn(&T, &T) -> Option<&'n Node>,
    describe: impl Fn(&[&T]) -> String,
) -> Result<Vec<T>> {
    let mut sorted = Vec::new();
    while !unsorted.is_empty() {
        let first_dependency = |at: usize| {
            (0..unsorted.len())
                .find_map(|next| Some((next, waits_for(&unsorted[at], &unsorted[next])?)))
        };

        // Follow dependencies from the first item until reaching one that has none, or a cycle.
        let mut visited = Vec::new();
        let mut at = 0;
        while let Some((next, node)) = first_dependency(at) {
            visited.push(at);
            if let Some(cycle_start) = visited.iter().position(|seen| *seen == next) {
                let cycle: Vec<_> =
                    visited[cycle_start..].iter().chain([&next]).map(|at| &unsorted[*at]).collect();
                return Err(node.diagnostic(describe(&cycle)));
            }
            at = next;
        }

        sorted.push(unsorted.remove(at));
    }

    Ok(sorted)
}

fn read<'a>(cx: &mut Context<'a>, name: &'a str, node: &'a Node) -> Result<Service<'a>> {
    let own = profiles(node)?;
    let is_active = own.is_empty()
        || cx.merged.profiles.iter().any(|chosen| chosen == "*" || own.contains(&chosen.as_str()));
    if is_active {
        keys::check_service(node, cx.report);
    }

    Ok(Service {
        name,
        node,
        is_active,
        runs_to_completion: false,
        dependencies: dependencies(node)?,
        mounts: mounts::parse(cx.inputs, node)?,
    })
}

fn profiles(service: &Node) -> Result<Vec<&str>> {
    service.items_at("profiles")?.iter().map(Node::text).collect()
}

fn check_profiles(cx: &Context<'_>, services: &[Service<'_>]) -> Result {
    let node = cx.merged.root.required("services")?;
    let known: std::collections::BTreeSet<_> =
        services.iter().flat_map(|service| profiles(service.node)).flatten().collect();
    if let Some(unknown) =
        cx.merged.profiles.iter().find(|name| *name != "*" && !known.contains(name.as_str()))
    {
        return Err(node.diagnostic(format!(
            "no service has the profile {unknown:?}{}",
            suggestion(unknown, known)
        )));
    }

    if services.iter().any(|service| service.is_active) {
        Ok(())
    } else {
        Err(node.diagnostic("no services are active; add one, or select a profile with --profile"))
    }
}

/// Returns the services that a service depends on: those in `depends_on`, and those that `links`,
/// `volumes_from`, `network_mode` and `pid` name.
fn dependencies(service: &Node) -> Result<Vec<Dependency<'_>>> {
    let on_start = |on, node| Dependency {
        on,
        node,
        condition: DependencyCondition::Started,
        required: true,
        shares_task: false,
    };

    let mut found = Vec::new();
    for (on, node) in service.entries_at("depends_on")? {
        let condition = node
            .find("condition")
            .map_or(Ok(DependencyCondition::Started), |word| choice(word, &CONDITIONS))?;
        let required = node.find("required").map_or(Ok(true), Node::flag)?;
        found.push(Dependency { condition, required, ..on_start(on.as_str(), node) });
    }

    for node in service.items_at("links")?.iter().chain(service.items_at("volumes_from")?) {
        // The service's name comes first in both `SERVICE[:ALIAS]` and `SERVICE[:MODE]`.
        found.push(on_start(node.text()?.split(':').next().unwrap_or_default(), node));
    }

    for node in ["network_mode", "pid"].into_iter().filter_map(|key| service.find(key)) {
        if let Some(on) = node.text()?.strip_prefix("service:") {
            found.push(Dependency { shares_task: true, ..on_start(on, node) });
        }
    }

    Ok(found)
}

fn check_dependency(
    Dependency { on, node, required, .. }: &Dependency<'_>,
    services: &[Service<'_>],
) -> Result {
    match services.iter().find(|other| other.name == *on) {
        None => Err(node.diagnostic(format!(
            "service {on:?} not found{}",
            suggestion(on, services.iter().map(|other| other.name))
        ))),
        Some(other) if *required && !other.is_active => Err(node.diagnostic(format!(
            "service {on} requires --profile {}",
            profiles(other.node)?.join(" or ")
        ))),
        Some(_) => Ok(()),
    }
}
