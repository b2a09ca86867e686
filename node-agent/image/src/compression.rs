//! Detects the compression of a container image layer or archive from its magic bytes. Declared
//! media types are not trusted.

use std::io::{self, Cursor, Read};

use flate2::read::MultiGzDecoder;
use oci_spec::image::MediaType;

const GZIP_MAGIC: [u8; 3] = [0x1f, 0x8b, 0x08];
const ZSTD_MAGIC: [u8; 4] = [0x28, 0xb5, 0x2f, 0xfd];

/// Returns the OCI media type of a layer with the same compression as `reader`, and the
/// decompressed content. The input may be uncompressed, gzip (RFC 1952, including multi-member
/// files) or Zstandard (RFC 8878).
pub(crate) fn decompress<'r>(
    mut reader: impl Read + 'r,
) -> io::Result<(MediaType, Box<dyn Read + 'r>)> {
    let mut start = Vec::with_capacity(ZSTD_MAGIC.len());
    reader.by_ref().take(ZSTD_MAGIC.len() as u64).read_to_end(&mut start)?;
    let whole = Cursor::new(start.clone()).chain(reader);
    Ok(if start.starts_with(&GZIP_MAGIC) {
        (MediaType::ImageLayerGzip, Box::new(MultiGzDecoder::new(whole)))
    } else if start.starts_with(&ZSTD_MAGIC) || is_skippable_frame(&start) {
        (MediaType::ImageLayerZstd, Box::new(zstd::Decoder::new(whole)?))
    } else {
        (MediaType::ImageLayer, Box::new(whole))
    })
}

/// A Zstandard stream may start with a frame of metadata (RFC 8878, 3.1.2).
fn is_skippable_frame(start: &[u8]) -> bool {
    matches!(start, [0x50..=0x5f, 0x2a, 0x4d, 0x18])
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use super::*;

    fn plain(bytes: &[u8]) -> (MediaType, Vec<u8>) {
        let (compression, mut reader) = decompress(bytes).expect("sniff");
        let mut out = Vec::new();
        reader.read_to_end(&mut out).expect("decompress");
        (compression, out)
    }

    #[test]
    fn detects_compression_by_magic_bytes() {
        let text = b"some text, some text, some text";
        let mut gzip = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
        gzip.write_all(text).expect("compress");

        let zstd = zstd::encode_all(&text[..], 1).expect("compress");
        assert_eq!(plain(text), (MediaType::ImageLayer, text.to_vec()));
        assert_eq!(
            plain(&gzip.finish().expect("compress")),
            (MediaType::ImageLayerGzip, text.to_vec())
        );

        assert_eq!(plain(&zstd), (MediaType::ImageLayerZstd, text.to_vec()));

        let with_metadata = [&b"\x5e\x2a\x4d\x18\x02\0\0\0hi"[..], &zstd].concat();
        assert_eq!(plain(&with_metadata), (MediaType::ImageLayerZstd, text.to_vec()));
    }

    #[test]
    fn short_input_is_plain() {
        assert_eq!(plain(b""), (MediaType::ImageLayer, vec![]));
        assert_eq!(plain(&[0x1f]), (MediaType::ImageLayer, vec![0x1f]));
    }
}
