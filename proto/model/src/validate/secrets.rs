//! Checks secrets, and how containers refer to them. No message here contains a value.

use super::{Findings, Violation, is_label_byte, is_within, mount_path_problem};
use crate::ids::is_label;
use crate::secret::{Entries, Kind, SecretId, Source};
use crate::spec::Container;
use std::path::Path;

/// Most bytes of all values of one secret.
pub const SECRET_BYTES_MAX: usize = 512 << 10;
/// Most keys of one secret.
const KEYS_MAX: usize = 256;
/// Most entries of `files` in one container. Each is a mount.
const FILES_MAX: usize = 64;

const NAME_RULE: &str = "use 1 to 63 of a-z, 0-9 and '-'";
const KEY_RULE: &str = "a key is a file's name: use 1 to 253 of a-z, A-Z, 0-9, '-', '_' and '.'";

/// Everything wrong with a secret; empty when it may be stored.
pub fn secret_violations(id: &SecretId, entries: &Entries) -> Vec<Violation> {
    let mut found = Findings::default();
    let name = &id.name;
    match id.kind {
        Kind::Secret | Kind::Config => {
            found.check(is_label(name), "metadata.name", format!("{name:?}: {NAME_RULE}"));
            found.check(!entries.is_empty(), "data", "has no key");
        }
        Kind::Registry => {
            let is_host = (1..=255).contains(&name.len()) && name.bytes().all(|byte| byte.is_ascii_graphic());
            found.check(is_host, "metadata.name", format!("{name:?}: write HOST or HOST:PORT"));
        }
    }
    // A wrong key is often a value in the wrong place, so the message doesn't repeat it.
    found.check(entries.keys().all(|key| is_key(key)), "data", KEY_RULE);
    found.check(entries.len() <= KEYS_MAX, "data", format!("has more than {KEYS_MAX} keys"));
    let bytes: usize = entries.values().map(Vec::len).sum();
    let problem =
        format!("is larger than {} KiB: put large files into an image or a volume", SECRET_BYTES_MAX >> 10);
    found.check(bytes <= SECRET_BYTES_MAX, "data", problem);
    found.0
}

pub(super) fn check_sources(found: &mut Findings, path: &str, container: &Container) {
    for (i, variable) in container.env.iter().enumerate() {
        let Some(source) = &variable.source else { continue };
        let field = format!("{path}.env[{i}].{}", source.id.kind);
        check_source(found, &field, source);
        found.check(source.key.is_some(), &field, "write NAME/KEY: a variable has one value");
        found.check(variable.value.is_empty(), &field, "the variable has a `value`, too: leave one out");
    }
    let problem = format!("has more than {FILES_MAX} entries: give several keys as one directory");
    found.check(container.files.len() <= FILES_MAX, format!("{path}.files"), problem);
    for (i, file) in container.files.iter().enumerate().take(FILES_MAX) {
        let field = format!("{path}.files[{i}]");
        check_source(found, &format!("{field}.{}", file.source.id.kind), &file.source);
        if let Some(problem) = mount_path_problem(&file.path).or_else(|| clash(container, i)) {
            found.check(false, format!("{field}.path"), problem);
        }
        found.check(file.mode <= 0o777, format!("{field}.mode"), "use \"0000\" to \"0777\"");
        found.check(file.uid.max(file.gid) <= 65_535, format!("{field}.owner"), "use ids from 0 to 65535");
    }
}

/// Why a file can't be where it is wanted. It may lie in a volume, but not hide one.
fn clash(container: &Container, index: usize) -> Option<String> {
    let path = &container.files[index].path;
    let mut before = container.files[..index].iter().map(|file| &file.path);
    let volumes = container.volumes.iter().map(|volume| &volume.mount_path);
    let hosts = container.host_paths.iter().map(|host| &host.mount_path);
    let mut mounts = volumes.chain(hosts).chain(container.tmpfs.iter().map(|tmpfs| &tmpfs.mount_path));
    let other = before.find(|other| is_within(other, path));
    let other = other.or_else(|| mounts.find(|mount| Path::new(mount).starts_with(path)))?;
    Some(format!("{path:?} and {other:?} would hide each other: choose another path"))
}

fn check_source(found: &mut Findings, field: &str, source: &Source) {
    found.check(source.id.kind != Kind::Registry, field, "containers can't use the login of a registry");
    found.check(is_label(&source.id.name), field, format!("{:?}: {NAME_RULE}", source.id.name));
    found.check(source.key.as_deref().is_none_or(is_key), field, KEY_RULE);
}

fn is_key(key: &str) -> bool {
    (1..=253).contains(&key.len()) && key.bytes().all(is_label_byte) && !matches!(key, "." | "..")
}
