//! `SecretService` and `ConfigService` for users, and `NodeSecretService` for agents. Errors and
//! logs never contain secret values.

use std::collections::BTreeSet;

use dray_api::manifest::Definition;
use dray_model::image::registry_name;
use dray_model::namespace;
use dray_model::secret::{PutMode, SealedValues, Secret, SecretId, SecretKind, SecretRef};
use dray_proto::internal::SecretContent;
use dray_proto::internal::node_secret_service_server::NodeSecretService;
use dray_proto::status::Reason;
use dray_proto::time::from_ms;
use dray_proto::v1 as wire;
use dray_scheduler_core::{Change, Op, Refusal, State};
use tonic::{Request, Response, Status};
use wire::config_service_server::ConfigService;
use wire::secret_service_server::SecretService;

use super::apply::ApplyOptions;
use super::error::{refusal_status, required};
use super::kind::{Kind, View, created, reads};
use super::{Api, WriteOptions};
use crate::access::auth;
use crate::cluster::RpcResult;

/// Implements all of [`Kind`] but `render` for one kind of secret. All kinds share a table, keyed
/// by `KIND/NAME`.
macro_rules! stored_as_secret {
    ($kind:ident) => {
        type Id = String;
        type Record = Secret;

        fn table(state: &State) -> &imbl::OrdMap<String, Secret> {
            state.secret_table()
        }

        fn change(key: &String) -> dray_scheduler_core::Change {
            dray_scheduler_core::Change::Secret(Box::new($crate::api::secrets::id_of(
                SecretKind::$kind,
                key,
            )))
        }

        fn affected(
            state: &State,
            changes: &std::collections::BTreeSet<&dray_scheduler_core::Change>,
        ) -> std::collections::BTreeSet<String> {
            $crate::api::secrets::affected(SecretKind::$kind, state, changes)
        }

        fn not_found(key: String) -> Status {
            refusal_status(Refusal::UnknownSecret {
                id: $crate::api::secrets::id_of(SecretKind::$kind, &key),
            })
        }

        fn id(name: &str) -> Result<String, Status> {
            Ok($crate::api::secrets::named(SecretKind::$kind, name).to_string())
        }

        fn name_of(key: &String) -> String {
            $crate::api::secrets::id_of(SecretKind::$kind, key).name
        }

        fn is_shown(secret: &Secret) -> bool {
            secret.id.kind == SecretKind::$kind
        }
    };
}
pub(super) use stored_as_secret;

impl SecretService for Api {
    reads! {
        get_secret(GetSecretRequest) -> Secret,
        list_secrets(ListSecretsRequest) -> ListSecretsResponse,
        watch_secrets(WatchSecretsRequest) -> WatchSecretsResponse in WatchSecretsStream
    }

    async fn put_secret(
        &self,
        request: Request<wire::PutSecretRequest>,
    ) -> RpcResult<wire::PutSecretResponse> {
        let mode = request.get_ref().mode().try_into().unwrap_or(PutMode::Replace);
        let wire::PutSecretRequest { secret, request_id, validate_only, .. } = request.into_inner();
        let options = ApplyOptions {
            write: WriteOptions { request_id, validate_only },
            mode: Some(mode),
            ..Default::default()
        };
        match self.apply_one(Definition::Secret(required(secret, "secret")?), options).await?.1 {
            wire::apply_result::Result::Secret(response) => Ok(Response::new(response)),
            _ => Err(Status::internal("a secret was applied as another kind")),
        }
    }

    async fn reveal_secret(
        &self,
        request: Request<wire::RevealSecretRequest>,
    ) -> RpcResult<wire::SecretValues> {
        let wire::RevealSecretRequest { name, key } = request.into_inner();
        self.reveal(named(SecretKind::Secret, &name), key).await
    }

    async fn delete_secret(
        &self,
        request: Request<wire::DeleteSecretRequest>,
    ) -> RpcResult<wire::Secret> {
        let wire::DeleteSecretRequest { name, etag, request_id, validate_only } =
            request.into_inner();
        let op = |key: String| Op::DeleteSecret { id: id_of(SecretKind::Secret, &key) };
        self.delete(&name, &etag, WriteOptions { request_id, validate_only }, op).await
    }
}

impl Kind for wire::Secret {
    stored_as_secret!(Secret);

    fn render(view: &mut View<'_>, secret: &Secret) -> wire::Secret {
        wire::Secret {
            metadata: created(secret.created_ms),
            status: Some(render_status(view.state, secret)),
            ..Default::default()
        }
    }
}

impl ConfigService for Api {
    reads! {
        get_config(GetConfigRequest) -> Config,
        list_configs(ListConfigsRequest) -> ListConfigsResponse,
        watch_configs(WatchConfigsRequest) -> WatchConfigsResponse in WatchConfigsStream
    }

    async fn put_config(
        &self,
        request: Request<wire::PutConfigRequest>,
    ) -> RpcResult<wire::PutConfigResponse> {
        let mode = request.get_ref().mode().try_into().unwrap_or(PutMode::Replace);
        let wire::PutConfigRequest { config, request_id, validate_only, .. } = request.into_inner();
        let options = ApplyOptions {
            write: WriteOptions { request_id, validate_only },
            mode: Some(mode),
            ..Default::default()
        };
        match self.apply_one(Definition::Config(required(config, "config")?), options).await?.1 {
            wire::apply_result::Result::Config(response) => Ok(Response::new(response)),
            _ => Err(Status::internal("a config was applied as another kind")),
        }
    }

    async fn reveal_config(
        &self,
        request: Request<wire::RevealConfigRequest>,
    ) -> RpcResult<wire::SecretValues> {
        let wire::RevealConfigRequest { name, key } = request.into_inner();
        self.reveal(named(SecretKind::Config, &name), key).await
    }

    async fn delete_config(
        &self,
        request: Request<wire::DeleteConfigRequest>,
    ) -> RpcResult<wire::Config> {
        let wire::DeleteConfigRequest { name, etag, request_id, validate_only } =
            request.into_inner();
        let op = |key: String| Op::DeleteSecret { id: id_of(SecretKind::Config, &key) };
        self.delete(&name, &etag, WriteOptions { request_id, validate_only }, op).await
    }
}

impl Kind for wire::Config {
    stored_as_secret!(Config);

    fn render(view: &mut View<'_>, secret: &Secret) -> wire::Config {
        wire::Config {
            metadata: created(secret.created_ms),
            status: Some(render_status(view.state, secret)),
            ..Default::default()
        }
    }
}

impl NodeSecretService for Api {
    async fn fetch(&self, request: Request<SecretRef>) -> RpcResult<SecretContent> {
        let node = auth::node(&request)?;
        let source = request.into_inner();
        let values = self
            .read(|state| {
                if !state.may_fetch(&node, &source) {
                    let secret = format!("{} {}", source.id.kind, source.reference());
                    return Err(auth::denied(format!("no task on {node} uses {secret}")));
                }
                Ok(state.secret(&source.id).and_then(|secret| secret.version(&source)).cloned())
            })
            .await??;

        self.content(&source, values).map(Response::new)
    }

    async fn fetch_checkpoint_keys(
        &self,
        request: Request<dray_proto::internal::FetchCheckpointKeysRequest>,
    ) -> RpcResult<dray_proto::internal::CheckpointKeys> {
        let node = auth::node(&request)?;
        self.checkpoint_keys_for(&node, &request.get_ref().name).await.map(Response::new)
    }
}

impl Api {
    async fn reveal(&self, id: SecretId, key: String) -> RpcResult<wire::SecretValues> {
        self.require_access_to(&id.to_string())?;
        let values = self.read(|state| Some(state.secret(&id)?.values.clone())).await?;
        let source = SecretRef { id, key: Some(key).filter(|key| !key.is_empty()), pin: None };
        let content = self.content(&source, values)?;
        self.audit_access(source.id.to_string(), "Reveal", source.reference()).await?;
        Ok(Response::new(wire::SecretValues { values: content.entries }))
    }

    /// Decrypts the secret values that `source` selects.
    fn content(
        &self,
        source: &SecretRef,
        values: Option<SealedValues>,
    ) -> Result<SecretContent, Status> {
        let id = &source.id;
        let values =
            values.ok_or_else(|| refusal_status(Refusal::UnknownSecret { id: id.clone() }))?;
        if let Some(key) = source.key.as_ref().filter(|key| !values.contains_key(*key)) {
            return Err(Reason::NotFound.status(format!("{id} has no key {key:?}")));
        }

        let values =
            source.select(&values).map(|(key, value)| (key.clone(), value.clone())).collect();
        let entries = self.cluster.vault().open(id, &values)?;
        let entries = entries.into_iter().map(|(key, value)| (key, value.into())).collect();
        Ok(SecretContent { entries, changed_ms: changed_ms(&values) })
    }
}

/// Returns the secret that a request names.
pub(super) fn named(kind: SecretKind, name: &str) -> SecretId {
    let name = if kind == SecretKind::Registry {
        registry_name(name)
    } else {
        namespace::qualify(name, namespace::DEFAULT)
    };
    SecretId { kind, name }
}

/// Returns the secret that a key of the table stands for.
pub(super) fn id_of(kind: SecretKind, key: &str) -> SecretId {
    SecretId { kind, name: key.split_once('/').map_or(key, |(_, name)| name).into() }
}

/// Returns the keys of the secrets of one kind that have changed, or whose users may have.
pub(super) fn affected(
    kind: SecretKind,
    state: &State,
    changes: &BTreeSet<&Change>,
) -> BTreeSet<String> {
    let mut ids: Vec<&SecretId> = changes
        .iter()
        .filter_map(|change| if let Change::Secret(id) = change { Some(&**id) } else { None })
        .collect();
    if changes.iter().any(|change| {
        matches!(change, Change::Workload(_) | Change::Checkpoint(_) | Change::Object(_))
    }) {
        ids.extend(state.secrets().map(|secret| &secret.id));
    }
    ids.into_iter().filter(|id| id.kind == kind).map(ToString::to_string).collect()
}

fn render_status(state: &State, secret: &Secret) -> wire::SecretStatus {
    wire::SecretStatus {
        keys: secret.values.keys().cloned().collect(),
        used_by: state.users_of_secret(&secret.id),
        changed_at: from_ms(changed_ms(&secret.values)),
        project: secret.project.clone(),
    }
}

fn changed_ms(values: &SealedValues) -> u64 {
    values.values().map(|value| value.changed_ms).max().unwrap_or_default()
}
