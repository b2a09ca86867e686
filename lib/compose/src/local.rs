//! Reads this machine's files, and notes what a conversion has asked for. No other module of this
//! crate touches the file system.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fs::{self, File, Metadata};
use std::io::{self, Read};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use crate::Variables;
use crate::bundle::Attachment;
use crate::source::{FILES_MAX, FileKind, IGNORED_FILES, ListedFile, Permissions, Source};

/// Returns the Compose file in a directory and its override file, if they exist.
pub fn files_in(dir: &Path) -> Vec<PathBuf> {
    let Some(main) = find_file(dir, "") else { return Vec::new() };
    [main].into_iter().chain(find_file(dir, ".override")).collect()
}

/// Returns the first file in `dir` that has one of Compose's names, with `infix` before the ending.
fn find_file(dir: &Path, infix: &str) -> Option<PathBuf> {
    let names = [
        ("compose", "yaml"),
        ("compose", "yml"),
        ("docker-compose", "yml"),
        ("docker-compose", "yaml"),
    ];

    names
        .iter()
        .map(|(stem, ending)| dir.join(format!("{stem}{infix}.{ending}")))
        .find(|path| path.is_file())
}

/// This machine, and the part of it with which a bundle gives the same answers.
pub(crate) struct LocalSource<'a> {
    environment: &'a Variables,
    used_variables: RefCell<Variables>,
    attachments: RefCell<BTreeMap<PathBuf, Attachment>>,
}

impl<'a> LocalSource<'a> {
    pub(crate) fn new(environment: &'a Variables) -> LocalSource<'a> {
        LocalSource {
            environment,
            used_variables: RefCell::default(),
            attachments: RefCell::default(),
        }
    }

    /// Returns the variables and files that were used.
    pub(crate) fn finish(self) -> (Variables, BTreeMap<PathBuf, Attachment>) {
        (self.used_variables.into_inner(), self.attachments.into_inner())
    }

    /// Notes that a file exists. Its content stays on this machine unless it is read.
    fn note_file(&self, path: &Path, permissions: Permissions) {
        let empty = Attachment::File { content: Vec::new(), permissions };
        self.attachments.borrow_mut().entry(path.into()).or_insert(empty);
    }

    fn note_directory(&self, path: &Path) {
        self.attachments.borrow_mut().entry(path.into()).or_insert(Attachment::Directory);
    }
}

impl Source for LocalSource<'_> {
    fn variable(&self, name: &str) -> Option<String> {
        let value = self.environment.get(name)?;
        self.used_variables.borrow_mut().insert(name.into(), value.clone());
        Some(value.clone())
    }

    fn kind(&self, path: &Path) -> Option<FileKind> {
        let metadata = fs::metadata(path).ok()?;
        if metadata.is_dir() {
            self.note_directory(path);
            Some(FileKind::Directory)
        } else {
            self.note_file(path, permissions(&metadata));
            Some(FileKind::File)
        }
    }

    fn read(&self, path: &Path, max_bytes: usize) -> io::Result<Vec<u8>> {
        let file = File::open(path)?;
        let permissions = permissions(&file.metadata()?);
        let mut content = Vec::new();
        file.take(max_bytes as u64).read_to_end(&mut content)?;

        let attachment = Attachment::File { content: content.clone(), permissions };
        self.attachments.borrow_mut().insert(path.into(), attachment);
        Ok(content)
    }

    fn list(&self, path: &Path) -> io::Result<Vec<ListedFile>> {
        if matches!(path.try_exists(), Ok(false)) {
            return Err(io::ErrorKind::NotFound.into());
        }

        match walk(path) {
            Ok(files) => {
                self.kind(path);
                for file in &files {
                    self.note_file(&file.path, file.permissions);
                }
                Ok(files)
            }
            // A service of an inactive profile may mount this, and it must not pass for empty.
            Err(cause) => {
                self.note_file(path, Permissions::default());
                Err(io::Error::other(cause))
            }
        }
    }

    fn real_path(&self, path: &Path) -> Option<PathBuf> {
        path.canonicalize().ok()
    }
}

/// Lists the files at or below `root`, sorted by path. Stops at one file more than `FILES_MAX`,
/// which lets the caller see that there are too many.
fn walk(root: &Path) -> io::Result<Vec<ListedFile>> {
    let real_root = root.canonicalize()?;
    let mut found = Vec::new();
    let mut pending = vec![root.to_owned()];
    while found.len() <= FILES_MAX
        && let Some(path) = pending.pop()
    {
        let metadata = fs::metadata(&path)?;
        // In Docker, a symlink that points outside the mounted directory never exposes a host file.
        // Following such a symlink here would, so it is refused.
        let is_inside = path.canonicalize()?.starts_with(&real_root);
        if !is_inside || !(metadata.is_file() || metadata.is_dir()) {
            return Err(io::Error::other(format!(
                "{} is a special file or a symlink that points outside the mount",
                path.display()
            )));
        }

        if metadata.is_file() {
            let permissions = permissions(&metadata);
            found.push(ListedFile { path, permissions, size_bytes: metadata.len() });
            continue;
        }

        for entry in fs::read_dir(&path)? {
            let path = entry?.path();
            if !IGNORED_FILES.iter().any(|name| path.ends_with(name)) {
                pending.push(path);
            }
        }
    }

    found.sort_by(|a, b| a.path.cmp(&b.path));
    Ok(found)
}

fn permissions(metadata: &Metadata) -> Permissions {
    let mode = metadata.permissions().mode();
    Permissions { is_private: mode & 0o004 == 0, is_executable: mode & 0o100 != 0 }
}
