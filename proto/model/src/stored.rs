//! Decodes stored JSON, and refuses keys that this release doesn't know.
//!
//! Dropping such a key would lose what a newer release has stored, such as a security setting. The
//! check is here and not on the types, because messages between daemons use the same types, and may
//! have unknown keys. It can't see into flattened fields, nor into untagged or internally tagged
//! enums.

use serde::de::{DeserializeOwned, Error as _};

/// Like [`serde_json::from_slice`], but for stored data.
///
/// # Errors
/// Fails if `json` isn't a `T`, or has a key that `T` would ignore. The error names the first one.
pub fn from_slice<T: DeserializeOwned>(json: &[u8]) -> serde_json::Result<T> {
    let mut deserializer = serde_json::Deserializer::from_slice(json);
    let mut unknown = None;
    let mut note = |path: serde_ignored::Path<'_>| {
        unknown.get_or_insert_with(|| path.to_string());
    };
    // With a closure's own type, the decoder of a nested type would be compiled for each `T`.
    let note: &mut dyn FnMut(serde_ignored::Path<'_>) = &mut note;

    let value = serde_ignored::deserialize(&mut deserializer, note)?;
    deserializer.end()?;

    match unknown {
        None => Ok(value),
        Some(key) => Err(serde_json::Error::custom(format!(
            "unknown key {key}; if a newer release of Dray wrote it, run that release"
        ))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::WorkloadSpec;

    #[test]
    fn unknown_key_is_refused_with_its_path() {
        let read = |more: &str| {
            let container = format!(r#"{{"name": "a", "image": "a"{more}}}"#);
            let template = format!(r#"{{"containers": [{container}]}}"#);
            let json = format!(r#"{{"kind": "service", "replicas": 1, "template": {template}}}"#);
            from_slice::<WorkloadSpec>(json.as_bytes())
        };
        read("").unwrap();

        let error = read(r#", "novelty": true"#).unwrap_err().to_string();
        assert!(error.contains("unknown key template.containers.0.novelty;"), "{error}");
    }

    #[test]
    fn trailing_data_is_refused() {
        assert!(from_slice::<u32>(b"1 2").is_err());
    }
}
