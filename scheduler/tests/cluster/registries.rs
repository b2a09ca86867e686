//! Tests of the stored settings of container registries.

use dray_api::Object;
use dray_proto::status::Reason;
use dray_proto::{internal, v1 as wire};
use internal::node_image_service_server::NodeImageService;
use tonic::{Request, Response, Status};
use wire::registry_service_client::RegistryServiceClient;

use crate::api::reason;
use crate::calls::{check_reads, live_node};
use crate::lab::{TestCluster, get};
use crate::relays::{Boxed, FakePeer, not_implemented};

type Reply<T> = Result<Response<T>, Status>;

impl NodeImageService for FakePeer {
    type FetchBlobStream = Boxed<wire::Chunk>;
    type PullStream = Boxed<internal::NodeImageEvent>;
    type PushStream = Boxed<internal::NodeImageEvent>;
    type ExportStream = Boxed<wire::Chunk>;

    /// Accepts any settings.
    async fn check(
        &self,
        _: Request<wire::RegistrySettings>,
    ) -> Reply<wire::LoginRegistryResponse> {
        Ok(Response::new(wire::LoginRegistryResponse::default()))
    }

    async fn fetch_blob(
        &self,
        _: Request<internal::DigestRequest>,
    ) -> Reply<Self::FetchBlobStream> {
        not_implemented()
    }

    async fn pull(&self, _: Request<internal::NodePullRequest>) -> Reply<Self::PullStream> {
        not_implemented()
    }

    async fn push(&self, _: Request<internal::NodePushRequest>) -> Reply<Self::PushStream> {
        not_implemented()
    }

    async fn search(
        &self,
        _: Request<internal::NodeSearchRequest>,
    ) -> Reply<wire::SearchImagesResponse> {
        not_implemented()
    }

    async fn tag(&self, _: Request<internal::StoredImage>) -> Reply<internal::StoredImage> {
        not_implemented()
    }

    async fn inspect(&self, _: Request<internal::StoredImage>) -> Reply<internal::ImageDocuments> {
        not_implemented()
    }

    async fn export(&self, _: Request<internal::StoredImage>) -> Reply<Self::ExportStream> {
        not_implemented()
    }

    async fn progress(&self, _: Request<internal::DigestRequest>) -> Reply<wire::ImageProgress> {
        not_implemented()
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn registry_is_found_under_any_spelling() {
    const SPELLING: &str = "Registry.Example.com:443";

    let (lab, admin) = TestCluster::start_single().await;
    live_node(&lab, "node-1").await;
    let mut client = RegistryServiceClient::new(admin.clone());
    let host = SPELLING.into();
    let username = "ann".into();
    let password = "hunter2".into();
    let settings = Some(wire::RegistrySettings { host, username, password, ..Default::default() });
    client
        .login_registry(wire::LoginRegistryRequest { settings, ..Default::default() })
        .await
        .unwrap();
    check_reads::<wire::Registry>(&admin, "registry.example.com").await;

    let found = get::<wire::Registry>(admin.clone(), SPELLING).await.unwrap();
    assert_eq!(found.name(), "registry.example.com");
    let settings = found.settings.unwrap();
    assert!(settings.username == "ann" && settings.password != "hunter2");

    let logout = wire::LogoutRegistryRequest { name: SPELLING.into(), ..Default::default() };
    assert!(!client.logout_registry(logout).await.unwrap().get_ref().kept);
    assert_eq!(reason(get::<wire::Registry>(admin, SPELLING).await), Reason::NotFound);
}
