//! `BackupScheduleService`.

use std::collections::BTreeSet;

use dray_api::manifest::Definition;
use dray_api::spec::Message as _;
use dray_model::object::{ObjectSpec, StoredObject};
use dray_proto::time::from_ms;
use dray_proto::v1 as wire;
use dray_scheduler_core::backups::{self, Backup};
use dray_scheduler_core::{Change, Op, State};
use tonic::{Request, Response};
use wire::backup_schedule_service_server::BackupScheduleService;

use super::error::required;
use super::kind::{Kind, View, created, reads, render_conditions};
use super::objects::{changed, stored_as_object};
use super::{Api, WriteOptions};
use crate::cluster::RpcResult;

impl BackupScheduleService for Api {
    reads! {
        get_backup_schedule(GetBackupScheduleRequest) -> BackupSchedule,
        list_backup_schedules(ListBackupSchedulesRequest) -> ListBackupSchedulesResponse,
        watch_backup_schedules(WatchBackupSchedulesRequest)
            -> WatchBackupSchedulesResponse in WatchBackupSchedulesStream,
        wait_backup_schedule(WaitBackupScheduleRequest) = "Ready"
    }

    async fn put_backup_schedule(
        &self,
        request: Request<wire::PutBackupScheduleRequest>,
    ) -> RpcResult<wire::BackupSchedule> {
        let wire::PutBackupScheduleRequest { backup_schedule, request_id, validate_only } =
            request.into_inner();
        let definition = Definition::BackupSchedule(required(backup_schedule, "backup_schedule")?);
        self.put_object(definition, WriteOptions { request_id, validate_only }).await
    }

    async fn delete_backup_schedule(
        &self,
        request: Request<wire::DeleteBackupScheduleRequest>,
    ) -> RpcResult<wire::BackupSchedule> {
        let wire::DeleteBackupScheduleRequest { name, etag, request_id, validate_only } =
            request.into_inner();
        self.delete(&name, &etag, WriteOptions { request_id, validate_only }, |key| {
            Op::DeleteObject { key }
        })
        .await
    }

    async fn run_backup_schedule(
        &self,
        request: Request<wire::RunBackupScheduleRequest>,
    ) -> RpcResult<wire::BackupSchedule> {
        let wire::RunBackupScheduleRequest { name, request_id, validate_only } =
            request.into_inner();
        let options = WriteOptions { request_id, validate_only };
        self.update(&name, "", options, |key| Op::RunBackupSchedule { key }).await
    }

    async fn list_volume_backups(
        &self,
        request: Request<wire::ListVolumeBackupsRequest>,
    ) -> RpcResult<wire::ListVolumeBackupsResponse> {
        self.list_backups(request.get_ref()).await.map(Response::new)
    }
}

impl Kind for wire::BackupSchedule {
    stored_as_object!(ObjectSpec::BACKUP_SCHEDULE);

    fn affected(_: &State, changes: &BTreeSet<&Change>) -> BTreeSet<String> {
        changed(ObjectSpec::BACKUP_SCHEDULE, changes)
    }

    /// The status also depends on volumes, workloads, the secret and the time.
    fn is_volatile(_: &State, _: &StoredObject, _: u64) -> bool {
        true
    }

    fn render(view: &mut View<'_>, object: &StoredObject) -> wire::BackupSchedule {
        let spec = object.definition.spec.as_backup_schedule();
        let all = backups::selected_by_schedule(view.state, object);
        let ready = spec.map(|spec| backups::condition(spec, &all, view.now_ms));
        let conditions = ready.into_iter().chain([backups::run_condition(&all)]).collect();

        wire::BackupSchedule {
            metadata: created(object.created_ms),
            spec: spec.map(|spec| spec.clone().write()),
            status: Some(wire::BackupScheduleStatus {
                conditions: render_conditions(conditions),
                tasks: all.into_iter().map(render_task).collect(),
            }),
        }
    }
}

fn render_task(backup: Backup) -> wire::TaskBackup {
    let read_bytes = backup.read_bytes();
    let Backup { task, last, .. } = backup;
    wire::TaskBackup {
        task: task.to_string(),
        last_success_at: from_ms(last.success_ms),
        size_bytes: last.size_bytes,
        last_attempt_at: from_ms(last.attempt_ms),
        error: last.error.unwrap_or_default(),
        read_bytes,
    }
}
