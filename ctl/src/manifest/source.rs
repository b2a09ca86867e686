//! Finds the files that `-f` names, and reads at most [`LIMIT`] bytes of each.

use super::problem::{Place, Problem};
use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};

/// The size of the largest manifest.
const LIMIT: u64 = 4 << 20;
/// The argument of `-f` that means standard input.
const STDIN: &str = "-";
/// The endings of manifests in a directory.
const EXTENSIONS: [&str; 3] = ["yaml", "yml", "json"];

/// The text of a manifest, and the name of its file.
#[derive(Debug)]
pub(crate) struct Source {
    /// The path as the user gave it, or `stdin`.
    pub(crate) name: String,
    /// The whole text.
    pub(crate) text: String,
    /// Set if the text was made from a Compose file. Problems then name the lines of that file.
    pub(crate) made_from: Option<dray_compose::Manifest>,
}

impl Source {
    /// Whether nothing but a comment follows a place in its line.
    pub(super) fn ends_at(&self, place: Place) -> bool {
        let rest: String = self.line(place.line).unwrap_or_default().chars().skip(place.column - 1).collect();
        let rest = rest.trim_start_matches([':', ' ']);
        rest.is_empty() || rest.starts_with('#')
    }

    /// Whether the text looks as if it had a document of the kind `Secret`, also if it isn't YAML. Messages quote no line of it.
    pub(super) fn may_hold_secret(&self) -> bool {
        self.text
            .to_ascii_lowercase()
            .split("kind")
            .skip(1)
            .any(|rest| rest.trim_start_matches([':', ' ', '"', '\'']).starts_with("secret"))
    }

    /// The line with this number, counted from one.
    pub(super) fn line(&self, number: usize) -> Option<&str> {
        self.text.lines().nth(number.checked_sub(1)?)
    }
}

/// Reads what `-f` names: a file, a directory or `-`.
pub(super) fn read(files: &[String]) -> (Vec<Source>, Vec<Problem>) {
    let (mut sources, mut problems) = (Vec::new(), Vec::new());
    for name in files {
        let paths = match paths(name) {
            Ok(paths) => paths,
            Err(problem) => {
                problems.push(problem);
                continue;
            }
        };
        for path in paths {
            let (shown, text) = if name == STDIN {
                (shown(name).to_owned(), read_all("stdin", io::stdin()))
            } else {
                let shown = path.display().to_string();
                (shown.clone(), read_file(&shown, &path))
            };
            match text {
                Ok(text) => sources.push(Source { name: shown, text, made_from: None }),
                Err(problem) => problems.push(problem),
            }
        }
    }
    (sources, problems)
}

/// The name of an argument of `-f` in messages.
pub(super) fn shown(name: &str) -> &str {
    if name == STDIN { "stdin" } else { name }
}

/// The files that an argument of `-f` means, in alphabetical order.
fn paths(name: &str) -> Result<Vec<PathBuf>, Problem> {
    let path = Path::new(name);
    if name == STDIN || !path.is_dir() {
        return Ok(vec![path.to_owned()]);
    }
    // The other YAML files beside a Compose file belong to its programs.
    let compose_files = dray_compose::files_in(path);
    if !compose_files.is_empty() {
        return Ok(compose_files);
    }
    let entries =
        std::fs::read_dir(path).map_err(|cause| Problem::of(name, &format!("can't list: {cause}")))?;
    let manifest = |path: &PathBuf| {
        let extension = path.extension().and_then(|extension| extension.to_str());
        path.is_file() && extension.is_some_and(|extension| EXTENSIONS.contains(&extension))
    };
    let mut found: Vec<PathBuf> = entries.flatten().map(|entry| entry.path()).filter(manifest).collect();
    found.sort();
    if found.is_empty() {
        return Err(Problem::of(name, "there is no *.yaml, *.yml or *.json in this directory"));
    }
    Ok(found)
}

fn read_file(name: &str, path: &Path) -> Result<String, Problem> {
    let file = File::open(path).map_err(|cause| Problem::of(name, &format!("can't open: {cause}")))?;
    read_all(name, file)
}

fn read_all(name: &str, from: impl Read) -> Result<String, Problem> {
    let mut bytes = Vec::new();
    from.take(LIMIT + 1)
        .read_to_end(&mut bytes)
        .map_err(|cause| Problem::of(name, &format!("can't read: {cause}")))?;
    if bytes.len() as u64 > LIMIT {
        return Err(Problem::of(
            name,
            &format!("is larger than {} MiB, the limit for a manifest", LIMIT >> 20),
        ));
    }
    let text = String::from_utf8(bytes).map_err(|error| {
        let line =
            error.as_bytes()[..error.utf8_error().valid_up_to()].iter().filter(|b| **b == b'\n').count() + 1;
        Problem::of(&format!("{name}:{line}"), "is not UTF-8 text")
    })?;
    // Some editors begin a file with a byte order mark.
    Ok(text.strip_prefix('\u{feff}').map(str::to_owned).unwrap_or(text))
}
