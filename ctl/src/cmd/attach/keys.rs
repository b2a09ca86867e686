//! Parses and detects the key sequence that detaches from a container.

use std::str::FromStr;

/// Scans terminal input for the detach key sequence.
#[derive(Debug, Clone)]
pub(super) struct DetachKeys {
    /// The detach key sequence as written on the command line, such as `ctrl-p,ctrl-q`.
    pub(super) text: String,
    keys: Vec<u8>,
    /// The part of the detach key sequence typed so far. It is withheld from the container until
    /// later input completes or breaks the match.
    pending: Vec<u8>,
}

impl FromStr for DetachKeys {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        Ok(DetachKeys {
            text: text.into(),
            keys: text.split(',').map(key).collect::<Result<_, _>>()?,
            pending: Vec::new(),
        })
    }
}

fn key(name: &str) -> Result<u8, String> {
    match (name.as_bytes(), name.to_ascii_uppercase().strip_prefix("CTRL-").map(str::as_bytes)) {
        ([plain], _) => Ok(*plain),
        (_, Some([letter @ b'@'..=b'_'])) => Ok(letter - b'@'),
        _ => Err(format!(
            "invalid key {name:?}: must be a single character, or ctrl- followed by a letter or \
             one of @[\\]^_"
        )),
    }
}

impl DetachKeys {
    /// Returns the bytes to forward to the container, and whether the detach sequence is complete.
    pub(super) fn filter(&mut self, typed: &[u8]) -> (Vec<u8>, bool) {
        let mut passed = Vec::new();
        for byte in typed {
            self.pending.push(*byte);
            while !self.keys.starts_with(&self.pending) {
                passed.push(self.pending.remove(0));
            }
            if self.pending == self.keys {
                return (passed, true);
            }
        }
        (passed, false)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_complete_sequence_detaches() {
        for (keys, pieces, expected, detached) in [
            ("ctrl-p,ctrl-q", &["ls\x10\x11more"][..], "ls", true),
            ("ctrl-p,ctrl-q", &["\x10", "\x11"], "", true),
            ("ctrl-p,ctrl-q", &["\x10", "x\x11"], "\x10x\x11", false),
            ("a,a,b", &["aaab"], "a", true),
            ("Ctrl-]", &["\x1d"], "", true),
        ] {
            let mut keys: DetachKeys = keys.parse().unwrap();
            let (passed, ends): (Vec<_>, Vec<_>) =
                pieces.iter().map(|piece| keys.filter(piece.as_bytes())).unzip();
            assert_eq!(
                (passed.concat(), ends.contains(&true)),
                (expected.into(), detached),
                "{pieces:?}"
            );
        }

        assert!(
            ["", "ctrl-", "ctrl-1", "a,,b", "esc"]
                .iter()
                .all(|bad| bad.parse::<DetachKeys>().is_err())
        );
    }
}
