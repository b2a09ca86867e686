//! A manifest file that has been read into memory.

/// The name and contents of a manifest file.
#[derive(Debug)]
pub(crate) struct ManifestFile {
    /// The path as the user gave it, or `stdin`.
    pub(crate) name: String,
    pub(crate) text: String,
    /// Set if the manifest text was generated from a Compose file. Errors then point at lines of
    /// the Compose file.
    pub(crate) compose_origin: Option<dray_compose::Manifest>,
}

impl ManifestFile {
    /// Whether the file appears to contain a `Secret` document, even if it isn't valid YAML. Errors
    /// never quote lines of such a file.
    pub(super) fn may_hold_secret(&self) -> bool {
        self.text
            .to_ascii_lowercase()
            .split("kind")
            .skip(1)
            .any(|rest| rest.trim_start_matches([':', ' ', '"', '\'']).starts_with("secret"))
    }

    /// Returns the line with the given 1-based number.
    pub(super) fn line(&self, number: usize) -> Option<&str> {
        self.text.lines().nth(number.checked_sub(1)?)
    }
}
