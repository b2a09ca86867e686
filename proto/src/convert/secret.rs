//! Conversions for environment variables, secret files and secret references.

use super::{ValidationError, enumerated, enumeration, required};
use crate::v1 as wire;
use dray_model::secret::{OnChange, PutMode, SecretFile, SecretKind, SecretRef};
use dray_model::spec::EnvVar;

enumeration!(SecretKind, required "kind", { Secret, Config, Registry });
enumeration!(OnChange, default, { Restart, Update });
enumeration!(PutMode, default, { Replace, Merge, Create });

impl From<SecretRef> for wire::SecretSource {
    fn from(source: SecretRef) -> Self {
        let kind = wire::SecretKind::from(source.id.kind).into();
        wire::SecretSource { kind, reference: source.reference(), pin: source.pin }
    }
}

impl TryFrom<wire::SecretSource> for SecretRef {
    type Error = ValidationError;
    fn try_from(source: wire::SecretSource) -> Result<Self, ValidationError> {
        Ok(SecretRef { pin: source.pin, ..SecretRef::new(source.kind().try_into()?, &source.reference) })
    }
}

impl From<EnvVar> for wire::EnvVar {
    fn from(EnvVar { name, value, source }: EnvVar) -> Self {
        wire::EnvVar { name, value, source: source.map(Into::into) }
    }
}

impl TryFrom<wire::EnvVar> for EnvVar {
    type Error = ValidationError;
    fn try_from(wire::EnvVar { name, value, source }: wire::EnvVar) -> Result<Self, ValidationError> {
        Ok(EnvVar { name, value, source: source.map(TryInto::try_into).transpose()? })
    }
}

impl From<SecretFile> for wire::SecretFile {
    fn from(SecretFile { path, source, mode, uid, gid, on_change }: SecretFile) -> Self {
        let on_change = wire::OnChange::from(on_change).into();
        wire::SecretFile { path, source: Some(source.into()), mode: Some(mode), uid, gid, on_change }
    }
}

impl TryFrom<wire::SecretFile> for SecretFile {
    type Error = ValidationError;
    fn try_from(file: wire::SecretFile) -> Result<Self, ValidationError> {
        Ok(SecretFile {
            path: file.path,
            source: required(file.source, "files.source")?.try_into()?,
            mode: file.mode.unwrap_or(SecretFile::DEFAULT_MODE),
            uid: file.uid,
            gid: file.gid,
            on_change: enumerated::<wire::OnChange, _>(file.on_change, "files.onChange")?,
        })
    }
}
