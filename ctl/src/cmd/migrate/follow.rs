//! Shows the progress of migrations until they finish.

use super::{aborted, path};
use crate::client::Client;
use crate::error::{CallError, Refusal};
use crate::object::{Kind, Object};
use crate::output::migration::{figures, phases, reason, rounds, steps};
use crate::output::progress::Phases;
use crate::output::text::micros;
use crate::output::{Format, Out};
use crate::wait::{unless_interrupted, within};
use crate::watch::{Change, Watch};
use anyhow::Context;
use dray_proto::v1::{Migration, MigrationPhase};
use std::collections::BTreeMap;
use std::process::ExitCode;
use std::time::Duration;
use tonic::Status;

/// How long to wait for the source nodes to clean up after the tasks have migrated.
const CLEANING: Duration = Duration::from_secs(10);

/// Shows progress until all migrations have finished. Returns `None` on Ctrl-C.
pub(in crate::cmd) async fn until_ended(
    begun: &[Migration],
    client: &Client,
    out: &mut Out,
) -> anyhow::Result<Option<Vec<Migration>>> {
    let names: Vec<&str> = begun.iter().map(|migration| migration.name.as_str()).collect();
    let what = format!("waiting for migration/{} (still in progress)", names.join(", "));
    let over = within(client, &what, out, async |out| {
        let ended = until_over(client, &names, out).await?;
        for migration in ended.iter().filter(|migration| migration.phase() == MigrationPhase::Aborted) {
            aborted::until_let_go(client, migration, out).await?;
        }
        Ok(ended)
    });
    let ended = unless_interrupted(over).await?;
    if ended.is_none() {
        for migration in begun {
            let name = &migration.name;
            out.note(format_args!(
                "migration/{name} is still in progress: {}; run `clusterctl cancel {name}` to cancel it, \
                 or `clusterctl describe migration {name}` to see its progress",
                path(migration)
            ));
        }
    }
    Ok(ended)
}

/// Returns the exit code for finished migrations: 1 if any was aborted.
pub(in crate::cmd) fn exit_code(ended: &[Migration]) -> ExitCode {
    let aborted = ended.iter().any(|migration| migration.phase() == MigrationPhase::Aborted);
    if aborted { ExitCode::FAILURE } else { ExitCode::SUCCESS }
}

/// Prints the outcome of each migration.
pub(in crate::cmd) async fn sum_up(
    client: &Client,
    ended: &[Migration],
    format: Format,
    out: &mut Out,
) -> anyhow::Result<()> {
    for migration in ended {
        summary(client, migration, format == Format::Wide, out).await?;
    }
    Ok(())
}

/// Shows progress until all migrations have finished and their source nodes have cleaned up.
async fn until_over(client: &Client, names: &[&str], out: &mut Out) -> anyhow::Result<Vec<Migration>> {
    let mut watch = Watch::open(client, Kind::Migration, "").await?;
    let mut phases = Phases::new(out, names.len() > 1);
    let mut last: BTreeMap<String, Migration> = BTreeMap::new();
    loop {
        // Cancel-safe: `next` holds no change across an await.
        let change = match tokio::time::timeout(CLEANING, watch.next()).await {
            Ok(change) => change.context("failed to watch the migration")?,
            Err(_) if all(names, &last, runs) => break,
            Err(_) => continue,
        };
        match change {
            Change::Now(Object::Migration(migration)) if names.contains(&migration.name.as_str()) => {
                phases.update(out, &migration);
                last.insert(migration.name.clone(), migration);
                if all(names, &last, is_over) {
                    break;
                }
            }
            Change::Removed(object) if names.contains(&object.name().as_str()) => break,
            Change::Synced if last.is_empty() => break,
            Change::Now(_) | Change::Removed(_) | Change::Synced | Change::Restarted => {}
        }
    }
    let missing =
        |name| CallError::Refused(Refusal::from(Status::not_found(format!("migration {name} not found"))));
    let found = names.iter().map(|name| last.remove(*name).ok_or_else(|| missing(name)));
    Ok(found.collect::<Result<_, _>>()?)
}

fn all(names: &[&str], last: &BTreeMap<String, Migration>, condition: fn(&Migration) -> bool) -> bool {
    names.iter().all(|name| last.get(*name).is_some_and(condition))
}

fn is_over(migration: &Migration) -> bool {
    matches!(migration.phase(), MigrationPhase::Cleaned | MigrationPhase::Aborted)
}

/// Whether the migration is complete except possibly for cleanup on the source node.
fn runs(migration: &Migration) -> bool {
    crate::output::migration::is_over(migration)
}

/// Prints a one-line outcome of a migration. With `wide`, first prints tables of its phases, rounds, steps
/// and statistics.
async fn summary(client: &Client, migration: &Migration, wide: bool, out: &mut Out) -> anyhow::Result<()> {
    if wide {
        for table in [phases(migration), rounds(migration), steps(migration), figures(migration)] {
            if !table.is_empty() {
                out.line(format_args!("{}\n", table.trim_end()))?;
            }
        }
    }
    let Migration { name, task, source, target, failure, .. } = migration;
    match migration.phase() {
        MigrationPhase::Aborted => {
            out.warning(format_args!("migration/{name} was aborted: {}", reason(failure)));
            if failure.lines().nth(1).is_some() {
                out.note(format_args!("run `clusterctl describe migration {name}` to see the end of the CRIU log"));
            }
            let fate = aborted::fate(client, migration).await?;
            out.line(format_args!("task/{task} {fate}"))?;
            return Ok(());
        }
        MigrationPhase::Resumed | MigrationPhase::Filled => {
            out.warning(format_args!("{source} has not removed the task's files yet; it will clean them up later"));
        }
        MigrationPhase::Unspecified
        | MigrationPhase::Requested
        | MigrationPhase::Reserved
        | MigrationPhase::Prepared
        | MigrationPhase::PreCopy
        | MigrationPhase::Converged
        | MigrationPhase::Frozen
        | MigrationPhase::Restored
        | MigrationPhase::Committed
        | MigrationPhase::Cleaned => {}
    }
    let stood = match migration.freeze_us {
        0 => String::new(),
        freeze_us => format!(" (frozen for {})", micros(freeze_us)),
    };
    out.line(format_args!("task/{task} migrated to {target}{stood}"))?;
    Ok(())
}
