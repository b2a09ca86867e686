//! Container image references of the form `[host[:port]/]name[:tag][@digest]`.
//!
//! Parsing is strict: a reference that violates the grammar of the OCI distribution specification
//! is rejected with an error that names the invalid part. References are normalized the way
//! `docker` displays them: the tag defaults to `latest` if there is neither tag nor digest, and
//! `docker.io/library/redis` becomes `redis`. `dray_model::image` applies the same rule to workload
//! manifests.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::digest::{Digest, DigestError};

const DEFAULT_TAG: &str = "latest";
const MAX_NAME: usize = 255;
const MAX_TAG: usize = 128;

/// A parsed, normalized container image reference, such as `redis:7`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct ImageReference {
    name: String,
    tag: Option<String>,
    digest: Option<Digest>,
}

/// An error parsing a container image reference.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("invalid image reference `{text}`: {problem}")]
pub struct ReferenceError {
    text: String,
    problem: String,
}

impl ImageReference {
    /// The container image's registry host and repository path, without tag and digest.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// The container image's tag; `None` only where a digest is given instead.
    pub fn tag(&self) -> Option<&str> {
        self.tag.as_deref()
    }

    /// The image manifest's digest, if the reference pins one.
    pub fn digest(&self) -> Option<&Digest> {
        self.digest.as_ref()
    }

    /// Returns this reference pinned to `digest`, such as `redis:7@sha256:…`. A pinned reference
    /// keeps identifying the same content when the tag moves.
    pub fn pinned(&self, digest: &Digest) -> Self {
        Self { digest: Some(digest.clone()), ..self.clone() }
    }

    /// Returns the image reference as written in image archives: the name with its tag, or with its
    /// digest if it has no tag.
    pub(crate) fn short(&self) -> Self {
        let digest = if self.tag.is_some() { None } else { self.digest.clone() };
        Self { name: self.name.clone(), tag: self.tag.clone(), digest }
    }
}

impl FromStr for ImageReference {
    type Err = ReferenceError;

    fn from_str(text: &str) -> Result<Self, ReferenceError> {
        parse(text).map_err(|problem| ReferenceError { text: text.to_owned(), problem })
    }
}

impl TryFrom<String> for ImageReference {
    type Error = ReferenceError;

    fn try_from(text: String) -> Result<Self, ReferenceError> {
        text.parse()
    }
}

impl From<ImageReference> for String {
    fn from(reference: ImageReference) -> Self {
        reference.to_string()
    }
}

impl fmt::Display for ImageReference {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.name)?;
        if let Some(tag) = &self.tag {
            write!(f, ":{tag}")?;
        }
        if let Some(digest) = &self.digest {
            write!(f, "@{digest}")?;
        }
        Ok(())
    }
}

/// Parses an image reference, or says which part of it is invalid.
fn parse(text: &str) -> Result<ImageReference, String> {
    let (rest, digest) = match text.split_once('@') {
        Some((_, "")) => return Err("the digest is empty".into()),
        Some((rest, digest)) => {
            (rest, Some(digest.parse().map_err(|error: DigestError| error.to_string())?))
        }
        None => (text, None),
    };
    let (name, tag) = split_tag(rest);
    check_name(name)?;
    tag.map_or(Ok(()), check_tag)?;
    let tag = tag.or(digest.is_none().then_some(DEFAULT_TAG)).map(str::to_owned);
    Ok(ImageReference { name: strip_default_prefix(name).to_owned(), tag, digest })
}

/// Strips the default `docker.io/` and `library/` prefixes, as `docker` does.
fn strip_default_prefix(name: &str) -> &str {
    let path = name.strip_prefix("docker.io/").unwrap_or(name);
    path.strip_prefix("library/").filter(|name| !name.contains('/')).unwrap_or(path)
}

/// Splits off the tag. A colon before the last slash introduces the host's port instead.
fn split_tag(text: &str) -> (&str, Option<&str>) {
    match text.rsplit_once(':') {
        Some((name, tag)) if !tag.contains('/') => (name, Some(tag)),
        Some(_) | None => (text, None),
    }
}

fn check_name(name: &str) -> Result<(), String> {
    if name.is_empty() {
        return Err("the name is empty".into());
    }
    if name.len() > MAX_NAME {
        return Err(format!("the name exceeds {MAX_NAME} bytes"));
    }

    let path = match name.split_once('/') {
        Some((host, path)) if is_host(host) => path,
        Some(_) | None => name,
    };
    let rule =
        "must consist of lowercase letters and digits, separated by `.`, `_`, `__` or dashes";
    match path.split('/').find(|part| !is_component(part)) {
        Some(part) => Err(format!("name component `{part}` {rule}")),
        None => Ok(()),
    }
}

/// Whether the first component of a container image's name is a registry host: it must be
/// `localhost` or contain a dot or a port.
fn is_host(text: &str) -> bool {
    let (host, port) = text.split_once(':').map_or((text, None), |(host, port)| (host, Some(port)));
    let distinct = host == "localhost" || host.contains('.') || port.is_some();
    let label = |label: &str| {
        !label.is_empty()
            && !label.starts_with('-')
            && !label.ends_with('-')
            && label.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'-')
    };
    distinct && host.split('.').all(label) && port.is_none_or(|port| port.parse::<u16>().is_ok())
}

/// Whether `text` is a valid path component: `[a-z0-9]+((\.|_|__|-+)[a-z0-9]+)*`.
fn is_component(text: &str) -> bool {
    let word = |b: u8| b.is_ascii_lowercase() || b.is_ascii_digit();
    let ends = |b: Option<&u8>| b.is_some_and(|b| word(*b));
    let bytes = text.as_bytes();
    ends(bytes.first())
        && ends(bytes.last())
        && bytes
            .split(|b| word(*b))
            .all(|gap| matches!(gap, b"" | b"." | b"_" | b"__") || gap.iter().all(|b| *b == b'-'))
}

fn check_tag(tag: &str) -> Result<(), String> {
    if tag.is_empty() {
        return Err("the tag is empty".into());
    }

    let word = |b: u8| b.is_ascii_alphanumeric() || b == b'_';
    let valid = tag.len() <= MAX_TAG
        && tag.bytes().next().is_some_and(word)
        && tag.bytes().all(|b| word(b) || b == b'.' || b == b'-');
    let rule = "letters, digits, `_`, `.` or `-`, and must not start with `.` or `-`";
    if valid { Ok(()) } else { Err(format!("tag `{tag}` must be at most {MAX_TAG} {rule}")) }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DIGEST: &str = "sha256:e3b0c44298fc1c149afbf4c8996fb92427ae41e4649b934ca495991b7852b855";

    #[test]
    fn parses_and_normalizes() {
        let pinned = format!("redis@{DIGEST}");
        let both = format!("a/b:1@{DIGEST}");
        let table = [
            ("redis", "redis:latest", "redis", Some("latest")),
            ("redis:7.0", "redis:7.0", "redis", Some("7.0")),
            ("localhost/redis", "localhost/redis:latest", "localhost/redis", Some("latest")),
            ("host:5000/a/b", "host:5000/a/b:latest", "host:5000/a/b", Some("latest")),
            (
                "Host.Example:5000/a-b__c:v1",
                "Host.Example:5000/a-b__c:v1",
                "Host.Example:5000/a-b__c",
                Some("v1"),
            ),
            ("a--b.c_d:_x", "a--b.c_d:_x", "a--b.c_d", Some("_x")),
            ("docker.io/library/redis:7", "redis:7", "redis", Some("7")),
            ("docker.io/a/b", "a/b:latest", "a/b", Some("latest")),
            (&pinned, &pinned, "redis", None),
            (&both, &both, "a/b", Some("1")),
        ];

        for (text, display, name, tag) in table {
            let reference: ImageReference = text.parse().expect(text);
            assert_eq!(reference.to_string(), display);
            assert_eq!((reference.name(), reference.tag()), (name, tag), "{text}");
            assert_eq!(
                reference.to_string().parse(),
                Ok(reference),
                "{text} survives a round trip"
            );
        }
    }

    #[test]
    fn rejects_invalid_references() {
        let long = "a".repeat(256);
        let long_tag = format!("a:{}", "t".repeat(129));
        let refused = [
            "",
            ":1",
            "@",
            "a@",
            "a:",
            "A",
            "a/",
            "/a",
            "a//b",
            "a..b",
            "a___b",
            "-a",
            "a-",
            "a b",
            "a:b:c",
            "a:-x",
            "a:.x",
            "a:x/y:",
            "a@sha256:12",
            "a/../b",
            "Ho_st.x/a",
            "h:99999/a",
            "a:ä",
            &long,
            &long_tag,
        ];
        for text in refused {
            assert!(text.parse::<ImageReference>().is_err(), "{text}");
        }
    }
}
