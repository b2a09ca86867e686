//! Finds the files passed with `-f` and reads at most [`TEXT_BYTES_MAX`] bytes of each.

use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use dray_api::manifest::TEXT_BYTES_MAX;
use dray_host::text::InvalidText;

use super::file::ManifestFile;
use super::problem::ManifestProblem;

/// The argument of `-f` that means standard input.
const STDIN: &str = "-";
/// File extensions that are read when `-f` names a directory.
const EXTENSIONS: [&str; 3] = ["yaml", "yml", "json"];

/// Reads each `-f` argument: a file, a directory, or `-` for standard input.
pub(super) fn read(files: &[String]) -> (Vec<ManifestFile>, Vec<ManifestProblem>) {
    let mut results = Vec::new();
    for name in files {
        match paths(name) {
            Ok(paths) => results.extend(paths.iter().map(|path| read_file(path))),
            Err(problem) => results.push(Err(problem)),
        }
    }

    let problems = results.iter().filter_map(|result| result.as_ref().err().cloned()).collect();
    (results.into_iter().flatten().collect(), problems)
}

/// Returns the name that messages use for a `-f` argument.
pub(super) fn display_name(name: &str) -> &str {
    if name == STDIN { "stdin" } else { name }
}

/// Expands a `-f` argument to file paths. A directory stands for its Compose file and override
/// file, or else for its manifests in alphabetical order.
fn paths(name: &str) -> Result<Vec<PathBuf>, ManifestProblem> {
    let path = Path::new(name);
    if name == STDIN || !path.is_dir() {
        return Ok(vec![path.to_owned()]);
    }

    // Other YAML files next to a Compose file are application config, not manifests.
    let compose_files = dray_compose::files_in(path);
    if !compose_files.is_empty() {
        return Ok(compose_files);
    }

    let entries = std::fs::read_dir(path).map_err(|cause| {
        ManifestProblem::in_file(name, &format!("failed to list directory: {cause}"))
    })?;
    let mut found: Vec<PathBuf> =
        entries.flatten().map(|entry| entry.path()).filter(|path| is_manifest(path)).collect();
    found.sort();

    if found.is_empty() {
        return Err(ManifestProblem::in_file(
            name,
            "directory contains no *.yaml, *.yml or *.json files",
        ));
    }

    Ok(found)
}

fn is_manifest(path: &Path) -> bool {
    let extension = path.extension().and_then(|extension| extension.to_str());
    path.is_file() && extension.is_some_and(|extension| EXTENSIONS.contains(&extension))
}

fn read_file(path: &Path) -> Result<ManifestFile, ManifestProblem> {
    let name = display_name(&path.to_string_lossy()).to_owned();
    let text = if path.as_os_str() == STDIN {
        read_all(&name, io::stdin())?
    } else {
        let unreadable =
            |cause| ManifestProblem::in_file(&name, &format!("failed to open file: {cause}"));
        read_all(&name, File::open(path).map_err(unreadable)?)?
    };
    Ok(ManifestFile { name, text, compose_origin: None })
}

/// Reads a manifest file as text. `name` is only for error messages.
fn read_all(name: &str, from: impl Read) -> Result<String, ManifestProblem> {
    let mut bytes = Vec::new();

    // One byte more than the limit is read, to detect a file that exceeds it.
    from.take(TEXT_BYTES_MAX as u64 + 1)
        .read_to_end(&mut bytes)
        .map_err(|cause| ManifestProblem::in_file(name, &format!("failed to read: {cause}")))?;

    if bytes.len() > TEXT_BYTES_MAX {
        let problem =
            format!("file exceeds the manifest size limit of {} MiB", TEXT_BYTES_MAX >> 20);
        return Err(ManifestProblem::in_file(name, &problem));
    }

    dray_host::text::decode(&bytes).map_err(|InvalidText { line, encoding }| {
        ManifestProblem::in_file(&format!("{name}:{line}"), &format!("invalid {encoding}"))
    })
}
