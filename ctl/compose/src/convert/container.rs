//! Converts what a service says about its container: image, command, limits, privileges and health.

use super::units::{self, Unit};
use super::{Context, Service, Step, carry, legal, mounts, objects, ports};
use crate::node::{Node, Result};
use crate::{Build, Variables};
use std::time::Duration;

pub(super) const STEPS: &[Step] = &[
    image,
    command,
    objects::environment,
    ports::convert,
    mounts::convert,
    mounts::tmpfs,
    objects::granted,
    plain_keys,
    open_files,
    io_limits,
    security_options,
    namespaces,
    sysctls,
    health,
];

/// The keys that are one field each. Of two keys for the same field, the later one wins.
const PLAIN_KEYS: &[(&str, &str, Unit)] = &[
    ("working_dir", "workingDir", units::text),
    ("user", "user", units::text),
    ("stdin_open", "stdin", units::flag),
    ("tty", "tty", units::flag),
    ("init", "init", units::flag),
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

/// Docker's `interval` and `timeout` of a health check.
const HEALTH_TIME: Duration = Duration::from_secs(30);
/// The least time for a start. Docker never stops an unhealthy container, so many files allow a database too little time.
const STARTING_MIN: Duration = Duration::from_secs(300);
/// The most failures that a probe can count.
const FAILURES_MAX: u64 = 100;

fn image(cx: &mut Context<'_>, service: &Service<'_>, to: &mut Node) -> Result {
    let node = service.node;
    to.set("name", node.with_text(legal(service.name)));
    let image = match (node.find("image"), node.find("build")) {
        (Some(image), _) => image.with_text(image.text()?),
        (None, Some(build)) => build.with_text(format!("{}:latest", cx.name_of(service.name))),
        (None, None) => return Err(node.remark("has neither `image` nor `build`")),
    };
    to.set("image", image.clone());
    if let Some(written) = node.find("build") {
        let always = node.text_at("pull_policy")? == Some("build");
        cx.builds.push(Build { always, ..build(written, image.text()?)? });
        to.set("imagePullPolicy", written.with_text("never"));
    } else if let Some(policy) = node.find("pull_policy") {
        let word =
            if policy.text()?.starts_with("every_") { "always" } else { policy.choice(&PULL_POLICIES)? };
        to.set("imagePullPolicy", policy.with_text(word));
    }
    Ok(())
}

fn build(node: &Node, image: &str) -> Result<Build> {
    let context = build_context(node)?;
    let mut args = Variables::new();
    for (name, value) in node.entries_at("args")?.iter().filter(|(_, value)| !value.is_null()) {
        args.insert(name.clone(), value.text()?.into());
    }
    Ok(Build {
        image: image.into(),
        dockerfile: node.text_at("dockerfile")?.map(|file| context.join(file)),
        inline: node.text_at("dockerfile_inline")?.map(Into::into),
        target: node.text_at("target")?.map(Into::into),
        always: false,
        place: node.place.clone(),
        context,
        args,
    })
}

/// The directory from which an image is built.
pub(super) fn build_context(build: &Node) -> Result<std::path::PathBuf> {
    match build.find("context") {
        Some(url) if url.text()?.contains("://") || url.text()?.starts_with("git@") => {
            Err(url.remark("not supported: clone the repository, and name its directory"))
        }
        Some(context) => context.path(),
        None => Ok(build.place.file.dir.clone()),
    }
}

fn command(_: &mut Context<'_>, service: &Service<'_>, to: &mut Node) -> Result {
    let mut field = "args";
    if let Some(entrypoint) = service.node.find("entrypoint") {
        let words = units::words(entrypoint)?;
        if words.concat().is_empty() {
            // An empty entrypoint switches the image's entrypoint off, and so does a manifest's `command`.
            service.node.required("command")?;
            field = "command";
        } else {
            to.set("command", entrypoint.with_texts(words));
        }
    }
    if let Some(command) = service.node.find("command") {
        to.set(field, command.with_texts(units::words(command)?));
    }
    Ok(())
}

fn plain_keys(_: &mut Context<'_>, service: &Service<'_>, to: &mut Node) -> Result {
    carry(service.node, to, PLAIN_KEYS)?;
    // Under Docker a limit reserves nothing. In a manifest it reserves as much, unless there is a request.
    for (resource, least) in [("cpu", "1m"), ("memory", "4Mi")] {
        let request = format!("resources.requests.{resource}");
        if let (Some(limit), None) = (to.find(&format!("resources.limits.{resource}")), to.find(&request)) {
            to.set(&request, limit.with_text(least));
        }
    }
    Ok(())
}

fn open_files(_: &mut Context<'_>, service: &Service<'_>, to: &mut Node) -> Result {
    let hard: Unit = |limit| units::limit(limit.find("hard").unwrap_or(limit));
    carry(service.node, to, &[("ulimits.nofile", "ulimits.nofile", hard)])
}

/// A task changes its node, so a device's path means nothing. The limits apply to the volumes instead.
fn io_limits(cx: &mut Context<'_>, service: &Service<'_>, to: &mut Node) -> Result {
    let table: [(&str, &str, Unit); 4] = [
        ("device_read_bps", "ioLimits.readBps", units::bytes),
        ("device_write_bps", "ioLimits.writeBps", units::bytes),
        ("device_read_iops", "ioLimits.readIops", units::limit),
        ("device_write_iops", "ioLimits.writeIops", units::limit),
    ];
    for (key, field, unit) in table {
        let [first, others @ ..] = service.node.items_at(&format!("blkio_config.{key}"))? else { continue };
        if to.items_at("volumes")?.is_empty() {
            cx.report.note(first, "left out: only volumes can be limited, and this service has none");
            continue;
        }
        carry(first, to, &[("rate", field, unit)])?;
        for other in others {
            cx.report.note(other, "left out: the first rate applies to each volume of the service");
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
                cx.report.note(option, "left out: all containers are confined in the same way")
            }
            _ => cx
                .report
                .refuse(option, "not supported: Dray loads no profiles of seccomp, AppArmor or SELinux"),
        }
    }
    Ok(())
}

fn namespaces(cx: &mut Context<'_>, service: &Service<'_>, _: &mut Node) -> Result {
    for (key, fine, reason) in [
        (
            "network_mode",
            &["service", "bridge", "default", "none"][..],
            "a task has its own network; list what it listens on in `ports`",
        ),
        ("pid", &["service"], "a container sees only the processes of its own task"),
        ("ipc", &["private", "shareable"], "each container has its own shared memory"),
    ] {
        if let Some(mode) = service.node.find(key)
            && !fine.contains(&mode.text()?.split(':').next().unwrap_or_default())
        {
            cx.report.refuse(mode, format!("not supported: {reason}"));
        }
    }
    Ok(())
}

fn sysctls(cx: &mut Context<'_>, service: &Service<'_>, _: &mut Node) -> Result {
    for (name, value) in service.node.entries_at("sysctls")? {
        let only_tunes = ["net.core.", "net.ipv4.tcp_", "net.ipv6.", "net.ipv4.ip_unprivileged_port_start"];
        match only_tunes.iter().any(|start| name.starts_with(start)) {
            true => cx.report.note(value, "left out: all tasks have the same settings of the kernel"),
            false => cx.report.refuse(value, "not supported: all tasks have the same settings of the kernel"),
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
            cx.report.note(check, "left out: without `test`, the image's check is used with its own times");
            return Ok(());
        }
    };
    to.set(
        "healthcheck",
        command.map_or_else(|| Ok(check.with_text("none")), |command| probe(check, command))?,
    );
    Ok(())
}

/// The command of a health check. `None`: the check is switched off.
fn health_command(test: &Node) -> Result<Option<Node>> {
    let in_shell = |line: &str| Some(test.with_texts(["/bin/sh", "-c", line]));
    if let Ok(line) = test.text() {
        return Ok(in_shell(line));
    }
    match units::words(test)?.split_first().map(|(first, rest)| (first.as_str(), rest)) {
        Some(("NONE", _)) => Ok(None),
        Some(("CMD", words)) => Ok(Some(test.with_texts(words))),
        // Docker, too, gives further words to the shell as its arguments.
        Some(("CMD-SHELL", words)) => {
            Ok(Some(test.with_texts([&["/bin/sh".into(), "-c".into()], words].concat())))
        }
        _ => Err(test.remark("the list must begin with CMD, CMD-SHELL or NONE")),
    }
}

fn probe(check: &Node, command: Node) -> Result<Node> {
    let time = |key| Ok(check.find(key).map(units::duration).transpose()?.filter(|time| !time.is_zero()));
    let (interval, timeout) = (time("interval")?.unwrap_or(HEALTH_TIME), time("timeout")?);
    // Dray's timeout can't be longer than its interval. A check must not get less time than the file allows it.
    let every = interval.max(timeout.unwrap_or_default());
    let mut probe = check.with_keys(&[]);
    probe.set("exec.command", command);
    probe.set("interval", units::with_time(check, every));
    probe.set("timeout", units::with_time(check, timeout.unwrap_or(HEALTH_TIME).min(every)));
    probe.set(
        "startPeriod",
        units::with_time(check, time("start_period")?.unwrap_or_default().max(STARTING_MIN)),
    );
    if let Some(retries @ 1..) = check.find("retries").map(Node::number).transpose()? {
        probe.set("failureThreshold", check.with_plain(retries.min(FAILURES_MAX)));
    }
    Ok(probe)
}
