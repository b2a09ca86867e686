//! gRPC reflection. Its index of the descriptors takes megabytes, so it is built for the first
//! client that asks.

use std::sync::LazyLock;

use axum::Router;
use axum::body::Body;
use axum::extract::Request;
use axum::response::Response;
use axum::routing::post;
use tonic::Status;
use tonic::service::Routes;
use tonic_reflection::server::{Builder, Error};
use tower::ServiceExt;

use crate::api::SHORT_REQUEST_BYTES_MAX;

/// Adds both versions of the service.
pub(super) fn add_to(grpc: Router) -> Router {
    grpc.route("/grpc.reflection.v1.ServerReflection/{call}", post(serve))
        .route("/grpc.reflection.v1alpha.ServerReflection/{call}", post(serve))
}

async fn serve(request: Request) -> Response {
    static SERVICES: LazyLock<Result<Routes, Error>> = LazyLock::new(services);

    match &*SERVICES {
        Ok(services) => {
            let Ok(response) = services.clone().oneshot(request).await;
            response.map(Body::new)
        }
        Err(error) => {
            Status::internal(format!("failed to index the API's descriptors: {error}")).into_http()
        }
    }
}

fn services() -> Result<Routes, Error> {
    let v1 = descriptors().build_v1()?.max_decoding_message_size(SHORT_REQUEST_BYTES_MAX);
    let v1alpha = descriptors().build_v1alpha()?.max_decoding_message_size(SHORT_REQUEST_BYTES_MAX);
    Ok(Routes::new(v1).add_service(v1alpha).prepare())
}

fn descriptors() -> Builder<'static> {
    Builder::configure()
        .register_encoded_file_descriptor_set(dray_proto::COMMENTED_DESCRIPTORS)
        .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
        .register_encoded_file_descriptor_set(tonic_types::pb::FILE_DESCRIPTOR_SET)
}
