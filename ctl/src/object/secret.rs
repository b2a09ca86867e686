//! Display of secrets and configs. Their values are never shown.

use super::{ApiObject, Cells, Deletion, KindInfo, Object, ObjectKind, RpcResult};
use crate::client::RESPONSE_BYTES_MAX;
use crate::output::View;
use crate::output::describe::{fields, timestamp_with_age};
use crate::output::text::{age, rfc3339};
use dray_model::secret;
use dray_proto::v1::secrets_client::SecretsClient;
use dray_proto::v1::{self as wire, DeleteSecretRequest, ListRequest, ListSecretsRequest, SecretKind};
use tonic::transport::Channel;

const CONFIG: i32 = SecretKind::Config as i32;

pub(crate) type Secret = OfKind<{ SecretKind::Secret as i32 }>;
pub(crate) type Config = OfKind<CONFIG>;

/// The API's `Secret` message, tagged at the type level with its [`SecretKind`].
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct OfKind<const KIND: i32>(wire::Secret);

impl ObjectKind {
    /// Maps a secret kind (secret or config) to the corresponding API object kind.
    pub(crate) fn of_secret(kind: secret::SecretKind) -> ObjectKind {
        if kind == secret::SecretKind::Config { ObjectKind::Config } else { ObjectKind::Secret }
    }
}

impl Object {
    /// Returns the protobuf message if this API object is a secret or config.
    pub(crate) fn as_secret(&self) -> Option<&wire::Secret> {
        if let Object::Secret(OfKind(secret)) | Object::Config(OfKind(secret)) = self {
            Some(secret)
        } else {
            None
        }
    }
}

impl From<wire::Secret> for Object {
    fn from(secret: wire::Secret) -> Object {
        if secret.kind == CONFIG { Object::Config(OfKind(secret)) } else { Object::Secret(OfKind(secret)) }
    }
}

impl<const KIND: i32> ApiObject for OfKind<KIND> {
    fn info() -> KindInfo {
        KindInfo {
            names: if KIND == CONFIG { ["config", "configs", "cfg"] } else { ["secret", "secrets", "sec"] },
            columns: &["NAME", "KEYS", "USED BY", "CHANGED"],
            wide_columns: &["AGE"],
            related: &[],
            max_listed: usize::MAX,
            delete: Some(|channel, Deletion { name, request_id, validate_only, .. }| {
                let request =
                    DeleteSecretRequest { kind: KIND, name: name.clone(), request_id, validate_only };
                Box::pin(async move { Ok(SecretsClient::new(channel).delete(request).await?.map(|_| name)) })
            }),
        }
    }

    async fn list(channel: Channel, _: ListRequest) -> RpcResult<Vec<Self>> {
        let mut client = SecretsClient::new(channel).max_decoding_message_size(RESPONSE_BYTES_MAX);
        let response = client.list(ListSecretsRequest { kind: KIND }).await?;
        Ok(response.map(|all| all.secrets.into_iter().map(OfKind).collect()))
    }

    fn view(&self) -> View<'_> {
        View::default()
            .field("name", &self.0.name)
            .field("keys", &self.0.keys)
            .field("usedBy", &self.0.users)
            .field("createdAt", rfc3339(self.0.created_ms))
            .field("changedAt", rfc3339(self.0.changed_ms))
    }

    fn name(&self) -> String {
        self.0.name.clone()
    }

    fn cells(&self, now_ms: u64) -> Cells {
        let wire::Secret { keys, users, created_ms, changed_ms, .. } = &self.0;
        (
            vec![self.name(), keys.join(","), users.join(","), age(*changed_ms, now_ms)],
            vec![age(*created_ms, now_ms)],
        )
    }

    fn describe(&self, now_ms: u64) -> anyhow::Result<String> {
        Ok(fields(&[
            ("Name", self.name()),
            ("Keys", self.0.keys.join(", ")),
            ("Used by", self.0.users.join(", ")),
            ("Created", timestamp_with_age(self.0.created_ms, now_ms)),
            ("Changed", timestamp_with_age(self.0.changed_ms, now_ms)),
        ]))
    }
}
