//! Image references that are known to be valid and normalized. `dray_model::image` has the grammar.

use std::fmt;
use std::str::FromStr;

use dray_model::image::{InvalidPart, ReferenceParts};
use serde::{Deserialize, Serialize};

use crate::digest::{Digest, DigestError};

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
    problem: ReferenceProblem,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
enum ReferenceProblem {
    #[error(transparent)]
    Grammar(#[from] InvalidPart),
    #[error(transparent)]
    Digest(#[from] DigestError),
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
        let digest = self.digest.as_ref().map(Digest::to_string);
        let parts = ReferenceParts { name: &self.name, tag: self.tag(), digest: digest.as_deref() };
        fmt::Display::fmt(&parts, f)
    }
}

fn parse(text: &str) -> Result<ImageReference, ReferenceProblem> {
    let parts = ReferenceParts::split(text);
    parts.check()?;

    let ReferenceParts { name, tag, digest } = parts.normalized();
    Ok(ImageReference {
        name: name.to_owned(),
        tag: tag.map(str::to_owned),
        digest: digest.map(str::parse::<Digest>).transpose()?,
    })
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
