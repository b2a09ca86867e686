//! Errors as Google's APIs return them over HTTP (<https://google.aip.dev/193>).

use axum::http::{HeaderName, Method, StatusCode, Uri, header};
use axum::response::{AppendHeaders, IntoResponse, Response};
use dray_api::route::{Mismatch, Route};
use dray_proto::convert::ValidationError;
use dray_proto::status::{self, Reason};
use serde_json::json;
use tonic::{Code, Status};
use tonic_types::StatusExt;

/// A failed request.
#[derive(Debug)]
pub(crate) struct Error {
    http: StatusCode,
    header: Option<(HeaderName, String)>,
    json: String,
}

impl Error {
    /// An error of a handler, which names fields as protobuf does.
    pub(crate) fn of_call(route: &Route, status: &Status) -> Error {
        Error::new(http_status(status.code()), status, |field| route.json_path(field))
    }

    /// An error that only HTTP has a code for.
    pub(crate) fn http(http: StatusCode, message: impl Into<String>) -> Error {
        Error::new(http, &Reason::InvalidHttpRequest.status(message), str::to_owned)
    }

    pub(crate) fn internal(cause: impl ToString) -> Error {
        Status::internal(cause.to_string()).into()
    }

    pub(crate) fn mismatch(mismatch: Mismatch, method: &Method, uri: &Uri) -> Error {
        let Mismatch::Verb(allowed) = mismatch else {
            return Reason::NoSuchRoute
                .status(format!("no such route; see /openapi.json: {}", uri.path()))
                .into();
        };
        let allowed = allowed.join(", ");
        let message = format!("this path doesn't allow {method}; use {allowed}");
        Error::http(StatusCode::METHOD_NOT_ALLOWED, message).with_header(header::ALLOW, allowed)
    }

    pub(crate) fn with_header(self, name: HeaderName, value: impl Into<String>) -> Error {
        Error { header: Some((name, value.into())), ..self }
    }

    /// Returns `{"error":{...}}`, on one line.
    pub(crate) fn into_json(self) -> String {
        self.json
    }

    /// Builds the JSON error for a gRPC status. `rename` translates the path of an invalid field to
    /// the spelling that the client knows, in both the message and the details.
    fn new(http: StatusCode, status: &Status, rename: impl Fn(&str) -> String) -> Error {
        let mut message = status.message().to_owned();
        let mut details = Vec::new();
        let mut violations = Vec::new();

        if let Some(info) = status.get_details_error_info() {
            let kind = "type.googleapis.com/google.rpc.ErrorInfo";
            let mut detail = json!({ "@type": kind, "reason": info.reason, "domain": info.domain });
            if !info.metadata.is_empty() {
                detail["metadata"] = json!(info.metadata);
            }
            details.push(detail);
        }

        for violation in status::violations(status) {
            let field = rename(&violation.field);
            message = message.replace(&format!("{}:", violation.field), &format!("{field}:"));
            violations.push(json!({ "field": field, "description": violation.problem }));
        }

        if !violations.is_empty() {
            details.push(json!({
                "@type": "type.googleapis.com/google.rpc.BadRequest",
                "fieldViolations": violations,
            }));
        }

        let (_, code_name) = translate(status.code());
        let error = json!({
            "code": http.as_u16(),
            "status": code_name,
            "message": message,
            "details": details,
        });
        // HTTP requires a 401 response to name an authentication scheme.
        let header =
            (http == StatusCode::UNAUTHORIZED).then(|| (header::WWW_AUTHENTICATE, "Bearer".into()));
        Error { http, header, json: json!({ "error": error }).to_string() }
    }
}

impl From<Status> for Error {
    fn from(status: Status) -> Error {
        Error::new(http_status(status.code()), &status, str::to_owned)
    }
}

impl From<ValidationError> for Error {
    fn from(invalid: ValidationError) -> Error {
        Status::from(invalid).into()
    }
}

impl IntoResponse for Error {
    fn into_response(self) -> Response {
        let content_type = [(header::CONTENT_TYPE, crate::JSON)];
        (self.http, content_type, AppendHeaders(self.header), self.json + "\n").into_response()
    }
}

fn http_status(code: Code) -> StatusCode {
    let (http, _name) = translate(code);
    http
}

/// Returns the HTTP status and the name of a gRPC code, as in `google/rpc/code.proto`.
fn translate(code: Code) -> (StatusCode, &'static str) {
    let (http, name) = match code {
        Code::Ok => (200, "OK"),
        Code::Cancelled => (499, "CANCELLED"),
        Code::Unknown => (500, "UNKNOWN"),
        Code::InvalidArgument => (400, "INVALID_ARGUMENT"),
        Code::DeadlineExceeded => (504, "DEADLINE_EXCEEDED"),
        Code::NotFound => (404, "NOT_FOUND"),
        Code::AlreadyExists => (409, "ALREADY_EXISTS"),
        Code::PermissionDenied => (403, "PERMISSION_DENIED"),
        Code::ResourceExhausted => (429, "RESOURCE_EXHAUSTED"),
        Code::FailedPrecondition => (400, "FAILED_PRECONDITION"),
        Code::Aborted => (409, "ABORTED"),
        Code::OutOfRange => (400, "OUT_OF_RANGE"),
        Code::Unimplemented => (501, "UNIMPLEMENTED"),
        Code::Internal => (500, "INTERNAL"),
        Code::Unavailable => (503, "UNAVAILABLE"),
        Code::DataLoss => (500, "DATA_LOSS"),
        Code::Unauthenticated => (401, "UNAUTHENTICATED"),
    };

    (StatusCode::from_u16(http).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR), name)
}
