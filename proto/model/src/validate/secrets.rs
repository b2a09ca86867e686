//! Validates secrets, and containers' references to them. Error messages never contain a secret
//! value.

use std::path::Path;

use super::{
    Violation, Violations, is_full_name, is_label_byte, mount_path_problem, paths_overlap,
};
use crate::secret::{SecretEntries, SecretId, SecretKind, SecretRef};
use crate::spec::Container;

/// Maximum total size of a secret's values, in bytes. In base64, it still fits into one Raft
/// message of 1 MiB.
pub const SECRET_BYTES_MAX: usize = 512 << 10;
/// Maximum number of keys in a secret. Each becomes a file of at least a page, so this many take at
/// least 1 MiB of a node's memory.
pub const SECRET_KEYS_MAX: usize = 256;
/// Maximum number of secret and config mounts (`files` entries) per container. As many as its other
/// mounts (`MOUNTS_MAX`).
const FILES_MAX: usize = 64;

const NAME_RULE: &str = "name must be 1 to 63 characters of a-z, 0-9 and '-'";
const KEY_RULE: &str =
    "keys must be valid file names: 1 to 253 characters of a-z, A-Z, 0-9, '-', '_' and '.'";

/// Validates a secret. Returns no violations if it may be stored.
pub fn secret_violations(id: &SecretId, entries: &SecretEntries) -> Vec<Violation> {
    Violations::collect("", |found| check_secret(found, id, entries))
}

fn check_secret(found: &mut Violations<'_>, id: &SecretId, entries: &SecretEntries) {
    let name = &id.name;
    match id.kind {
        SecretKind::Secret | SecretKind::Config => {
            found.check(is_full_name(name), "metadata.name", format_args!("{name:?}: {NAME_RULE}"));
            found.check(!entries.is_empty(), "data", "must have at least one key");
        }
        SecretKind::Registry => {
            let is_host =
                (1..=255).contains(&name.len()) && name.bytes().all(|byte| byte.is_ascii_graphic());
            let problem = format_args!("invalid registry {name:?}: expected HOST or HOST:PORT");
            found.check(is_host, "metadata.name", problem);
        }
    }

    // An invalid key is often a misplaced secret value, so the message doesn't echo it.
    found.check(entries.keys().all(|key| is_key(key)), "data", KEY_RULE);
    found.check(
        entries.len() <= SECRET_KEYS_MAX,
        "data",
        format_args!("has more than {SECRET_KEYS_MAX} keys"),
    );

    let bytes: usize = entries.values().map(Vec::len).sum();
    let problem = format_args!(
        "is larger than {} KiB: put large files into an image or a volume",
        SECRET_BYTES_MAX >> 10
    );
    found.check(bytes <= SECRET_BYTES_MAX, "data", problem);
}

pub(super) fn check_sources(found: &mut Violations<'_>, container: &Container) {
    for (i, variable) in container.env.iter().enumerate() {
        let Some(source) = &variable.source else { continue };
        let field = format!("env[{i}].{}", source.id.kind);
        check_source(found, &field, source);
        found.check(
            source.key.is_some(),
            &field,
            "must be NAME/KEY, because a variable holds a single value",
        );

        found.check(
            variable.value.is_empty(),
            &field,
            "cannot be combined with `value`: remove one of them",
        );
    }

    let problem =
        format_args!("has more than {FILES_MAX} entries: mount several keys as one directory");
    found.check(container.files.len() <= FILES_MAX, "files", problem);

    for (i, file) in container.files.iter().enumerate().take(FILES_MAX) {
        let found = &mut found.within(format_args!("files[{i}]"));
        check_source(found, &file.source.id.kind.to_string(), &file.source);
        if let Some(problem) =
            mount_path_problem(&file.path).or_else(|| mount_conflict(container, i))
        {
            found.add("path", problem);
        }

        found.check(file.mode <= 0o777, "mode", "must be between \"0000\" and \"0777\"");
        found.check(
            file.uid.max(file.gid) <= 65_535,
            "owner",
            "UID and GID must be between 0 and 65535",
        );
    }
}

/// Returns an error message if the path of a secret file conflicts with another mount. A file may
/// be inside a volume, but must not hide one.
fn mount_conflict(container: &Container, index: usize) -> Option<String> {
    let path = &container.files[index].path;
    let mut before = container.files[..index].iter().map(|file| &file.path);
    let volumes = container.volumes.iter().map(|volume| &volume.mount_path);
    let hosts = container.host_paths.iter().map(|host| &host.mount_path);
    let mut mounts =
        volumes.chain(hosts).chain(container.tmpfs.iter().map(|tmpfs| &tmpfs.mount_path));
    let other = before.find(|other| paths_overlap(other, path));
    let other = other.or_else(|| mounts.find(|mount| Path::new(mount).starts_with(path)))?;
    Some(format!("{path:?} and {other:?} would hide each other: choose another path"))
}

fn check_source(found: &mut Violations<'_>, field: &str, source: &SecretRef) {
    found.check(
        source.id.kind != SecretKind::Registry,
        field,
        "containers cannot use registry credentials",
    );

    found.check(
        is_full_name(&source.id.name),
        field,
        format_args!("{:?}: {NAME_RULE}", source.id.name),
    );

    found.check(source.key.as_deref().is_none_or(is_key), field, KEY_RULE);
}

fn is_key(key: &str) -> bool {
    (1..=253).contains(&key.len()) && key.bytes().all(is_label_byte) && !matches!(key, "." | "..")
}
