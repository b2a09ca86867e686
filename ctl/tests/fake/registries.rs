//! The fake scheduler's registry service, for which every image pull succeeds immediately.

use super::{Fake, Stream, streamed, unimplemented};
use dray_proto::v1 as wire;
use dray_proto::v1::registries_server::Registries;
use tonic::{Request, Response, Status};

type Answer<T> = Result<Response<T>, Status>;

#[tonic::async_trait]
impl Registries for Fake {
    type PullStream = Stream<wire::ImageNews>;
    type PushStream = Stream<wire::ImageNews>;

    async fn pull(&self, request: Request<wire::PullRequest>) -> Answer<Self::PullStream> {
        let image = wire::Image { reference: request.into_inner().reference, ..Default::default() };
        streamed(vec![Ok(wire::ImageNews { news: Some(wire::image_news::News::Done(image)) })])
    }

    async fn push(&self, _: Request<wire::CopyImageRequest>) -> Answer<Self::PushStream> {
        unimplemented()
    }

    async fn login(&self, _: Request<wire::LoginRequest>) -> Answer<wire::LoginResponse> {
        unimplemented()
    }

    async fn logout(&self, _: Request<wire::LogoutRequest>) -> Answer<wire::LogoutResponse> {
        unimplemented()
    }

    async fn list(&self, _: Request<wire::ListRegistriesRequest>) -> Answer<wire::ListRegistriesResponse> {
        unimplemented()
    }

    async fn search(&self, _: Request<wire::SearchRequest>) -> Answer<wire::SearchResponse> {
        unimplemented()
    }
}
