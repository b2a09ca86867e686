//! Builds the runtime bundle (OCI spec, layers, cgroup, mounts) for a container from its task
//! assignment and image.
//!
//! Only directory paths depend on the node, so the source and target of a migration create
//! identical containers.

use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, bail, ensure};
use dray_image::{ImageConfig, ImageFiles};
use dray_model::assignment::{ImageAssignment, TaskAssignment};
use dray_model::ids::InstanceId;
use dray_model::resources::ResourceAmounts;
use dray_model::sandbox::IoLimits;
use dray_model::spec::{Container, HostPath, Resources, Template};
use dray_network::address::host_end_name;
use dray_runtime::{
    Bundle, CgroupLimits, ContainerRole, CpuQuota, LogLimits, Mount, SeedContent, SeedFile,
    SpecOverrides, bind_shared, build_spec,
};

use super::Lifecycle;
use super::image_volumes::without_unusable;
use super::sandbox::{add_sandbox, id_map, resolve_seed_paths};
use crate::instance::{
    InstanceContainer, VolumeContents, cpu_shares, ensure_boot_id_file, fill_volumes,
    first_generation, open_volumes, runtime_id, writable_dir,
};
use crate::machine::{Config, Machine, mounted_share};
use crate::storage::secrets::{FetchedSecrets, Secrets};

/// The period of CPU quotas, in µs. This is the kernel's default.
pub(crate) const CPU_PERIOD_US: u64 = 100_000;
/// Path on the node of the init binary that containers with `init: true` run, from Debian's package
/// `tini`. Docker uses the same one.
const HOST_INIT: &str = "/usr/bin/tini-static";
/// Where a container sees its copy of [`HOST_INIT`].
const CONTAINER_INIT: &str = "/.dray-init";

/// Builds one container's runtime bundle (OCI spec, layers, cgroup, mounts) from its unpacked image
/// layers. The template of `task` must contain only this container.
pub(super) async fn bundle(
    lifecycle: &Lifecycle,
    member: &InstanceContainer,
    task: &TaskAssignment,
    layers: Vec<PathBuf>,
    volume_contents: VolumeContents,
) -> Result<Bundle> {
    let id = &member.instance;
    let root_id = lifecycle.machine.root_id(task.ip)?;
    let fetched_secrets = lifecycle.secrets.fetch(id, task, task.template.container()).await?;

    let inputs = BundleInputs {
        member: member.clone(),
        task: task.clone(),
        layers,
        volume_contents,
        root_id,
        secrets: lifecycle.secrets.clone(),
        fetched_secrets,
    };
    lifecycle.run_tracked(id, move |machine| build_blocking(machine, inputs)).await
}

/// What the blocking part of [`bundle`] needs.
struct BundleInputs {
    member: InstanceContainer,
    task: TaskAssignment,
    layers: Vec<PathBuf>,
    volume_contents: VolumeContents,
    /// The host ID of the container's root user.
    root_id: u32,
    secrets: Secrets,
    fetched_secrets: FetchedSecrets,
}

/// Does the blocking part of [`bundle`]. Besides describing the container, this opens its volumes
/// and provides its secrets and boot ID.
fn build_blocking(machine: &Machine, inputs: BundleInputs) -> Result<Bundle> {
    let BundleInputs { member, task, layers, volume_contents, root_id, secrets, fetched_secrets } =
        inputs;
    let id = &member.instance;
    let image_files = ImageFiles::new(&layers);
    let container = &without_unusable(task.template.container(), image_files);
    let template =
        Template { containers: vec![container.clone()], ..Template::clone(&task.template) };
    let task = TaskAssignment { template: template.into(), ..task };

    let image = image_config(machine, task.image.as_ref())?;
    let user = effective_user(container, &image);

    let mut mounts = open_volumes(machine, id, &task, volume_contents)?;
    mounts.extend(host_directories(machine, container)?);
    // Mount secret and config files last, because they may be located inside the other mounts.
    let provided_secrets = secrets.provide(&fetched_secrets)?;
    mounts.extend(provided_secrets.mounts);

    let boot_id_file = Some(ensure_boot_id_file(machine, id)?);
    let mut spec_overrides =
        SpecOverrides { mounts, boot_id_file, ..process_settings(machine, id, &task, &image) };
    let init_binary =
        if container.init { Some(add_init(&mut spec_overrides, volume_contents)?) } else { None };

    // Fill new volumes from the image. Skip that for volumes that other containers are using, or
    // that are still arriving from another node, because those must not be written to.
    if volume_contents == VolumeContents::Local {
        fill_volumes(machine, id, container, image_files)?;
    }

    let spec_overrides = add_sandbox(spec_overrides, container, image_files);
    // The image's configuration is left empty, because it has already been merged.
    let spec = build_spec(&Default::default(), &spec_overrides)?;
    let idmap = Some(id_map(root_id, user.as_deref(), image_files)?);

    let mut files = seed_files(machine, id, &task, image_files)?;
    files.extend(init_binary);

    let instance = runtime_id(&member);
    let cgroup = if container.io_limits == IoLimits::default() {
        machine.cgroups.instance(&instance)
    } else {
        machine.cgroups.instance_with_io(&instance)
    };

    Ok(Bundle {
        spec,
        user,
        idmap,
        layers,
        writable_dir: writable_dir(machine, &member),
        writable_bytes: machine.limits.container_files_bytes,
        device_minors: machine.anonymous_minors(task.devices),
        cgroup,
        // The caller changes this if the task has several containers.
        role: ContainerRole::Standalone,
        logs: LogLimits::default(),
        journal: machine.config.journald.then(|| journal_fields(id, container)),
        link: Some(host_end_name(&id.to_string())),
        files,
        secret_env: provided_secrets.env,
        instance,
    })
}

/// Returns the user that a container runs as, if it or its image names one.
fn effective_user(container: &Container, image: &ImageConfig) -> Option<String> {
    match &container.user {
        Some(user) => Some(user.clone()),
        // An image without a `USER` has an empty one.
        None if image.user.is_empty() => None,
        None => Some(image.user.clone()),
    }
}

/// Returns the command, environment and resource limits of `task`'s only container.
fn process_settings(
    machine: &Machine,
    id: &InstanceId,
    task: &TaskAssignment,
    image: &ImageConfig,
) -> SpecOverrides {
    let container = task.template.container();
    let node_memory_bytes = machine.about.capacity.memory_bytes;
    let mut settings = SpecOverrides {
        limits: limits(container.resources, machine.cpu_limit_millis()),
        oom_score_adj: Some(oom_score_adj(container.resources, node_memory_bytes)),
        ..merge_with_image(container, image, id)
    };

    let cpu_baseline = task.template.cpu_baseline.unwrap_or_default();
    super::cpu_baseline::add_env_switches(&mut settings.env, cpu_baseline);
    settings
}

/// Returns the files that are written into every container's root before it starts.
fn seed_files(
    machine: &Machine,
    id: &InstanceId,
    task: &TaskAssignment,
    image_files: ImageFiles<'_>,
) -> Result<Vec<SeedFile>> {
    let resolver = machine.network()?.spec().resolver;
    let etc_files = etc_files(id, task.ip, resolver, task.template.container());
    let mut files = resolve_seed_paths(etc_files, image_files);
    // `/.dray-generation` has a random ID, by which applications detect a checkpoint restore.
    files.push(first_generation()?);
    Ok(files)
}

/// Returns the fields of a container's records in the journal. Those without `DRAY_` are the ones
/// that Docker sets.
fn journal_fields(
    id: &InstanceId,
    container: &Container,
) -> std::collections::BTreeMap<String, String> {
    let task = &id.task;
    let fields = [
        ("SYSLOG_IDENTIFIER", task.to_string()),
        ("CONTAINER_NAME", container.name.clone()),
        ("IMAGE_NAME", dray_model::image::name(&container.image).into()),
        ("DRAY_NAMESPACE", task.namespace().into()),
        ("DRAY_WORKLOAD", task.workload.to_string()),
        ("DRAY_TASK", task.to_string()),
    ];
    fields.into_iter().map(|(name, value)| (name.into(), value)).collect()
}

/// Makes the container's command run under the init process tini. Returns the tini binary as a file
/// to copy into the container.
fn add_init(overrides: &mut SpecOverrides, volume_contents: VolumeContents) -> Result<SeedFile> {
    ensure!(
        volume_contents != VolumeContents::Local || Path::new(HOST_INIT).exists(),
        "`init: true` needs {HOST_INIT} on the node: install the package `tini`"
    );

    // With -s, tini also reaps orphans if it isn't PID 1, as with `shareProcessNamespace`.
    overrides
        .entrypoint
        .get_or_insert_default()
        .splice(..0, [CONTAINER_INIT, "-s", "--"].map(String::from));

    Ok(SeedFile { path: CONTAINER_INIT.into(), content: SeedContent::Executable(HOST_INIT.into()) })
}

/// Validates a container's `hostPaths` against the directories that this node allows, and returns
/// their bind mounts.
fn host_directories(machine: &Machine, container: &Container) -> Result<Vec<Mount>> {
    container.host_paths.iter().map(|wanted| host_directory(&machine.config, wanted)).collect()
}

/// Returns the bind mount for one host path, if this node's configuration allows it.
fn host_directory(config: &Config, wanted: &HostPath) -> Result<Mount> {
    let Config { host_paths, shared_paths, .. } = config;
    let path = Path::new(&wanted.path);
    let read_only = wanted.read_only;

    let allowed = host_paths.iter().chain(shared_paths).find(|allowed| allowed.path == wanted.path);
    let allowed = allowed
        .with_context(|| format!("host path {} is not allowed on this node", wanted.path))?;
    ensure!(
        allowed.writable || read_only,
        "host path {0} is read-only on this node: set `readOnly: true`, or ask the operator to \
         configure \"{0}:rw\"",
        wanted.path
    );

    ensure!(path.is_dir(), "host path {} is not a directory on this node", wanted.path);
    // Check the shared file system here too: the scheduler may not have heard of an unmount yet,
    // and isn't asked when a container restarts.
    let is_shared = shared_paths.iter().any(|shared| shared.path == wanted.path);
    ensure!(
        !is_shared || mounted_share(path).is_some(),
        "shared path {} is not mounted on this node",
        wanted.path
    );

    let mountinfo = std::fs::read_to_string("/proc/self/mountinfo")?;
    if let Some(below) = mounted_below(&mountinfo, path) {
        bail!(
            "submount {below:?} of the host path would not be visible in the container: allow it \
             as a separate host path, and unmount it here"
        );
    }

    Ok(bind_shared(path, Path::new(&wanted.mount_path), read_only))
}

/// Finds a mount point strictly below `dir` (proc_pid_mountinfo(5)).
fn mounted_below(mountinfo: &str, dir: &Path) -> Option<PathBuf> {
    dray_linux::mountinfo::mounts(mountinfo)
        .map(|mount| mount.point)
        .find(|point| point.starts_with(dir) && point != dir)
}

fn image_config(machine: &Machine, image: Option<&ImageAssignment>) -> Result<ImageConfig> {
    let image = image.context("image not found in the cluster")?;
    Ok(machine.images.image(&image.digest.parse()?)?.config)
}

/// The container image's `StopSignal`, if it has one.
pub(super) fn stop_signal(machine: &Machine, image: Option<&ImageAssignment>) -> Option<String> {
    image_config(machine, image).ok()?.stop_signal
}

/// Merges a container's command, environment and working directory with its image's defaults.
pub(super) fn merge_with_image(
    container: &Container,
    image: &ImageConfig,
    id: &InstanceId,
) -> SpecOverrides {
    // As in Kubernetes, `command` replaces the image's entrypoint and discards its arguments.
    let has_command = !container.command.is_empty();
    let entrypoint = if has_command { &container.command } else { &image.entrypoint };
    let args = if has_command || !container.args.is_empty() {
        container.args.clone()
    } else {
        image.command.clone()
    };

    // Of several entries with one name, the last counts.
    let mut env = vec![format!("HOSTNAME={}", host_name(container, id))];
    if container.tty {
        env.push("TERM=xterm".to_owned());
    }
    env.extend(image.env.iter().map(|(name, value)| format!("{name}={value}")));
    env.extend(container.env.iter().map(|var| format!("{}={}", var.name, var.value)));

    let image_dir = Some(&image.working_dir).filter(|dir| !dir.is_empty());

    SpecOverrides {
        entrypoint: Some(entrypoint.clone()),
        args: Some(args),
        env,
        cwd: container.working_dir.as_ref().or(image_dir).map(PathBuf::from),
        stdin: container.stdin,
        terminal: container.tty,
        hostname: Some(host_name(container, id)),
        ..SpecOverrides::default()
    }
}

fn host_name(container: &Container, id: &InstanceId) -> String {
    container.hostname.clone().unwrap_or_else(|| id.task.short())
}

/// Ranks containers for the OOM killer like Kubernetes' QoS classes: those without a memory request
/// are killed first, then those furthest above their request. The kernel adds each process's share
/// of memory, in thousandths. A container that can't exceed its request gets zero, because a lower
/// value needs a capability that root lacks on some nodes.
pub(super) fn oom_score_adj(Resources { requests, limits }: Resources, capacity_bytes: u64) -> i32 {
    let Some(request) = requests.memory.or(limits.memory) else { return 1000 };
    let reserved_permille =
        i32::try_from(request.0.saturating_mul(1000) / capacity_bytes.max(1)).unwrap_or(1000);
    if limits.memory.is_some_and(|limit| limit <= request) {
        0
    } else {
        (1000 - reserved_permille).clamp(2, 999)
    }
}

/// Converts a limit in millicores to a CPU quota. `None` means unlimited.
pub(super) fn cpu_quota(millis: Option<u64>) -> CpuQuota {
    // The kernel's minimum quota is 1 ms.
    CpuQuota {
        quota_us: millis.map(|millis| (millis * CPU_PERIOD_US / 1000).max(1000)),
        period_us: CPU_PERIOD_US,
    }
}

/// Converts resources to cgroup limits. The CPU limit is capped at the node's, because cgroup v1
/// rejects a quota above the parent's.
pub(super) fn limits(
    Resources { requests, limits }: Resources,
    node_cpu_millis: Option<u64>,
) -> CgroupLimits {
    let some = |amount: u64| Some(amount).filter(|amount| *amount > 0);
    let asked = ResourceAmounts::from(requests);
    let most = ResourceAmounts::from(limits);
    CgroupLimits {
        cpu_shares: Some(cpu_shares(Resources { requests, limits })),
        cpu_quota_us: cpu_quota(some(most.cpu_millis.min(node_cpu_millis.unwrap_or(u64::MAX))))
            .quota_us,
        cpu_period_us: some(most.cpu_millis).map(|_| CPU_PERIOD_US),
        memory_bytes: some(most.memory_bytes),
        memory_reservation_bytes: some(asked.memory_bytes),
        pids: some(most.pids),
    }
}

/// Generates `/etc/hostname`, `/etc/hosts` and `/etc/resolv.conf`. They replace the image's files,
/// but are skipped where a mount covers them.
fn etc_files(
    id: &InstanceId,
    ip: Ipv4Addr,
    resolver: Ipv4Addr,
    container: &Container,
) -> Vec<SeedFile> {
    let volumes = container.volumes.iter().map(|volume| &volume.mount_path);
    let mut mounted = volumes.chain(container.host_paths.iter().map(|host| &host.mount_path));
    // A mount at `/etc` or above covers all three files.
    if mounted.any(|dir| Path::new("/etc").starts_with(dir)) {
        return Vec::new();
    }

    // In `/etc/hosts`, the first name is the canonical one. Unless the container sets a hostname,
    // that is the task's full name, which other namespaces can resolve too.
    let mut host_names: Vec<String> =
        container.hostname.iter().cloned().chain([id.task.to_string(), id.task.short()]).collect();
    host_names.dedup();
    let hosts_line = format!("{ip}\t{}", host_names.join(" "));

    let file = |path: &str, content: String| SeedFile {
        path: path.into(),
        content: SeedContent::Text(content),
    };

    let mut seeds = vec![
        file("/etc/hostname", format!("{}\n", host_name(container, id))),
        file("/etc/hosts", format!("127.0.0.1\tlocalhost\n::1\tlocalhost\n{hosts_line}\n")),
        // DNS is down for a second or two while the agent restarts, so a lookup must keep trying
        // for longer. musl treats the timeout as the total for all attempts, so the timeout alone
        // must cover the restart.
        file("/etc/resolv.conf", format!("nameserver {resolver}\noptions timeout:4 attempts:4\n")),
    ];

    // The container's own `files` are mounts too.
    seeds.retain(|seed| !container.files.iter().any(|file| seed.path.starts_with(&file.path)));

    seeds
}

#[cfg(test)]
mod tests {
    use dray_model::Quantities;

    use super::*;

    fn container(value: serde_json::Value) -> Container {
        serde_json::from_value(value).unwrap()
    }

    fn image() -> ImageConfig {
        ImageConfig {
            entrypoint: vec!["/entry".into()],
            command: vec!["default".into()],
            env: vec![("A".into(), "1".into())],
            working_dir: "/image".into(),
            ..ImageConfig::default()
        }
    }

    #[test]
    fn command_overrides_image_entrypoint_and_args() {
        let id = "redis-0@1".parse().unwrap();
        let table = [
            (serde_json::json!({}), vec!["/entry"], vec!["default"]),
            (serde_json::json!({"args": ["x"]}), vec!["/entry"], vec!["x"]),
            (serde_json::json!({"command": ["/own"]}), vec!["/own"], vec![]),
            (serde_json::json!({"command": ["/own"], "args": ["x"]}), vec!["/own"], vec!["x"]),
        ];

        for (mut value, entrypoint, args) in table {
            value["name"] = "main".into();
            value["image"] = "redis:7".into();
            let made = merge_with_image(&container(value), &image(), &id);
            assert_eq!(
                (made.entrypoint.unwrap(), made.args.unwrap()),
                (
                    entrypoint.into_iter().map(String::from).collect::<Vec<_>>(),
                    args.into_iter().map(String::from).collect::<Vec<_>>(),
                )
            );
        }
    }

    #[test]
    fn finds_submounts() {
        let mounts = "21 1 8:1 / / rw - ext4 x rw\n30 21 0:5 / /srv rw - tmpfs x rw\n\
            31 30 0:6 / /srv/disk1 rw - tmpfs x rw\n32 21 0:7 / /a\\040b/c rw - tmpfs x rw\n";
        for (dir, below) in [
            ("/srv", Some("/srv/disk1")),
            ("/srv/disk1", None),
            ("/srv/disk", None),
            ("/a b", Some("/a b/c")),
        ] {
            assert_eq!(mounted_below(mounts, Path::new(dir)), below.map(PathBuf::from), "{dir}");
        }
    }

    #[test]
    fn converts_limits_to_kernel_units() {
        let requests = Quantities { cpu: Some("250m".parse().unwrap()), ..Quantities::default() };
        let most = Quantities {
            cpu: Some("1.5".parse().unwrap()),
            memory: Some("64Mi".parse().unwrap()),
            pids: Some(9),
        };
        let resources = Resources { requests, limits: most };
        assert_eq!(limits(resources, Some(500)).cpu_quota_us, Some(50_000));

        let made = limits(resources, None);
        assert_eq!((made.cpu_shares, made.cpu_quota_us), (Some(256), Some(150_000)));
        assert_eq!((made.memory_bytes, made.pids), (Some(64 << 20), Some(9)));
        assert_eq!(
            limits(Resources::default(), Some(500)),
            CgroupLimits { cpu_shares: Some(10), ..CgroupLimits::default() }
        );
    }

    #[test]
    fn oom_score_is_highest_without_request() {
        let memory = |mib: Option<u64>| Quantities {
            memory: mib.map(|mib| dray_model::MemoryBytes(mib << 20)),
            ..Quantities::default()
        };
        for (request, limit, score) in [
            (None, None, 1000),
            (Some(16), None, 969),
            (Some(256), Some(400), 500),
            (Some(320), Some(320), 0),
            (None, Some(64), 0),
        ] {
            assert_eq!(
                oom_score_adj(
                    Resources { requests: memory(request), limits: memory(limit) },
                    512 << 20
                ),
                score
            );
        }
    }
}
