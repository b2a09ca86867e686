//! Converts a Compose service's workload settings to manifest fields: replicas, placement, restart
//! policy and update policy.

use std::time::Duration;

use super::{Context, ConvertStep, Service, copy_fields, units};
use crate::PROJECT_LABEL;
use crate::node::{Node, Result, choice};
use crate::short_syntax::{RestartMode, parse_restart};

pub(super) const STEPS: &[ConvertStep] = &[kind, update, restart, stop, placement];

/// An `update.parallelism` high enough to replace all tasks at once. No workload has more
/// (`REPLICAS_MAX`).
const ALL_AT_ONCE: u64 = 10_000;

/// Sets the workload's type and its number of replicas. A service that another one waits for to
/// complete becomes a job.
fn kind(_: &mut Context<'_>, service: &Service<'_>, spec: &mut Node) -> Result {
    let node = service.node;
    let modes = [("replicated", "service"), ("global", "daemon"), ("replicated-job", "job")];
    let declared = match node.find("deploy.mode") {
        Some(mode) => choice(mode, &modes)?,
        None => "service",
    };
    if declared == "daemon" && service.runs_to_completion {
        return Err(node.diagnostic(
            "not supported: another service waits for this global service to complete",
        ));
    }

    let kind = if service.runs_to_completion { "job" } else { declared };
    spec.set("type", node.with_text(kind));

    if let Some(replicas) = node.find("deploy.replicas").or(node.find("scale")) {
        let count = units::number(replicas)?;
        if kind == "job" {
            spec.set("job.completions", count.clone());
            spec.set("job.parallelism", count);
        } else {
            spec.set("replicas", count);
        }
    }

    Ok(())
}

/// Converts `deploy.update_config` to the workload's update policy.
fn update(_: &mut Context<'_>, service: &Service<'_>, spec: &mut Node) -> Result {
    let Some(config) = service.node.find("deploy.update_config") else { return Ok(()) };
    // Dray has one waiting time, `minReady`, where Compose has two. The longer one applies.
    let times = ["delay", "monitor"].into_iter().filter_map(|key| config.find(key));
    let times = times.map(units::duration).collect::<Result<Vec<_>>>()?;
    if let Some(longest) = times.into_iter().max() {
        spec.set("update.minReady", units::with_time(config, longest));
    }

    // In Compose, a parallelism of zero updates all containers at once.
    let parallelism = |node: &Node| {
        let count = node.number()?;
        Ok(node.with_plain(if count == 0 { ALL_AT_ONCE } else { count }))
    };
    let order = |node: &Node| {
        let orders = [("stop-first", "stopFirst"), ("start-first", "startFirst")];
        Ok(node.with_text(choice(node, &orders)?))
    };
    let action = |node: &Node| {
        let actions = [("rollback", "rollback"), ("pause", "pause")];
        Ok(node.with_text(choice(node, &actions)?))
    };

    copy_fields(
        config,
        spec,
        &[
            ("parallelism", "update.parallelism", parallelism),
            ("order", "update.order", order),
            ("failure_action", "update.onFailure", action),
        ],
    )
}

fn restart(_: &mut Context<'_>, service: &Service<'_>, spec: &mut Node) -> Result {
    let mut policy = restart_policy(service.node)?;
    policy.set("keepFiles", service.node.with_plain(true));
    policy.set("ignoreUnhealthy", service.node.with_plain(true));
    spec.set("template.restart", policy);

    Ok(())
}

/// Lets a main service without a restart policy restart on failure. Its exit would otherwise stop
/// the task's sidecars for good.
pub(super) fn restart_for_sidecars(
    _: &mut Context<'_>,
    service: &Service<'_>,
    spec: &mut Node,
) -> Result {
    if written_restart(service.node)?.is_none() {
        spec.set("template.restart.mode", service.node.with_text("onFailure"));
    }
    Ok(())
}

/// Gives a sidecar the restart mode of its own Compose service.
pub(super) fn sidecar_restart(
    cx: &mut Context<'_>,
    service: &Service<'_>,
    container: &mut Node,
) -> Result {
    let policy = restart_policy(service.node)?;
    container.set("restartPolicy", policy.required("mode")?.clone());

    if let Some(retries) = policy.find("retries") {
        cx.report.warn(retries, "ignored: the restarts of a sidecar can't be limited");
    }
    if let Some(delay) = policy.find("backoff") {
        cx.report.warn(delay, "ignored: a sidecar has the restart delay of its task");
    }

    Ok(())
}

fn written_restart(service: &Node) -> Result<Option<Node>> {
    match service.find("deploy.restart_policy") {
        Some(policy) => long_restart(policy).map(Some),
        None => service.find("restart").map(short_restart).transpose(),
    }
}

fn restart_policy(service: &Node) -> Result<Node> {
    Ok(written_restart(service)?.unwrap_or_else(|| service.with_keys(&[("mode", "never")])))
}

/// Converts Compose's short `restart` syntax, such as `always` or `on-failure:3`, to a restart
/// policy.
fn short_restart(node: &Node) -> Result<Node> {
    let (mode, retries) =
        parse_restart(node.text()?).map_err(|problem| node.diagnostic(problem))?;
    let mode = match mode {
        RestartMode::Never => "never",
        RestartMode::Always => "always",
        RestartMode::OnFailure => "onFailure",
    };

    let mut policy = node.with_keys(&[("mode", mode)]);
    if let Some(retries) = retries {
        policy.set("retries", node.with_plain(retries));
    }

    Ok(policy)
}

/// Converts a `deploy.restart_policy` mapping, the long form of `restart`, to a restart policy.
fn long_restart(node: &Node) -> Result<Node> {
    let modes = [
        ("none", "never"),
        ("any", "always"),
        ("always", "always"),
        ("unless-stopped", "always"),
        ("on-failure", "onFailure"),
    ];
    let mode = node.find("condition").map_or(Ok("always"), |word| choice(word, &modes))?;
    let mut policy = node.with_keys(&[("mode", mode)]);

    // Compose's delay is constant, so it becomes both the first and the longest backoff. It may be
    // zero, which a manifest doesn't allow, hence the minimum.
    let delay = |node: &Node| {
        Ok(units::with_time(node, units::duration(node)?.max(Duration::from_millis(100))))
    };
    copy_fields(
        node,
        &mut policy,
        &[
            ("delay", "backoff", delay),
            ("delay", "backoffMax", delay),
            ("max_attempts", "retries", units::limit),
        ],
    )?;

    Ok(policy)
}

fn stop(_: &mut Context<'_>, service: &Service<'_>, spec: &mut Node) -> Result {
    copy_fields(
        service.node,
        spec,
        &[("stop_grace_period", "template.terminationGracePeriod", units::time)],
    )
}

fn placement(cx: &mut Context<'_>, service: &Service<'_>, spec: &mut Node) -> Result {
    for constraint in service.node.items_at("deploy.placement.constraints")? {
        let text = constraint.text()?.replace(' ', "");
        match text.strip_prefix("node.labels.").and_then(|rest| rest.split_once("==")) {
            Some((label, value)) => {
                *spec.slot_at("template.nodeSelector").slot(label) = constraint.with_text(value)
            }
            None if text == "node.platform.os==linux" => {}
            None if text.starts_with("node.role") => {
                cx.report.warn(constraint, "ignored: Dray nodes have no roles")
            }
            None => cx.report.error(
                constraint,
                "not supported: label the nodes and use node.labels.NAME == VALUE instead",
            ),
        }
    }

    Ok(())
}

/// Copies a Compose service's labels to the workload, skipping those that are invalid in Dray. Most
/// of those configure tools that query the Docker API, such as Traefik.
pub(super) fn labels(cx: &mut Context<'_>, service: &Service<'_>, labels: &mut Node) -> Result {
    let is_valid = |text: &str| {
        text.len() <= 63 && text.chars().all(|c| c.is_ascii_alphanumeric() || "-_.".contains(c))
    };
    for (name, node) in
        service.node.entries_at("labels")?.iter().chain(service.node.entries_at("deploy.labels")?)
    {
        let value = if node.is_null() { "" } else { node.text()? };
        if name == PROJECT_LABEL {
            cx.report.warn(node, "ignored: this label is reserved for the project name");
        } else if is_valid(name) && is_valid(value) {
            *labels.slot(name) = node.with_text(value);
        } else {
            cx.report.warn(
                node,
                "ignored: label keys and values must be at most 63 characters of a-z, A-Z, 0-9, \
                 '-', '_' and '.'",
            );
        }
    }

    Ok(())
}
