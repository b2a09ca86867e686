//! Converts the Compose files of a request, and words the errors in them.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use dray_compose::{Attachment, Bundle, ComposeOptions, Permissions, Project, SourceLocation};
use dray_model::validate::Violation;
use dray_proto::convert::ValidationError;
use dray_proto::time::WireTime;
use dray_proto::v1 as wire;
use tonic::Status;

use crate::api::error::invalid;
use crate::api::kind::WAIT_TIMEOUT_DEFAULT;

/// Maximum number of Compose files, env files and attachments. Each bind mount may look at every
/// attachment. Bounds this quadratic work, and is far above a real project's number.
const FILES_MAX: usize = 2048;
/// Maximum length of a path in a request. Every attachment is stored with `directory`. A quarter of
/// Linux's `PATH_MAX`, which still fits real project paths.
const PATH_BYTES_MAX: usize = 1024;

/// Converts a request's files, without a look at this machine's files or environment.
pub(super) fn convert(request: wire::ApplyComposeRequest) -> Result<Project, Status> {
    parse_bundle(request)?.convert().map_err(|problems| {
        let violations = problems.iter().map(|one| violation(&one.location, &one.text)).collect();
        ValidationError { violations }.into()
    })
}

/// Returns the limit of each of a request's pulls and waits.
pub(super) fn timeout(request: &wire::ApplyComposeRequest) -> Duration {
    match request.timeout {
        Some(_) => Duration::from_millis(request.timeout.ms()),
        None => WAIT_TIMEOUT_DEFAULT,
    }
}

/// Returns the fields that a deletion shares with a deployment.
pub(super) fn as_apply_request(request: wire::DeleteComposeRequest) -> wire::ApplyComposeRequest {
    wire::ApplyComposeRequest {
        files: request.files,
        project: request.project,
        environment: request.environment,
        profiles: request.profiles,
        env_files: request.env_files,
        attachments: request.attachments,
        directory: request.directory,
        documents: request.documents,
        timeout: request.timeout,
        validate_only: request.validate_only,
    }
}

/// Describes a problem at a place in the project's files.
pub(super) fn violation(location: &SourceLocation, problem: &str) -> Violation {
    let mut place = location.file.name.clone();
    if location.line > 0 {
        place += &format!(":{}:{}", location.line, location.column);
    }
    if !location.field.is_empty() {
        place += &format!(": {}", location.field);
    }

    Violation { field: "files".into(), problem: format!("{place}: {problem}") }
}

/// Checks a request's paths and its number of files, and collects the files and options for the
/// conversion.
fn parse_bundle(request: wire::ApplyComposeRequest) -> Result<Bundle, Status> {
    if request.files.is_empty() {
        return Err(invalid("files", "is required"));
    }
    for (field, count) in [
        ("files", request.files.len()),
        ("env_files", request.env_files.len()),
        ("attachments", request.attachments.len()),
    ] {
        if count > FILES_MAX {
            return Err(invalid(field, format!("must have at most {FILES_MAX} items")));
        }
    }

    let directory = path_or(&request.directory, "/", "directory")?;
    if !directory.is_absolute() {
        return Err(invalid("directory", "must be an absolute path"));
    }

    let mut files = Vec::new();
    for (i, file) in request.files.into_iter().enumerate() {
        let path = path_or(&file.path, "compose.yaml", &format!("files[{i}].path"))?;
        files.push((path, file.text));
    }

    let mut attachments = BTreeMap::new();
    for (i, written) in request.attachments.into_iter().enumerate() {
        let field = format!("attachments[{i}]");
        let path = required_path(&written.path, &format!("{field}.path"))?;
        if attachments.insert(path, attachment(written, &field)?).is_some() {
            return Err(invalid(&format!("{field}.path"), "is attached twice"));
        }
    }

    let env_files = request.env_files.iter().map(|file| required_path(file, "env_files"));
    let options = ComposeOptions {
        name: Some(request.project).filter(|name| !name.is_empty()),
        profiles: request.profiles,
        env_files: env_files.collect::<Result<_, _>>()?,
        environment: request.environment,
    };
    Ok(Bundle { files, options, directory, attachments })
}

/// Reads a path that is `default` if it is empty.
fn path_or(text: &str, default: &str, field: &str) -> Result<PathBuf, Status> {
    required_path(if text.is_empty() { default } else { text }, field)
}

fn required_path(text: &str, field: &str) -> Result<PathBuf, Status> {
    if !(1..=PATH_BYTES_MAX).contains(&text.len()) {
        return Err(invalid(field, format!("must have from 1 to {PATH_BYTES_MAX} bytes")));
    }
    Ok(text.into())
}

fn attachment(written: wire::ComposeAttachment, field: &str) -> Result<Attachment, Status> {
    let wire::ComposeAttachment { text, binary, secret, executable, directory, .. } = written;
    let content = match (text.is_empty(), binary.is_empty(), directory) {
        (true, true, true) => return Ok(Attachment::Directory),
        (_, true, false) => text.into_bytes(),
        (true, false, false) => binary.to_vec(),
        _ => return Err(invalid(field, "may have only one of `text`, `binary` and `directory`")),
    };

    let permissions = Permissions { is_private: secret, is_executable: executable };
    Ok(Attachment::File { content, permissions })
}
