//! Decodes the OpenPGP public key of `--keyring`. Does no I/O.
//!
//! Users inspect the file with `gpg --show-keys`, but `gpgv` verifies with it. Each skips what it
//! can't read, and not the same parts, so a key could hide from the first and count for the second.
//! Therefore the file must have exactly one key, and nothing else.

use anyhow::{Context as _, Result, bail, ensure};
use base64::prelude::{BASE64_STANDARD, Engine as _};

const ARMOR_BEGIN: &str = "-----BEGIN PGP PUBLIC KEY BLOCK-----";
const ARMOR_END: &str = "-----END PGP PUBLIC KEY BLOCK-----";
const ARMOR_HEADERS: [&str; 2] = ["Comment: ", "Version: "];
/// The limit of RFC 9580 for a line of data. gpg truncates very long lines.
const ARMOR_LINE_BYTES_MAX: usize = 76;

/// The packet type of a primary key (RFC 9580, section 5).
const PRIMARY_KEY: u8 = 6;
/// The packet types that follow a primary key: signature, user ID, subkey and user attribute.
const KEY_PARTS: [u8; 4] = [2, 13, 14, 17];

/// Returns the key in a binary or ASCII-armored file, in the binary form that gpgv reads.
pub(super) fn decode_key(file: &[u8]) -> Result<Vec<u8>> {
    // The first byte of a packet has its highest bit set.
    let is_binary = file.first().is_some_and(|byte| !byte.is_ascii());
    let key = if is_binary { file.to_vec() } else { dearmor(str::from_utf8(file)?)? };

    let (first_type, mut rest) = skip_packet(&key)?;
    ensure!(first_type == PRIMARY_KEY, "it doesn't start with a public key");
    while !rest.is_empty() {
        let (packet_type, after) = skip_packet(rest)?;
        ensure!(packet_type != PRIMARY_KEY, "it has several keys");
        ensure!(KEY_PARTS.contains(&packet_type), "it has a packet of type {packet_type}");
        rest = after;
    }

    Ok(key)
}

/// Decodes a text that is one block of ASCII armor (RFC 9580, section 6.2).
fn dearmor(text: &str) -> Result<Vec<u8>> {
    let lines: Vec<&str> = text.trim_end().lines().collect();
    let [ARMOR_BEGIN, block @ .., ARMOR_END] = lines.as_slice() else {
        bail!("it isn't a public key block, or has text around the block");
    };

    let blank = block.iter().position(|line| line.is_empty());
    let blank = blank.context("its key block has no blank line before the data")?;
    for line in &block[..blank] {
        let is_known = ARMOR_HEADERS.iter().any(|header| line.starts_with(*header));
        ensure!(is_known, "its key block has an unknown header");
    }

    let data = match &block[blank + 1..] {
        [data @ .., checksum] if checksum.starts_with('=') && checksum.len() == 5 => data,
        data => data,
    };
    ensure!(
        data.iter().all(|line| line.len() <= ARMOR_LINE_BYTES_MAX),
        "its key block has a line that is too long"
    );

    BASE64_STANDARD.decode(data.concat()).context("it has several key blocks, or a damaged one")
}

/// Returns the type of the first packet, and the bytes after that packet (RFC 9580, section 4.2).
fn skip_packet(bytes: &[u8]) -> Result<(u8, &[u8])> {
    let (packet_type, header_bytes, body_bytes) = match *bytes {
        [tag @ 0xc0..=0xff, a @ 0..=191, ..] => (tag & 0x3f, 2, u32::from(a)),
        [tag @ 0xc0..=0xff, a @ 192..=223, b, ..] => {
            (tag & 0x3f, 3, u32::from_be_bytes([0, 0, a - 192, b]) + 192)
        }
        [tag @ 0xc0..=0xff, 255, a, b, c, d, ..] => {
            (tag & 0x3f, 6, u32::from_be_bytes([a, b, c, d]))
        }
        // In the legacy format, the two lowest bits give the size of the length.
        [tag @ 0x80..=0xbf, ref length @ ..] => {
            let packet_type = (tag >> 2) & 0x0f;
            match (tag & 0x03, length) {
                (0, &[a, ..]) => (packet_type, 2, u32::from(a)),
                (1, &[a, b, ..]) => (packet_type, 3, u32::from_be_bytes([0, 0, a, b])),
                (2, &[a, b, c, d, ..]) => (packet_type, 5, u32::from_be_bytes([a, b, c, d])),
                _ => bail!("it has a packet without a length"),
            }
        }
        _ => bail!("it has data that isn't part of a key"),
    };

    let end = usize::try_from(body_bytes)?.saturating_add(header_bytes);
    let rest = bytes.get(end..).context("it is truncated")?;
    Ok((packet_type, rest))
}

#[cfg(test)]
mod tests {
    use super::*;

    const TRUSTED: &str = include_str!("testdata/trusted.asc");
    const STRANGER: &str = include_str!("testdata/stranger.asc");

    #[track_caller]
    fn check_refused(file: &[u8], expected: &str) {
        let error = decode_key(file).unwrap_err().to_string();
        assert!(error.contains(expected), "{error}");
    }

    #[test]
    fn one_key_is_accepted() {
        let key = decode_key(TRUSTED.as_bytes()).unwrap();
        assert_eq!(decode_key(&key).unwrap(), key);

        for text in [
            TRUSTED.replace('\n', "\r\n"),
            TRUSTED.replace("\n\n", "\nComment: a key\n\n"),
            TRUSTED.replace("=nDpO\n", ""),
        ] {
            assert_eq!(decode_key(text.as_bytes()).unwrap(), key, "{text}");
        }
    }

    #[test]
    fn armor_with_anything_else_is_refused() {
        let unended = STRANGER.replace(ARMOR_END, "");
        for (text, expected) in [
            (String::new(), "isn't a public key block"),
            (format!("{TRUSTED}{STRANGER}"), "several key blocks"),
            (format!("{TRUSTED} {STRANGER}"), "several key blocks"),
            (format!("Comment: {unended}{TRUSTED}"), "text around the block"),
            (format!("{TRUSTED}text"), "text around the block"),
            (TRUSTED.replace(ARMOR_END, ""), "isn't a public key block"),
            (TRUSTED.replace("=nDpO\n", "=nDpO\nAAAA\n"), "a damaged one"),
            (TRUSTED.replace("\n\n", "\nAAAA\n\n"), "unknown header"),
            (TRUSTED.replace("\n/Fgx", "/Fgx"), "too long"),
        ] {
            check_refused(text.as_bytes(), expected);
        }
    }

    #[test]
    fn packets_of_anything_else_are_refused() {
        let key = decode_key(TRUSTED.as_bytes()).unwrap();
        let stranger = decode_key(STRANGER.as_bytes()).unwrap();
        let followed_by = |bytes: &[u8]| [key.as_slice(), bytes].concat();

        check_refused(&followed_by(&stranger), "several keys");
        check_refused(&followed_by(STRANGER.as_bytes()), "isn't part of a key");
        check_refused(&followed_by(b"\xa8\x03XYZ"), "packet of type 10");
        check_refused(&followed_by(b"\xb7name"), "without a length");
        check_refused(&followed_by(b"\xb4\x05name"), "truncated");
        check_refused(b"\xb4\x04name", "doesn't start with a public key");
    }

    #[test]
    fn every_form_of_length_is_read() {
        let headers: [(&[u8], usize); 6] = [
            (b"\xcd\x64", 100),
            (b"\xcd\xc5\xfb", 1723),
            (b"\xcd\xff\x00\x01\x86\xa0", 100_000),
            (b"\xb4\x64", 100),
            (b"\xb5\x06\xbb", 1723),
            (b"\xb6\x00\x01\x86\xa0", 100_000),
        ];
        for (header, body_bytes) in headers {
            let mut bytes = header.to_vec();
            bytes.resize(header.len() + body_bytes, 0);
            bytes.extend_from_slice(b"next");
            assert_eq!(skip_packet(&bytes).unwrap(), (13, b"next".as_slice()));
        }
    }
}
