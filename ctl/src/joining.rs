//! Admits machines to the cluster: creates their join tokens, and waits for their nodes.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail};
use dray_client::{Client, request_id};
use dray_proto::time;
use dray_proto::v1::trust_service_client::TrustServiceClient;
use dray_proto::v1::{
    CreateJoinTokenRequest, DeleteJoinTokenRequest, JoinToken, JoinTokenKind,
    ListJoinTokensRequest, ListJoinTokensResponse, Node, UnapprovedNode,
};

use crate::cluster_status;
use crate::machine::setup::{POLL_INTERVAL, START_TIMEOUT};
use crate::render::status::is_ready;

#[derive(Debug, clap::Args)]
pub(crate) struct LabelFlags {
    /// A label for the new node; can be repeated
    #[arg(long = "label", value_name = "KEY=VALUE", value_parser = parse_label)]
    pub(crate) labels: Vec<(String, String)>,
}

impl LabelFlags {
    /// Returns the request for a token with these labels.
    pub(crate) fn token_request(
        &self,
        kind: JoinTokenKind,
        node: Option<&str>,
    ) -> CreateJoinTokenRequest {
        let labels = self.labels.iter().cloned().collect();
        let node = node.unwrap_or_default().into();
        CreateJoinTokenRequest { kind: kind.into(), labels, node, ..Default::default() }
    }
}

/// Returns a new token and its text.
pub(crate) async fn create_token(
    client: &Client,
    request: CreateJoinTokenRequest,
    ttl: Duration,
) -> Result<(JoinToken, String)> {
    let request = CreateJoinTokenRequest { lifetime: time::duration(ttl), ..request };
    let create =
        async |channel| TrustServiceClient::new(channel).create_join_token(request.clone()).await;
    let created = client.call(create).await?;
    Ok((created.token.unwrap_or_default(), created.text))
}

/// Calls `join` with the text of a token that exists only until then. Returns the node that has
/// used the token.
pub(crate) async fn with_temporary_token(
    client: &Client,
    request: CreateJoinTokenRequest,
    join: impl AsyncFnOnce(String) -> Result<()>,
) -> Result<String> {
    let (token, text) = create_token(client, request, Duration::from_secs(600)).await?;
    let joined = join(text).await;
    let all = list_tokens(client).await;

    // On failure, the token expires.
    let _ = delete_token(client, &token.id).await;
    let used = joined
        .and(all)?
        .items
        .into_iter()
        .find(|one| one.id == token.id && !one.used_by.is_empty());
    Ok(used.context("the machine hasn't used its join token; repeat the command")?.used_by)
}

pub(crate) async fn list_tokens(client: &Client) -> Result<ListJoinTokensResponse> {
    Ok(client
        .call(async |channel| {
            TrustServiceClient::new(channel).list_join_tokens(ListJoinTokensRequest {}).await
        })
        .await?)
}

pub(crate) async fn delete_token(client: &Client, id: &str) -> Result<()> {
    let request =
        DeleteJoinTokenRequest { id: id.into(), request_id: request_id(), validate_only: false };
    client
        .call(async |channel| {
            TrustServiceClient::new(channel).delete_join_token(request.clone()).await
        })
        .await?;
    Ok(())
}

/// Waits until the cluster hears from a node, at the address that it claims.
pub(crate) async fn wait_until_ready(name: &str, client: &Client) -> Result<Node> {
    let started = Instant::now();
    while started.elapsed() < START_TIMEOUT {
        // `peer_address` is set if the node claims an address that isn't approved. The cluster then
        // refuses the node, so waiting is pointless. Other claims don't keep it from running.
        let unapproved = find_unapproved(name, client).await?;
        if let Some(UnapprovedNode { claims, peer_address, .. }) = unapproved
            && !peer_address.is_empty()
        {
            bail!(
                "node/{name} claims {claims}; if that is right, run `clusterctl node approve \
                 {name}`"
            );
        }

        match client.find::<Node>(name).await? {
            Some(node) if is_ready(&node) => return Ok(node),
            Some(_) | None => tokio::time::sleep(POLL_INTERVAL).await,
        }
    }

    bail!(
        "node/{name} has joined, but its agent doesn't connect; see `journalctl -u \
         dray-node-agent` on the machine"
    )
}

/// Returns what a node claims beyond what an admin has allowed.
pub(crate) async fn find_unapproved(name: &str, client: &Client) -> Result<Option<UnapprovedNode>> {
    let all = cluster_status::status(client).await?.unapproved_nodes;
    Ok(all.into_iter().find(|node| node.name == name))
}

fn parse_label(text: &str) -> Result<(String, String)> {
    text.split_once('=').map(|(key, value)| (key.into(), value.into())).context("must be KEY=VALUE")
}
