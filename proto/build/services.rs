//! Generates each service's client, trait and server, as thin wrappers around `dray_proto::rpc`.

use std::collections::BTreeSet;

use heck::ToSnakeCase;
use prost_build::{Comments, Method, Service, ServiceGenerator};

#[derive(Default)]
pub(crate) struct Generator {
    /// The full names of the messages that implement `Payload` already.
    payloads: BTreeSet<String>,
}

impl ServiceGenerator for Generator {
    fn generate(&mut self, service: Service, code: &mut String) {
        for method in &service.methods {
            let request = (&method.input_proto_type, &method.input_type);
            let response = (&method.output_proto_type, &method.output_type);
            for (full_name, message) in [request, response] {
                if !is_json(message) && self.payloads.insert(full_name.clone()) {
                    code.push_str(&format!("crate::rpc::payload!({message});\n"));
                }
            }
        }

        code.push_str(&client_module(&service));
        code.push_str(&server_module(&service));
    }
}

/// Generates the source of a service's client module. The empty enum `Calls` is a marker that makes
/// each service's client a type of its own.
fn client_module(service: &Service) -> String {
    let name = &service.name;
    let module = name.to_snake_case();
    let docs = docs(&service.comments);
    let methods: String = service.methods.iter().map(|m| client_method(service, m)).collect();

    format!(
        "pub mod {module}_client {{
            use crate::rpc;

            #[derive(Debug, Clone)]
            pub enum Calls {{}}

            {docs}
            pub type {name}Client<T> = rpc::Client<Calls, T>;

            impl<T: rpc::Transport> {name}Client<T> {{
                {methods}
            }}
        }}\n"
    )
}

/// Generates the source of a client's method. A single request is sent as a stream of one message.
fn client_method(service: &Service, method: &Method) -> String {
    let Method { name, input_type, output_type, .. } = method;
    let input_type = rust_type(input_type);
    let docs = docs(&method.comments);
    let path = path(service, method);
    let response = one_or_stream(output_type, method.server_streaming);

    let (argument, request) = if method.client_streaming {
        (
            format!("tonic::IntoStreamingRequest<Message = {input_type}>"),
            "request.into_streaming_request().map(rpc::send_all)",
        )
    } else {
        (format!("tonic::IntoRequest<{input_type}>"), "request.into_request().map(rpc::send_one)")
    };

    format!(
        "{docs}
        pub fn {name}(&mut self, request: impl {argument}) -> rpc::Reply<'_, {response}> {{
            self.call({path:?}, {request})
        }}\n"
    )
}

/// Generates the source of a service's server module: the trait to implement, and the routing of
/// request paths to its methods. The empty enum `Calls` is only a type to implement `Routes` for.
fn server_module(service: &Service) -> String {
    let Service { name, package, proto_name, .. } = service;
    let module = name.to_snake_case();
    let docs = docs(&service.comments);
    let methods: String = service.methods.iter().map(trait_method).collect();
    let routes: String = service.methods.iter().map(|method| route(service, method)).collect();

    format!(
        "pub mod {module}_server {{
            use crate::rpc;

            pub const SERVICE_NAME: &str = \"{package}.{proto_name}\";

            {docs}
            pub trait {name}: Send + Sync + 'static {{
                {methods}
            }}

            /// Serves an implementation of [`{name}`].
            pub type {name}Server<T> = rpc::Server<Calls, T>;

            #[derive(Debug)]
            pub enum Calls {{}}

            impl<T: {name}> rpc::Routes<T> for Calls {{
                const NAME: &'static str = SERVICE_NAME;

                fn route(path: &str, service: std::sync::Arc<T>) -> Option<rpc::Handler> {{
                    Some(match path {{
                        {routes}
                        _ => return None,
                    }})
                }}
            }}
        }}\n"
    )
}

/// Generates the source of a method of a service's trait.
///
/// The method returns `impl Future` instead of using `async_trait`, to save compile time. That
/// macro adds lifetime bounds that keep rustc from caching that a type is `Send`, so rustc would
/// prove it again for the whole cluster state, several times for each method.
fn trait_method(method: &Method) -> String {
    let Method { name, proto_name, input_type, output_type, .. } = method;
    let docs = docs(&method.comments);
    let request = one_or_stream(input_type, method.client_streaming);
    let output_type = rust_type(output_type);

    let (stream_type, response) = if method.server_streaming {
        (
            format!(
                "type {proto_name}Stream: futures::Stream<Item = Result<{output_type}, \
                 tonic::Status>> + Send + 'static;"
            ),
            format!("Self::{proto_name}Stream"),
        )
    } else {
        (String::new(), output_type)
    };

    format!(
        "{stream_type}
        {docs}
        fn {name}(&self, request: tonic::Request<{request}>)
            -> impl Future<Output = Result<tonic::Response<{response}>, tonic::Status>> + Send;\n"
    )
}

fn route(service: &Service, method: &Method) -> String {
    let path = path(service, method);
    let name = &method.name;
    let respond = if method.server_streaming { "respond_all" } else { "respond_one" };

    format!(
        "{path:?} => rpc::handler(
            service,
            |it, request| Box::pin(T::{name}(it, request)),
            rpc::{respond},
        ),\n"
    )
}

/// Returns the type in which a side of a call receives its messages.
fn one_or_stream(message: &str, is_stream: bool) -> String {
    let message = rust_type(message);
    if is_stream { format!("rpc::Streaming<{message}>") } else { message }
}

/// Returns a message's path as seen from a client's or server's module.
fn rust_type(message: &str) -> String {
    if is_json(message) { message.into() } else { format!("super::{message}") }
}

/// Whether a message is one of `JSON_MESSAGES`. Only their paths are absolute.
fn is_json(message: &str) -> bool {
    message.starts_with("crate::") || message.starts_with("::")
}

fn path(service: &Service, method: &Method) -> String {
    format!("/{}.{}/{}", service.package, service.proto_name, method.proto_name)
}

fn docs(comments: &Comments) -> String {
    let mut text = String::new();
    comments.append_with_indent(0, &mut text);
    text
}
