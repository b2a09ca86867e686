//! The fake scheduler's registry service, for which every image pull succeeds immediately.

use super::{Fake, Stream, streamed, unimplemented};
use dray_proto::v1 as wire;
use dray_proto::v1::registries_server::Registries;
use tonic::{Request, Response, Status};

type RpcResult<T> = Result<Response<T>, Status>;

#[tonic::async_trait]
impl Registries for Fake {
    type PullStream = Stream<wire::ImageEvent>;
    type PushStream = Stream<wire::ImageEvent>;

    async fn pull(&self, request: Request<wire::PullRequest>) -> RpcResult<Self::PullStream> {
        let image = wire::Image { reference: request.into_inner().reference, ..Default::default() };
        streamed(vec![Ok(wire::ImageEvent { event: Some(wire::image_event::Event::Done(image)) })])
    }

    async fn push(&self, _: Request<wire::CopyImageRequest>) -> RpcResult<Self::PushStream> {
        unimplemented()
    }

    async fn login(&self, _: Request<wire::LoginRequest>) -> RpcResult<wire::LoginResponse> {
        unimplemented()
    }

    async fn logout(&self, _: Request<wire::LogoutRequest>) -> RpcResult<wire::LogoutResponse> {
        unimplemented()
    }

    async fn list(&self, _: Request<wire::ListRegistriesRequest>) -> RpcResult<wire::ListRegistriesResponse> {
        unimplemented()
    }

    async fn search(&self, _: Request<wire::SearchRequest>) -> RpcResult<wire::SearchResponse> {
        unimplemented()
    }
}
