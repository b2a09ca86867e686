//! A Compose project with all that it needs from its machine, which can be converted anywhere.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

use crate::limits::{Budget, VALUE_BYTES};
use crate::node::normalize_path;
use crate::source::{FILES_MAX, FileKind, IGNORED_FILES, ListedFile, Permissions, Source};
use crate::{ComposeOptions, Variables};

/// Compose files, and the files and variables that they refer to. Not `Debug`, because any of them
/// may be secret.
#[derive(Clone, Default)]
pub struct Bundle {
    /// The paths and texts of the Compose files. Later files override earlier ones.
    pub files: Vec<(PathBuf, String)>,
    pub options: ComposeOptions,
    /// The absolute directory from which all relative paths of the bundle start.
    pub directory: PathBuf,
    pub attachments: BTreeMap<PathBuf, Attachment>,
}

/// Something that Compose files refer to by its path.
#[derive(Clone)]
pub enum Attachment {
    File {
        content: Vec<u8>,
        permissions: Permissions,
    },
    /// A directory needs an attachment only if nothing below it has one.
    Directory,
}

/// A bundle's attachments by their absolute paths, and its variables.
pub(crate) struct BundleSource<'a> {
    variables: &'a Variables,
    attachments: BTreeMap<PathBuf, &'a Attachment>,
    budget: &'a Budget,
}

impl<'a> BundleSource<'a> {
    pub(crate) fn new(bundle: &'a Bundle, budget: &'a Budget) -> BundleSource<'a> {
        let absolute = |path| normalize_path(&bundle.directory.join(path));
        let attachments = bundle.attachments.iter().map(|(path, one)| (absolute(path), one));
        BundleSource {
            variables: &bundle.options.environment,
            attachments: attachments.collect(),
            budget,
        }
    }

    /// Iterates over the attachments at and below `top`. Paths are ordered by their components, so
    /// those are adjacent.
    fn below(&self, top: &Path) -> impl Iterator<Item = (&Path, &Attachment)> {
        let all = self.attachments.range(top.to_owned()..);
        all.map(|(path, one)| (path.as_path(), *one))
            .take_while(move |(path, _)| path.starts_with(top))
    }
}

impl Source for BundleSource<'_> {
    fn variable(&self, name: &str) -> Option<String> {
        self.variables.get(name).cloned()
    }

    fn kind(&self, path: &Path) -> Option<FileKind> {
        let (first, attachment) = self.below(path).next()?;
        match attachment {
            Attachment::File { .. } if first == path => Some(FileKind::File),
            Attachment::File { .. } | Attachment::Directory => Some(FileKind::Directory),
        }
    }

    fn read(&self, path: &Path, max_bytes: usize) -> io::Result<Vec<u8>> {
        match self.attachments.get(path) {
            Some(Attachment::File { content, .. }) => {
                Ok(content[..content.len().min(max_bytes)].to_vec())
            }
            Some(Attachment::Directory) | None => Err(not_attached()),
        }
    }

    fn list(&self, top: &Path) -> io::Result<Vec<ListedFile>> {
        self.kind(top).ok_or_else(not_attached)?;

        let mut files = Vec::new();
        for (path, attachment) in self.below(top) {
            // Charge each attachment that is visited to the conversion's budget, even if it isn't
            // listed. Otherwise many bind mounts could each walk all attachments at no cost.
            let spent = self.budget.spend(VALUE_BYTES + path.as_os_str().len());
            spent.map_err(|problem| io::Error::other(problem.text))?;

            if let Attachment::File { content, permissions } = attachment
                && !path.strip_prefix(top).is_ok_and(is_ignored)
            {
                let size_bytes = content.len() as u64;
                files.push(ListedFile { path: path.into(), permissions: *permissions, size_bytes });
            }
            // One file more than the limit lets the caller see that there are too many.
            if files.len() > FILES_MAX {
                break;
            }
        }

        Ok(files)
    }

    fn real_path(&self, _: &Path) -> Option<PathBuf> {
        None
    }
}

fn is_ignored(path: &Path) -> bool {
    path.iter().any(|part| IGNORED_FILES.iter().any(|name| part == *name))
}

fn not_attached() -> io::Error {
    io::Error::new(io::ErrorKind::NotFound, "the request has no such attachment")
}
