//! Converts a Compose service's `volumes` and `tmpfs`. Tasks don't run on the machine that has the
//! Compose file, so a bind mount becomes a volume, a Config or Secret, or a host path, depending on
//! what its source path is.

mod bind_files;

use std::path::{Path, PathBuf};

use super::build_context::build_context;
use super::{Context, Service, copy_fields, is_external, sanitize_name, units};
use crate::inputs::Inputs;
use crate::limits::{Budget, ITEMS_MAX};
use crate::node::{Node, PATH_BYTES_MAX, Result, resolve_path};
use crate::read::merge;
use crate::short_syntax::VOLUME_RESERVE;

/// One entry of a Compose service's `volumes`.
#[derive(Clone)]
pub(super) struct Mount<'a> {
    pub(super) node: &'a Node,
    pub(super) target: &'a str,
    pub(super) read_only: bool,
    source: MountSource<'a>,
}

#[derive(Clone, PartialEq)]
enum MountSource<'a> {
    /// A named volume, defined in the Compose file's top-level `volumes`.
    Named(&'a str),
    Anonymous,
    /// A bind mount of a missing or empty directory in the Compose project. Assumed to be a data
    /// directory and converted to a volume.
    Empty(PathBuf),
    /// A bind mount of a file or directory in the Compose project. Its contents are copied into a
    /// Config or Secret.
    Files(PathBuf),
    /// A bind mount of the directory that the service's container image is built from. It is
    /// ignored with a warning.
    BuildContext,
    /// A bind mount of an absolute path outside the Compose project, treated as a host path on the
    /// node.
    HostPath(PathBuf),
    Tmpfs,
}

impl Mount<'_> {
    /// Whether Docker would share this volume between all replicas of the Compose service.
    pub(super) fn is_named_volume(&self) -> bool {
        matches!(self.source, MountSource::Named(_) | MountSource::Empty(_))
    }

    pub(super) fn shares_volume(&self, other: &Mount<'_>) -> bool {
        match self.source {
            MountSource::Anonymous => std::ptr::eq(self.node, other.node),
            _ => self.is_named_volume() && self.source == other.source,
        }
    }

    /// Returns the name of the Config or Secret that has the files, if this mounts any.
    pub(super) fn object_name(&self, service: &Service<'_>) -> String {
        sanitize_name(&format!("{}{}", service.name, self.target))
    }

    pub(super) fn is_nested_in(&self, outer: &Mount<'_>) -> bool {
        self.target != outer.target && outer.covers(self.target)
    }

    /// Whether a normalized path is at or below the target. This compares texts, because comparing
    /// components is too slow for all pairs of mounts.
    fn covers(&self, path: &str) -> bool {
        let rest = path.strip_prefix(self.target.trim_end_matches('/'));
        rest.is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
    }

    fn is_volume(&self) -> bool {
        self.is_named_volume() || self.source == MountSource::Anonymous
    }
}

/// Parses a Compose service's own `volumes`, excluding `volumes_from`.
pub(super) fn parse<'a>(inputs: &Inputs<'_>, service: &'a Node) -> Result<Vec<Mount<'a>>> {
    let mut mounts = Vec::new();
    for node in service.items_at("volumes")? {
        let source = source(inputs, node, service)?;
        let target = node.required("target")?.text()?;
        if target.len() > PATH_BYTES_MAX {
            return Err(node.diagnostic(format!("the target exceeds {PATH_BYTES_MAX} bytes")));
        }

        mounts.push(Mount { node, target, read_only: node.is_on("read_only")?, source });
    }

    Ok(mounts)
}

/// Returns the mounts that a Compose service inherits from other services through `volumes_from`.
pub(super) fn inherited<'a>(
    service: &Service<'a>,
    services: &[Service<'a>],
    budget: &Budget,
) -> Result<Vec<Mount<'a>>> {
    let mut found = Vec::new();
    for entry in service.node.items_at("volumes_from")? {
        let (name, mode) = entry.text()?.split_once(':').unwrap_or((entry.text()?, "rw"));
        let owners = services.iter().filter(|other| other.name == name);
        let offered: Vec<_> = owners.flat_map(|other| &other.mounts).collect();
        if offered.is_empty() {
            return Err(entry.diagnostic(format!(
                "service {name:?} not found or has no `volumes`; volumes declared only by an \
                 image cannot be shared"
            )));
        }

        for mount in offered {
            // Converting the mount again for this service may copy all of its values. Charge that
            // to the budget, which limits how far a Compose file can expand in memory.
            budget.spend_on(mount.node)?;
            // The service's own mount wins over an inherited one at the same path.
            if service.mounts.iter().all(|own| own.target != mount.target) {
                found.push(Mount { read_only: mount.read_only || mode == "ro", ..mount.clone() });
            }
        }
        if found.len() > ITEMS_MAX {
            return Err(entry.diagnostic(format!("the service has more than {ITEMS_MAX} mounts")));
        }
    }

    Ok(found)
}

fn source<'a>(inputs: &Inputs<'_>, mount: &'a Node, service: &Node) -> Result<MountSource<'a>> {
    let kind = mount.required("type")?;
    match (kind.text()?, mount.text_at("source")?) {
        ("tmpfs", _) => Ok(MountSource::Tmpfs),
        ("volume", None | Some("")) => Ok(MountSource::Anonymous),
        ("volume", Some(name)) => Ok(MountSource::Named(name)),
        ("bind", _) => bind_source(inputs, mount.required("source")?, service),
        _ => Err(kind.diagnostic("not supported: the mount type must be volume, bind or tmpfs")),
    }
}

fn bind_source(inputs: &Inputs<'_>, source: &Node, service: &Node) -> Result<MountSource<'static>> {
    let path = resolve_path(source)?;
    let project = &source.location.file.dir;
    let is_in_project = path.starts_with(project) && project.parent().is_some();
    Ok(if source.text()?.starts_with('/') && !is_in_project {
        MountSource::HostPath(path)
    } else if service
        .find("build")
        .is_some_and(|build| build_context(build).is_ok_and(|context| context == path))
    {
        MountSource::BuildContext
    } else if bind_files::is_empty(inputs, &path) {
        MountSource::Empty(path)
    } else {
        MountSource::Files(path)
    })
}

/// Adds each of a service's mounts to the container `to`. A mount that fails is reported, and the
/// others are still converted.
pub(super) fn convert(cx: &mut Context<'_>, service: &Service<'_>, to: &mut Node) -> Result {
    for mount in &service.mounts {
        let result = match &mount.source {
            MountSource::Named(_) | MountSource::Anonymous | MountSource::Empty(_) => {
                add_volume(cx, service, mount, to)
            }
            MountSource::Files(path) => bind_files::add_files(cx, service, mount, path, to),
            MountSource::HostPath(path) => add_host_path(cx, mount, &path.to_string_lossy(), to),
            MountSource::Tmpfs => add_tmpfs(mount.node, to),
            MountSource::BuildContext => {
                cx.report.warn(
                    mount.node,
                    "ignored: the container uses the files copied into its image from this build \
                     context; after a change, apply with --build",
                );
                Ok(())
            }
        };

        cx.report.ok_or_record(result);
    }

    Ok(())
}

/// Adds a named or anonymous volume, or one that replaces an empty bind mount, to the container
/// `to`.
fn add_volume(
    cx: &mut Context<'_>,
    service: &Service<'_>,
    mount: &Mount<'_>,
    to: &mut Node,
) -> Result {
    let node = mount.node;
    let enclosing: Vec<_> =
        service.mounts.iter().filter(|outer| mount.is_nested_in(outer)).collect();
    // In Docker, an anonymous volume inside another mount, or at `node_modules`, usually just keeps
    // the image's files visible inside a bind mount.
    if mount.source == MountSource::Anonymous
        && (!enclosing.is_empty() || mount.target.ends_with("/node_modules"))
    {
        cx.report.warn(node, "ignored: an empty volume would hide the existing files at this path");
        return Ok(());
    }

    // Name the volume before the check for nesting. A bind mount of a missing file looks like an
    // empty directory, and `directory_name` reports it as not found. That helps the user more than
    // an error about nested volumes.
    let (name, definition) = match &mount.source {
        MountSource::Named(name) => {
            (sanitize_name(name), cx.find_definition("volumes", name, node)?)
        }
        MountSource::Empty(path) => (directory_name(cx.inputs, mount, path)?, node),
        _ => (anonymous_volume_name(mount), node),
    };

    if let Some(outer) = enclosing.iter().find(|outer| outer.is_volume()) {
        return Err(node.diagnostic(format!(
            "not supported: nested volumes; remove this entry to store these files in the volume \
             at {}",
            outer.target
        )));
    }

    if is_external(definition)? {
        return Err(definition.diagnostic(
            "not supported: external volumes, because the service would start with an empty one; \
             remove `external` and copy the data in with `clusterctl cp`",
        ));
    }

    to.push("volumes", volume_entry(mount, &name, definition)?);
    Ok(())
}

/// Names an anonymous volume after the service that declares it, and after its path.
fn anonymous_volume_name(mount: &Mount<'_>) -> String {
    // The field is `services.NAME.volumes`, also for a service that only inherits the mount.
    let service = mount.node.location.field.split('.').nth(1).unwrap_or_default();
    sanitize_name(&format!("{service}{}", mount.target))
}

/// Builds the entry of a container's `volumes` for a mount. `definition` is the volume's entry in
/// the top-level `volumes`, or else the mount's own.
fn volume_entry(mount: &Mount<'_>, name: &str, definition: &Node) -> Result<Node> {
    let node = mount.node;
    let mut volume = node.with_keys(&[("name", name), ("mountPath", mount.target)]);
    // Docker populates a new volume from the image, but never a bind mount.
    if !matches!(mount.source, MountSource::Empty(_)) && !node.is_on("volume.nocopy")? {
        volume.set("fromImage", node.with_plain(true));
    }

    // Docker reserves no disk space for a volume, so reserve little. An explicit size is reserved
    // in full, as in a manifest.
    if definition.find("x-dray.size").is_none() {
        volume.set("reserve", node.with_text(VOLUME_RESERVE));
    }
    if let Some(extra) = definition.find("x-dray") {
        merge(&mut volume, extra.clone());
    }
    if mount.read_only {
        volume.set("readOnly", node.with_plain(true));
    }

    Ok(volume)
}

/// Returns the name of the volume that replaces a bind-mounted directory. The name stays the same
/// if the Compose project's directory is moved.
fn directory_name(inputs: &Inputs<'_>, mount: &Mount<'_>, path: &Path) -> Result<String> {
    let source = mount.node.required("source")?;
    let names_a_file = |path: &Path| {
        path.extension().is_some_and(|ending| ending != "d") || path.ends_with(".env")
    };
    if !inputs.exists(path) && names_a_file(path) && names_a_file(Path::new(mount.target)) {
        return Err(source.diagnostic(format!(
            "{} not found; create the file or an empty directory",
            source.text()?
        )));
    }

    let relative =
        path.strip_prefix(&source.location.file.dir).unwrap_or(Path::new(source.text()?));
    Ok(sanitize_name(&format!("dir-{}", relative.display())))
}

/// Adds a bind mount of a node's directory to the container `to`, or explains why `path` can't be
/// mounted.
fn add_host_path(cx: &mut Context<'_>, mount: &Mount<'_>, path: &str, to: &mut Node) -> Result {
    let node = mount.node;
    if matches!(path, "/etc/localtime" | "/etc/timezone") {
        cx.report.warn(node, "ignored: set the time zone with the TZ environment variable");
        return Ok(());
    }

    if path.ends_with(".sock") {
        return Err(node.diagnostic(
            "not supported: host sockets cannot be mounted, and Dray has no Docker API",
        ));
    }

    if path == "/" || ["/proc", "/sys", "/dev"].iter().any(|dir| Path::new(path).starts_with(dir)) {
        return Err(
            node.diagnostic("not supported: the host's /, /proc, /sys and /dev cannot be mounted")
        );
    }

    if cx.inputs.is_file(Path::new(path)) {
        return Err(node.diagnostic(
            "not supported: only host directories can be mounted; list the file in `configs` or \
             `secrets` to give the service a copy",
        ));
    }

    let setting = format!("host_paths = [\"{path}{}\"]", if mount.read_only { "" } else { ":rw" });
    cx.report.warn(
        node,
        format!("requires a node with {setting} in node-agent.toml (see docs/data.md)"),
    );

    let mut entry = node.with_keys(&[("path", path), ("mountPath", mount.target)]);
    entry.set("readOnly", node.with_plain(mount.read_only));
    to.push("hostPaths", entry);

    Ok(())
}

/// Converts the items of a Compose service's `tmpfs`, each written as `PATH[:OPTION,...]`, to the
/// container's tmpfs mounts.
pub(super) fn tmpfs(cx: &mut Context<'_>, service: &Service<'_>, to: &mut Node) -> Result {
    for item in service.node.items_at("tmpfs")? {
        let (path, options) = item.text()?.split_once(':').unwrap_or((item.text()?, "rw"));
        let mut long = item.with_keys(&[("target", path.trim_end_matches('/'))]);
        for option in options.split(',').filter(|option| *option != "rw") {
            match option.strip_prefix("size=") {
                Some(size) => long.set("tmpfs.size", item.with_text(size)),
                None => {
                    cx.report.warn(item, "options ignored: only the size of a tmpfs can be set")
                }
            }
        }
        add_tmpfs(&long, to)?;
    }

    Ok(())
}

fn add_tmpfs(mount: &Node, to: &mut Node) -> Result {
    if mount.text_at("target")? == Some("/dev/shm") {
        return copy_fields(mount, to, &[("tmpfs.size", "shmSize", units::bytes)]);
    }

    let mut tmpfs = mount.with_keys(&[]);
    copy_fields(
        mount,
        &mut tmpfs,
        &[("target", "mountPath", units::text), ("tmpfs.size", "size", units::bytes)],
    )?;
    to.push("tmpfs", tmpfs);

    Ok(())
}
