//! Shows the progress of migrations until they have ended.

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

/// How long to wait for the sources' clean-up after the tasks have moved.
const CLEANING: Duration = Duration::from_secs(10);

/// Shows progress until all migrations have ended. Returns `None` after Ctrl-C.
pub(in crate::cmd) async fn until_ended(
    begun: &[Migration],
    client: &Client,
    out: &mut Out,
) -> anyhow::Result<Option<Vec<Migration>>> {
    let names: Vec<&str> = begun.iter().map(|migration| migration.name.as_str()).collect();
    let what = format!("migration/{} goes on; waiting for it", names.join(", "));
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
                "migration/{name} goes on: {}; `clusterctl cancel {name}` cancels it, \
                 `clusterctl describe migration {name}` shows its progress",
                path(migration)
            ));
        }
    }
    Ok(ended)
}

/// The exit code after these migrations: 1 if one was aborted.
pub(in crate::cmd) fn exit_code(ended: &[Migration]) -> ExitCode {
    let aborted = ended.iter().any(|migration| migration.phase() == MigrationPhase::Aborted);
    if aborted { ExitCode::FAILURE } else { ExitCode::SUCCESS }
}

/// Prints how migrations have ended.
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

/// Shows progress until all migrations have ended and their sources have cleaned up.
async fn until_over(client: &Client, names: &[&str], out: &mut Out) -> anyhow::Result<Vec<Migration>> {
    let mut watch = Watch::open(client, Kind::Migration, "").await?;
    let mut phases = Phases::new(out, names.len() > 1);
    let mut last: BTreeMap<String, Migration> = BTreeMap::new();
    loop {
        // Dropping `next` loses nothing: it holds no change across an await.
        let change = match tokio::time::timeout(CLEANING, watch.next()).await {
            Ok(change) => change.context("following the migration")?,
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
        |name| CallError::Refused(Refusal::from(Status::not_found(format!("there is no migration {name}"))));
    let found = names.iter().map(|name| last.remove(*name).ok_or_else(|| missing(name)));
    Ok(found.collect::<Result<_, _>>()?)
}

fn all(names: &[&str], last: &BTreeMap<String, Migration>, condition: fn(&Migration) -> bool) -> bool {
    names.iter().all(|name| last.get(*name).is_some_and(condition))
}

fn is_over(migration: &Migration) -> bool {
    matches!(migration.phase(), MigrationPhase::Cleaned | MigrationPhase::Aborted)
}

/// Whether only the source's clean-up is left.
fn runs(migration: &Migration) -> bool {
    crate::output::migration::is_over(migration)
}

/// Prints how a migration has ended, on one line. With `wide`, prints tables of its phases and steps before it.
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
                out.note(format_args!("`clusterctl describe migration {name}` shows the end of CRIU's log"));
            }
            let fate = aborted::fate(client, migration).await?;
            out.line(format_args!("task/{task} {fate}"))?;
            return Ok(());
        }
        MigrationPhase::Resumed | MigrationPhase::Filled => {
            out.warning(format_args!("{source} still has files of the task, and removes them when it can"));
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
        freeze_us => format!("; it stood still for {}", micros(freeze_us)),
    };
    out.line(format_args!("task/{task} runs on {target}{stood}"))?;
    Ok(())
}
