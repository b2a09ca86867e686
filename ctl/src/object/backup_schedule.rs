//! Display of backup schedules.

use dray_api::Object as _;
use dray_api::wait::READY;
use dray_proto::time::WireTime;
use dray_proto::v1 as wire;
use dray_proto::v1::backup_schedule_service_client::BackupScheduleServiceClient;

use super::{ApiObject, Cells, KindInfo, ObjectKind};
use crate::output::describe::{fields, section, timestamp_with_age};
use crate::output::table::{pairs, plain};
use crate::output::text::{age, bytes, if_known, manifest_duration};

impl ApiObject for wire::BackupSchedule {
    fn info() -> KindInfo {
        KindInfo {
            names: ["backupschedule", "backupschedules", "bs"],
            columns: &["NAME", "STATUS", "INTERVAL", "TASKS", "LAST BACKUP", "AGE"],
            wide_columns: &["REPOSITORY", "SELECTOR"],
            related: &[ObjectKind::Event],
            max_listed: usize::MAX,
            delete: deletion!(BackupScheduleServiceClient::delete_backup_schedule(
                DeleteBackupScheduleRequest
            )),
        }
    }

    fn cells(&self, now_ms: u64) -> Cells {
        let spec = self.spec.clone().unwrap_or_default();
        // The task that would lose the most.
        let oldest_ms =
            tasks(self).iter().map(|task| task.last_success_at.ms()).min().unwrap_or_default();
        let narrow = vec![
            self.name().into(),
            self.condition(READY).map(|ready| ready.reason.clone()).unwrap_or_default(),
            manifest_duration(spec.interval.ms()),
            tasks(self).len().to_string(),
            if_known(oldest_ms, |ms| age(ms, now_ms)),
            age(self.created_ms(), now_ms),
        ];

        (narrow, vec![spec.repository, spec.selector])
    }

    fn remark(&self, _: u64) -> String {
        self.condition(READY)
            .filter(|ready| !ready.status)
            .map(|ready| ready.message.clone())
            .unwrap_or_default()
    }

    fn describe(&self, now_ms: u64) -> anyhow::Result<String> {
        let spec = self.spec.clone().unwrap_or_default();
        let ready =
            self.condition(READY).map(|ready| format!("{}: {}", ready.reason, ready.message));
        let head = fields(&[
            ("Name", self.name().into()),
            ("Labels", pairs(&self.metadata().labels)),
            ("Status", ready.unwrap_or_default()),
            ("Repository", spec.repository),
            ("Secret", spec.secret),
            ("Interval", manifest_duration(spec.interval.ms())),
            ("Selector", spec.selector),
            ("Keep last", spec.keep_last.map(|count| count.to_string()).unwrap_or_default()),
            ("Keep within", if_known(spec.keep_within.ms(), manifest_duration)),
            ("Created", timestamp_with_age(self.created_ms(), now_ms)),
        ]);

        let row = |backup: &wire::TaskBackup| backup_row(backup, now_ms);
        let heading = ["TASK", "LAST BACKUP", "SIZE", "PROGRESS", "ERROR"];
        let table = plain(&heading, tasks(self).iter().map(row).collect());
        Ok(if tasks(self).is_empty() { head } else { head + &section("Backups", &table) })
    }
}

fn backup_row(backup: &wire::TaskBackup, now_ms: u64) -> Vec<String> {
    vec![
        backup.task.clone(),
        timestamp_with_age(backup.last_success_at.ms(), now_ms),
        if_known(backup.size_bytes, bytes),
        if_known(backup.read_bytes, bytes),
        backup.error.clone(),
    ]
}

fn tasks(schedule: &wire::BackupSchedule) -> &[wire::TaskBackup] {
    schedule.status.as_ref().map_or(&[], |status| &status.tasks)
}
