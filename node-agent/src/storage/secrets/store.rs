//! Stores containers' secret and config values on a tmpfs that only the node's root user can
//! access.
//!
//! ```text
//! INSTANCE/CONTAINER/N                entry N of `files`, if it selects one key; mounted read-only
//! directories/INSTANCE/CONTAINER/N    entry N of `files`, if it selects all keys
//! INSTANCE/CONTAINER/env              environment variables, read by the shim
//! INSTANCE/CONTAINER/cache/PIN        the scheduler's response for a source; written last
//! ```
//!
//! `directories` is a second tmpfs, because CRIU can't dump an inotify watch on a bind-mounted file
//! if the container also mounts a directory from the same tmpfs.
//!
//! A container owns its files, so it can take leases on them (`F_SETLEASE`). Opening such a file
//! waits for the holder, by default for 45 s, unless it is done with `O_NONBLOCK`.

use std::collections::BTreeMap;
use std::fs::{self, File, OpenOptions, Permissions};
use std::io::{self, Read as _, Write as _};
use std::os::unix::fs::{OpenOptionsExt as _, PermissionsExt as _, chown};
use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

use anyhow::{Context as _, Result, ensure};
use dray_host::file::replace_file;
use dray_model::ids::InstanceId;
use dray_model::secret::{SecretFile, SecretRef, fits_env_variable};
use dray_model::spec::Container;
use dray_proto::internal::SecretContent;
use dray_runtime::{Mount, bind_shared, remove_tree};
use prost::Message as _;

use super::FetchedSecrets;
use crate::machine::{ensure_tmpfs, private_dir};

/// The plaintext values of each secret or config that a container refers to.
pub(super) type SecretValues = BTreeMap<SecretRef, SecretContent>;

/// The mounts and environment file through which a container receives its secrets.
#[derive(Debug, Default)]
pub(crate) struct SecretMounts {
    pub(crate) mounts: Vec<Mount>,
    /// The file with the secret environment variables, if there are any.
    pub(crate) env: Option<PathBuf>,
}

#[derive(Debug)]
pub(super) struct SecretStore {
    root: PathBuf,
    directories: PathBuf,
}

impl SecretStore {
    pub(super) fn new(root: PathBuf) -> SecretStore {
        SecretStore { directories: root.join("directories"), root }
    }

    pub(super) fn cached(
        &self,
        id: &InstanceId,
        container: &Container,
        source: &SecretRef,
    ) -> Option<SecretContent> {
        SecretContent::decode(
            fs::read(cache_file(&self.dir(id, container), source)).ok()?.as_slice(),
        )
        .ok()
    }

    /// Whether a container's stored secret and config values differ from the versions that its spec
    /// refers to. False if nothing is stored.
    pub(super) fn is_outdated(&self, id: &InstanceId, container: &Container) -> bool {
        let dir = self.dir(id, container);
        dir.exists() && container.sources().any(|source| !cache_file(&dir, source).exists())
    }

    /// Writes a container's secret files, environment file and cache. Secret files with unchanged
    /// content are left untouched.
    pub(super) fn write(&self, fetched: &FetchedSecrets) -> Result<SecretMounts> {
        let FetchedSecrets { instance, container, root_id, contents } = fetched;
        ensure_tmpfs("dray-secrets", &self.root)?;
        ensure_tmpfs("dray-secrets", &self.directories)?;

        let dir = self.dir(instance, container);
        // Clear the cache first, so that an interrupted write leaves the container marked as
        // outdated.
        remove_tree(&dir.join("cache"))?;
        private_dir(&dir.join("cache"))?;

        let mut mounts = Vec::new();
        for (number, file) in container.files.iter().enumerate() {
            // One key becomes a file, and all keys a directory, which goes on the second tmpfs.
            let tmpfs = if file.source.key.is_some() { &self.root } else { &self.directories };
            let path = tmpfs.join(format!("{instance}/{}/{number}", container.name));
            let writer = Writer { file, content: &contents[&file.source], root_id: *root_id };
            writer.write(&path).with_context(|| format!("failed to write {}", file.path))?;

            // The runtime doesn't follow symlinks, and `run_dir` may contain one.
            let source = path.canonicalize()?;
            let read_only = true;
            mounts.push(bind_shared(&source, file.path.as_ref(), read_only));
        }

        let variables = variables(container, contents)?;
        replace_file(&dir.join("env"), &variables)?;
        for (source, content) in contents {
            replace_file(&cache_file(&dir, source), &content.encode_to_vec())?;
        }

        Ok(SecretMounts { mounts, env: (!variables.is_empty()).then(|| dir.join("env")) })
    }

    pub(super) fn remove(&self, id: &InstanceId) -> io::Result<()> {
        remove_tree(&self.directories.join(id.to_string()))?;
        remove_tree(&self.root.join(id.to_string()))
    }

    fn dir(&self, id: &InstanceId, container: &Container) -> PathBuf {
        self.root.join(id.to_string()).join(&container.name)
    }
}

/// Returns the path at which a secret or config is cached. The file is named after the reference's
/// `pin`, a hash of the secret's name, keys and values, so the path identifies the content.
fn cache_file(dir: &Path, source: &SecretRef) -> PathBuf {
    dir.join("cache").join(format!("{:016x}", source.pin.unwrap_or_default()))
}

/// Encodes a container's secret environment variables for [`dray_runtime::Bundle::secret_env`].
fn variables(container: &Container, contents: &SecretValues) -> Result<Vec<u8>> {
    let mut bytes = Vec::new();
    for variable in &container.env {
        for value in variable.source.iter().flat_map(|source| contents[source].entries.values()) {
            ensure!(
                fits_env_variable(value),
                "the value of environment variable {} is too long or is not text",
                variable.name
            );
            bytes.extend([variable.name.as_bytes(), b"=", value, b"\0"].concat());
        }
    }

    Ok(bytes)
}

/// Writes one secret or config mount (an entry of a container's `files` list) to the tmpfs.
struct Writer<'a> {
    file: &'a SecretFile,
    content: &'a SecretContent,
    root_id: u32,
}

impl Writer<'_> {
    fn write(&self, path: &Path) -> io::Result<()> {
        let Some(key) = &self.file.source.key else { return self.write_directory(path) };
        let value = self.content.entries.get(key).ok_or(io::ErrorKind::NotFound)?;
        // A bind mount is tied to its inode, so a single file must be overwritten in place.
        if has_content(path, value) { Ok(()) } else { self.overwrite(path, value) }
    }

    /// Writes one file per key of the secret or config. Each is replaced atomically, so a reader
    /// sees either the old or the new content.
    fn write_directory(&self, dir: &Path) -> io::Result<()> {
        fs::create_dir_all(dir)?;
        self.set_owner_and_mode(dir, 0o755)?;
        let new = dir.with_added_extension("new");
        for (key, value) in
            self.content.entries.iter().filter(|(key, value)| !has_content(&dir.join(key), value))
        {
            self.overwrite(&new, value)?;
            fs::rename(&new, dir.join(key))?;
        }

        for entry in fs::read_dir(dir)? {
            let name = entry?.file_name();
            if !self.content.entries.contains_key(name.to_string_lossy().as_ref()) {
                fs::remove_file(dir.join(name))?;
            }
        }

        Ok(())
    }

    fn overwrite(&self, path: &Path, value: &[u8]) -> io::Result<()> {
        let mut open =
            open_without_waiting(File::options().write(true).create(true).truncate(false), path)?;
        self.set_owner_and_mode(path, self.file.mode)?;
        open.write_all(value)?;
        open.set_len(value.len() as u64)?;
        open.set_modified(UNIX_EPOCH + Duration::from_millis(self.content.changed_ms))
    }

    fn set_owner_and_mode(&self, path: &Path, mode: u32) -> io::Result<()> {
        chown(path, Some(self.root_id + self.file.uid), Some(self.root_id + self.file.gid))?;
        fs::set_permissions(path, Permissions::from_mode(mode))
    }
}

/// Whether a file is known to contain `value`. False if it can't be read.
fn has_content(path: &Path, value: &[u8]) -> bool {
    let Ok(mut file) = open_without_waiting(File::options().read(true), path) else { return false };
    let mut present = Vec::new();
    file.read_to_end(&mut present).is_ok() && present == value
}

/// Opens a file, or fails if a lease is in the way. The kernel then asks the holder to release the
/// lease, and revokes it after `fs.lease-break-time`.
fn open_without_waiting(options: &mut OpenOptions, path: &Path) -> io::Result<File> {
    match options.custom_flags(libc::O_NONBLOCK).open(path) {
        Err(error) if error.kind() == io::ErrorKind::WouldBlock => Err(io::Error::new(
            io::ErrorKind::WouldBlock,
            "the task holds a lease on the file; have the application release it (F_SETLEASE)",
        )),
        opened => opened,
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::MetadataExt as _;
    use std::process::{Command, Stdio};

    use dray_model::secret::{OnChange, SecretKind};

    use super::*;

    /// Writes a config with the single key `k` to `path`.
    fn write(reference: &str, value: &str, path: &Path) -> io::Result<()> {
        let owner = path.parent().unwrap().metadata().unwrap();
        let file = SecretFile {
            path: "/k".into(),
            source: SecretRef::new(SecretKind::Config, reference),
            mode: 0o644,
            uid: owner.uid(),
            gid: owner.gid(),
            on_change: OnChange::Update,
        };
        let entries = [("k".to_owned(), value.to_owned().into())].into();
        let content = SecretContent { entries, changed_ms: 0 };
        Writer { file: &file, content: &content, root_id: 0 }.write(path)
    }

    /// Runs `work` while another process holds a write lease on a file, and ignores the kernel's
    /// request to release it.
    fn while_leased<T>(path: &Path, work: impl FnOnce() -> T) -> T {
        // 1024 is `F_SETLEASE`, and 1 `F_WRLCK`. It fails while a child that another test has just
        // forked still has the file open. The holder closes its output once it is ready.
        let script = "$SIG{IO} = 'IGNORE'; open F, '<', shift or die $!; \
                      fcntl(F, 1024, 1) and last or sleep 1 for 1..5; close STDOUT; sleep 600";
        let mut perl = Command::new("perl");
        let mut holder =
            perl.args(["-e", script]).arg(path).stdout(Stdio::piped()).spawn().unwrap();
        io::read_to_string(holder.stdout.take().unwrap()).unwrap();

        let result = work();
        holder.kill().unwrap();
        holder.wait().unwrap();
        result
    }

    #[test]
    fn leased_file_is_updated_only_after_its_release() {
        let dir = tempfile::tempdir_in("/dev/shm").unwrap();
        let path = dir.path().join("0");
        write("site/k", "old", &path).unwrap();

        let refused = while_leased(&path, || write("site/k", "new", &path));
        assert_eq!(refused.unwrap_err().kind(), io::ErrorKind::WouldBlock);
        assert_eq!(fs::read_to_string(&path).unwrap(), "old");

        write("site/k", "new", &path).unwrap();
        assert_eq!(fs::read_to_string(&path).unwrap(), "new");
    }

    #[test]
    fn leased_file_in_a_directory_is_replaced_without_waiting() {
        let dir = tempfile::tempdir_in("/dev/shm").unwrap();
        let path = dir.path().join("0");
        write("site", "old", &path).unwrap();

        let key = path.join("k");
        let (is_read, written) =
            while_leased(&key, || (has_content(&key, b"old"), write("site", "new", &path)));
        assert!(!is_read, "waited for the lease");
        written.unwrap();
        assert_eq!(fs::read_to_string(key).unwrap(), "new");
    }
}
