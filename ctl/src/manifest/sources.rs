//! How manifests write variables and files, which may come from a `secret` or from a `config`.

use dray_model::secret::{File, Kind, OnChange, Source};
use dray_model::spec::EnvVar;
use serde::de::Error;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// Reads and writes an item of `env`.
pub(super) mod variable {
    use super::*;

    #[derive(Serialize, Deserialize)]
    #[serde(deny_unknown_fields)]
    struct Written {
        name: String,
        #[serde(default, skip_serializing_if = "String::is_empty")]
        value: String,
        #[serde(skip_serializing_if = "Option::is_none")]
        secret: Option<String>,
        #[serde(skip_serializing_if = "Option::is_none")]
        config: Option<String>,
    }

    pub(crate) fn serialize<S: Serializer>(variable: &EnvVar, to: S) -> Result<S::Ok, S::Error> {
        let EnvVar { name, value, source } = variable.clone();
        let [secret, config] = source.as_ref().map(fields).unwrap_or_default();
        Written { name, value, secret, config }.serialize(to)
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<EnvVar, D::Error> {
        let Written { name, value, secret, config } = Written::deserialize(from)?;
        Ok(EnvVar { name, value, source: source(secret, config)? })
    }
}

/// Reads and writes an item of `files`.
pub(super) mod file {
    use super::*;

    #[derive(Serialize, Deserialize)]
    #[serde(deny_unknown_fields, rename_all = "camelCase")]
    struct Written {
        path: String,
        #[serde(skip_serializing_if = "Option::is_none")]
        secret: Option<String>,
        #[serde(skip_serializing_if = "Option::is_none")]
        config: Option<String>,
        mode: Option<String>,
        owner: Option<String>,
        #[serde(default)]
        on_change: OnChange,
    }

    pub(crate) fn serialize<S: Serializer>(file: &File, to: S) -> Result<S::Ok, S::Error> {
        let File { path, source, mode, uid, gid, on_change } = file.clone();
        let [secret, config] = fields(&source);
        let (mode, owner) = (Some(format!("{mode:04o}")), Some(format!("{uid}:{gid}")));
        Written { path, secret, config, mode, owner, on_change }.serialize(to)
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<File, D::Error> {
        let Written { path, secret, config, mode, owner, on_change } = Written::deserialize(from)?;
        let wrong = |problem| Error::custom(format!("{path}: {problem}"));
        let source = source(secret, config)?.ok_or_else(|| wrong("add `secret` or `config`"))?;
        let mode =
            mode.map_or(Ok(File::DEFAULT_MODE), |text| u32::from_str_radix(text.trim_start_matches("0o"), 8));
        let mode = mode.map_err(|_| wrong("write `mode` in octal digits, such as \"0440\""))?;
        let (uid, gid) = ids(owner.as_deref().unwrap_or("0"))
            .ok_or_else(|| wrong("write `owner` in numbers: UID or UID:GID"))?;
        Ok(File { path, source, mode, uid, gid, on_change })
    }

    fn ids(owner: &str) -> Option<(u32, u32)> {
        let (uid, gid) = owner.split_once(':').unwrap_or((owner, "0"));
        uid.parse().ok().zip(gid.parse().ok())
    }
}

/// The fields `secret` and `config` for a source.
fn fields(source: &Source) -> [Option<String>; 2] {
    [Kind::Secret, Kind::Config].map(|kind| (source.id.kind == kind).then(|| source.reference()))
}

fn source<E: Error>(secret: Option<String>, config: Option<String>) -> Result<Option<Source>, E> {
    match (secret, config) {
        (None, None) => Ok(None),
        (Some(secret), None) => Ok(Some(Source::new(Kind::Secret, &secret))),
        (None, Some(config)) => Ok(Some(Source::new(Kind::Config, &config))),
        (Some(_), Some(_)) => Err(E::custom("write `secret` or `config`, not both")),
    }
}
