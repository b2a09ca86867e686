//! The `Secrets` gRPC service for users and the `NodeSecrets` service for agents. Errors and logs never
//! contain secret values.

use super::error::{check_violations, parse_field, refusal_status};
use super::workloads::render_change;
use super::{Api, WriteOptions, concurrently_deleted};
use crate::auth;
use crate::cluster::RpcResult;
use dray_model::secret::{SealedValues, Secret, SecretEntries, SecretId, SecretKind, SecretRef};
use dray_model::validate::secret_violations;
use dray_proto::status::with_reason;
use dray_proto::tls::Peer;
use dray_proto::v1 as wire;
use scheduler_core::command::SecretWrite;
use scheduler_core::{Op, Refusal, Reply, State};
use tonic::{Code, Request, Response, Status};
use wire::node_secrets_server::NodeSecrets;
use wire::secrets_server::Secrets;

#[tonic::async_trait]
impl Secrets for Api {
    async fn put(&self, request: Request<wire::PutSecretRequest>) -> RpcResult<wire::PutSecretResponse> {
        let request = request.into_inner();
        let mode = request.mode().try_into()?;
        let id = SecretId { kind: request.kind().try_into()?, name: request.name };
        let entries: SecretEntries =
            request.entries.into_iter().map(|(key, value)| (key, value.into())).collect();
        let deferred =
            request.deferred.iter().map(|name| parse_field(name, "deferred")).collect::<Result<_, _>>()?;
        check_violations(secret_violations(&id, &entries))?;
        let values = self.cluster.vault().seal(&id, &entries)?;
        self.check_keys().await?;
        let options = WriteOptions { request_id: request.request_id, validate_only: request.validate_only };
        let op =
            Op::PutSecret(SecretWrite { id: id.clone(), values, mode, deferred, project: request.project });
        let response = self.write(op, options, |state, reply| {
            let Reply::Secret { change, effects } = reply else { return None };
            let secret = Some(render_secret(state, state.secret(&id)?));
            Some(wire::PutSecretResponse { secret, change: render_change(change).into(), effects })
        });
        response.await?.map(Response::new).ok_or_else(|| concurrently_deleted(&id.to_string()))
    }

    async fn list(&self, request: Request<wire::ListSecretsRequest>) -> RpcResult<wire::ListSecretsResponse> {
        let kind = SecretKind::try_from(request.get_ref().kind())?;
        let secrets = self.read(|state| {
            let of_kind = state.secrets().filter(|secret| secret.id.kind == kind);
            of_kind.map(|secret| render_secret(state, secret)).collect()
        });
        Ok(Response::new(wire::ListSecretsResponse { secrets: secrets.await? }))
    }

    async fn reveal(&self, request: Request<wire::SecretSource>) -> RpcResult<wire::SecretContent> {
        let user = Peer::of_request(&request)?;
        let source = SecretRef::try_from(request.into_inner())?;
        let values = self.read(|state| Some(state.secret(&source.id)?.values.clone())).await?;
        let content = self.content(&source, values)?;
        self.audit_access(source.id.to_string(), "Reveal", source.reference()).await?;
        tracing::info!(%user, "revealed {} {}", source.id.kind, source.reference());
        Ok(Response::new(content))
    }

    async fn delete(
        &self,
        request: Request<wire::DeleteSecretRequest>,
    ) -> RpcResult<wire::DeleteSecretResponse> {
        let request = request.into_inner();
        let id = SecretId { kind: request.kind().try_into()?, name: request.name };
        let options = WriteOptions { request_id: request.request_id, validate_only: request.validate_only };
        self.write(Op::DeleteSecret { id }, options, |_, _| Response::new(wire::DeleteSecretResponse {}))
            .await
    }
}

#[tonic::async_trait]
impl NodeSecrets for Api {
    async fn fetch(&self, request: Request<wire::SecretSource>) -> RpcResult<wire::SecretContent> {
        let node = auth::node(&request)?;
        let source = SecretRef::try_from(request.into_inner())?;
        let values = self.read(|state| {
            state.may_fetch(&node, &source).then(|| state.secret(&source.id)?.version(&source).cloned())
        });
        let denied =
            || auth::denied(format!("no task on {node} uses {} {}", source.id.kind, source.reference()));
        self.content(&source, values.await?.ok_or_else(denied)?).map(Response::new)
    }
}

impl Api {
    /// Decrypts the secret values that `source` selects.
    fn content(
        &self,
        source: &SecretRef,
        values: Option<SealedValues>,
    ) -> Result<wire::SecretContent, Status> {
        let id = &source.id;
        let values = values.ok_or_else(|| refusal_status(Refusal::UnknownSecret { id: id.clone() }))?;
        if let Some(key) = source.key.as_ref().filter(|key| !values.contains_key(*key)) {
            return Err(with_reason(Code::NotFound, "UnknownKey", format!("{id} has no key {key:?}")));
        }
        let values = source.select(&values).map(|(key, value)| (key.clone(), value.clone())).collect();
        let entries = self.cluster.vault().open(id, &values)?;
        let entries = entries.into_iter().map(|(key, value)| (key, value.into())).collect();
        Ok(wire::SecretContent { entries, changed_ms: changed_ms(&values) })
    }

    /// Fails if another reachable scheduler has a different encryption key (`secrets.key`), and so couldn't
    /// decrypt a secret that this one encrypts.
    async fn check_keys(&self) -> Result<(), Status> {
        let (ours, all) = (self.cluster.vault().key_id(), self.cluster.statuses().await);
        let Some(other) = all.iter().find(|other| other.reachable && other.secrets_key_id != ours) else {
            return Ok(());
        };
        let (one, other) = (self.cluster.id(), other.id);
        let message = format!(
            "schedulers {one} and {other} have different secrets.key files; copy the same file to both and restart them (see docs/secrets.md)"
        );
        Err(with_reason(Code::FailedPrecondition, "SecretsKey", message))
    }
}

/// Converts a secret's metadata, without its values, to an API message.
fn render_secret(state: &State, secret: &Secret) -> wire::Secret {
    wire::Secret {
        kind: wire::SecretKind::from(secret.id.kind).into(),
        name: secret.id.name.clone(),
        keys: secret.values.keys().cloned().collect(),
        created_ms: secret.created_ms,
        project: secret.project.clone(),
        changed_ms: changed_ms(&secret.values),
        users: state.users_of_secret(&secret.id),
    }
}

fn changed_ms(values: &SealedValues) -> u64 {
    values.values().map(|value| value.changed_ms).max().unwrap_or_default()
}
