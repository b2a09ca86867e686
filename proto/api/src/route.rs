//! The REST routes, which the `(http)` and `(body)` options define, and the messages that HTTP
//! requests stand for.
//!
//! A request's fields come from the path, the query string and the body. In the query string, a
//! nested field is `size.rows=24`, a map's entry is `labels.KEY=VALUE`, a list repeats its name,
//! and `follow` means `follow=true`.
//!
//! The routes of what is in a namespace may have the prefix `/v1/namespaces/NAME` instead of `/v1`.
//! It qualifies the name in the path, restricts a list or a watch, and is the namespace of applied
//! manifests.

mod request;

use std::sync::LazyLock;

use prost_reflect::bytes::Bytes;
use prost_reflect::{
    DescriptorPool, DynamicMessage, FieldDescriptor, Kind, MessageDescriptor, MethodDescriptor,
    ReflectMessage, Value,
};
pub use request::read_message;

use crate::descriptor::{self, DURATION, POOL, TIMESTAMP, body_of};

/// The field that holds the first message of a client's stream.
const START: &str = "start";

/// The collections that are in no namespace.
const CLUSTER_WIDE: [&str; 8] =
    ["balancer", "cluster", "images", "namespaces", "nodes", "registries", "schedulers", "users"];
/// The collections that can be listed by namespace, but whose names have none.
const NUMBERED: [&str; 2] = ["events", "migrations"];

static ROUTES: LazyLock<Vec<Route>> = LazyLock::new(|| routes(&POOL));

/// One way to make a call over HTTP.
#[derive(Debug, Clone)]
pub struct Route {
    /// The HTTP method, such as `GET`.
    pub verb: String,
    /// The path's template, such as `/v1/images/{name*}:pull`.
    pub path: String,
    pub call: MethodDescriptor,
    /// The message that the path, the query string and the body fill: the request, or its `start`
    /// if the client streams.
    pub message: MessageDescriptor,
    pub parameter: Option<Parameter>,
    pub input: Input,
    pub output: Output,
}

/// The variable part of a path.
#[derive(Debug, Clone)]
pub struct Parameter {
    /// The field's path in JSON, such as `workload.metadata.name`.
    pub field: String,
    /// Whether the value may have several segments.
    pub has_slashes: bool,
}

/// What the body of a request is.
#[derive(Debug, Clone, PartialEq)]
pub enum Input {
    /// No body is expected.
    Query,
    /// An optional JSON object with any fields of [`Route::message`].
    Fields,
    /// This field of [`Route::message`], as JSON or YAML.
    Message(FieldDescriptor),
    /// This string field of [`Route::message`], verbatim.
    Text(FieldDescriptor),
    /// Any number of bytes, which are sent in this field of the messages after `start`.
    Upload(FieldDescriptor),
    /// The connection becomes a WebSocket, which carries the messages after `start`.
    WebSocket,
}

/// What the body of a successful response is, unless the request's `Accept` header asks for another
/// form.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Output {
    /// One message as JSON.
    Json,
    /// One message per line, as `application/x-ndjson`.
    Lines,
    /// The [`content`] of all messages.
    Download,
    /// The messages of a WebSocket.
    WebSocket,
}

/// What a request's path says besides its route. Both parts are percent-encoded.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Captures {
    pub namespace: Option<String>,
    /// Empty if the route has no parameter.
    pub parameter: String,
}

/// Why no route serves a request.
#[derive(Debug, PartialEq, Eq)]
pub enum Mismatch {
    Path,
    /// The path has only these methods.
    Verb(Vec<&'static str>),
}

/// Returns the routes of all calls, ordered by service.
pub fn routes(pool: &DescriptorPool) -> Vec<Route> {
    let mut routes = Vec::new();
    for call in descriptor::calls(pool) {
        for option in descriptor::routes_of(&call) {
            routes.push(Route::new(&option, call.clone()));
        }
    }
    routes
}

/// Returns the route of a request, and what else its path says.
///
/// # Errors
/// `Mismatch::Path` if no route has this path, or the path has a namespace and the route has none.
/// `Mismatch::Verb` if the path only has other methods.
pub fn find(verb: &str, path: &str) -> Result<(&'static Route, Captures), Mismatch> {
    let prefix = path.strip_prefix("/v1/namespaces/").and_then(|rest| rest.split_once('/'));
    let path = prefix.map_or_else(|| path.to_owned(), |(_, rest)| format!("/v1/{rest}"));
    let (route, parameter) = find_unprefixed(verb, &path)?;
    if prefix.is_some() && !route.is_namespaced() {
        return Err(Mismatch::Path);
    }

    Ok((
        route,
        Captures { namespace: prefix.map(|(name, _)| name.into()), parameter: parameter.into() },
    ))
}

/// Whether a call with this name exists, and its client sends one message.
pub fn has_single_request(call: &str) -> bool {
    ROUTES.iter().any(|route| route.call.name() == call && !route.call.is_client_streaming())
}

/// A custom method wins over a name that ends like one, so the image `app:export` is written
/// `app%3Aexport`.
fn find_unprefixed<'p>(verb: &str, path: &'p str) -> Result<(&'static Route, &'p str), Mismatch> {
    let mut found: Vec<_> =
        ROUTES.iter().filter_map(|route| Some((route, route.capture(path)?))).collect();
    let shortest = found.iter().map(|(_, value)| value.len()).min().ok_or(Mismatch::Path)?;
    found.retain(|(_, value)| value.len() == shortest);
    let served = found.iter().copied().find(|(route, _)| route.verb == verb);
    served
        .ok_or_else(|| Mismatch::Verb(found.iter().map(|(route, _)| route.verb.as_str()).collect()))
}

/// Returns the bytes in a message's `(body)` field, or `None` if it is another kind of message.
pub fn content(message: &DynamicMessage) -> Option<Bytes> {
    let field = body_of(&message.descriptor())?;
    match message.get_field(&field).as_ref() {
        _ if field.supports_presence() && !message.has_field(&field) => None,
        Value::Bytes(bytes) => Some(bytes.clone()),
        Value::List(items) => {
            Some(items.iter().filter_map(|item| content(item.as_message()?)).flatten().collect())
        }
        _ => None,
    }
}

impl Route {
    /// Builds the route for one `(http)` option of `call`, such as `GET /v1/tasks/{name}`.
    fn new(option: &str, call: MethodDescriptor) -> Route {
        let (verb, path) = option.split_once(' ').unwrap_or_default();

        // A client's stream has the request's fields in the `start` of its first message.
        let message = match call.input().get_field_by_name(START).as_ref().and_then(nested) {
            Some(start) if call.is_client_streaming() => start,
            _ => call.input(),
        };
        // `{name*}` may span several segments of the path.
        let parameter = split(path).map(|(_prefix, name, _suffix)| Parameter {
            field: json_path(&message, name.trim_end_matches('*')),
            has_slashes: name.ends_with('*'),
        });

        let input = Route::input_of(verb, &call);
        let output = Route::output_of(&input, &call);
        Route { verb: verb.into(), path: path.into(), call, message, parameter, input, output }
    }

    fn input_of(verb: &str, call: &MethodDescriptor) -> Input {
        if call.is_client_streaming() && verb == "GET" {
            return Input::WebSocket;
        }

        match body_of(&call.input()) {
            Some(field) if call.is_client_streaming() => Input::Upload(field),
            Some(field) if field.kind() == Kind::String => Input::Text(field),
            Some(field) => Input::Message(field),
            None if matches!(verb, "GET" | "DELETE") => Input::Query,
            None => Input::Fields,
        }
    }

    fn output_of(input: &Input, call: &MethodDescriptor) -> Output {
        if *input == Input::WebSocket {
            return Output::WebSocket;
        }
        if !call.is_server_streaming() {
            return Output::Json;
        }

        // A call in which the client streams too, such as `Exec`, is never a download: a command's
        // output alone wouldn't say whether the command has failed.
        let is_download = !call.is_client_streaming() && body_of(&call.output()).is_some();
        if is_download { Output::Download } else { Output::Lines }
    }

    /// Returns the fields that the query string can set, with their names there, such as
    /// `after.position`.
    pub fn query_fields(&self) -> Vec<(String, FieldDescriptor)> {
        let fields = self.message.fields().filter(|field| Some(field) != self.body_field());
        let is_in_path =
            |name: &str| self.parameter.as_ref().is_some_and(|parameter| parameter.field == name);
        fields.flat_map(leaves).filter(|(name, _)| !is_in_path(name)).collect()
    }

    /// Whether the responses have [`content`].
    pub fn has_content(&self) -> bool {
        body_of(&self.call.output()).is_some()
    }

    /// Whether the [`content`] of the responses is lines of text.
    pub fn has_text(&self) -> bool {
        body_of(&self.call.output()).is_some_and(|field| field.is_list())
    }

    /// Returns the message of a client's stream that carries these bytes.
    pub fn chunk(&self, bytes: Bytes) -> DynamicMessage {
        let mut message = DynamicMessage::new(self.call.input());
        if let Some(field) = body_of(&self.call.input()) {
            message.set_field(&field, Value::Bytes(bytes));
        }
        message
    }

    /// Converts the path of a field that a handler has refused to its spelling over REST.
    pub fn json_path(&self, path: &str) -> String {
        let path = if self.call.is_client_streaming() {
            path.strip_prefix("start.").unwrap_or(path)
        } else {
            path
        };
        json_path(&self.message, path)
    }

    /// Whether the path may have the prefix `/v1/namespaces/NAME`.
    fn is_namespaced(&self) -> bool {
        let collection = self.path.split(['/', ':']).nth(2).unwrap_or_default();
        let has = |field| self.message.get_field_by_name(field).is_some();
        !CLUSTER_WIDE.contains(&collection)
            && match self.parameter {
                Some(_) => !NUMBERED.contains(&collection),
                None => has("filter") || has("namespace"),
            }
    }

    fn body_field(&self) -> Option<&FieldDescriptor> {
        if let Input::Message(field) | Input::Text(field) = &self.input {
            Some(field)
        } else {
            None
        }
    }

    /// Returns the parameter's value if a path matches the template. It is empty if there is no
    /// parameter.
    fn capture<'p>(&self, path: &'p str) -> Option<&'p str> {
        let Some((prefix, name, suffix)) = split(&self.path) else {
            return if self.path == path { Some("") } else { None };
        };

        let value = path.strip_prefix(prefix)?.strip_suffix(suffix)?;
        let allows_slashes = name.ends_with('*');
        if value.is_empty() || (value.contains('/') && !allows_slashes) {
            return None;
        }
        Some(value)
    }
}

/// Splits a template into what is before, inside and after its braces.
fn split(template: &str) -> Option<(&str, &str, &str)> {
    let (prefix, rest) = template.split_once('{')?;
    rest.split_once('}').map(|(name, suffix)| (prefix, name, suffix))
}

/// Returns a field's type if its values are JSON objects with named fields.
fn nested(field: &FieldDescriptor) -> Option<MessageDescriptor> {
    field
        .kind()
        .as_message()
        .filter(|of| !field.is_map() && !matches!(of.full_name(), DURATION | TIMESTAMP))
        .cloned()
}

fn leaves(field: FieldDescriptor) -> Vec<(String, FieldDescriptor)> {
    let name = field.json_name().to_owned();
    match nested(&field) {
        None => vec![(name, field)],
        Some(_) if field.is_list() => Vec::new(),
        Some(of) => of
            .fields()
            .flat_map(leaves)
            .map(|(rest, leaf)| (format!("{name}.{rest}"), leaf))
            .collect(),
    }
}

/// Converts the field names in a path to camelCase. The keys of maps stay as they are.
fn json_path(of: &MessageDescriptor, path: &str) -> String {
    let (name, rest) = path.split_at(path.find(['.', '[']).unwrap_or(path.len()));
    let Some(field) = of.get_field_by_name(name).or_else(|| of.get_field_by_json_name(name)) else {
        return path.into();
    };

    match (nested(&field), rest.split_once('.')) {
        (Some(of), Some((index, rest))) => {
            format!("{}{index}.{}", field.json_name(), json_path(&of, rest))
        }
        _ => format!("{}{rest}", field.json_name()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_call_has_a_route_that_finds_it() {
        for call in descriptor::calls(&POOL) {
            assert!(ROUTES.iter().any(|route| route.call == call), "{} has no route", call.name());
        }

        for route in ROUTES.iter() {
            let path =
                split(&route.path).map_or(route.path.clone(), |(a, _, b)| format!("{a}x{b}"));
            assert_eq!(find(&route.verb, &path).unwrap().0.call, route.call);

            let fields: Vec<_> =
                route.message.fields().flat_map(leaves).map(|(name, _)| name).collect();
            assert!(
                route.parameter.iter().all(|parameter| fields.contains(&parameter.field)),
                "{path}"
            );
        }
    }

    #[test]
    fn paths_match() {
        let check = |verb, path| {
            find_unprefixed(verb, path).map(|(route, value)| (route.call.name(), value))
        };
        assert_eq!(check("GET", "/v1/images/a/b:1.2"), Ok(("GetImage", "a/b:1.2")));
        assert_eq!(check("GET", "/v1/images/a/b:1.2:export"), Ok(("ExportImage", "a/b:1.2")));
        assert_eq!(check("GET", "/v1/images/b%3Aexport"), Ok(("GetImage", "b%3Aexport")));
        assert_eq!(check("GET", "/v1/tasks/db-0:migrate"), Err(Mismatch::Verb(vec!["POST"])));
        assert_eq!(check("GET", "/v1/tasks/a/b"), Err(Mismatch::Path));
        assert_eq!(check("GET", "/v1/tasks/"), Err(Mismatch::Path));
    }

    #[test]
    fn namespace_prefix_confines_the_request() {
        let check = |verb, rest: &str, query, body| {
            let (route, captures) = find(verb, &format!("/v1/namespaces/shop/{rest}")).ok()?;
            let request = route.request(&captures, query, body).ok()?;
            Some(serde_json::to_string(&crate::json::Json::from(request)).unwrap())
        };

        let short = r#"{"metadata":{"name":"pw"}}"#;
        let full = r#"{"metadata":{"name":"pw.shop"}}"#;
        for (verb, rest, query, body, wanted) in [
            ("GET", "workloads/db", "", "", r#""name":"db.shop""#),
            ("DELETE", "volumes/db-0/data.1", "", "", r#""name":"db-0.shop/data.1""#),
            ("GET", "tasks", "filter=node%3Da", "", r#""filter":"namespace=shop,node=a""#),
            ("GET", "events:watch", "", "", r#""filter":"namespace=shop""#),
            ("POST", "manifests:apply", "", "x", r#""namespace":"shop""#),
            ("PUT", "secrets/pw", "", short, r#""name":"pw.shop""#),
            ("PUT", "secrets/pw", "", full, r#""name":"pw.shop""#),
        ] {
            assert!(check(verb, rest, query, body).unwrap().contains(wanted), "{rest}");
        }

        for (verb, rest, query, body) in [
            ("GET", "nodes", "", ""),
            ("GET", "migrations/m-1", "", ""),
            ("GET", "tasks:stats", "", ""),
            ("GET", "secrets/pw.blog", "", ""),
            ("GET", "secrets/pw%2Edefault", "", ""),
            ("POST", "manifests:apply", "namespace=blog", "x"),
            ("PUT", "secrets/pw", "", r#"{"metadata":{"name":"pw","namespace":"blog"}}"#),
        ] {
            assert_eq!(check(verb, rest, query, body), None, "{rest}");
        }
    }

    #[test]
    fn field_names_become_camel_case_but_keys_do_not() {
        let check = |verb, path, field| find(verb, path).unwrap().0.json_path(field);
        assert_eq!(
            check("PUT", "/v1/secrets/x", "secret.binary_data.a_b"),
            "secret.binaryData.a_b"
        );
        assert_eq!(check("GET", "/v1/tasks/x:exec", "start.working_dir"), "workingDir");
    }
}
