//! Converts a Compose service's `secrets`, `configs` and environment, and generates the Secrets and
//! Configs that back them.

use std::collections::BTreeMap;

use base64::prelude::{BASE64_STANDARD, Engine};

use super::{Context, Service, copy_fields, document, is_external, sanitize_name, units};
use crate::limits::ITEMS_MAX;
use crate::node::{Node, Result, choice, resolve_path};
use crate::passwords::looks_secret;
use crate::read::dotenv;
use crate::{External, Manifest};

/// Maximum size of a Secret or Config. The same as the model's `SECRET_BYTES_MAX`.
pub(super) const OBJECT_BYTES_MAX: usize = 512 << 10;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum DataKind {
    Secret,
    Config,
}

impl DataKind {
    /// The name of the manifest field (`secret` or `config`) with which a container references a
    /// Secret or Config.
    pub(super) fn field(self) -> &'static str {
        match self {
            DataKind::Secret => "secret",
            DataKind::Config => "config",
        }
    }

    fn manifest_kind(self) -> &'static str {
        if self == DataKind::Secret { "Secret" } else { "Config" }
    }
}

impl Context<'_> {
    /// Warns if a file that will be uploaded to the cluster is outside the project directory.
    pub(super) fn warn_if_outside_project(&mut self, path: &std::path::Path, origin: &Node) {
        if let Some(real) =
            self.inputs.source.real_path(path).filter(|real| !real.starts_with(&self.merged.dir))
        {
            self.report.warn(
                origin,
                format!(
                    "exposes {} to the container, which is outside the project directory",
                    real.display()
                ),
            );
        }
    }

    /// Adds a key to a Secret or Config, creating the object if needed. Returns `NAME/KEY`.
    pub(super) fn store_value(
        &mut self,
        kind: DataKind,
        name: &str,
        key: &str,
        bytes: Vec<u8>,
        origin: &Node,
    ) -> Result<String> {
        let kind_name = kind.manifest_kind();
        let create = || document(origin, kind_name, name, &self.merged.name);
        let object = self.objects.entry((kind, name.into())).or_insert_with(create);
        let (section, value) = match str::from_utf8(&bytes) {
            Ok(text) if text.chars().all(|c| c == '\n' || !c.is_control()) => {
                ("data", origin.with_text(text))
            }
            _ => ("binaryData", origin.with_text(BASE64_STANDARD.encode(&bytes))),
        };
        let slot = object.slot(section).slot(key);

        // Several services may store the same value. A different value means that two Compose names
        // have been converted to the same one.
        if !slot.is_null() && *slot != value {
            return Err(origin.diagnostic(format!(
                "name conflicts with {}: both become {kind_name} {name}; rename one",
                slot.location
            )));
        }

        *slot = value;
        Ok(format!("{name}/{key}"))
    }
}

/// Converts a name to a valid Secret or Config key. A name that has to be altered gets a checksum
/// suffix.
pub(super) fn key_for(name: &str) -> String {
    let fits = |c: char| c.is_ascii_alphanumeric() || "._-".contains(c);
    if name.chars().all(fits) {
        name.into()
    } else {
        format!("{}-{:08x}", sanitize_name(name), crc32fast::hash(name.as_bytes()))
    }
}

/// Returns every name that a Secret or Config generated for a service can have. Reads no file or
/// variable, and skips invalid entries, so that it works for a service of an inactive profile.
pub(super) fn possible_names(service: &Service<'_>) -> Vec<String> {
    let mut names = vec![environment_secret_name(service)];
    for section in ["secrets", "configs"] {
        for reference in service.node.items_at(section).unwrap_or_default() {
            if let Ok(Some(source)) = reference.text_at("source") {
                names.push(sanitize_name(source));
            }
        }
    }

    names.extend(service.mounts.iter().map(|mount| mount.object_name(service)));
    names
}

fn environment_secret_name(service: &Service<'_>) -> String {
    sanitize_name(&format!("{}-env", service.name))
}

/// Converts a Compose service's `secrets` and `configs` to files mounted in its container.
pub(super) fn secrets_and_configs(
    cx: &mut Context<'_>,
    service: &Service<'_>,
    to: &mut Node,
) -> Result {
    for (section, kind) in [("secrets", DataKind::Secret), ("configs", DataKind::Config)] {
        for reference in service.node.items_at(section)? {
            let name = reference.required("source")?.text()?;
            let value_reference = cx
                .find_definition(section, name, reference)
                .and_then(|definition| convert_object(cx, kind, name, definition));
            let Some(value_reference) = cx.report.ok_or_record(value_reference) else { continue };

            let mut file = reference.with_keys(&[
                ("path", reference.required("target")?.text()?),
                (kind.field(), &value_reference),
                // Compose's default, which an explicit `mode` replaces below.
                ("mode", "0444"),
            ]);
            copy_fields(reference, &mut file, &[("mode", "mode", units::mode)])?;

            let id = |key| reference.find(key).map_or(Ok(0), Node::number);
            let uid = id("uid")?;
            let gid = id("gid")?;
            if uid != 0 || gid != 0 {
                file.set("owner", reference.with_text(format!("{uid}:{gid}")));
            }

            to.push("files", file);
        }
    }

    Ok(())
}

/// Generates the Secret or Config for an entry of the Compose file's top-level `secrets` or
/// `configs`, unless it is `external`. Returns the reference to its value, `NAME/KEY`.
fn convert_object(
    cx: &mut Context<'_>,
    kind: DataKind,
    name: &str,
    definition: &Node,
) -> Result<String> {
    if is_external(definition)? {
        return record_external(cx, kind, name, definition);
    }

    let file = definition.find("file");
    let variable = definition.find("environment");
    let content = definition.find("content");
    let bytes = match (file, variable, content) {
        (Some(file), None, None) => {
            cx.warn_if_outside_project(&resolve_path(file)?, file);
            cx.inputs.bytes(&resolve_path(file)?, OBJECT_BYTES_MAX, &file.location)?
        }
        (None, Some(variable), None) => {
            let unset = variable.diagnostic(format!(
                "variable {} is not set; set it in the environment or in .env",
                variable.text()?
            ));
            cx.merged.variables.get(variable.text()?).ok_or(unset)?.into()
        }
        (None, None, Some(content)) => content.text()?.into(),
        _ => {
            return Err(definition.diagnostic(
                "exactly one of `file`, `environment`, `content` and `external` is required",
            ));
        }
    };

    cx.store_value(kind, &sanitize_name(name), &key_for(name), bytes, definition)
}

/// Records that an `external` Secret or Config must exist. Returns the reference to its value.
fn record_external(
    cx: &mut Context<'_>,
    kind: DataKind,
    name: &str,
    definition: &Node,
) -> Result<String> {
    // `external.name` is the older spelling of `name`.
    let name = definition.text_at("name")?.or(definition.text_at("external.name")?).unwrap_or(name);
    let object = sanitize_name(name);
    let key = key_for(name);

    let kind = kind.manifest_kind();
    let is_recorded = cx
        .external
        .iter()
        .any(|known| known.manifest.kind() == kind && known.manifest.name() == object);
    if !is_recorded {
        let manifest = Manifest(document(definition, kind, &object, &cx.merged.name));
        cx.external.push(External { manifest, key: key.clone() });
    }

    Ok(format!("{object}/{key}"))
}

/// Converts a Compose service's `env_file` and `environment` to the container's `env`. Values that
/// look sensitive go into a Secret so that the workload spec doesn't expose them.
pub(super) fn environment(cx: &mut Context<'_>, service: &Service<'_>, to: &mut Node) -> Result {
    let mut variables = read_env_files(cx, service)?;
    variables.extend(service.node.entries_at("environment")?.iter().cloned());
    let secret = environment_secret_name(service);
    for (name, node) in variables.iter().filter(|(_, node)| !node.is_null()) {
        let (field, value) = match node.text()? {
            value if looks_secret(name, value) => (
                "secret",
                cx.store_value(DataKind::Secret, &secret, &key_for(name), value.into(), node)?,
            ),
            value => ("value", value.into()),
        };
        to.push("env", node.with_keys(&[("name", name), (field, &value)]));
    }

    Ok(())
}

/// Reads the variables of a service's `env_file` entries. A later file overrides an earlier one.
fn read_env_files(cx: &mut Context<'_>, service: &Service<'_>) -> Result<BTreeMap<String, Node>> {
    let inputs = cx.inputs;
    let mut variables = BTreeMap::<String, Node>::new();
    for file in service.node.items_at("env_file")? {
        let path = resolve_path(file.required("path")?)?;
        if !inputs.exists(&path) {
            let is_required = file.find("required").map_or(Ok(true), Node::flag)?;
            if !is_required {
                continue;
            }
        }

        cx.warn_if_outside_project(&path, file);
        let text = inputs.text(&path, &file.location)?;
        // `raw` is the only `format` that may be given.
        let is_raw =
            file.find("format").map_or(Ok(false), |format| choice(format, &[("raw", true)]))?;
        // A value may refer to the project's variables, or else to those of earlier files. Each
        // substitution is charged to the budget, which limits how far the files can expand.
        let look_up = |name: &str| {
            let earlier = || Some(variables.get(name)?.text().ok()?.to_owned());
            cx.merged.variables.get(name).or_else(|| inputs.budget.spend_on_variable(earlier))
        };
        let parsed = if is_raw {
            dotenv::parse_raw(&text, inputs.budget)?
        } else {
            dotenv::parse(&inputs.location(&path), &text, &look_up, inputs.budget)?
        };

        if variables.len() + parsed.len() > ITEMS_MAX {
            return Err(file.diagnostic(format!("the service has more than {ITEMS_MAX} variables")));
        }
        variables.extend(parsed.into_iter().map(|(name, value)| (name, file.with_text(value))));
    }

    Ok(variables)
}
