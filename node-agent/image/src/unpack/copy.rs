//! Copies a directory out of a container image. The files pass through a tar stream, so they get
//! the same safety checks as an unpacked layer.

use std::collections::BTreeSet;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::{fs, thread};

use super::{LayerError, UnpackLimits, layer};
use crate::files::ImageFiles;

impl ImageFiles<'_> {
    /// Copies the contents, owner and mode of the container image's directory `from` to the
    /// directory `to`. Does nothing if the image has no such directory. `to` must have no
    /// concurrent writers.
    ///
    /// # Errors
    /// Fails if a file can't be read or written, or the directory exceeds the default
    /// `UnpackLimits`. The files copied so far stay in `to`.
    pub fn copy_directory(&self, from: &Path, to: &Path) -> Result<(), LayerError> {
        if !self.metadata(from).is_some_and(|found| found.is_dir()) {
            return Ok(());
        }

        let (reader, writer) = io::pipe().map_err(LayerError::Prepare)?;
        thread::scope(|scope| {
            let packing = scope.spawn(|| self.pack(&self.resolve(from, &[]), writer));
            layer::unpack(reader, to, &UnpackLimits::default())?;
            packing
                .join()
                .unwrap_or_else(|panic| std::panic::resume_unwind(panic))
                .map_err(LayerError::Archive)
        })
    }

    /// Writes the image's directory `from` as a tar, with its layers merged as overlayfs would.
    /// Devices, FIFOs and sockets are left out.
    fn pack(&self, from: &Path, to: impl Write) -> io::Result<()> {
        let mut archive = tar::Builder::new(to);
        archive.follow_symlinks(false);
        let mut pending = vec![PathBuf::from(".")];
        while let Some(path) = pending.pop() {
            let sources = self.sources(&from.join(&path));
            // Without a source, a higher layer has deleted the file.
            let Some(topmost) = sources.first() else { continue };
            let kind = topmost.symlink_metadata()?.file_type();
            if kind.is_dir() {
                let mut children = BTreeSet::new();
                for dir in &sources {
                    for entry in fs::read_dir(dir)? {
                        children.insert(path.join(entry?.file_name()));
                    }
                }
                pending.extend(children);
            }

            if kind.is_dir() || kind.is_file() || kind.is_symlink() {
                archive.append_path_with_name(topmost, &path)?;
            }
        }

        archive.finish()
    }
}
