//! Manifest syntax of environment variables and mounted files, whose values may come from a `secret` or a
//! `config`.

use dray_model::secret::{OnChange, SecretFile, SecretKind, SecretRef};
use dray_model::spec::EnvVar;
use serde::de::Error;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// Serde adapter for an item of a container's `env` list.
pub(super) mod variable {
    use super::*;

    #[derive(Serialize, Deserialize)]
    #[serde(deny_unknown_fields)]
    struct RawEnvVar {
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
        RawEnvVar { name, value, secret, config }.serialize(to)
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<EnvVar, D::Error> {
        let RawEnvVar { name, value, secret, config } = RawEnvVar::deserialize(from)?;
        Ok(EnvVar { name, value, source: source(secret, config)? })
    }
}

/// Serde adapter for an item of a container's `files` list.
pub(super) mod file {
    use super::*;

    #[derive(Serialize, Deserialize)]
    #[serde(deny_unknown_fields, rename_all = "camelCase")]
    struct RawFile {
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

    pub(crate) fn serialize<S: Serializer>(file: &SecretFile, to: S) -> Result<S::Ok, S::Error> {
        let SecretFile { path, source, mode, uid, gid, on_change } = file.clone();
        let [secret, config] = fields(&source);
        let (mode, owner) = (Some(format!("{mode:04o}")), Some(format!("{uid}:{gid}")));
        RawFile { path, secret, config, mode, owner, on_change }.serialize(to)
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<SecretFile, D::Error> {
        let RawFile { path, secret, config, mode, owner, on_change } = RawFile::deserialize(from)?;
        let wrong = |problem| Error::custom(format!("{path}: {problem}"));
        let source =
            source(secret, config)?.ok_or_else(|| wrong("either `secret` or `config` is required"))?;
        let mode = mode.map_or(Ok(SecretFile::DEFAULT_MODE), |text| {
            u32::from_str_radix(text.trim_start_matches("0o"), 8)
        });
        let mode = mode.map_err(|_| wrong("`mode` must be octal, such as \"0440\""))?;
        let (uid, gid) = ids(owner.as_deref().unwrap_or("0"))
            .ok_or_else(|| wrong("`owner` must be a numeric UID or UID:GID"))?;
        Ok(SecretFile { path, source, mode, uid, gid, on_change })
    }

    fn ids(owner: &str) -> Option<(u32, u32)> {
        let (uid, gid) = owner.split_once(':').unwrap_or((owner, "0"));
        uid.parse().ok().zip(gid.parse().ok())
    }
}

/// Converts a reference to a secret or config into the manifest fields `[secret, config]`, exactly one of
/// which is set.
fn fields(source: &SecretRef) -> [Option<String>; 2] {
    [SecretKind::Secret, SecretKind::Config].map(|kind| (source.id.kind == kind).then(|| source.reference()))
}

fn source<E: Error>(secret: Option<String>, config: Option<String>) -> Result<Option<SecretRef>, E> {
    match (secret, config) {
        (None, None) => Ok(None),
        (Some(secret), None) => Ok(Some(SecretRef::new(SecretKind::Secret, &secret))),
        (None, Some(config)) => Ok(Some(SecretRef::new(SecretKind::Config, &config))),
        (Some(_), Some(_)) => Err(E::custom("`secret` and `config` are mutually exclusive")),
    }
}
