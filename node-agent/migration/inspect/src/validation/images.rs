//! The CRIU image directory: the allowlist of its files, and reading and rewriting images.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::Read;
use std::os::unix::fs::FileExt;
use std::path::Path;

use dray_criu::image_file::{INVENTORY_MAGIC_BYTES, MAGIC_BYTES};
use dray_criu::messages::{CgroupSet, Cgroups};
use dray_criu::wire::{self, IMAGE_BYTES_MAX, MalformedMessage, Message};

use super::format::{self, Layout};
use super::{AddedRestriction, ImageValidationError, failed, require};

/// Files that Dray adds to the CRIU image directory. CRIU ignores them.
const OWN_FILES: [&str; 3] =
    ["dray.json", crate::manifest::SNAPSHOT_FILE, crate::manifest::CONTENTS_FILE];

/// A CRIU image directory that contains only allowed image types.
pub(super) struct ImageDir<'a> {
    dir: &'a Path,
    /// The CRIU image files, by their names without `.img`.
    layouts: BTreeMap<String, Layout>,
    added_restrictions: BTreeSet<AddedRestriction>,
}

/// The contents of one CRIU image file.
pub(super) struct Image {
    name: String,
    bytes: Vec<u8>,
}

impl<'a> ImageDir<'a> {
    /// Lists the images in `dir`. Fails unless it holds only regular files that are allowed image
    /// types or Dray's own files.
    pub(super) fn open(dir: &'a Path) -> Result<Self, ImageValidationError> {
        let mut layouts = BTreeMap::new();
        for entry in fs::read_dir(dir).map_err(failed(dir))? {
            let entry = entry.map_err(failed(dir))?;
            let name = entry.file_name().to_string_lossy().into_owned();
            require!(
                entry.file_type().map_err(failed(dir))?.is_file(),
                "{name:?} is not a regular file"
            );

            if let Some(image_name) = name.strip_suffix(".img")
                && let Some(layout) = Layout::of(image_type(image_name))
            {
                layouts.insert(image_name.to_owned(), layout);
            } else {
                let is_own_file = OWN_FILES.contains(&name.as_str());
                require!(is_own_file, "unsupported CRIU image type {name:?}");
            }
        }

        Ok(Self { dir, layouts, added_restrictions: BTreeSet::new() })
    }

    pub(super) fn has(&self, name: &str) -> bool {
        self.layouts.contains_key(name)
    }

    /// Fails if any image has a protobuf field that Dray doesn't know.
    pub(super) fn check_fields(&self) -> Result<(), ImageValidationError> {
        for (name, layout) in &self.layouts {
            format::check_image(&self.dir.join(format!("{name}.img")), magic_bytes(name), *layout)?;
        }
        Ok(())
    }

    /// Reads a CRIU image file. Fails if it is missing or too large.
    pub(super) fn read(&self, name: &str) -> Result<Image, ImageValidationError> {
        let image = self.read_prefix(name, IMAGE_BYTES_MAX)?;
        require!((image.bytes.len() as u64) < IMAGE_BYTES_MAX, "{name}.img is too large");
        Ok(image)
    }

    /// Reads at most `max_bytes` from the start of a CRIU image file. Fails if it is missing.
    pub(super) fn read_prefix(
        &self,
        name: &str,
        max_bytes: u64,
    ) -> Result<Image, ImageValidationError> {
        require!(self.has(name), "{name}.img is missing");
        let path = self.dir.join(format!("{name}.img"));

        // Large enough to read most images with one syscall.
        let mut bytes = Vec::with_capacity(16 << 10);
        File::open(&path)
            .and_then(|file| file.take(max_bytes).read_to_end(&mut bytes))
            .map_err(failed(&path))?;

        Ok(Image { name: name.to_owned(), bytes })
    }

    /// Fills `into` from a CRIU image file, starting at `offset`.
    pub(super) fn read_at(
        &self,
        name: &str,
        offset: u64,
        into: &mut [u8],
    ) -> Result<(), ImageValidationError> {
        let path = self.dir.join(format!("{name}.img"));
        File::open(&path).and_then(|file| file.read_exact_at(into, offset)).map_err(failed(&path))
    }

    /// Rewrites a CRIU image file with new entries and records the security restrictions that this
    /// adds.
    pub(super) fn rewrite<'i>(
        &mut self,
        image: &Image,
        entries: &[impl Message<'i>],
        reasons: impl IntoIterator<Item = AddedRestriction>,
    ) -> Result<(), ImageValidationError> {
        self.added_restrictions.extend(reasons);
        let path = self.dir.join(format!("{}.img", image.name));
        fs::write(&path, [image.split().0, &wire::encode_body(entries)].concat())
            .map_err(failed(&path))
    }

    /// Strips the cgroup settings from the CRIU images and returns the security restrictions that
    /// validation added. The container's shim creates the cgroups and has CRIU ignore them, but
    /// CRIU would still write the dumped cgroup properties, as root, to files that the images name.
    pub(super) fn finish(mut self) -> Result<BTreeSet<AddedRestriction>, ImageValidationError> {
        if self.has("cgroup") {
            let image = self.read("cgroup")?;
            self.rewrite(&image, &[only_set_ids(&image.first()?)?], [])?;
        }
        Ok(self.added_restrictions)
    }
}

impl Image {
    pub(super) fn entries<'i, M: Message<'i>>(
        &'i self,
    ) -> impl Iterator<Item = Result<M, MalformedMessage>> {
        wire::entries(self.split().1)
    }

    /// Returns the first protobuf entry of the CRIU image file. For most image types, it is the
    /// only one that CRIU reads.
    pub(super) fn first<'i, M: Message<'i>>(&'i self) -> Result<M, MalformedMessage> {
        wire::first_entry(self.split().1)
    }

    /// Splits the CRIU image file into its magic numbers, which CRIU checks, and its body.
    fn split(&self) -> (&[u8], &[u8]) {
        self.bytes.split_at_checked(magic_bytes(&self.name)).unwrap_or_default()
    }
}

fn magic_bytes(name: &str) -> usize {
    if name == "inventory" { INVENTORY_MAGIC_BYTES } else { MAGIC_BYTES }
}

/// Strips an entry of CRIU's cgroup image down to the cgroup set IDs, which threads refer to.
fn only_set_ids(cgroups: &Cgroups<'_>) -> Result<Cgroups<'static>, MalformedMessage> {
    let mut sets = Vec::new();
    for set in cgroups.sets() {
        let mut empty = CgroupSet::default();
        empty.set_id(set?.id()?);
        sets.push(empty);
    }

    let mut emptied = Cgroups::default();
    emptied.set_sets(sets);
    Ok(emptied)
}

/// Returns a CRIU image file's type: its name without the numeric suffix.
fn image_type(name: &str) -> &str {
    let numbered = name
        .rsplit_once('-')
        .filter(|(_, number)| number.bytes().all(|digit| digit.is_ascii_hexdigit()));
    numbered.map_or(name, |(kind, _)| kind)
}
