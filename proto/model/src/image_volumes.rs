//! The volumes that a container gets because its image has a `VOLUME`.
//!
//! Such a mount is *anonymous*, as in Docker. The scheduler adds it to each new revision, after the
//! container's *declared* mounts, and the API never shows it in a spec.

use std::hash::Hasher as _;
use std::path::Path;

use siphasher::sip::SipHasher;

use crate::resources::MemoryBytes;
use crate::spec::{Container, Template, VolumeMount, WorkloadKind, WorkloadSpec};
use crate::validate::mount_path_problem;

/// Maximum number of an image's `VOLUME` paths that get a volume. Real images have a few, and each
/// takes a loop device.
pub const IMAGE_VOLUMES_MAX: usize = 16;

/// Bounds what an image adds to the replicated state. Far above the paths of real images.
const PATH_BYTES_MAX: usize = 255;

/// Docker reserves nothing for a volume. This holds an empty database.
const RESERVE: MemoryBytes = MemoryBytes(256 << 20);

/// A volume's name is a label of 63 characters, of which a hash takes nine.
const READABLE_CHARS_MAX: usize = 54;

/// Returns those of an image's `VOLUME` paths that can have a volume, in their normal form and
/// without the ones inside others.
pub fn mountable_paths(declared: &[String]) -> Vec<String> {
    let mut sorted: Vec<String> = declared.iter().map(|path| normalized(path)).collect();
    sorted.sort();

    let mut paths: Vec<String> = Vec::new();
    for path in sorted {
        if paths.len() < IMAGE_VOLUMES_MAX && is_mountable(&path) && !is_covered(&path, &paths) {
            paths.push(path);
        }
    }

    paths
}

/// Docker takes a relative path from the root.
fn normalized(path: &str) -> String {
    let parts = path.split('/').filter(|part| !matches!(*part, "" | "."));
    parts.flat_map(|part| ["/", part]).collect()
}

/// A volume at `/etc` would hide `hosts` and `resolv.conf`.
fn is_mountable(path: &str) -> bool {
    path.len() <= PATH_BYTES_MAX && path != "/etc" && mount_path_problem(path).is_none()
}

fn is_covered(path: &str, mounts: impl IntoIterator<Item: AsRef<Path>>) -> bool {
    mounts.into_iter().any(|mount| Path::new(path).starts_with(mount))
}

impl WorkloadSpec {
    /// Whether the first task's anonymous volumes are kept like declared ones. In other workloads,
    /// they go with their task.
    pub fn keeps_image_volumes(&self) -> bool {
        self.kind == WorkloadKind::Service && self.replicas <= 1 && self.autoscaling.is_none()
    }

    /// Whether the tasks have volumes that outlive them.
    pub fn has_lasting_volumes(&self) -> bool {
        self.template.has_declared_volumes()
            || (self.keeps_image_volumes() && self.template.has_volumes())
    }
}

impl Template {
    pub fn has_declared_volumes(&self) -> bool {
        self.containers.iter().any(|container| !container.declared_volumes().is_empty())
    }

    /// Replaces the anonymous mounts. `paths_of` returns the [`mountable_paths`] of a container's
    /// image.
    pub fn set_image_volumes(&mut self, paths_of: impl Fn(&Container) -> Vec<String>) {
        for container in &mut self.containers {
            let paths = paths_of(container);
            container.set_image_volumes(&paths);
        }
    }

    /// Returns the template as a user writes it.
    #[must_use]
    pub fn without_image_volumes(mut self) -> Template {
        self.set_image_volumes(|_| Vec::new());
        self
    }
}

impl Container {
    /// The mounts that the manifest lists.
    pub fn declared_volumes(&self) -> &[VolumeMount] {
        let count = self.volumes.iter().take_while(|volume| !volume.anonymous).count();
        &self.volumes[..count]
    }

    /// The anonymous mounts.
    pub fn image_volumes(&self) -> &[VolumeMount] {
        &self.volumes[self.declared_volumes().len()..]
    }

    /// Replaces the anonymous mounts by one for each of `paths` that no other mount covers.
    pub fn set_image_volumes(&mut self, paths: &[String]) {
        self.volumes.truncate(self.declared_volumes().len());

        let uncovered = paths.iter().filter(|path| !is_covered(path, self.mount_paths()));
        let mounts: Vec<_> = uncovered.map(|path| anonymous_mount(&self.name, path)).collect();
        self.volumes.extend(mounts);
    }

    /// The directories and files of the image that the container mounts over.
    pub fn mount_paths(&self) -> impl Iterator<Item = &str> {
        let of_systemd: &[&str] = if self.systemd { &["/run", "/tmp"] } else { &[] };

        let volumes = self.volumes.iter().map(|volume| &volume.mount_path);
        volumes
            .chain(self.host_paths.iter().map(|host| &host.mount_path))
            .chain(self.tmpfs.iter().map(|tmpfs| &tmpfs.mount_path))
            .chain(self.files.iter().map(|file| &file.path))
            .map(String::as_str)
            .chain(of_systemd.iter().copied())
    }
}

fn anonymous_mount(container: &str, path: &str) -> VolumeMount {
    VolumeMount {
        name: volume_name(container, path),
        mount_path: path.into(),
        size: VolumeMount::default_size(),
        replicas: VolumeMount::default_replicas(),
        replication_interval: VolumeMount::default_replication_interval(),
        max_lag: None,
        reserve: Some(RESERVE),
        from_image: true,
        read_only: false,
        anonymous: true,
    }
}

/// Returns a name such as `var-lib-mysql-d6cc8aa2`. The name finds the data again, so it must be
/// the same in every release.
fn volume_name(container: &str, path: &str) -> String {
    let words = path.split(|letter: char| !letter.is_ascii_alphanumeric());
    let mut readable = words.filter(|word| !word.is_empty()).collect::<Vec<_>>().join("-");
    readable.truncate(READABLE_CHARS_MAX);

    let mut hasher = SipHasher::new();
    hasher.write(container.as_bytes());
    hasher.write(path.as_bytes());

    let name = format!("{readable}-{:08x}", hasher.finish() >> 32);
    name.trim_start_matches('-').to_ascii_lowercase()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::ids::is_label;

    fn texts(words: &str) -> Vec<String> {
        words.split_whitespace().map(Into::into).collect()
    }

    #[test]
    fn paths_are_normalized_and_filtered() {
        for (declared, mountable) in [
            ("/data/ /data data //a/./b", "/a/b /data"),
            ("/a/b /a-b /a", "/a /a-b"),
            ("/ /sys/fs/cgroup /dev/shm /etc /etc/app /a/../b [/data]", "/[/data] /etc/app"),
        ] {
            assert_eq!(mountable_paths(&texts(declared)), texts(mountable), "{declared}");
        }

        let many: Vec<String> = (0..100).map(|number| format!("/{number}")).collect();
        assert_eq!(mountable_paths(&many).len(), IMAGE_VOLUMES_MAX);
    }

    #[test]
    fn path_gets_a_volume_unless_a_mount_covers_it() {
        let volume = |path| json!([{"name": "own", "mountPath": path}]);
        for (mut container, is_added) in [
            (json!({}), true),
            (json!({"volumes": volume("/run/db")}), false),
            (json!({"volumes": volume("/run")}), false),
            (json!({"volumes": volume("/run/d")}), true),
            (json!({"volumes": volume("/run/db/data")}), true),
            (json!({"hostPaths": [{"path": "/srv", "mountPath": "/run"}]}), false),
            (json!({"tmpfs": [{"mountPath": "/run/db"}]}), false),
            (json!({"systemd": true}), false),
        ] {
            container["name"] = "db".into();
            container["image"] = "db:1".into();
            let written: Container = serde_json::from_value(container).unwrap();

            let mut container = written.clone();
            container.set_image_volumes(&texts("/run/db"));
            assert_eq!(container.image_volumes().len(), usize::from(is_added), "{written:?}");

            container.set_image_volumes(&[]);
            assert_eq!(container, written);
        }
    }

    #[test]
    fn names_are_valid_distinct_and_stable() {
        let long = format!("/{}", "a/".repeat(100));
        let mut names = Vec::new();
        for path in ["/a/b", "/a-b", "/A/b", "/данные", &long] {
            names.extend(["one", "two"].map(|container| volume_name(container, path)));
        }

        assert!(names.iter().all(|name| is_label(name)), "{names:?}");
        assert_eq!(std::collections::BTreeSet::from_iter(&names).len(), names.len());
        assert_eq!(volume_name("db", "/var/lib/mysql"), "var-lib-mysql-d6cc8aa2");
    }
}
