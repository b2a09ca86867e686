//! Parses and validates manifests, for `clusterctl` and for the schedulers alike.

use std::collections::BTreeMap;

use dray_model::ids::is_label;
use dray_model::image::normalized;
use dray_model::namespace;
use dray_model::object::{ObjectDefinition, ObjectSpec};
use dray_model::secret::{SecretEntries, SecretId, SecretKind};
use dray_model::spec::{Labels, WorkloadSpec};
use dray_model::validate::{Violation, schedule_violations, secret_violations, violations};
use dray_proto::convert::ValidationError;
use dray_proto::v1 as wire;
pub use wire::document::Object as Definition;

use crate::json::{self, unknown_value};
use crate::tree::{self, Node, Position, Problem};
use crate::{Object, descriptor, spec};

/// Maximum size of a text with manifests, in bytes. The same as gRPC's default message limit, and
/// it fits several of the largest secrets.
pub const TEXT_BYTES_MAX: usize = 4 << 20;

/// Maximum number of documents that are applied together. They make one Raft entry, which delays
/// all other writes. An ordinary application has far fewer.
pub const DOCUMENTS_MAX: usize = 1000;

/// Defines what depends on the list of kinds that a manifest can have. Those after `;` are
/// declarative objects.
macro_rules! kinds {
    ($($own:ident),+; $($object:ident),+) => {
        kinds!($($own),+, $($object),+);

        fn read_object(definition: Definition) -> Result<ObjectSpec, ValidationError> {
            match definition {
                $(Definition::$object(object) =>
                    spec::read_object(object.spec).map(ObjectSpec::$object),)+
                _ => Err(ValidationError::field("kind", "is not a declarative object")),
            }
        }
    };
    ($($kind:ident),+) => {
        const KINDS: &[&str] = &[$(stringify!($kind)),+];

        fn read_definition(kind: &str, tree: &Node) -> Result<Definition, Vec<Problem>> {
            $(if kind.eq_ignore_ascii_case(stringify!($kind)) {
                return read(tree).map(Definition::$kind);
            })+
            // A document of another kind is most likely a workload from Kubernetes, whose fields
            // have hints.
            read(tree).map(Definition::Workload)
        }

        /// Returns the kind in lower case and the metadata of a definition.
        pub fn identify(definition: &Definition) -> (String, &wire::Metadata) {
            match definition {
                $(Definition::$kind(object) =>
                    (stringify!($kind).to_ascii_lowercase(), object.metadata())),+
            }
        }

        fn metadata_mut(definition: &mut Definition) -> &mut wire::Metadata {
            match definition { $(Definition::$kind(object) => object.metadata_mut()),+ }
        }
    };
}

kinds!(Workload, Secret, Config; Namespace, BackupSchedule, User, IpPool);

/// One valid document of a manifest file.
#[derive(Clone)]
pub struct Document {
    pub definition: Definition,
    tree: Node,
}

/// A validated workload, with its defaults filled in.
#[derive(Debug, Clone, PartialEq)]
pub struct CheckedWorkload {
    pub name: dray_model::WorkloadName,
    pub labels: Labels,
    pub spec: WorkloadSpec,
}

/// A validated secret or config. Not `Debug`, so that its values can't reach a log.
pub struct CheckedSecret {
    pub id: SecretId,
    pub entries: SecretEntries,
}

/// A validated definition of an object.
pub enum Checked {
    Workload(Box<CheckedWorkload>),
    Secret(CheckedSecret),
    Object(Box<ObjectDefinition>),
}

/// Parses and validates the non-empty YAML or JSON documents of a text, in order. A syntax error is
/// the only item.
pub fn parse(text: &str) -> Vec<Result<Document, Vec<Problem>>> {
    match tree::parse(text) {
        Ok(trees) if trees.len() > DOCUMENTS_MAX => {
            let text = format!("more than {DOCUMENTS_MAX} documents; apply them in several parts");
            vec![Err(vec![Problem {
                position: trees[DOCUMENTS_MAX].location.value,
                field: String::new(),
                text,
            }])]
        }
        Ok(trees) => trees.into_iter().map(document).collect(),
        Err(problem) => vec![Err(vec![problem])],
    }
}

impl Document {
    /// Returns where a field is written, or else its nearest parent.
    pub fn position_of(&self, field: &str) -> Position {
        self.tree.nearest(field).location.key
    }
}

/// Splits an error's field `documents[N].PATH` into `N` and `PATH`.
pub fn split_field(field: &str) -> Option<(usize, &str)> {
    let (index, path) = field.strip_prefix("documents[")?.split_once(']')?;
    Some((index.parse().ok()?, path.trim_start_matches('.')))
}

/// Reads and validates one YAML document of a manifest. The values are validated only if the
/// document has no unknown fields or wrong types.
fn document(mut tree: Node) -> Result<Document, Vec<Problem>> {
    let mut problems = check_header(&mut tree);
    let kind = tree.text_at("kind").ok().flatten().unwrap_or_default();
    let definition = match read_definition(kind, &tree) {
        Ok(definition) => definition,
        Err(field_problems) => {
            problems.extend(field_problems);
            return Err(problems);
        }
    };
    if !problems.is_empty() {
        return Err(problems);
    }

    if let Err(invalid) = check(definition.clone()) {
        for Violation { field, problem } in invalid.violations {
            let position = tree.nearest(&field).location.key;
            problems.push(Problem { position, field, text: problem });
        }
        return Err(problems);
    }

    Ok(Document { definition, tree })
}

/// Checks that a document has an `apiVersion` and a known `kind`. Removes an unknown `kind` from
/// `tree`, so that reading the document's fields doesn't report it again.
fn check_header(tree: &mut Node) -> Vec<Problem> {
    let position = tree.location.value;
    let tree::Value::Map(entries) = &mut tree.value else { return Vec::new() };
    let mut problems = Vec::new();
    for key in ["apiVersion", "kind"] {
        if entries.iter().all(|(name, _)| name != key) {
            let text = "missing required field".into();
            problems.push(Problem { position, field: key.into(), text });
        }
    }

    if let Some(index) =
        entries.iter().position(|(key, node)| key == "kind" && !is_known_kind(node))
    {
        let (field, node) = entries.remove(index);
        let text = unknown_value(&field, node.text().unwrap_or_default(), KINDS);
        problems.push(Problem { position: node.location.value, field, text });
    }

    problems
}

fn is_known_kind(node: &Node) -> bool {
    node.text().is_ok_and(|text| KINDS.iter().any(|kind| text.eq_ignore_ascii_case(kind)))
}

fn read<M: prost::Name + Default>(tree: &Node) -> Result<M, Vec<Problem>> {
    Ok(json::read(tree, &descriptor::of::<M>())?
        .transcode_to()
        .expect("a message matches its own descriptor"))
}

/// Puts a definition into a namespace, and gives it its full name. If `namespace` is `None`, the
/// definition's own applies.
///
/// # Errors
/// Fails if the namespace is invalid, if the definition and `namespace` name different ones, or if
/// a cluster-wide object has one.
pub fn qualify(
    definition: &mut Definition,
    namespace: Option<&str>,
) -> Result<(), ValidationError> {
    let is_cluster_wide = matches!(
        definition,
        Definition::Namespace(_) | Definition::User(_) | Definition::IpPool(_)
    );
    let wire::Metadata { name, namespace: in_metadata, .. } = metadata_mut(definition);

    if is_cluster_wide {
        if !in_metadata.is_empty() {
            let problem = "objects of this kind are in no namespace; remove it";
            return Err(ValidationError::field("metadata.namespace", problem));
        }
        return Ok(());
    }

    let chosen = choose_namespace(name, in_metadata, namespace)?;
    *name = namespace::qualify(name, &chosen);
    *in_metadata = if chosen == namespace::DEFAULT { String::new() } else { chosen };
    Ok(())
}

/// Returns an object's namespace. It can be specified in three places: after the dot in `name`, in
/// `metadata.namespace`, and by the caller. All that are set must agree.
fn choose_namespace(
    name: &str,
    in_metadata: &str,
    from_caller: Option<&str>,
) -> Result<String, ValidationError> {
    let in_name = name.split_once('.').map(|(_, suffix)| suffix);
    let in_metadata = if in_metadata.is_empty() { None } else { Some(in_metadata) };
    let chosen = in_name.or(in_metadata).or(from_caller).unwrap_or(namespace::DEFAULT);

    let mut specified = [in_metadata, from_caller].into_iter().flatten();
    if let Some(other) = specified.find(|other| *other != chosen) {
        let hint = if in_name.is_some() {
            format!("; to move it, remove \".{chosen}\" from metadata.name")
        } else {
            String::new()
        };
        let problem = format!(
            "the object is in the namespace {chosen:?}, but {other:?} was specified too{hint}"
        );
        return Err(ValidationError::field("metadata.namespace", problem));
    }

    if !is_label(chosen) {
        let field = if in_name.is_some() { "metadata.name" } else { "metadata.namespace" };
        let problem =
            format!("invalid namespace {chosen:?}: must be 1 to 63 characters of a-z, 0-9 and '-'");
        return Err(ValidationError::field(field, problem));
    }

    Ok(chosen.to_owned())
}

/// Validates the definition of an object, as far as that needs no cluster.
///
/// # Errors
/// Returns a violation for each invalid field.
pub fn check(mut definition: Definition) -> Result<Checked, ValidationError> {
    qualify(&mut definition, None)?;
    match definition {
        Definition::Workload(workload) => {
            check_workload(workload).map(|workload| Checked::Workload(workload.into()))
        }
        Definition::Secret(wire::Secret { metadata, data, binary_data, .. }) => {
            check_secret(SecretKind::Secret, metadata, data, binary_data).map(Checked::Secret)
        }
        Definition::Config(wire::Config { metadata, data, binary_data, .. }) => {
            check_secret(SecretKind::Config, metadata, data, binary_data).map(Checked::Secret)
        }
        object => check_object(object).map(|object| Checked::Object(object.into())),
    }
}

fn check_object(definition: Definition) -> Result<ObjectDefinition, ValidationError> {
    let wire::Metadata { name, labels, .. } = identify(&definition).1.clone();
    let object = ObjectDefinition { name, labels, spec: read_object(definition)? };
    let violations = object.violations();
    if violations.is_empty() { Ok(object) } else { Err(ValidationError { violations }) }
}

/// Validates a workload that has its full name, normalizes its image references, and fills in its
/// defaults.
///
/// # Errors
/// Returns a violation for each invalid field.
pub fn check_workload(workload: wire::Workload) -> Result<CheckedWorkload, ValidationError> {
    let wire::Metadata { name, labels, .. } = workload.metadata.unwrap_or_default();
    let spec = workload.spec.ok_or_else(|| ValidationError::field("spec", "is required"))?;
    let mut spec = spec::read(spec)?.in_namespace(namespace::of(&name));
    for container in &mut spec.template.containers {
        if container.name.is_empty() {
            container.name = namespace::short(&name);
        }
    }

    let violations = [violations(&name, &labels, &spec), schedule_violations(&spec)].concat();
    if !violations.is_empty() {
        return Err(ValidationError { violations });
    }

    for container in &mut spec.template.containers {
        container.image = normalized(&container.image);
    }

    let name = name
        .parse()
        .map_err(|error| ValidationError::field("metadata.name", format!("{error}")))?;
    Ok(CheckedWorkload { name, labels, spec: spec.with_defaults() })
}

/// Validates a secret or a config, and merges its `data` (`text`) and `binaryData` (`binary`).
fn check_secret(
    kind: SecretKind,
    metadata: Option<wire::Metadata>,
    text: BTreeMap<String, String>,
    binary: BTreeMap<String, impl Into<Vec<u8>>>,
) -> Result<CheckedSecret, ValidationError> {
    let wire::Metadata { name, labels, .. } = metadata.unwrap_or_default();
    if !labels.is_empty() {
        return Err(ValidationError::field(
            "metadata.labels",
            format!("a {kind} can't have labels; remove them"),
        ));
    }

    let mut entries: SecretEntries =
        text.into_iter().map(|(key, value)| (key, value.into())).collect();
    for (key, value) in binary {
        if entries.insert(key.clone(), value.into()).is_some() {
            return Err(ValidationError::field(
                format!("binaryData.{key}"),
                "key is also set in `data`",
            ));
        }
    }

    let id = SecretId { kind, name };
    let violations = secret_violations(&id, &entries);
    if violations.is_empty() {
        Ok(CheckedSecret { id, entries })
    } else {
        Err(ValidationError { violations })
    }
}

#[cfg(test)]
mod tests;
