//! Starts live migrations, either individually or as a group in which all tasks migrate or none
//! does.

use dray_api::Object as _;
use dray_client::{CallError, Client, request_id};
use dray_proto::v1::migration_service_client::MigrationServiceClient;
use dray_proto::v1::{CreateMigrationGroupRequest, CreateMigrationRequest, Migration};

use super::Args;
use crate::flag_names::with_flag_names;
use crate::output::Printer;

/// The migrations that were started, and the tasks whose migration request was rejected.
#[derive(Default)]
pub(super) struct StartedMigrations {
    /// The started migrations, in task order.
    pub(super) migrations: Vec<Migration>,
    /// The name of each task whose migration request was rejected, with the reason.
    pub(super) refused: Vec<(String, String)>,
}

/// Starts a migration for each task. With several independent tasks, a rejected request is recorded
/// in the result and the others still start; for a single task or a group, it is an error. Any
/// other failure is an error only if no migration has started yet.
pub(super) async fn start_migrations(
    args: &Args,
    tasks: &[String],
    target: &str,
    client: &Client,
) -> anyhow::Result<StartedMigrations> {
    if args.group {
        let migrations = create_group(args, tasks, target, client).await?;
        return Ok(StartedMigrations { migrations, refused: Vec::new() });
    }

    let mut started = StartedMigrations::default();
    for (index, task) in tasks.iter().enumerate() {
        match create(args, task, target, client).await {
            Ok(migration) => started.migrations.push(migration),
            Err(error @ CallError::Refused(_)) if tasks.len() > 1 => {
                started.record_refusal(task, &error)
            }
            Err(error) if started.migrations.is_empty() => return Err(error.into()),
            // No scheduler responded, so the remaining requests would time out too.
            Err(error) => {
                for task in tasks[index..].iter() {
                    started.record_refusal(task, &error);
                }
                break;
            }
        }
    }

    Ok(started)
}

impl StartedMigrations {
    fn record_refusal(&mut self, task: &str, why: &CallError) {
        self.refused.push((task.to_owned(), why.to_string()));
    }

    /// Warns about the tasks whose migration was rejected, and lists the migrations that started
    /// regardless.
    pub(super) fn warn_about_refusals(&self, out: &mut Printer) {
        if self.refused.is_empty() {
            return;
        }

        for (task, why) in &self.refused {
            out.warning(format_args!("cannot migrate {task}: {why}"));
        }

        if self.migrations.is_empty() {
            out.note("no migrations were started");
            return;
        }

        let names: Vec<String> = self
            .migrations
            .iter()
            .map(|migration| format!("migration/{}", migration.name()))
            .collect();
        out.note(format_args!(
            "these migrations were still started: {}; use `clusterctl cancel` to cancel them",
            names.join(", ")
        ));
    }
}

async fn create(
    args: &Args,
    task: &str,
    target: &str,
    client: &Client,
) -> Result<Migration, CallError> {
    let request = CreateMigrationRequest {
        task: task.to_owned(),
        target: target.to_owned(),
        request_id: request_id(),
        validate_only: false,
        policy: Some(args.params.policy()),
    };
    let create = async |channel| {
        MigrationServiceClient::new(channel).create_migration(request.clone()).await
    };
    client.call(create).await.map_err(with_flag_names)
}

/// Starts a migration group atomically: either all migrations start or none does.
async fn create_group(
    args: &Args,
    tasks: &[String],
    target: &str,
    client: &Client,
) -> Result<Vec<Migration>, CallError> {
    let request = CreateMigrationGroupRequest {
        tasks: tasks.to_vec(),
        target: target.to_owned(),
        request_id: request_id(),
        validate_only: false,
        policy: Some(args.params.policy()),
    };
    let create = async |channel| {
        MigrationServiceClient::new(channel).create_migration_group(request.clone()).await
    };
    Ok(client.call(create).await.map_err(with_flag_names)?.items)
}
