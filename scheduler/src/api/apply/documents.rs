//! Parses a request's documents, and validates them as far as that needs no cluster.

use std::collections::BTreeSet;

use dray_api::ABSENT_ETAG;
use dray_api::manifest::{
    self, Checked, CheckedWorkload, DOCUMENTS_MAX, Definition, Document, identify,
};
use dray_proto::convert::ValidationError;
use dray_proto::v1 as wire;
use dray_scheduler_core::Change;
use tonic::Status;

use super::origin::{DocumentError, Origin, in_text, with_line};
use crate::api::error::invalid;

/// A valid document, and the etag that its object must have.
pub(in crate::api) struct Item {
    pub(super) object: Checked,
    pub(super) etag: String,
    /// The Compose project that the document was generated from, if any. It owns a secret or config
    /// that the document creates.
    pub(in crate::api) project: String,
}

impl Item {
    /// Has the write refused if the object exists, so that it can't replace what somebody else has
    /// created since the caller found it missing.
    pub(in crate::api) fn require_absent(&mut self) {
        self.etag = ABSENT_ETAG.into();
    }

    pub(in crate::api) fn change(&self) -> Change {
        match &self.object {
            Checked::Workload(workload) => Change::Workload(workload.name.clone()),
            Checked::Secret(secret) => Change::Secret(Box::new(secret.id.clone())),
            Checked::Object(object) => Change::Object(object.key()),
        }
    }

    pub(in crate::api) fn workload(&self) -> Option<&CheckedWorkload> {
        if let Checked::Workload(workload) = &self.object { Some(workload) } else { None }
    }
}

/// Returns a request's documents, which are either text or messages.
pub(super) fn read_documents(
    text: &str,
    messages: Vec<wire::Document>,
) -> Result<(Vec<Definition>, Origin), Status> {
    if !text.is_empty() && !messages.is_empty() {
        return Err(invalid("documents", "must be empty if `manifests` is set"));
    }

    let mut definitions = Vec::new();
    let origin = if messages.is_empty() {
        let documents = parse_text(text)?;
        definitions.extend(documents.iter().map(|document| document.definition.clone()));
        Origin::Text(documents)
    } else {
        for (i, message) in messages.into_iter().enumerate() {
            let empty_error = || invalid(&format!("documents[{i}]"), "is empty");
            definitions.push(message.object.ok_or_else(empty_error)?);
        }
        Origin::Messages
    };

    if !(1..=DOCUMENTS_MAX).contains(&definitions.len()) {
        return Err(invalid("manifests", format!("must have from 1 to {DOCUMENTS_MAX} documents")));
    }

    Ok((definitions, origin))
}

fn parse_text(text: &str) -> Result<Vec<Document>, Status> {
    let mut documents = Vec::new();
    let mut problems = Vec::new();
    for (i, parsed) in manifest::parse(text).into_iter().enumerate() {
        match parsed {
            Ok(document) => documents.push(document),
            Err(found) => problems.extend(found.into_iter().map(|problem| (i, problem))),
        }
    }

    let Some((_, first)) = problems.first() else { return Ok(documents) };
    let line = first.position.line;
    let violations = problems.into_iter().map(|(i, problem)| in_text(i, problem)).collect();
    Err(with_line(ValidationError { violations }.into(), Some(line)))
}

/// Validates documents, as far as that needs no cluster. `origin` words the errors.
pub(in crate::api) fn validate_documents(
    definitions: Vec<Definition>,
    origin: &Origin,
) -> Result<Vec<Item>, Status> {
    validate_in_namespace(definitions, None).map_err(|errors| origin.combine_errors(errors))
}

/// Validates documents for a request that may name a `namespace` for them. Returns the errors of
/// all documents.
pub(super) fn validate_in_namespace(
    definitions: Vec<Definition>,
    namespace: Option<&str>,
) -> Result<Vec<Item>, Vec<DocumentError>> {
    let mut items = Vec::new();
    let mut errors = Vec::new();
    let mut seen: BTreeSet<String> = BTreeSet::new();
    for (i, mut definition) in definitions.into_iter().enumerate() {
        let qualified = manifest::qualify(&mut definition, namespace);
        let (kind, wire::Metadata { name, etag, .. }) = identify(&definition);
        let key = format!("{kind}/{name}");
        let etag = etag.clone();

        match qualified.and_then(|()| manifest::check(definition)) {
            Err(error) => errors.push((i, error.into())),
            Ok(_) if seen.contains(&key) => {
                errors.push((i, invalid("metadata.name", format!("{key} is defined twice"))));
            }
            Ok(object) => {
                seen.insert(key);
                items.push(Item { object, etag, project: String::new() });
            }
        }
    }

    if errors.is_empty() { Ok(items) } else { Err(errors) }
}
