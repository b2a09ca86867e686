//! The grammar of image references, `[host[:port]/]name[:tag][@digest]`, as in the OCI distribution
//! specification. Manifests and a node's image store both use it, so they agree on every name.

use std::fmt;

const DEFAULT_TAG: &str = "latest";
// The limits of the specification, in bytes.
const NAME_MAX: usize = 255;
const TAG_MAX: usize = 128;
/// The length of a SHA-256 digest, the only kind that a node accepts.
const DIGEST_MAX: usize = "sha256:".len() + 64;

/// The parts of an image reference.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ReferenceParts<'a> {
    /// The registry's host, if any, and the repository's path.
    pub name: &'a str,
    pub tag: Option<&'a str>,
    pub digest: Option<&'a str>,
}

/// The part of an image reference that violates the grammar.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum InvalidPart {
    #[error("the {0} is empty")]
    Empty(&'static str),
    #[error("the name exceeds {NAME_MAX} bytes")]
    LongName,
    #[error(
        "name component `{0}` must consist of lowercase letters and digits, separated by `.`, \
         `_`, `__` or dashes"
    )]
    Component(String),
    #[error(
        "tag `{0}` must be at most {TAG_MAX} letters, digits, `_`, `.` or `-`, and must not start \
         with `.` or `-`"
    )]
    Tag(String),
    #[error("the digest must be sha256: followed by 64 lowercase hex digits")]
    Digest,
}

impl<'a> ReferenceParts<'a> {
    /// Splits any text into the parts of a reference. [`Self::check`] validates them.
    pub fn split(text: &'a str) -> Self {
        let (rest, digest) = match text.split_once('@') {
            Some((rest, digest)) => (rest, Some(digest)),
            None => (text, None),
        };

        match rest.rsplit_once(':') {
            // A colon before the last slash introduces the host's port.
            Some((name, tag)) if !tag.contains('/') => Self { name, tag: Some(tag), digest },
            Some(_) | None => Self { name: rest, tag: None, digest },
        }
    }

    /// Returns the short form that `docker` shows: without the default prefixes `docker.io/` and
    /// `library/`, and with the tag `latest` if there is neither a tag nor a digest.
    pub fn normalized(self) -> Self {
        let path = self.name.strip_prefix("docker.io/").unwrap_or(self.name);
        let name = path.strip_prefix("library/").filter(|name| !name.contains('/')).unwrap_or(path);
        let tag = self.tag.or(self.digest.is_none().then_some(DEFAULT_TAG));
        Self { name, tag, digest: self.digest }
    }

    /// Checks the parts against the grammar. Only a node checks a digest's algorithm and digits.
    ///
    /// # Errors
    /// Returns the first invalid part.
    pub fn check(&self) -> Result<(), InvalidPart> {
        check_name(self.name)?;
        if let Some(tag) = self.tag {
            check_tag(tag)?;
        }
        if let Some(digest) = self.digest {
            check_digest(digest)?;
        }

        Ok(())
    }
}

impl fmt::Display for ReferenceParts<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name)?;
        if let Some(tag) = self.tag {
            write!(f, ":{tag}")?;
        }
        if let Some(digest) = self.digest {
            write!(f, "@{digest}")?;
        }

        Ok(())
    }
}

/// Whether the first component of an image name is a registry host: it has a dot or a port, or is
/// `localhost`.
pub fn is_host(text: &str) -> bool {
    let (host, is_distinct) = match text.split_once(':') {
        Some((host, port)) => (host, port.parse::<u16>().is_ok()),
        None => (text, text.contains('.') || text == "localhost"),
    };
    is_distinct && host.split('.').all(is_host_label)
}

fn is_host_label(label: &str) -> bool {
    !label.is_empty()
        && !label.starts_with('-')
        && !label.ends_with('-')
        && label.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'-')
}

fn check_name(name: &str) -> Result<(), InvalidPart> {
    if name.is_empty() {
        return Err(InvalidPart::Empty("name"));
    }
    if name.len() > NAME_MAX {
        return Err(InvalidPart::LongName);
    }

    let path = match name.split_once('/') {
        Some((host, path)) if is_host(host) => path,
        Some(_) | None => name,
    };
    match path.split('/').find(|part| !is_component(part)) {
        Some(part) => Err(InvalidPart::Component(part.into())),
        None => Ok(()),
    }
}

/// Whether `text` is a valid path component: `[a-z0-9]+((\.|_|__|-+)[a-z0-9]+)*`.
fn is_component(text: &str) -> bool {
    let is_word = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit();
    let is_separator = |gap: &str| matches!(gap, "." | "_" | "__") || gap.chars().all(|c| c == '-');

    text.starts_with(is_word) && text.ends_with(is_word) && text.split(is_word).all(is_separator)
}

fn check_tag(tag: &str) -> Result<(), InvalidPart> {
    if tag.is_empty() {
        return Err(InvalidPart::Empty("tag"));
    }

    let is_valid = tag.len() <= TAG_MAX
        && !tag.starts_with(['.', '-'])
        && tag.bytes().all(|b| b.is_ascii_alphanumeric() || b"_.-".contains(&b));
    if is_valid { Ok(()) } else { Err(InvalidPart::Tag(tag.into())) }
}

fn check_digest(digest: &str) -> Result<(), InvalidPart> {
    if digest.is_empty() {
        return Err(InvalidPart::Empty("digest"));
    }

    let is_valid = digest.len() <= DIGEST_MAX
        && digest.bytes().all(|b| b.is_ascii_alphanumeric() || b":_.-".contains(&b));
    if is_valid { Ok(()) } else { Err(InvalidPart::Digest) }
}
