//! Converts a Compose service's container settings to manifest fields: image, command, limits,
//! privileges and health check.

use std::time::Duration;

use super::build_context::build_context;
use super::units::{self, Converter};
use super::{Context, ConvertStep, Service, copy_fields, mounts, objects, ports, sanitize_name};
use crate::node::{Node, Result, choice};
use crate::{ImageBuild, Variables};

pub(super) const STEPS: &[ConvertStep] = &[
    image,
    command,
    objects::environment,
    ports::convert,
    mounts::convert,
    mounts::tmpfs,
    objects::secrets_and_configs,
    plain_keys,
    open_files,
    io_limits,
    security_options,
    namespaces,
    sysctls,
    health,
    hooks,
];

/// Compose keys that map directly to one manifest field. If two keys map to the same field, the
/// later one wins.
const PLAIN_KEYS: &[(&str, &str, Converter)] = &[
    ("working_dir", "workingDir", units::text),
    ("hostname", "hostname", units::text),
    ("user", "user", units::text),
    ("stdin_open", "stdin", units::flag),
    ("tty", "tty", units::flag),
    ("init", "init", units::flag),
    ("stop_signal", "stopSignal", units::text),
    ("cpus", "resources.limits.cpu", units::cpus),
    ("mem_limit", "resources.limits.memory", units::bytes),
    ("pids_limit", "resources.limits.pids", units::limit),
    ("mem_reservation", "resources.requests.memory", units::bytes),
    ("deploy.resources.limits.cpus", "resources.limits.cpu", units::cpus),
    ("deploy.resources.limits.memory", "resources.limits.memory", units::bytes),
    ("deploy.resources.limits.pids", "resources.limits.pids", units::limit),
    ("deploy.resources.reservations.cpus", "resources.requests.cpu", units::cpus),
    ("deploy.resources.reservations.memory", "resources.requests.memory", units::bytes),
    ("shm_size", "shmSize", units::bytes),
    ("read_only", "securityContext.readOnlyRootFilesystem", units::flag),
    ("cap_add", "securityContext.capabilities.add", units::capabilities),
    ("cap_drop", "securityContext.capabilities.drop", units::capabilities),
];

const PULL_POLICIES: [(&str, &str); 8] = [
    ("missing", "ifNotPresent"),
    ("if_not_present", "ifNotPresent"),
    ("never", "never"),
    ("build", "never"),
    ("always", "always"),
    ("refresh", "always"),
    ("daily", "always"),
    ("weekly", "always"),
];

/// Docker's default `interval` and `timeout` for a health check.
const DEFAULT_HEALTH_INTERVAL: Duration = Duration::from_secs(30);
/// Minimum health check start period, in which the check runs more often until it first succeeds.
/// Five minutes are generous for initializing a database.
const START_PERIOD_MIN: Duration = Duration::from_secs(300);
/// Maximum `failureThreshold` of a probe. The same as the model's `FAILURES_MAX`.
const FAILURE_THRESHOLD_MAX: u64 = 100;

/// Sets the container's name, image and pull policy, and records the image's build if it has one.
fn image(cx: &mut Context<'_>, service: &Service<'_>, container: &mut Node) -> Result {
    let node = service.node;
    container.set("name", node.with_text(sanitize_name(service.name)));
    let image = match (node.find("image"), node.find("build")) {
        (Some(image), _) => image.with_text(image.text()?),
        // Image names are cluster-wide, so the default name includes the project's.
        (None, Some(build)) => build
            .with_text(sanitize_name(&format!("{}-{}", cx.merged.name, service.name)) + ":latest"),
        (None, None) => return Err(node.diagnostic("either `image` or `build` is required")),
    };
    container.set("image", image.clone());

    if let Some(build_section) = node.find("build") {
        let always_rebuild = node.text_at("pull_policy")? == Some("build");
        cx.builds.push(ImageBuild {
            always: always_rebuild,
            ..parse_build(build_section, image.text()?)?
        });
        // A built image doesn't come from a registry.
        container.set("imagePullPolicy", build_section.with_text("never"));
    } else if let Some(policy) = node.find("pull_policy") {
        // Dray has no periodic pulls, so a policy such as `every_12h` always pulls.
        let pull_policy = if policy.text()?.starts_with("every_") {
            "always"
        } else {
            choice(policy, &PULL_POLICIES)?
        };
        container.set("imagePullPolicy", policy.with_text(pull_policy));
    }

    Ok(())
}

fn parse_build(node: &Node, image: &str) -> Result<ImageBuild> {
    let context = build_context(node)?;
    let mut args = Variables::new();
    for (name, value) in node.entries_at("args")?.iter().filter(|(_, value)| !value.is_null()) {
        args.insert(name.clone(), value.text()?.into());
    }

    Ok(ImageBuild {
        image: image.into(),
        dockerfile: node.text_at("dockerfile")?.map(|file| context.join(file)),
        inline: node.text_at("dockerfile_inline")?.map(Into::into),
        target: node.text_at("target")?.map(Into::into),
        always: false,
        location: node.location.clone(),
        context,
        args,
    })
}

fn command(_: &mut Context<'_>, service: &Service<'_>, to: &mut Node) -> Result {
    let mut field = "args";
    if let Some(entrypoint) = service.node.find("entrypoint") {
        let words = units::command_args(entrypoint)?;
        if words.concat().is_empty() {
            // An empty entrypoint disables the image's entrypoint, as does a manifest's `command`.
            service.node.required("command")?;
            field = "command";
        } else {
            to.set("command", entrypoint.with_texts(words));
        }
    }

    if let Some(command) = service.node.find("command") {
        to.set(field, command.with_texts(units::command_args(command)?));
    }

    Ok(())
}

fn plain_keys(_: &mut Context<'_>, service: &Service<'_>, to: &mut Node) -> Result {
    copy_fields(service.node, to, PLAIN_KEYS)?;
    // In Docker a limit reserves nothing. In a manifest the request defaults to the limit, so set a
    // minimal request.
    for (resource, least) in [("cpu", "1m"), ("memory", "4Mi")] {
        let request = format!("resources.requests.{resource}");
        if let (Some(limit), None) =
            (to.find(&format!("resources.limits.{resource}")), to.find(&request))
        {
            to.set(&request, limit.with_text(least));
        }
    }

    Ok(())
}

fn open_files(_: &mut Context<'_>, service: &Service<'_>, to: &mut Node) -> Result {
    let hard: Converter = |limit| units::limit(limit.find("hard").unwrap_or(limit));
    copy_fields(service.node, to, &[("ulimits.nofile", "ulimits.nofile", hard)])
}

/// Converts `blkio_config` rates to limits on the service's volumes. Device paths are ignored
/// because tasks migrate between nodes.
fn io_limits(cx: &mut Context<'_>, service: &Service<'_>, to: &mut Node) -> Result {
    let table: [(&str, &str, Converter); 4] = [
        ("device_read_bps", "ioLimits.readBps", units::bytes),
        ("device_write_bps", "ioLimits.writeBps", units::bytes),
        ("device_read_iops", "ioLimits.readIops", units::limit),
        ("device_write_iops", "ioLimits.writeIops", units::limit),
    ];

    for (key, field, unit) in table {
        let [first, others @ ..] = service.node.items_at(&format!("blkio_config.{key}"))? else {
            continue;
        };

        if to.items_at("volumes")?.is_empty() {
            cx.report.warn(
                first,
                "ignored: I/O limits apply only to volumes, and this service has none",
            );
            continue;
        }

        copy_fields(first, to, &[("rate", field, unit)])?;
        for other in others {
            cx.report.warn(other, "ignored: the first rate applies to every volume of the service");
        }
    }

    Ok(())
}

fn security_options(cx: &mut Context<'_>, service: &Service<'_>, to: &mut Node) -> Result {
    for option in service.node.items_at("security_opt")? {
        match option.text()?.split_once([':', '=']).unwrap_or((option.text()?, "true")) {
            ("no-new-privileges", value) => {
                to.set("securityContext.noNewPrivileges", units::flag(&option.with_text(value))?)
            }
            (_, "unconfined" | "disable") => {
                cx.report.warn(option, "ignored: container confinement cannot be disabled")
            }
            _ => cx
                .report
                .error(option, "not supported: custom seccomp, AppArmor and SELinux profiles"),
        }
    }

    Ok(())
}

fn namespaces(cx: &mut Context<'_>, service: &Service<'_>, _: &mut Node) -> Result {
    for (key, fine, reason) in [
        (
            "network_mode",
            &["service", "bridge", "default", "none"][..],
            "each task has its own network namespace; list its ports in `ports`",
        ),
        ("pid", &["service"], "a PID namespace can be shared only within a task"),
        ("ipc", &["private", "shareable"], "each container has its own IPC namespace"),
    ] {
        if let Some(mode) = service.node.find(key)
            && !fine.contains(&mode.text()?.split(':').next().unwrap_or_default())
        {
            cx.report.error(mode, format!("not supported: {reason}"));
        }
    }

    Ok(())
}

fn sysctls(cx: &mut Context<'_>, service: &Service<'_>, _: &mut Node) -> Result {
    for (name, value) in service.node.entries_at("sysctls")? {
        let only_tunes =
            ["net.core.", "net.ipv4.tcp_", "net.ipv6.", "net.ipv4.ip_unprivileged_port_start"];
        if only_tunes.iter().any(|start| name.starts_with(start)) {
            cx.report.warn(value, "ignored: sysctls cannot be set per task")
        } else {
            cx.report.error(value, "not supported: sysctls cannot be set per task")
        }
    }
    Ok(())
}

fn health(cx: &mut Context<'_>, service: &Service<'_>, to: &mut Node) -> Result {
    let Some(check) = service.node.find("healthcheck") else { return Ok(()) };
    let command = match check.find("test") {
        _ if check.is_on("disable")? => None,
        Some(test) => health_command(test)?,
        None => {
            cx.report
                .warn(check, "ignored: without `test`, the image's health check is used unchanged");
            return Ok(());
        }
    };
    match command {
        Some(command) => to.set("healthcheck", probe(check, command)?),
        None => to.set("healthcheck.disable", check.with_plain(true)),
    }

    Ok(())
}

/// Returns the health check command, or `None` if the check is disabled.
fn hooks(_: &mut Context<'_>, service: &Service<'_>, to: &mut Node) -> Result {
    for (key, field) in [
        ("post_start", "lifecycle.postStart.exec.command"),
        ("pre_stop", "lifecycle.preStop.exec.command"),
    ] {
        match service.node.items_at(key)? {
            [] => {}
            [hook] => {
                to.set(field, hook.with_texts(units::command_args(hook.required("command")?)?))
            }
            [_, second, ..] => {
                return Err(second
                    .diagnostic("not supported: a second hook; join the commands with `sh -c`"));
            }
        }
    }

    Ok(())
}

fn health_command(test: &Node) -> Result<Option<Node>> {
    let in_shell = |line: &str| Some(test.with_texts(["/bin/sh", "-c", line]));
    if let Ok(line) = test.text() {
        return Ok(in_shell(line));
    }

    match units::command_args(test)?.split_first().map(|(first, rest)| (first.as_str(), rest)) {
        Some(("NONE", _)) => Ok(None),
        Some(("CMD", words)) => Ok(Some(test.with_texts(words))),
        // Like Docker, pass any additional items to the shell as arguments.
        Some(("CMD-SHELL", words)) => {
            Ok(Some(test.with_texts([&["/bin/sh".into(), "-c".into()], words].concat())))
        }
        _ => Err(test.diagnostic("the list must start with CMD, CMD-SHELL or NONE")),
    }
}

/// Converts a Compose `healthcheck` to a probe that runs `command`. As in Docker, a duration or a
/// retry count of zero stands for the default.
fn probe(check: &Node, command: Node) -> Result<Node> {
    let nonzero_duration = |key: &str| -> Result<Option<Duration>> {
        let duration = check.find(key).map(units::duration).transpose()?;
        Ok(duration.filter(|duration| !duration.is_zero()))
    };
    let interval = nonzero_duration("interval")?.unwrap_or(DEFAULT_HEALTH_INTERVAL);
    let timeout = nonzero_duration("timeout")?;
    let start_period = nonzero_duration("start_period")?.unwrap_or_default().max(START_PERIOD_MIN);

    // A probe's timeout can't exceed its interval. A configured timeout raises the interval, while
    // the default one is shortened.
    let interval = interval.max(timeout.unwrap_or_default());
    let timeout = timeout.unwrap_or(DEFAULT_HEALTH_INTERVAL).min(interval);

    let mut probe = check.with_keys(&[]);
    probe.set("exec.command", command);
    probe.set("interval", units::with_time(check, interval));
    probe.set("timeout", units::with_time(check, timeout));
    probe.set("startPeriod", units::with_time(check, start_period));

    if let Some(retries @ 1..) = check.find("retries").map(Node::number).transpose()? {
        probe.set("failureThreshold", check.with_plain(retries.min(FAILURE_THRESHOLD_MAX)));
    }

    Ok(probe)
}
