//! A formatted, empty disk image in memory. Writing it out is much quicker than running mke2fs.

use std::os::unix::fs::FileExt as _;
use std::path::Path;

use crate::blocks::to_usize;
use crate::error::{VolumeIoError, failed};
use crate::extents::Extents;
use crate::image::create_sparse_file;
use crate::image_reader::open;

/// More than the group descriptors of the largest layer.
const DATA_BYTES_MAX: u64 = 4 << 20;

pub(crate) struct ImageTemplate {
    size_bytes: u64,
    /// Offsets and their data. The rest is holes.
    extents: Vec<(u64, Vec<u8>)>,
}

impl ImageTemplate {
    /// Reads the data regions of the image at `path`. Returns `None` if one is too large to keep in
    /// memory. That happens on a file system that can't report holes, where the whole image looks
    /// like data.
    pub(crate) fn read(path: &Path) -> Result<Option<Self>, VolumeIoError> {
        let (image, size_bytes) = open(path)?;
        let regions = Extents::new(&image, size_bytes);

        let mut extents = Vec::new();
        let mut offset = 0;
        while offset < size_bytes {
            let content = regions.find_content(offset).map_err(failed("find holes in", path))?;
            if content.end - content.start > DATA_BYTES_MAX {
                return Ok(None);
            }

            let mut data = vec![0; to_usize(content.end - content.start)];
            image.read_exact_at(&mut data, content.start).map_err(failed("read", path))?;
            if data.iter().any(|byte| *byte != 0) {
                extents.push((content.start, data));
            }
            offset = content.end;
        }
        Ok(Some(Self { size_bytes, extents }))
    }

    pub(crate) fn write(&self, path: &Path) -> Result<(), VolumeIoError> {
        let image = create_sparse_file(path, self.size_bytes)?;
        for (offset, data) in &self.extents {
            image.write_all_at(data, *offset).map_err(failed("write to", path))?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn copy_equals_the_sparse_original() {
        let dir = tempfile::tempdir().unwrap();
        let [original, copy] = ["original", "copy"].map(|name| dir.path().join(name));
        let file = create_sparse_file(&original, 4 * DATA_BYTES_MAX).unwrap();
        for offset in [1024, 3 * DATA_BYTES_MAX - 2] {
            file.write_all_at(b"data", offset).unwrap();
        }

        ImageTemplate::read(&original).unwrap().unwrap().write(&copy).unwrap();
        assert!(fs::read(&copy).unwrap() == fs::read(&original).unwrap());

        fs::write(&original, vec![1; to_usize(2 * DATA_BYTES_MAX)]).unwrap();
        assert!(ImageTemplate::read(&original).unwrap().is_none());
    }
}
