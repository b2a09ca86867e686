//! Writes sparse files, preserving their holes. The four formats are described in the GNU tar
//! manual, "Storing Sparse Files".

use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom};
use std::os::unix::fs::FileExt;

use crate::pax::{BLOCK_BYTES, PaxRecords, number};

/// An all-zero file system block, which can be left as a hole.
const ZEROS: [u8; 4096] = [0; 4096];
/// Maximum size of a sparse file's map of data segments, in tar blocks (8 MiB), because the map is
/// held in memory.
const MAP_BLOCKS_MAX: usize = 16_384;

/// Returns the file's logical size including holes, if the tar entry is sparse in one of the PAX
/// formats.
pub(super) fn pax_size(records: &PaxRecords<'_>) -> Option<u64> {
    number(records.get("GNU.sparse.realsize").or_else(|| records.get("GNU.sparse.size"))?)
}

/// Writes a PAX-format sparse file, whose archive content is only the data segments between the
/// holes.
pub(super) fn write_segments(
    content: &mut impl Read,
    records: &PaxRecords<'_>,
    size: u64,
    file: &mut File,
) -> io::Result<()> {
    // The format's major version says whether the map starts the content, or is in the records.
    let map = match records.get("GNU.sparse.major") {
        Some(b"1") => read_map(content)?,
        Some(b"0") | None => recorded_map(records).ok_or_else(malformed)?,
        Some(_) => return Err(malformed()),
    };

    // The map alternates offsets and lengths. Segments must ascend, and lie within the file.
    let mut previous_end = 0;
    for segment in map.chunks(2) {
        let &[offset, length] = segment else { return Err(malformed()) };
        let end = offset.checked_add(length).ok_or_else(malformed)?;
        if offset < previous_end || end > size {
            return Err(malformed());
        }
        previous_end = end;

        file.seek(SeekFrom::Start(offset))?;

        if io::copy(&mut content.take(length), file)? != length {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
    }

    file.set_len(size)
}

/// Writes a sparse file in the old GNU format, whose holes the `tar` crate expands to zeros.
/// Returns the file's size.
pub(super) fn write_without_zeros(content: &mut impl Read, file: &File) -> io::Result<u64> {
    let mut buffer = vec![0; 16 * ZEROS.len()];
    let mut size = 0;
    loop {
        let count = content.read(&mut buffer)?;
        if count == 0 {
            return file.set_len(size).map(|()| size);
        }

        for block in buffer[..count].chunks(ZEROS.len()) {
            if !ZEROS.starts_with(block) {
                file.write_all_at(block, size)?;
            }
            size += block.len() as u64;
        }
    }
}

/// Reads the sparse map (offset and length of each segment) from PAX records. Format 0.0 has one
/// record per number, and format 0.1 has a single list.
fn recorded_map(records: &PaxRecords<'_>) -> Option<Vec<u64>> {
    let keys: [&[u8]; 3] = [b"GNU.sparse.offset", b"GNU.sparse.numbytes", b"GNU.sparse.map"];
    let lists = records.iter().filter(|(key, list)| keys.contains(key) && !list.is_empty());
    lists.flat_map(|(_, list)| list.split(|byte| *byte == b',')).map(number).collect()
}

/// Reads a sparse file's segment map in GNU tar's format 1.0 from the start of the tar entry's
/// content: the segment count, then each offset and length, one number per line.
fn read_map(content: &mut impl Read) -> io::Result<Vec<u64>> {
    let mut numbers = Vec::new();
    let mut line = Vec::new();
    let mut block = [0; BLOCK_BYTES];
    for _ in 0..MAP_BLOCKS_MAX {
        content.read_exact(&mut block)?;
        for byte in block {
            if byte != b'\n' {
                line.push(byte);
                continue;
            }

            numbers.push(number(&line).ok_or_else(malformed)?);
            line.clear();

            let segment_count = numbers[0];
            let offsets_and_lengths = &numbers[1..];
            if offsets_and_lengths.len() as u64 >= segment_count.saturating_mul(2) {
                // The rest of the block is padding.
                return Ok(numbers.split_off(1));
            }
        }
    }

    Err(malformed())
}

fn malformed() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "malformed sparse file map")
}
