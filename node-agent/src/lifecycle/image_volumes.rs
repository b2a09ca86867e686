//! Leaves out the anonymous mounts that the image's files rule out. The scheduler adds such mounts
//! by their paths alone, and can't know where symlinks lead.

use std::path::{Path, PathBuf};

use dray_image::ImageFiles;
use dray_model::spec::Container;
use dray_runtime::is_reserved;

/// Returns the container without the anonymous mounts that would hide another mount, or that have
/// no directory to cover.
pub(super) fn without_unusable(container: &Container, files: ImageFiles<'_>) -> Container {
    let mut usable = container.clone();
    usable.set_image_volumes(&[]);

    let mut taken: Vec<PathBuf> =
        usable.mount_paths().map(|path| files.resolve(path.as_ref(), &[])).collect();
    for mount in container.image_volumes() {
        let real = files.resolve(mount.mount_path.as_ref(), &[]);
        if can_be_mount_point(&real, files) && !taken.iter().any(|dir| real.starts_with(dir)) {
            taken.push(real);
            usable.volumes.push(mount.clone());
        }
    }

    usable
}

fn can_be_mount_point(path: &Path, files: ImageFiles<'_>) -> bool {
    let is_file = |path| files.metadata(path).is_some_and(|found| !found.is_dir());
    path.parent().is_some() && !is_reserved(path) && !path.ancestors().any(is_file)
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::symlink;

    use serde_json::json;

    use super::*;

    #[test]
    fn anonymous_mount_hides_nothing_behind_a_symlink() {
        let image = tempfile::tempdir().unwrap();
        fs::create_dir_all(image.path().join("srv/data")).unwrap();
        fs::write(image.path().join("file"), "").unwrap();
        for (link, target) in [("data", "srv/data"), ("trap", "/proc/sys"), ("twin", "logs")] {
            symlink(target, image.path().join(link)).unwrap();
        }

        let layers = [image.path().to_owned()];
        for declared in ["/srv/data", "/data", "/srv"] {
            let volumes = json!([{"name": "own", "mountPath": declared}]);
            let container = json!({"name": "a", "image": "a", "volumes": volumes});
            let mut container: Container = serde_json::from_value(container).unwrap();
            let paths = ["/data", "/file", "/logs", "/srv/data", "/trap", "/twin"];
            container.set_image_volumes(&paths.map(String::from));

            let usable = without_unusable(&container, ImageFiles::new(&layers));
            let mounted: Vec<_> = usable.volumes.iter().map(|one| &one.mount_path).collect();
            assert_eq!(mounted, [declared, "/logs"]);
        }
    }
}
