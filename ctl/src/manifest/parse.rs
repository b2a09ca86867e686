//! Deserializes text into a [`Manifest`], checking field names and types. Every error names its field, which
//! is looked up by the error's line and column.

use super::index::{self, FieldIndex};
use super::problem::{ManifestProblem, SourcePosition};
use super::source::ManifestFile;
use super::types::ManifestKind;
use super::{Manifest, SecretDocument, WorkloadDocument, hints, secret, suggest};
use dray_model::secret::SecretKind;
use dray_model::validate::Violation;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_saphyr::{Error, MessageFormatter, UserMessageFormatter};
use std::sync::Arc;

/// A parsed workload, secret or config manifest.
pub(super) enum ParsedDocument {
    Workload(Box<WorkloadDocument>),
    Secret(SecretDocument),
}

/// Parses the non-empty YAML documents of a manifest file, in order. Fails if the file isn't valid YAML.
pub(super) fn documents(
    source: &Arc<ManifestFile>,
) -> Result<Vec<Result<ParsedDocument, Vec<ManifestProblem>>>, ManifestProblem> {
    let indices = index::documents(source)?;
    Ok(indices.into_iter().filter(|index| !index.is_empty()).map(|index| document(source, index)).collect())
}

fn document(source: &Arc<ManifestFile>, index: FieldIndex) -> Result<ParsedDocument, Vec<ManifestProblem>> {
    // Pad with blank lines so that errors have the line numbers of the whole file.
    let text = "\n".repeat(index.line - 1) + &source.text[index.bytes.clone()];
    let explained = |error| problems(source, &index, &error);
    // A document of unknown kind is parsed as a workload, which reports the error.
    let kind = match read::<KindHeader>(&text).map(|head| head.kind) {
        Ok(ManifestKind::Secret) => Some(SecretKind::Secret),
        Ok(ManifestKind::Config) => Some(SecretKind::Config),
        Ok(ManifestKind::Workload) | Err(_) => None,
    };
    if let Some(kind) = kind {
        let checked = read::<secret::RawSecret>(&text).map_err(explained)?.validate(kind);
        let problem = |wrong: Violation| {
            ManifestProblem::at(source, index.position(&wrong.field), &wrong.field, &wrong.problem)
        };
        return checked.map(ParsedDocument::Secret).map_err(|violation| vec![problem(violation)]);
    }
    let mut manifest: Manifest = read(&text).map_err(explained)?;
    for container in manifest.spec.0.template.containers.iter_mut().filter(|one| one.name.is_empty()) {
        container.name.clone_from(&manifest.metadata.name);
    }
    Ok(ParsedDocument::Workload(Box::new(WorkloadDocument { manifest, source: Arc::clone(source), index })))
}

/// Deserializes a YAML document. Enum values may be written in any letter case: when serde rejects one, its
/// case is corrected and the document is parsed again.
fn read<T: DeserializeOwned>(text: &str) -> Result<T, Error> {
    let mut text = text.to_owned();
    loop {
        match serde_saphyr::from_str_with_options(&text, options()) {
            Ok(value) => return Ok(value),
            Err(error) => text = respelled(&text, innermost(&error)).ok_or(error)?,
        }
    }
}

/// Returns the YAML text with the enum value that `error` rejects changed to its canonical letter case.
/// Positions in the text don't change.
fn respelled(text: &str, error: &Error) -> Option<String> {
    let Error::SerdeUnknownVariant { variant, expected, .. } = error else { return None };
    let canonical = expected.iter().find(|name| name.eq_ignore_ascii_case(variant) && **name != variant)?;
    let position = position_of(error)?;
    let line: usize = text.split_inclusive('\n').take(position.line - 1).map(str::len).sum();
    let (before, rest) = text.split_at(line + text[line..].char_indices().nth(position.column - 1)?.0);
    let is_here = rest.trim_start_matches(['"', '\'']).starts_with(variant);
    is_here.then(|| before.to_owned() + &rest.replacen(variant, canonical, 1))
}

fn position_of(error: &Error) -> Option<SourcePosition> {
    let count = |number| usize::try_from(number).unwrap_or(1).max(1);
    error
        .location()
        .map(|location| SourcePosition { line: count(location.line()), column: count(location.column()) })
}

/// Returns the parser's error, plus an error for every unsupported manifest field that has a hint. The parser
/// stops at its first error, so the user would otherwise see them one at a time.
fn problems(source: &ManifestFile, index: &FieldIndex, error: &Error) -> Vec<ManifestProblem> {
    let hinted = index.keys().filter_map(|(path, position)| {
        let problem = format!("unknown field; {}", hints::for_field(&path)?);
        Some(ManifestProblem::at(source, position, &path, &problem))
    });
    let first = explain(source, index, error);
    std::iter::once(first.clone()).chain(hinted.filter(|problem| *problem != first)).collect()
}

/// A manifest's `kind` field alone, which determines how the rest of the manifest is parsed.
#[derive(Deserialize)]
struct KindHeader {
    kind: ManifestKind,
}

/// Resource limits for the YAML parser. Expanded aliases count toward the limits.
fn options() -> serde_saphyr::Options {
    serde_saphyr::options! {
        budget: serde_saphyr::budget! {
            max_aliases: 1_000,
            max_anchors: 1_000,
            max_nodes: 100_000,
            max_depth: 32,
            max_documents: 1,
            max_merge_keys: 100,
        },
        alias_limits: serde_saphyr::alias_limits! {
            max_total_replayed_events: 10_000,
            max_replay_stack_depth: 8,
        },
        with_snippet: false,
    }
}

/// Converts a YAML parser error into a user-facing error that names the manifest field.
fn explain(source: &ManifestFile, index: &FieldIndex, error: &Error) -> ManifestProblem {
    let error = innermost(error);
    let position = position_of(error).unwrap_or(SourcePosition { line: index.line, column: 1 });
    let value = || index.field_of_value(position).unwrap_or_default();
    let (field, mut problem) = match error {
        Error::SerdeUnknownField { field, expected, .. } => {
            let path = index.field_of_key(position).unwrap_or_else(|| field.clone());
            let advice = hints::for_field(&path).unwrap_or_else(|| hint(field, expected));
            (path, format!("unknown field; {advice}"))
        }
        Error::SerdeMissingField { field, .. } => return missing(source, index, position, field),
        Error::DuplicateMappingKey { key, .. } => {
            let key = key.clone().unwrap_or_default();
            (index.field_of_key(position).unwrap_or(key), "duplicate field".into())
        }
        Error::SerdeUnknownVariant { variant, expected, .. } => {
            let advice =
                hints::for_value(&value(), variant).map_or_else(|| hint(variant, expected), String::from);
            (value(), format!("unknown value {variant:?}; {advice}"))
        }
        Error::SerdeInvalidType { unexpected, expected, .. }
        | Error::SerdeInvalidValue { unexpected, expected, .. } => {
            (value(), format!("expected {expected}, got {unexpected}"))
        }
        Error::InvalidScalar { .. } if source.ends_at(position) => (value(), "missing value".into()),
        Error::InvalidScalar { ty, .. } => (value(), format!("expected {}", describe_scalar(ty))),
        Error::Unexpected { expected, .. } => (value(), format!("expected {}", describe_shape(expected))),
        Error::NullIntoString { .. } => (value(), "missing value; use \"\" for an empty string".into()),
        Error::Message { msg, .. } => (value(), msg.clone()),
        other => (value(), UserMessageFormatter.format_message(other).into_owned()),
    };
    let is_wrong_type = matches!(error, Error::SerdeInvalidType { .. } | Error::Unexpected { .. });
    if is_wrong_type && let Some(example) = hints::example(&field) {
        problem += &format!("; for example `{example}`");
    }
    ManifestProblem::at(source, position, &field, &problem)
}

/// Builds the error for a missing required manifest field, positioned at the YAML mapping that should contain
/// it.
fn missing(
    source: &ManifestFile,
    index: &FieldIndex,
    position: SourcePosition,
    field: &str,
) -> ManifestProblem {
    let parent = match index.field_of_key(position) {
        Some(key) => index::parent(&key).to_owned(),
        None => index.field_of_value(position).unwrap_or_default(),
    };
    let path = if parent.is_empty() { field.to_owned() } else { format!("{parent}.{field}") };
    ManifestProblem::at(source, index.position(&parent), &path, "missing required field")
}

/// Describes a Rust scalar type in user-facing terms.
fn describe_scalar(ty: &str) -> &str {
    match ty {
        "u16" => "an integer from 0 to 65535",
        "u32" | "u64" => "a non-negative integer",
        "bool" => "true or false",
        other => other,
    }
}

/// Describes an expected YAML construct in user-facing terms.
fn describe_shape(expected: &str) -> &str {
    match expected {
        "string scalar" => "a single value",
        "sequence start" => "a list: one `- item` per line, or [item, item]",
        "mapping start" => "a mapping: one `name: value` per line",
        other => other,
    }
}

/// Returns the underlying YAML parser error, without the wrappers that add source snippet and YAML alias
/// context.
fn innermost(error: &Error) -> &Error {
    match error.without_snippet() {
        Error::AliasError { error, .. } => innermost(error),
        plain => plain,
    }
}

/// Returns a "did you mean" hint for a misspelled name, or else lists all valid names.
fn hint(written: &str, known: &[&str]) -> String {
    match suggest::nearest(written, known) {
        Some(name) => format!("did you mean {name:?}?"),
        None => format!("expected one of: {}", known.join(", ")),
    }
}
