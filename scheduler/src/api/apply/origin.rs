//! Words the errors of a request's documents, so that each names its document, field and line.

use dray_api::manifest::Document;
use dray_api::tree::Problem;
use dray_model::validate::Violation;
use dray_proto::convert::ValidationError;
use dray_proto::status::{LINE_KEY, Reason, violations, with_info};
use dray_scheduler_core::Refusal;
use tonic::{Code, Status};

use crate::api::error::refusal_status;

/// Where a request's documents came from, which decides how an error names their fields.
pub(in crate::api) enum Origin {
    /// YAML or JSON text. An error names the line.
    Text(Vec<Document>),
    /// A list of messages. An error names the document's position in it.
    Messages,
    /// A call that writes a single object. Its error stays as it is.
    Single,
}

/// An error, and the position of the document that caused it.
pub(super) type DocumentError = (usize, Status);

impl Origin {
    /// Combines the errors of documents into one that names their fields. An error that isn't about
    /// a document, such as a lost leader, is returned as it is.
    pub(super) fn combine_errors(&self, mut errors: Vec<DocumentError>) -> Status {
        // A call that writes a single object has no documents to name, so its error also stays as
        // it is.
        let is_single = matches!(self, Origin::Single);
        let passes_through = |(_, status): &DocumentError| is_single || is_about_cluster(status);
        if let Some(position) = errors.iter().position(passes_through) {
            let (_, status) = errors.swap_remove(position);
            return status;
        }

        let mut violations = Vec::new();
        for (i, status) in &errors {
            violations.extend(
                violations_of(status).into_iter().map(|violation| self.locate(*i, violation)),
            );
        }

        // The first error decides the reason and the line number.
        let reason = errors
            .first()
            .and_then(|(_, status)| Reason::of(status))
            .unwrap_or(Reason::InvalidField);
        let status = reason.with_violations(&ValidationError { violations });
        with_line(status, errors.first().and_then(|error| self.line_of(error)))
    }

    /// Returns the line of an error's first field, if the documents came as text.
    fn line_of(&self, (i, status): &DocumentError) -> Option<usize> {
        let Origin::Text(documents) = self else { return None };
        let first = violations_of(status).into_iter().next()?;
        Some(documents[*i].position_of(&first.field).line)
    }

    /// Converts the error of a transaction whose steps write the documents at the positions in
    /// `order`.
    pub(super) fn write_error(&self, refusal: Refusal, order: &[usize]) -> Status {
        let Refusal::Transaction { refusals } = refusal else { return refusal_status(refusal) };
        self.combine_errors(
            refusals
                .into_iter()
                .map(|(step, refusal)| (order[step], refusal_status(refusal)))
                .collect(),
        )
    }

    fn locate(&self, i: usize, Violation { field, problem }: Violation) -> Violation {
        match self {
            Origin::Text(documents) => in_text(
                i,
                Problem { position: documents[i].position_of(&field), field, text: problem },
            ),
            Origin::Messages | Origin::Single => {
                Violation { field: format!("documents[{i}].{field}"), problem }
            }
        }
    }
}

pub(super) fn in_text(i: usize, Problem { position, field, text }: Problem) -> Violation {
    let dot = if field.is_empty() { "" } else { "." };
    Violation {
        field: format!("manifests[{i}]{dot}{field}"),
        problem: format!("line {}: {text}", position.line),
    }
}

pub(super) fn with_line(status: Status, line: Option<usize>) -> Status {
    match line {
        Some(line) => with_info(&status, LINE_KEY, line.to_string()),
        None => status,
    }
}

/// Returns the fields of a document that an error is about.
fn violations_of(status: &Status) -> Vec<Violation> {
    let field = match (violations(status), Reason::of(status)) {
        (named, _) if !named.is_empty() => return named,
        (_, Some(Reason::EtagMismatch)) => "metadata.etag",
        (_, Some(Reason::TooLarge)) => "spec.template.containers[0].resources",
        _ => "metadata.name",
    };
    vec![Violation { field: field.into(), problem: status.message().into() }]
}

/// Whether an error is about the schedulers, whatever the documents say.
fn is_about_cluster(status: &Status) -> bool {
    use Reason::{
        ClusterKey, ClusterOnHold, NoLeader, NotBootstrapped, OutcomeUnknown, Overloaded,
    };
    matches!(
        Reason::of(status),
        Some(NoLeader | OutcomeUnknown | NotBootstrapped | Overloaded | ClusterOnHold | ClusterKey)
    )
}

/// Blames a failed pull on the container's image, unless the schedulers are at fault.
pub(super) fn pull_error(status: Status, field: &str, image: &str) -> Status {
    if is_about_cluster(&status) {
        return status;
    }
    let reason = Reason::of(&status).filter(|reason| reason.code() != Code::Unavailable);
    let violation = ValidationError::field(field, format!("pulling {image}: {}", status.message()));
    reason.unwrap_or(Reason::ImageRefused).with_violations(&violation)
}
