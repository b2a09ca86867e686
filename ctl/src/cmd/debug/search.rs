//! Finds given values in text, also where a program has escaped or encoded them.

use std::collections::BTreeSet;
use std::ops::Range;

use aho_corasick::{AhoCorasick, BuildError};
use base64::Engine as _;
use base64::engine::general_purpose::{STANDARD_NO_PAD, URL_SAFE_NO_PAD};
use dray_api::redact::REDACTED;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_encode};

/// A shorter text occurs inside of other words by chance, so it is found only as a whole word.
pub(super) const DISTINCT_BYTES_MIN: usize = 6;
/// A longer value is a file, which is found line by line. Its encodings would only take memory.
const ENCODED_BYTES_MAX: usize = 4096;
/// What URL encoders escape if they keep RFC 3986's unreserved characters.
const RESERVED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');

/// A set of texts to replace. Not `Debug`, so that they are never printed.
#[derive(Default)]
pub(super) struct Search(Option<AhoCorasick>);

impl Search {
    pub(super) fn new(texts: BTreeSet<Vec<u8>>) -> Result<Search, BuildError> {
        // Hexadecimal digits come in both cases.
        let automaton = AhoCorasick::builder().ascii_case_insensitive(true).build(texts)?;
        Ok(Search(Some(automaton)))
    }

    /// Returns `text` with each occurrence replaced. Overlapping ones are replaced together.
    pub(super) fn redact(&self, text: &[u8]) -> Vec<u8> {
        let found = self.0.iter().flat_map(|automaton| automaton.find_overlapping_iter(text));
        let mut ranges: Vec<Range<usize>> = found
            .map(|found| found.range())
            .filter(|range| range.len() >= DISTINCT_BYTES_MIN || is_word(text, range))
            .collect();
        ranges.sort_by_key(|range| range.start);

        let mut clean = Vec::with_capacity(text.len());
        let mut done = 0;
        for range in ranges {
            if range.start >= done {
                clean.extend_from_slice(&text[done..range.start]);
                clean.extend_from_slice(REDACTED.as_bytes());
            }
            done = done.max(range.end);
        }

        clean.extend_from_slice(&text[done..]);
        clean
    }
}

/// Returns the forms in which a value may appear: as it is, line by line, escaped as in JSON, Rust
/// or a URL, in hexadecimal, and in Base64.
pub(super) fn forms(value: &[u8]) -> Vec<Vec<u8>> {
    let lines = value.split(|byte| *byte == b'\n').map(<[u8]>::trim_ascii);
    let mut forms: Vec<Vec<u8>> =
        lines.filter(|line| line.len() >= DISTINCT_BYTES_MIN).map(Vec::from).collect();

    let trimmed = value.trim_ascii();
    if !trimmed.is_empty() && value.len() <= ENCODED_BYTES_MAX {
        forms.push(trimmed.into());
        forms.extend(encodings(value).into_iter().chain(encodings(trimmed)).map(Vec::from));
    }
    forms
}

fn encodings(value: &[u8]) -> Vec<String> {
    let text = String::from_utf8_lossy(value);
    let unquoted = |quoted: String| quoted[1..quoted.len() - 1].to_owned();
    let in_url = percent_encode(value, RESERVED).to_string();
    let mut encodings = vec![
        unquoted(serde_json::Value::from(&*text).to_string()),
        unquoted(format!("{text:?}")),
        percent_encode(value, NON_ALPHANUMERIC).to_string(),
        in_url.replace("%20", "+"),
        in_url.replace("%2F", "/"),
        in_url,
        hex::encode(value),
    ];

    for alphabet in [STANDARD_NO_PAD, URL_SAFE_NO_PAD] {
        encodings.push(alphabet.encode(value));
        // Within a longer text, such as `user:password`, the value can start at any of the three
        // bytes of a group. The characters at its ends also depend on its neighbors.
        for before in 0..3 {
            let bytes = [&[0; 2][..before], value].concat();
            let own = (before * 8).div_ceil(6)..bytes.len() * 8 / 6;
            if own.len() >= DISTINCT_BYTES_MIN {
                encodings.push(alphabet.encode(&bytes)[own].to_owned());
            }
        }
    }

    encodings
}

fn is_word(text: &[u8], range: &Range<usize>) -> bool {
    let neighbors = [text[..range.start].last(), text.get(range.end)];
    !neighbors.into_iter().flatten().any(u8::is_ascii_alphanumeric)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn redact(value: &str, text: &str) -> String {
        let search = Search::new(forms(value.as_bytes()).into_iter().collect()).unwrap();
        String::from_utf8(search.redact(text.as_bytes())).unwrap()
    }

    #[test]
    fn encoded_values_are_found() {
        for (text, clean) in [
            ("?pw=p%40ss%20w%2Frd-1&a", "?pw=<redacted>&a"),
            ("?pw=p%40ss+w%2frd-1&a", "?pw=<redacted>&a"),
            ("0x7040737320772F72642D31", "0x<redacted>"),
            ("cEBzcyB3L3JkLTE=", "<redacted>="),
        ] {
            assert_eq!(redact("p@ss w/rd-1\n", text), clean);
        }

        for user in ["a", "ab", "abc"] {
            let login = STANDARD_NO_PAD.encode(format!("{user}:p@ss w/rd-1!"));
            let left = redact("p@ss w/rd-1", &login).replace(REDACTED, "");
            assert!(left.len() + 14 <= login.len(), "{left} of {login}");
        }
    }

    #[test]
    fn short_value_is_found_only_as_a_word() {
        assert_eq!(redact("4711", "pin=4711, pid 147112"), "pin=<redacted>, pid 147112");
        assert_eq!(redact(" \n", "a \n"), "a \n");
    }
}
