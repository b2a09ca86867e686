//! Statically checks a container spec against its image for startup errors. A scheduler requests
//! this before accepting a manifest.
//!
//! Nothing is run or mounted. Only certain failures are rejected: a command inside a volume, for
//! example, may or may not exist.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use dray_image::{ImageConfig, ImageFiles};
use dray_model::image_volumes::mountable_paths;
use dray_model::signal::signal_number;
use dray_model::spec::Container;
use dray_proto::internal::{CheckContainerResponse, FieldViolation};
use dray_runtime::{
    IdMap, ProcessSpec, build_spec, command_candidates, is_reserved, missing_file_capabilities,
    user_ids,
};
use rustix::process::{Resource, getrlimit};

use super::bundle::merge_with_image;
use super::sandbox::{RUNTIME_MOUNTS, accounts, add_sandbox, id_map, real_mount_point, used_ids};
use crate::machine::Machine;

/// How much of a script the kernel reads to find its interpreter (execve(2)).
const SCRIPT_HEAD_BYTES: u64 = 256;
/// Bounds the warnings for one image.
const VOLUME_WARNINGS_MAX: usize = 16;

/// Checks a container spec against its image, which must be present on this node.
pub(crate) fn check(
    machine: &Machine,
    container: &Container,
    digest: &str,
) -> Result<CheckContainerResponse> {
    let image = machine.images.image(&digest.parse()?)?;
    let layers = machine.images.stack(&image, &machine.limits.image)?;
    let mut found = check_files(container, &image.config, ImageFiles::new(&layers))?;
    let limits = container.ulimits.nofile.zip(getrlimit(Resource::Nofile).maximum);

    found.warnings.extend(limits.filter(|(wanted, most)| wanted > most).map(|(wanted, most)| {
        let node = &machine.config.name;
        format!(
            "ulimits.nofile is {wanted}, but node {node} allows only {most}: raise LimitNOFILE \
             for its agent"
        )
    }));

    Ok(found)
}

/// Checks the container's command, user, working directory and mount points against the image's
/// files. Each violation names the manifest field that is at fault.
fn check_files(
    container: &Container,
    image: &ImageConfig,
    files: ImageFiles<'_>,
) -> Result<CheckContainerResponse> {
    let process = predict_process(container, image, files)?;
    let root = RootView::new(container, files);
    let user = container.user.as_ref().unwrap_or(&image.user);
    // The container's user namespace maps only some user and group IDs. Which ones doesn't depend
    // on the range of host IDs behind them, so any range will do for this check.
    let any_host_base = 0;
    let mapped_ids = id_map(any_host_base, Some(user), files)?;

    let mut violations = Vec::new();
    let mut reject = |field: &str, problem: String| {
        violations.push(FieldViolation { field: field.to_owned(), problem });
    };

    // A `PATH` that comes from an outside source has no value yet, so the command can't be looked
    // up.
    let is_path_known =
        !container.env.iter().any(|variable| variable.name == "PATH" && variable.source.is_some());
    if is_path_known && let Some(problem) = root.command_problem(&process) {
        reject("command", problem);
    }
    if let Some(problem) = root.user_problem(user, mapped_ids)? {
        reject("user", problem);
    }
    if let Some(dir) = root.resolve_in_image(process.cwd())
        && let Some(problem) = file_in_the_way(files, &dir)
    {
        reject("workingDir", problem);
    }

    let mounted: Vec<PathBuf> = mounted_directories(container).map(|(_, dir)| dir.into()).collect();
    for (field, dir) in mounted_directories(container) {
        if let Some(problem) = root.mount_problem(dir.as_ref(), &mounted) {
            reject(&field, problem);
        }
    }

    let mut warnings = Vec::new();
    warnings.extend(unmapped_id_warning(user, mapped_ids, files)?);
    warnings.extend(image_warnings(image, &root));

    Ok(CheckContainerResponse { violations, warnings })
}

/// Builds the container's process as a real start would.
fn predict_process(
    container: &Container,
    image: &ImageConfig,
    files: ImageFiles<'_>,
) -> Result<ProcessSpec> {
    // No check depends on the instance ID.
    let merged = merge_with_image(container, image, &"any-0@1".parse()?);
    let mut spec_overrides = add_sandbox(merged, container, files);
    // Mounts are checked separately, each with its field.
    spec_overrides.mounts.clear();

    let spec = build_spec(&Default::default(), &spec_overrides)?;
    spec.process().clone().context("OCI spec has no process")
}

/// Warns of the first ID that the container uses, but that its user namespace can't map.
fn unmapped_id_warning(
    user: &str,
    mapped_ids: IdMap,
    files: ImageFiles<'_>,
) -> Result<Option<String>> {
    // `u32::MAX` is `(uid_t) -1`, which stands for no ID and can never be mapped.
    let is_unmapped = |id: &u32| !mapped_ids.has(*id) && *id != u32::MAX;
    let unmapped = used_ids(Some(user), files)?.into_iter().find(is_unmapped);

    Ok(unmapped.map(|id| {
        format!("{}; files with that ID will be owned by nobody", unmapped_id_message(id))
    }))
}

/// Warns of the image's settings that won't have their usual effect.
fn image_warnings(image: &ImageConfig, root: &RootView<'_>) -> Vec<String> {
    let mut warnings = Vec::new();
    let with_volume = mountable_paths(&image.volumes);
    let lacks_mount = |dir: &&String| {
        let dir = Path::new("/").join(dir);
        !with_volume.iter().any(|volume| dir.starts_with(volume))
            && root.resolve_in_image(&dir).is_some()
    };
    for dir in image.volumes.iter().filter(lacks_mount).take(VOLUME_WARNINGS_MAX) {
        warnings.push(format!(
            "the image's VOLUME {dir:?} gets no volume of its own, so its files go with the \
             container: mount a volume where it has data"
        ));
    }

    if let Some(name) = &image.stop_signal
        && signal_number(name).is_err()
    {
        warnings.push(format!(
            "the image's StopSignal {name:?} is not a valid signal, so SIGTERM is sent unless \
             `stopSignal` is set"
        ));
    }
    warnings
}

/// A container's mount paths, each with the manifest field that sets it.
fn mounted_directories(container: &Container) -> impl Iterator<Item = (String, &String)> {
    let lists: [(_, Vec<_>); 3] = [
        ("volumes", container.volumes.iter().map(|volume| &volume.mount_path).collect()),
        ("hostPaths", container.host_paths.iter().map(|host| &host.mount_path).collect()),
        ("tmpfs", container.tmpfs.iter().map(|tmpfs| &tmpfs.mount_path).collect()),
    ];
    lists.into_iter().flat_map(|(list, dirs)| {
        dirs.into_iter().enumerate().map(move |(i, dir)| (format!("{list}[{i}].mountPath"), dir))
    })
}

/// A container's root filesystem, as far as it can be predicted from the image.
struct RootView<'a> {
    files: ImageFiles<'a>,
    /// The container's mount points, whose contents can't be predicted from its image.
    covered: Vec<PathBuf>,
    has_own_cgroups: bool,
}

impl<'a> RootView<'a> {
    fn new(container: &Container, files: ImageFiles<'a>) -> Self {
        let own = mounted_directories(container)
            .map(|(_, dir)| dir)
            .chain(container.files.iter().map(|file| &file.path));
        let own = own.map(|path| files.resolve(path.as_ref(), &[]));
        let covered = own.chain(RUNTIME_MOUNTS.map(PathBuf::from)).collect();
        RootView { files, covered, has_own_cgroups: container.systemd }
    }

    /// Resolves a path through the container image's symlinks. Returns `None` if the path leads
    /// into a mount.
    fn resolve_in_image(&self, path: &Path) -> Option<PathBuf> {
        Some(self.files.resolve(path, &self.covered))
            .filter(|real| !self.covered.iter().any(|dir| real.starts_with(dir)))
    }

    /// Looks the process's command up as `execvp` would, and returns why it can't run. `None` means
    /// that it can, or that this can't be predicted.
    fn command_problem(&self, process: &ProcessSpec) -> Option<String> {
        let name = process.args().iter().flatten().next();
        let Some(name) = name.filter(|name| !name.is_empty()) else {
            return Some(
                "no command specified, and the image has no default: set `command`".into(),
            );
        };

        let env = process.env().as_deref().unwrap_or_default();
        let mut has_non_executable = false;
        for candidate in command_candidates(name, env, process.cwd()) {
            // A candidate inside a mount may exist, so no problem is certain.
            let path = self.resolve_in_image(&candidate)?;
            let Some(found) = self.files.metadata(&path) else { continue };
            if found.is_file() && found.mode() & 0o111 != 0 {
                return self.executable_problem(&path, process);
            }
            has_non_executable = true;
        }

        if has_non_executable {
            return Some(format!(
                "command is not executable in image: {name}; it must be a file with mode +x"
            ));
        }
        let advice = if name.contains(' ') {
            "write each argument as a separate list item, or use [sh, -c, \"...\"]"
        } else {
            "specify the path of an executable in the image"
        };
        Some(format!("command not found in image: {name}; {advice}"))
    }

    /// Returns why the executable file at `path` would still fail to run as the container's
    /// command. A file that can't be read counts as fine.
    fn executable_problem(&self, path: &Path, process: &ProcessSpec) -> Option<String> {
        // With one of these flags, systemd doesn't act as the system's init.
        let is_non_init_flag =
            |arg: &String| ["--user", "--version", "--help", "--test"].contains(&arg.as_str());
        let is_systemd_init = path.ends_with("lib/systemd/systemd")
            && !process.args().iter().flatten().any(is_non_init_flag);
        if is_systemd_init && !self.has_own_cgroups {
            return Some(
                "systemd needs a cgroup subtree of its own to run as PID 1: set `systemd: true`"
                    .into(),
            );
        }

        let missing_capabilities =
            missing_file_capabilities(&self.files.open(path)?, process).join(", ");
        if !missing_capabilities.is_empty() {
            return Some(format!(
                "{} has file capabilities that the container lacks: add {missing_capabilities} to \
                 `securityContext.capabilities.add`, or remove them from the file",
                path.display()
            ));
        }

        self.interpreter_problem(path, process)
    }

    /// Returns a problem if `path` is a script whose interpreter is certainly missing. `None` also
    /// means that the file can't be read, is no script, or has its interpreter inside a mount.
    fn interpreter_problem(&self, path: &Path, process: &ProcessSpec) -> Option<String> {
        let head = self.files.head(path, SCRIPT_HEAD_BYTES).ok()?;
        let interpreter = interpreter(&head)?;
        let interpreter_path = self.resolve_in_image(&process.cwd().join(interpreter))?;
        if self.files.metadata(&interpreter_path).is_some() {
            return None;
        }

        let advice = if interpreter.ends_with('\r') {
            "save the script with Unix line endings"
        } else {
            "change the `#!` line"
        };
        Some(format!(
            "the interpreter {interpreter:?} of {} is not in the image: {advice}",
            path.display()
        ))
    }

    fn user_problem(&self, user: &str, ids: IdMap) -> Result<Option<String>> {
        // The accounts are unknown if a mount covers the image's lists.
        let is_mounted = |path: &str| self.resolve_in_image(Path::new(path)).is_none();
        if is_mounted("/etc/passwd") || is_mounted("/etc/group") {
            return Ok(None);
        }

        let [passwd, group] = accounts(self.files)?;
        Ok(match user_ids(user, &passwd, &group) {
            Ok(needed) => needed
                .into_iter()
                .find(|id| !ids.has(*id))
                .map(|id| format!("{}; choose another user", unmapped_id_message(id))),
            Err(unknown) => Some(format!(
                "{unknown}; use a name defined in the image, or numeric IDs such as \"1000:1000\""
            )),
        })
    }

    fn mount_problem(&self, dir: &Path, all: &[PathBuf]) -> Option<String> {
        let real = real_mount_point(self.files, dir, all);
        if is_reserved(&real) {
            return Some(format!(
                "a symlink in the image resolves to {}, where mounts are not allowed",
                real.display()
            ));
        }

        // The image's files don't matter to a mount point inside another mount.
        self.resolve_in_image(dir.parent()?)?;
        file_in_the_way(self.files, dir)
    }
}

/// Returns an error message if `dir` or one of its ancestors is a non-directory in the container
/// image.
fn file_in_the_way(files: ImageFiles<'_>, dir: &Path) -> Option<String> {
    let file =
        dir.ancestors().find(|path| files.metadata(path).is_some_and(|found| !found.is_dir()))?;
    Some(format!("{} is a file in the image: choose a directory", file.display()))
}

/// Parses the interpreter from a script's shebang line.
fn interpreter(head: &[u8]) -> Option<&str> {
    let line = head.strip_prefix(b"#!")?.split(|byte| *byte == b'\n').next()?;
    str::from_utf8(line).ok()?.split([' ', '\t', '\0']).find(|word| !word.is_empty())
}

fn unmapped_id_message(id: u32) -> String {
    format!(
        "ID {id} can't be mapped into the container: up to {} IDs above 65535 are supported, and \
         they replace the IDs from 61100 up",
        IdMap::HIGH_MAX
    )
}

#[cfg(test)]
mod tests {
    use std::fs::{self, Permissions};
    use std::os::unix::fs::{PermissionsExt, symlink};

    use serde_json::json;

    use super::*;

    fn image() -> tempfile::TempDir {
        let dir = tempfile::tempdir().unwrap();
        for (path, mode, content) in [
            ("usr/bin/sh", 0o755, ""),
            ("usr/bin/ping", 0o755, ""),
            ("usr/bin/script", 0o755, "#! /bin/sh -e\n"),
            ("usr/bin/windows", 0o755, "#!/bin/sh\r\n"),
            ("lib/systemd/systemd", 0o755, ""),
            ("etc/passwd", 0o644, "app:x:1000680000:0::/:/bin/sh\n"),
        ] {
            let path = dir.path().join(path);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(&path, content).unwrap();
            fs::set_permissions(&path, Permissions::from_mode(mode)).unwrap();
        }

        symlink("/proc/sys", dir.path().join("trap")).unwrap();
        symlink("usr/bin", dir.path().join("bin")).unwrap();
        symlink("/lib/systemd/systemd", dir.path().join("bin/init")).unwrap();

        let net_raw = [0x0200_0001_u32, 1 << 13, 0, 0, 0].map(u32::to_le_bytes).concat();
        let flags = rustix::fs::XattrFlags::empty();
        rustix::fs::setxattr(dir.path().join("bin/ping"), "security.capability", &net_raw, flags)
            .unwrap();

        dir
    }

    #[test]
    fn warns_about_invalid_stop_signal() {
        let dir = image();
        let container =
            serde_json::from_value(json!({"name": "main", "image": "app:1", "command": ["sh"]}))
                .unwrap();
        for (name, warnings) in [("SIGRTMIN+3", 0), ("SIGFOO", 1)] {
            let image = ImageConfig { stop_signal: Some(name.into()), ..ImageConfig::default() };
            let found =
                check_files(&container, &image, ImageFiles::new(&[dir.path().to_owned()])).unwrap();
            assert_eq!(
                found.warnings.iter().filter(|warning| warning.contains(name)).count(),
                warnings
            );
        }
    }

    #[test]
    fn rejects_only_certain_failures() {
        let dir = image();
        let layers = [dir.path().to_owned()];
        let volume = |path| json!([{"name": "data", "mountPath": path}]);
        for (mut container, expected) in [
            (json!({}), "command: no command"),
            (json!({"command": ["script"], "user": "app", "workingDir": "/new"}), ""),
            (json!({"command": ["./sh"], "user": "70000:80000", "workingDir": "/bin"}), ""),
            (
                json!({"command": ["sh -c true"]}),
                "command: command not found in image: sh -c true; write each",
            ),
            (json!({"command": ["/etc/passwd"]}), "command: command is not executable"),
            (json!({"command": ["windows"]}), "command: the interpreter \"/bin/sh\\r\""),
            (json!({"command": ["init"]}), "command: systemd needs a cgroup subtree of its own"),
            (json!({"command": ["init"], "systemd": true}), ""),
            (
                json!({"command": ["ping"]}),
                "command: /usr/bin/ping has file capabilities that the container lacks: add \
                 NET_RAW",
            ),
            (
                json!({
                    "command": ["ping"],
                    "securityContext": {"capabilities": {"add": ["NET_RAW"]}},
                }),
                "",
            ),
            (
                json!({"command": ["sh"], "tmpfs": [{"mountPath": "/trap/net"}]}),
                "tmpfs[0].mountPath: a symlink in the image resolves to /proc/sys/net",
            ),
            (json!({"command": ["tool"], "volumes": volume("/usr/local")}), ""),
            (json!({"command": ["sh"], "user": "web"}), "user: user not found"),
            (json!({"command": ["sh"], "user": "app:web"}), "user: group not found"),
            (
                json!({"command": ["sh"], "user": "61100"}),
                "user: ID 61100 can't be mapped into the container",
            ),
            (json!({"command": ["sh"], "user": "web", "volumes": volume("/etc")}), ""),
            (
                json!({"command": ["sh"], "workingDir": "/bin/sh/x"}),
                "workingDir: /usr/bin/sh is a file",
            ),
            (
                json!({"command": ["sh"], "volumes": volume("/bin/ping")}),
                "volumes[0].mountPath: /bin/ping is a file",
            ),
        ] {
            container["name"] = "main".into();
            container["image"] = "app:1".into();
            let container = serde_json::from_value(container).unwrap();
            let found = check_files(&container, &ImageConfig::default(), ImageFiles::new(&layers))
                .unwrap()
                .violations;

            let message = found
                .iter()
                .map(|one| format!("{}: {}", one.field, one.problem))
                .collect::<Vec<_>>()
                .concat();

            assert!(
                message.starts_with(expected) && message.is_empty() == expected.is_empty(),
                "got {message:?}, expected {expected:?}"
            );
        }
    }
}
