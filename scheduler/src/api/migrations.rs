//! `MigrationService`.

use std::collections::{BTreeMap, BTreeSet};

use dray_api::spec::read_overrides;
use dray_model::Migration;
use dray_model::MigrationReason;
use dray_model::ids::{MigrationId, NodeName, TaskId};
use dray_model::migration::PhaseTime;
use dray_model::spec::{Labels, MigrationOverrides};
use dray_proto::time::{from_ms, from_us};
use dray_proto::v1 as wire;
use dray_scheduler_core::place::{ClusterSnapshot, choose_targets, separation_warning};
use dray_scheduler_core::state::MigrationTrigger;
use dray_scheduler_core::{BlockedTask, Change, Op, Refusal, Reply, State, conditions};
use imbl::OrdMap;
use tonic::{Code, Request, Response, Status};
use wire::migration_service_server::MigrationService;

use super::error::{parse_field, parse_optional, refusal_status};
use super::kind::{Field, Kind, View, created, reads, render_conditions, spelled, text};
use super::workloads::labels_of;
use super::{Api, WriteOptions};
use crate::cluster::RpcResult;
use crate::nodes::usage;

impl MigrationService for Api {
    reads! {
        get_migration(GetMigrationRequest) -> Migration,
        list_migrations(ListMigrationsRequest) -> ListMigrationsResponse,
        watch_migrations(WatchMigrationsRequest)
            -> WatchMigrationsResponse in WatchMigrationsStream,
        wait_migration(WaitMigrationRequest) = "Succeeded"
    }

    async fn create_migration(
        &self,
        request: Request<wire::CreateMigrationRequest>,
    ) -> RpcResult<wire::Migration> {
        let wire::CreateMigrationRequest { task, target, policy, request_id, validate_only } =
            request.into_inner();
        let params = CreateMigrationParams::parse(&[task], &target, policy)?;
        let mut created =
            self.create_migrations(params, WriteOptions { request_id, validate_only }).await?;
        created.pop().map(Response::new).ok_or_else(|| Status::internal("no migration was created"))
    }

    async fn create_migration_group(
        &self,
        request: Request<wire::CreateMigrationGroupRequest>,
    ) -> RpcResult<wire::CreateMigrationGroupResponse> {
        let wire::CreateMigrationGroupRequest { tasks, target, policy, request_id, validate_only } =
            request.into_inner();
        let params = CreateMigrationParams::parse(&tasks, &target, policy)?;
        let items =
            self.create_migrations(params, WriteOptions { request_id, validate_only }).await?;
        Ok(Response::new(wire::CreateMigrationGroupResponse { items }))
    }

    async fn preflight_migration(
        &self,
        request: Request<wire::PreflightMigrationRequest>,
    ) -> RpcResult<wire::PreflightMigrationResponse> {
        self.run_preflight(request.into_inner()).await.map(Response::new)
    }

    async fn cancel_migration(
        &self,
        request: Request<wire::CancelMigrationRequest>,
    ) -> RpcResult<wire::Migration> {
        let wire::CancelMigrationRequest { name, etag, request_id, validate_only } =
            request.into_inner();
        let op = |id| Op::AbortMigration { id, failure: "cancelled by the user".into() };
        self.update(&name, &etag, WriteOptions { request_id, validate_only }, op).await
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
            overrides: read_overrides(policy.unwrap_or_default())?,
        })
    }
}

/// Maximum number of attempts to choose target nodes for a migration request. Retries are needed
/// because a chosen node may fill up or become unschedulable before Raft applies the request. That
/// race is rare, so three suffice.
const TARGET_SELECTION_ATTEMPTS_MAX: usize = 3;

impl Api {
    /// Creates the requested migrations, choosing target nodes if the user gave none.
    async fn create_migrations(
        &self,
        params: CreateMigrationParams,
        options: WriteOptions,
    ) -> Result<Vec<wire::Migration>, Status> {
        let start = |chosen| {
            let op = Op::CreateMigration {
                tasks: params.tasks.clone(),
                target: params.target.clone(),
                overrides: Box::new(params.overrides.clone()),
                reason: MigrationReason::User,
                chosen,
            };
            self.start_migrations(op, options.clone())
        };

        if params.target.is_some() {
            return start(None).await;
        }

        // The request is written even without targets, because it may repeat one that was applied.
        let mut chosen = self.choose_targets(&params).await?.unwrap_or_default();
        let mut attempts = 1;
        loop {
            let refused = match start(Some(chosen.clone())).await {
                Ok(migrations) => return Ok(migrations),
                Err(status) => status,
            };
            if !matches!(refused.code(), Code::FailedPrecondition | Code::Aborted) {
                return Err(refused);
            }

            // The state may have changed since the targets were chosen. Another attempt is
            // worthwhile only if the choice is different now. If there is none, only the choice
            // knows why, because the state machine doesn't see the nodes' measured loads.
            let chosen_again = self.choose_targets(&params).await?.map_err(refusal_status)?;
            if attempts == TARGET_SELECTION_ATTEMPTS_MAX || chosen_again == chosen {
                return Err(refused);
            }

            chosen = chosen_again;
            attempts += 1;
        }
    }

    /// Chooses the best target node for each task to migrate. The inner result has the reason why
    /// the tasks can't migrate.
    async fn choose_targets(
        &self,
        params: &CreateMigrationParams,
    ) -> Result<Result<BTreeMap<TaskId, NodeName>, Refusal>, Status> {
        let loads = usage::loads(&self.cluster).await;
        self.read(|state| {
            let snapshot = ClusterSnapshot::with_loads(state, &loads);
            choose_targets(snapshot, &params.tasks, &params.overrides)
        })
        .await
    }

    /// Writes an operation that creates migrations, and returns them.
    pub(super) async fn start_migrations(
        &self,
        op: Op,
        options: WriteOptions,
    ) -> Result<Vec<wire::Migration>, Status> {
        let (state, Reply::Migrations { ids }) = self.write(op, options).await? else {
            return Ok(Vec::new());
        };

        let mut migrations = Vec::new();
        for id in ids {
            let mut migration: wire::Migration = self.written(&state, &id)?;
            let warning = state
                .migration(id)
                .and_then(|m| separation_warning(&state, &m.task, &BTreeSet::new()));
            migration.warnings.extend(warning);
            migrations.push(migration);
        }
        Ok(migrations)
    }
}

impl Kind for wire::Migration {
    type Id = MigrationId;
    type Record = Migration;

    const FIELDS: &[Field<Self>] = &[
        ("task", |migration| migration.task.to_string()),
        ("workload", |migration| migration.task.workload.to_string()),
        ("source", |migration| migration.source.to_string()),
        ("target", |migration| migration.target.to_string()),
        ("phase", |migration| spelled!(MigrationPhase, migration.phase)),
        ("group", |migration| text(migration.group.as_ref())),
    ];

    fn table(state: &State) -> &OrdMap<MigrationId, Migration> {
        state.migrations()
    }

    fn change(id: &MigrationId) -> Change {
        Change::Migration(*id)
    }

    /// A migration has the labels of its workload.
    fn affected(state: &State, changes: &BTreeSet<&Change>) -> BTreeSet<MigrationId> {
        let mut touched = BTreeSet::new();
        for change in changes {
            match change {
                Change::Migration(id) => drop(touched.insert(*id)),
                Change::Workload(name) => {
                    touched.extend(
                        state
                            .migrations()
                            .values()
                            .filter(|m| m.task.workload == *name)
                            .map(|m| m.id),
                    );
                }
                _ => {}
            }
        }

        touched
    }

    fn render(view: &mut View<'_>, migration: &Migration) -> wire::Migration {
        let m = migration.clone();
        let progress = if migration.has_progress() { view.api.transfers.of(m.id) } else { None };

        wire::Migration {
            metadata: created(m.history.first().map_or(0, |first| first.at_ms)),
            group: text(m.group.as_ref()),
            task: m.task.into(),
            source: m.source.into(),
            target: m.target.into(),
            epoch: m.epoch.0,
            phase: wire::MigrationPhase::from(m.phase).into(),
            conditions: render_conditions(conditions::of_migration(migration)),
            reason: migration.describe_reason(),
            trigger: render_trigger(migration).into(),
            failure: m.failure.unwrap_or_default(),
            params: Some(m.params.into()),
            forced: m.forced,
            progress: progress.map(Into::into),
            history: m.history.into_iter().map(render_phase_time).collect(),
            rounds: m.stats.rounds.into_iter().map(Into::into).collect(),
            steps: m.stats.steps.into_iter().map(Into::into).collect(),
            sent_bytes: m.stats.bytes.total(),
            sent: Some(m.stats.bytes.into()),
            frozen_bytes: m.stats.frozen_bytes,
            files_renumbered: m.stats.files_renumbered,
            engine: m.stats.engine.map(wire::MigrationEngine::from).unwrap_or_default().into(),
            engine_reason: m.stats.engine_reason.clone(),
            memory_bytes: m.stats.memory_bytes,
            freeze: from_us(m.stats.freeze_us),
            throttle_percent: m.stats.throttle_percent,
            deadline: from_ms(m.deadline_ms.unwrap_or_default()),
            warnings: Vec::new(),
        }
    }

    fn namespace(state: &State, id: &MigrationId) -> Option<String> {
        state.migration(*id).map(|migration| migration.task.namespace().into())
    }

    fn not_found(id: MigrationId) -> Status {
        refusal_status(Refusal::UnknownMigration { id })
    }

    fn labels<'a>(state: &'a State, migration: &'a Migration) -> &'a Labels {
        labels_of(state, &migration.task.workload)
    }

    /// The progress of a transfer isn't replicated through Raft.
    fn is_volatile(_: &State, migration: &Migration, _: u64) -> bool {
        migration.has_progress()
    }
}

fn render_phase_time(PhaseTime { phase, at_ms }: PhaseTime) -> wire::PhaseTime {
    wire::PhaseTime { phase: wire::MigrationPhase::from(phase).into(), at: from_ms(at_ms) }
}

fn render_trigger(migration: &Migration) -> wire::MigrationTrigger {
    match MigrationTrigger::of(migration) {
        MigrationTrigger::User => wire::MigrationTrigger::User,
        MigrationTrigger::Drain => wire::MigrationTrigger::Drain,
        MigrationTrigger::Balancer => wire::MigrationTrigger::Balancer,
    }
}

/// Converts a task that can't be migrated, and the reason, to an API message.
pub(super) fn render_blocked(blocked: BlockedTask) -> wire::BlockedTask {
    wire::BlockedTask { task: blocked.task.into(), reason: blocked.reason }
}
