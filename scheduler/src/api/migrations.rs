//! The `Migrations` gRPC service.

use super::error::{parse_field, parse_optional, refusal_status};
use super::stream::ResponseStream;
use super::watch::WatchSource;
use super::workloads::labels_of;
use super::{Api, WriteOptions, concurrently_deleted};
use crate::cluster::RpcResult;
use crate::transfers::{ProgressByMigration, ProgressTracker};
use crate::usage;
use dray_model::ids::{MigrationId, NodeName, TaskId};
use dray_model::selector::Selector;
use dray_model::spec::{Labels, MigrationOverrides};
use dray_proto::convert::overrides_from_wire;
use dray_proto::v1 as wire;
use scheduler_core::place::waiting::PendingReasons;
use scheduler_core::place::{ClusterSnapshot, choose_targets};
use scheduler_core::{BlockedTask, Change, Op, Refusal, Reply, State};
use std::collections::{BTreeMap, BTreeSet};
use tokio::sync::watch;
use tonic::{Code, Request, Response, Status};
use wire::migrations_server::Migrations;
use wire::watch_response::Object;

#[tonic::async_trait]
impl Migrations for Api {
    type WatchStream = ResponseStream<wire::WatchResponse>;

    async fn create(&self, request: Request<wire::CreateMigrationRequest>) -> RpcResult<wire::Migration> {
        let request = request.into_inner();
        let params = CreateMigrationParams::parse(&[request.task], &request.target, request.policy)?;
        let options = WriteOptions { request_id: request.request_id, validate_only: request.validate_only };
        let created = self.create_migrations(params, options, |state, ids| self.rendered(state, ids)).await?;
        Ok(Response::new(created.into_iter().next().ok_or_else(|| concurrently_deleted("the migration"))?))
    }

    async fn create_group(
        &self,
        request: Request<wire::CreateMigrationGroupRequest>,
    ) -> RpcResult<wire::ListMigrationsResponse> {
        let request = request.into_inner();
        let params = CreateMigrationParams::parse(&request.tasks, &request.target, request.policy)?;
        let options = WriteOptions { request_id: request.request_id, validate_only: request.validate_only };
        let created = self.create_migrations(params, options, |state, ids| wire::ListMigrationsResponse {
            migrations: self.rendered(state, ids),
            index: state.applied(),
        });
        Ok(Response::new(created.await?))
    }

    async fn preflight(
        &self,
        request: Request<wire::CreateMigrationRequest>,
    ) -> RpcResult<wire::PreflightMigrationResponse> {
        self.run_preflight(request.into_inner()).await.map(Response::new)
    }

    async fn get(&self, request: Request<wire::GetRequest>) -> RpcResult<wire::Migration> {
        let id = parse_field(&request.into_inner().name, "name")?;
        let found = self.read(|state| state.migration(id).map(|m| self.transfers.render(m))).await?;
        Ok(Response::new(found.ok_or_else(|| refusal_status(Refusal::UnknownMigration { id }))?))
    }

    async fn list(&self, request: Request<wire::ListRequest>) -> RpcResult<wire::ListMigrationsResponse> {
        let selector = parse_field::<Selector>(&request.get_ref().label_selector, "label_selector")?;
        let list = self.read_list(request.get_ref(), |state| {
            let labels = |m: &dray_model::Migration| labels_of(state, &m.task.workload);
            let selected = state.migrations().values().filter(|m| selector.selects(&labels(m)));
            let migrations = selected.map(|m| self.transfers.render(m)).collect();
            wire::ListMigrationsResponse { migrations, index: state.applied() }
        });
        Ok(Response::new(list.await?))
    }

    async fn watch(&self, request: Request<wire::WatchRequest>) -> RpcResult<Self::WatchStream> {
        let (transfers, progress) = (self.transfers.clone(), self.transfers.subscribe());
        self.watch_objects(WatchedMigrations { transfers, progress }, request.into_inner()).await
    }

    async fn cancel(&self, request: Request<wire::CancelMigrationRequest>) -> RpcResult<wire::Migration> {
        let request = request.into_inner();
        let id: MigrationId = parse_field(&request.name, "name")?;
        let op = Op::AbortMigration { id, failure: "cancelled by the user".into() };
        let options = WriteOptions { request_id: request.request_id, validate_only: false };
        let aborted =
            self.write(op, options, |state, _| state.migration(id).map(|m| self.transfers.render(m)));
        Ok(Response::new(aborted.await?.ok_or_else(|| concurrently_deleted("the migration"))?))
    }
}

/// A parsed request to migrate one or more tasks.
struct CreateMigrationParams {
    tasks: BTreeSet<TaskId>,
    target: Option<NodeName>,
    overrides: MigrationOverrides,
}

impl CreateMigrationParams {
    fn parse(
        tasks: &[String],
        target: &str,
        policy: Option<wire::MigrationPolicy>,
    ) -> Result<CreateMigrationParams, Status> {
        Ok(CreateMigrationParams {
            tasks: tasks.iter().map(|task| parse_field(task, "task")).collect::<Result<_, _>>()?,
            target: parse_optional(target, "target")?,
            overrides: overrides_from_wire(policy.unwrap_or_default(), "policy.")?,
        })
    }
}

/// Maximum number of attempts to choose target nodes for a migration request. Retries are needed because a
/// chosen node may fill up or become unschedulable before Raft applies the request.
const TARGET_SELECTION_ATTEMPTS_MAX: usize = 3;

impl Api {
    /// Creates the requested migrations, choosing target nodes if the user gave none.
    async fn create_migrations<T>(
        &self,
        params: CreateMigrationParams,
        options: WriteOptions,
        read: impl Fn(&State, &[MigrationId]) -> T,
    ) -> Result<T, Status> {
        let mut chosen = self.choose_targets(&params).await?;
        let mut attempts = 1;
        loop {
            let op = Op::CreateMigration {
                tasks: params.tasks.clone(),
                target: params.target.clone(),
                overrides: Box::new(params.overrides.clone()),
                reason: "user".into(),
                chosen: chosen.clone(),
            };
            let written = self.write(op, options.clone(), |state, reply| read(state, &ids_of(reply)));
            let refused = match written.await {
                Err(refused) if matches!(refused.code(), Code::FailedPrecondition | Code::Aborted) => refused,
                done => return done,
            };
            let again = self.choose_targets(&params).await?;
            if attempts == TARGET_SELECTION_ATTEMPTS_MAX || again == chosen {
                return Err(refused);
            }
            (chosen, attempts) = (again, attempts + 1);
        }
    }

    /// Chooses the best target node for each task to migrate. Returns `None` if the user specified a target.
    async fn choose_targets(
        &self,
        params: &CreateMigrationParams,
    ) -> Result<Option<BTreeMap<TaskId, NodeName>>, Status> {
        let CreateMigrationParams { tasks, target: None, overrides } = params else { return Ok(None) };
        let loads = usage::loads(&self.cluster).await;
        let choose =
            |state: &State| choose_targets(ClusterSnapshot::with_loads(state, &loads), tasks, overrides);
        self.read(choose).await.map(Some)
    }

    pub(super) fn rendered(&self, state: &State, ids: &[MigrationId]) -> Vec<wire::Migration> {
        let found = ids.iter().filter_map(|id| state.migration(*id));
        found.map(|migration| self.transfers.render(migration)).collect()
    }
}

/// Supplies migrations to the API's watch streams, including their transfer progress, which is not replicated
/// through Raft.
struct WatchedMigrations {
    transfers: ProgressTracker,
    progress: watch::Receiver<ProgressByMigration>,
}

impl WatchSource for WatchedMigrations {
    type Id = MigrationId;

    fn all(&self, state: &State) -> Vec<MigrationId> {
        state.migrations().keys().copied().collect()
    }

    fn affected(&self, _: &State, changes: &BTreeSet<&Change>) -> BTreeSet<MigrationId> {
        let recorded = changes.iter().filter_map(|change| match change {
            Change::Migration(id) => Some(*id),
            _ => None,
        });
        recorded.chain(self.transfers.active_ids()).collect()
    }

    async fn external_change(&mut self) {
        // An error means that the sender is gone and no more progress will arrive.
        if self.progress.changed().await.is_err() {
            std::future::pending().await
        }
    }

    fn find(&self, state: &State, id: &MigrationId, _: &mut PendingReasons<'_>) -> Option<(Object, Labels)> {
        let found = state.migration(*id)?;
        Some((Object::Migration(self.transfers.render(found)), labels_of(state, &found.task.workload)))
    }

    fn tombstone(&self, id: &MigrationId) -> Object {
        Object::Migration(wire::Migration { name: id.to_string(), ..Default::default() })
    }
}

/// Returns the IDs of the migrations that a Raft command created, as listed in the command's `reply`.
pub(super) fn ids_of(reply: Reply) -> Vec<MigrationId> {
    let Reply::Migrations { ids } = reply else { return Vec::new() };
    ids
}

/// Converts a task that can't be migrated, and the reason, to an API message.
pub(super) fn render_blocked(blocked: BlockedTask) -> wire::BlockedTask {
    wire::BlockedTask { task: blocked.task.into(), reason: blocked.reason }
}
