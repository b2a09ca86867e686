//! Creates users' bearer tokens, and the contexts that carry them.

use std::time::Duration;

use dray_client::Client;
use dray_host::clock::unix_ms;
use dray_model::object::user::{RoleBinding, TOKEN_LIFETIME_MAX};
use dray_proto::time;
use dray_proto::v1::user_service_client::UserServiceClient;
use dray_proto::v1::{CreateTokenRequest, CreateTokenResponse, User};

use crate::cluster_status;
use crate::connection::Token;
use crate::context::{ClientConfig, ClusterContext};
use crate::object::token_expiry;
use crate::output::Printer;

#[derive(Debug, clap::Args)]
pub(crate) struct TokenFlags {
    /// How long the token is valid, e.g. 12h or 1y (default: 90d)
    #[arg(long, value_name = "DURATION", value_parser = parse_ttl)]
    ttl: Option<Duration>,
    /// What the token is for
    #[arg(long, value_name = "TEXT")]
    description: Option<String>,
    /// Let the token's holder extend it with `clusterctl token renew`
    #[arg(long)]
    renewable: bool,
}

impl TokenFlags {
    /// Creates a token for `user`, and prints when it expires.
    pub(crate) async fn create(
        &self,
        user: &str,
        client: &Client,
        out: &mut Printer,
    ) -> anyhow::Result<CreateTokenResponse> {
        let request = CreateTokenRequest {
            name: user.into(),
            lifetime: self.ttl.and_then(time::duration),
            description: self.description.clone().unwrap_or_default(),
            renewable: self.renewable,
            validate_only: false,
        };

        let created = client
            .call(async |channel| {
                UserServiceClient::new(channel).create_token(request.clone()).await
            })
            .await?;

        if let Some(token) = &created.token {
            out.note(format_args!(
                "token {} expires on {}",
                token.id,
                token_expiry(token, unix_ms())
            ));
        }

        Ok(created)
    }
}

/// Returns a configuration file with which the user reaches the schedulers as this command does. If
/// `servers` is empty, the file lists all of the cluster's schedulers. Its namespace is the first
/// one that the user's roles name.
pub(crate) async fn context_of(
    user: &str,
    created: CreateTokenResponse,
    client: &Client,
    servers: &[String],
) -> anyhow::Result<ClientConfig> {
    let servers = if servers.is_empty() {
        let schedulers = cluster_status::status(client).await?.schedulers;
        schedulers.into_iter().map(|scheduler| scheduler.address).collect()
    } else {
        servers.to_vec()
    };

    let roles = client.get::<User>(user).await?.spec.unwrap_or_default().roles;
    let context = ClusterContext {
        servers,
        namespace: roles.iter().find_map(|role| role.parse::<RoleBinding>().ok()?.namespace),
        token: Some(Token(created.text)),
        ca: Some(created.ca_certificate),
        ..ClusterContext::default()
    };
    Ok(ClientConfig::of(user, context))
}

/// Checks the range too, or `user add` would fail only after it has created the user.
pub(crate) fn parse_ttl(text: &str) -> anyhow::Result<Duration> {
    let ttl = humantime::parse_duration(text)?;
    anyhow::ensure!(
        (Duration::from_secs(1)..=TOKEN_LIFETIME_MAX).contains(&ttl),
        "must be between 1s and 3650d"
    );
    Ok(ttl)
}
