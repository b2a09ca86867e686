//! Lists and restores the backups in a schedule's repository. Any scheduler serves these calls, so
//! a restore outlasts a change of the leader.
//!
//! A call names a schedule and never a repository, so it reaches only what a schedule may. It sees
//! only the backups of the schedule's namespace, and never writes to the repository.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use bytes::{Bytes, BytesMut};
use dray_backup::{Repository, ResticSnapshot, SelectError, select_backup};
use dray_host::clock::unix_ms;
use dray_model::object::backup::BackupScheduleSpec;
use dray_model::secret::SecretId;
use dray_model::{TaskId, VolumeId, namespace};
use dray_proto::status::Reason;
use dray_proto::time::from_ms;
use dray_proto::v1 as wire;
use dray_scheduler_core::hash::digest_of;
use dray_scheduler_core::{Refusal, State};
use prost::Message as _;
use tokio::io::{AsyncRead, AsyncReadExt as _};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use super::error::{invalid, refusal_status};
use super::kind::{Kind as _, PAGE_BYTES_MAX, PAGE_SIZE_DEFAULT, PAGE_SIZE_MAX};
use super::stream::{ResponseStream, Sender, produce};
use super::volume_import::{Import, parse_selection};
use super::{Api, WriteOptions};
use crate::cluster::RpcResult;

/// Maximum number of calls that read repositories on one scheduler. Each restic may take 4 GiB.
const READERS_MAX: usize = 4;
/// How long listing may take. restic has no cache here, so it fetches a file for each backup.
const LIST_TIMEOUT: Duration = Duration::from_mins(10);
/// Maximum size of one message to the node, as in an upload by `clusterctl`. Well within gRPC's
/// default limit of 4 MiB.
const CHUNK_BYTES: usize = 256 << 10;
/// Often enough for a progress display, and rare beside the messages with data.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(500);
/// Maximum length of a list of names in a response. A forged backup may have any number of tags. A
/// real one has far fewer.
const NAMES_MAX: usize = 100;

/// What all calls share about repositories.
#[derive(Debug)]
pub(super) struct Repositories {
    /// The directories in which local repositories may be.
    dirs: Vec<PathBuf>,
    readers: Arc<Semaphore>,
}

/// A schedule's repository, while one call reads it.
struct Reader {
    repository: Repository,
    /// The backups of the schedule's namespace.
    snapshots: Vec<ResticSnapshot>,
    other_namespaces: BTreeSet<String>,
    permit: OwnedSemaphorePermit,
}

/// A restore whose backup and node are chosen.
struct Restore {
    repository: Repository,
    snapshot: ResticSnapshot,
    import: Import,
    options: WriteOptions,
    _permit: OwnedSemaphorePermit,
}

impl Repositories {
    pub(super) fn new(dirs: Vec<PathBuf>) -> Repositories {
        Repositories { dirs, readers: Arc::new(Semaphore::new(READERS_MAX)) }
    }
}

impl Api {
    /// Returns a schedule's repository, with the credentials in its secret.
    pub(crate) fn backup_repository(
        &self,
        state: &State,
        spec: &BackupScheduleSpec,
        secret: &SecretId,
    ) -> anyhow::Result<Repository> {
        let sealed = &state.secret(secret).context("the secret was deleted")?.values;
        let entries = self.cluster.vault().open(secret, sealed)?;
        let name = namespace::explicit(&secret.name);
        Ok(Repository::confined(&spec.repository, &name, entries, &self.repositories.dirs)?)
    }

    /// Serves `ListVolumeBackups`.
    pub(super) async fn list_backups(
        &self,
        request: &wire::ListVolumeBackupsRequest,
    ) -> Result<wire::ListVolumeBackupsResponse, Status> {
        let key = wire::BackupSchedule::id(&request.name)?;
        let after = parse_page_token(&request.page_token)?;
        self.authorize(std::slice::from_ref(&key), "").await?;

        let reader = self.read_repository(&key).await?;
        let (items, next_page_token) = page(reader.snapshots, after, request.page_size);
        let other_namespaces = reader.other_namespaces.into_iter().take(NAMES_MAX).collect();
        Ok(wire::ListVolumeBackupsResponse { items, next_page_token, other_namespaces })
    }

    /// Serves `RestoreVolume`: creates volumes from a backup of the volume or task `name`. They get
    /// the name `to`, or their original names if that is empty.
    pub(super) async fn restore_backup(
        &self,
        request: wire::RestoreVolumeRequest,
    ) -> RpcResult<ResponseStream<wire::RestoreVolumeResponse>> {
        let wire::RestoreVolumeRequest { name, schedule, backup, to, request_id, validate_only } =
            request;
        let options = WriteOptions { request_id, validate_only };
        options.check()?;

        let (source_task, source_volume) = parse_selection(&name, "name")?;
        let source_name = match source_volume {
            Some(volume) => volume.to_string(),
            None => source_task.to_string(),
        };
        let schedule_key = schedule_key(&schedule, source_task.namespace())?;
        let (target_task, target_volume) =
            if to.is_empty() { (source_task, None) } else { parse_selection(&to, "to")? };

        let objects =
            [format!("volume/{source_name}"), schedule_key.clone(), format!("task/{target_task}")];
        self.authorize(&objects, options.audit_detail()).await?;

        // The import number becomes part of each restored volume's directory name. All attempts of
        // one request compute the same number, so a retry finds the volumes that an earlier attempt
        // has created, and returns them instead of restoring again.
        let request_id = self.scoped_request_id(&options);
        let import_number = digest_of(&(&request_id, &source_name, &schedule_key, &backup, &to));
        if let Some(items) = self.already_restored(&target_task, &request_id, import_number).await?
        {
            let result = wire::RestoreVolumeResponse { items, ..Default::default() };
            return Ok(produce(|out| async move { out.send(result).await }));
        }

        let Reader { repository, snapshots, permit, .. } =
            self.read_repository(&schedule_key).await?;
        let snapshot = select_snapshot(&source_name, &backup, &snapshots)?;
        let import =
            Import::plan(&self.snapshot().await?, target_task, target_volume, import_number)?;

        let restore = Restore { repository, snapshot, import, options, _permit: permit };
        let api = self.clone();
        Ok(produce(|out| async move { api.run_restore(restore, out).await }))
    }

    /// Returns the volumes that an earlier attempt of a request has created, if it has.
    async fn already_restored(
        &self,
        task: &TaskId,
        request_id: &str,
        import_number: u64,
    ) -> Result<Option<Vec<wire::Volume>>, Status> {
        let state = self.snapshot().await?;
        let restored = state
            .volumes()
            .all_of_slot(task)
            .filter(|volume| volume.dir.is_from_import(import_number));
        let items: Vec<_> = restored.filter_map(|volume| self.find(&state, &volume.id)).collect();
        if !items.is_empty() {
            return Ok(Some(items));
        }

        // If the request ID is known although no volume matches, it was used for another request,
        // or the restored volumes have been moved or deleted since.
        if state.has_applied(request_id) {
            return Err(refusal_status(Refusal::RequestIdReused { id: request_id.into() }));
        }

        Ok(None)
    }

    /// Opens the repository of the backup schedule `key`, and lists the backups of the schedule's
    /// namespace. Fails instead of waiting if too many repositories are being read.
    async fn read_repository(&self, key: &str) -> Result<Reader, Status> {
        let state = self.snapshot().await?;
        let not_found = || wire::BackupSchedule::not_found(key.into());
        let schedule = &state.objects().get(key).ok_or_else(not_found)?.definition;
        let spec = schedule.spec.as_backup_schedule().ok_or_else(not_found)?;
        let secret = schedule.secret().ok_or_else(not_found)?;
        let repository = self
            .backup_repository(&state, spec, &secret)
            .map_err(|error| unreadable(format!("{error:#}")))?;
        drop(state);

        let permit = self.repositories.readers.clone().try_acquire_owned().map_err(|_| {
            Reason::Overloaded.status(format!(
                "this scheduler is already listing or restoring {READERS_MAX} backups; retry later"
            ))
        })?;
        let listed = timeout(LIST_TIMEOUT, repository.snapshots()).await;
        let all_snapshots =
            listed.map_err(|_| unreadable("it doesn't respond"))?.map_err(unreadable)?;

        // Keep the backups of the schedule's namespace, which is also that of its secret.
        let (snapshots, other_namespaces) =
            split_by_namespace(all_snapshots, namespace::of(&secret.name));
        Ok(Reader { repository, snapshots, other_namespaces, permit })
    }

    /// Tells the client which backup was selected, streams that backup from restic to the node that
    /// stores the volumes, and returns the new volumes to the client. Dropping this future kills
    /// restic and truncates the archive.
    async fn run_restore(
        &self,
        restore: Restore,
        out: Sender<wire::RestoreVolumeResponse>,
    ) -> Result<(), Status> {
        let Restore { repository, snapshot, import, options, _permit } = restore;
        let backup = Some(render(&snapshot));
        out.send(wire::RestoreVolumeResponse { backup, ..Default::default() }).await?;
        if options.validate_only {
            return Ok(());
        }

        let (restic, mut archive) = repository.download(&snapshot).map_err(unreadable)?;
        let (chunk_tx, chunk_rx) = mpsc::channel(1);
        let mut read_bytes = 0;
        let mut importing = Box::pin(self.import(import, ReceiverStream::new(chunk_rx), options));
        let imported = tokio::select! {
            // Cancel safe: an import that has ended needs no more chunks.
            imported = &mut importing => imported,
            // `send_chunks` drops `chunk_tx` when it returns, which ends the archive. The import
            // then still has to finish.
            () = send_chunks(&mut archive, chunk_tx, &mut read_bytes, &out) => importing.await,
        };

        match imported {
            Ok(items) => {
                out.send(wire::RestoreVolumeResponse { backup: None, read_bytes, items }).await
            }
            // If restic has failed, the node only knows that the archive was truncated, so report
            // restic's error instead.
            Err(import_error) => match restic.stop().await {
                Some(restic_error) => Err(unreadable(restic_error)),
                None => Err(import_error),
            },
        }
    }
}

/// Sends an archive to the node through `chunks`, adds its size to `read_bytes`, and reports the
/// progress to the client through `out`. A read error only ends the chunks early: the node then
/// rejects the truncated archive.
async fn send_chunks(
    archive: &mut (impl AsyncRead + Unpin),
    chunks: mpsc::Sender<Result<Bytes, Status>>,
    read_bytes: &mut u64,
    out: &Sender<wire::RestoreVolumeResponse>,
) {
    let mut reported_at = Instant::now();
    loop {
        let mut chunk = BytesMut::with_capacity(CHUNK_BYTES);
        let count = match archive.read_buf(&mut chunk).await {
            Ok(0) | Err(_) => return,
            Ok(count) => count,
        };
        *read_bytes += count as u64;
        if chunks.send(Ok(chunk.freeze())).await.is_err() {
            return;
        }

        if reported_at.elapsed() >= PROGRESS_INTERVAL {
            let read_bytes = *read_bytes;
            out.send_unless_full(wire::RestoreVolumeResponse { read_bytes, ..Default::default() });
            reported_at = Instant::now();
        }
    }
}

/// Returns the key of the schedule that a restore of a backup from the namespace `own` names.
fn schedule_key(schedule: &str, own: &str) -> Result<String, Status> {
    if schedule.is_empty() {
        return Err(invalid("schedule", "is required"));
    }

    let schedule = namespace::qualify(schedule, own);
    if namespace::of(&schedule) != own {
        let problem = format!("must be in the namespace {own}, like the task that was backed up");
        return Err(invalid("schedule", problem));
    }

    wire::BackupSchedule::id(&schedule)
}

/// Returns the backups of the namespace `own`, and the namespaces of the others. Ignores backups
/// that name no valid task.
fn split_by_namespace(
    all: Vec<ResticSnapshot>,
    own: &str,
) -> (Vec<ResticSnapshot>, BTreeSet<String>) {
    let mut snapshots = Vec::new();
    let mut others = BTreeSet::new();
    for snapshot in all {
        let Ok(task) = snapshot.task().parse::<TaskId>() else { continue };
        if task.namespace() == own {
            snapshots.push(snapshot);
        } else {
            others.insert(task.namespace().to_owned());
        }
    }

    (snapshots, others)
}

fn select_snapshot(
    name: &str,
    id: &str,
    snapshots: &[ResticSnapshot],
) -> Result<ResticSnapshot, Status> {
    let id = Some(id).filter(|id| !id.is_empty());
    match select_backup(name, id, snapshots, unix_ms()) {
        Ok(snapshot) => Ok(snapshot.clone()),
        Err(SelectError::NotFound(message)) => Err(Reason::NotFound.status(message)),
        Err(SelectError::Ambiguous(message)) => Err(invalid("backup", message)),
    }
}

/// A backup's place in a list: its time and its ID.
type Position<'a> = (u64, &'a str);

fn position(snapshot: &ResticSnapshot) -> Position<'_> {
    (snapshot.time_ms, &snapshot.id)
}

fn parse_page_token(token: &str) -> Result<Option<Position<'_>>, Status> {
    if token.is_empty() {
        return Ok(None);
    }

    let parsed = token.split_once('-').and_then(|(ms, id)| Some((ms.parse().ok()?, id)));
    parsed.map(Some).ok_or_else(|| invalid("page_token", "is not a token of this list"))
}

/// Returns one page of backups, newest first, and the token of the next page, which is empty after
/// the last page. A `size` of zero asks for the default.
fn page(
    mut snapshots: Vec<ResticSnapshot>,
    after: Option<Position<'_>>,
    size: u32,
) -> (Vec<wire::VolumeBackup>, String) {
    let size = if size == 0 { PAGE_SIZE_DEFAULT } else { size.min(PAGE_SIZE_MAX) };
    snapshots.retain(|snapshot| after.is_none_or(|after| position(snapshot) < after));
    snapshots.sort_by(|a, b| position(b).cmp(&position(a)));

    let mut items = Vec::new();
    let mut bytes = 0;
    for snapshot in &snapshots {
        let item = render(snapshot);
        bytes += item.encoded_len();
        items.push(item);

        let is_full = items.len() >= size as usize || bytes >= PAGE_BYTES_MAX;
        if is_full && items.len() < snapshots.len() {
            return (items, format!("{}-{}", snapshot.time_ms, snapshot.id));
        }
    }

    (items, String::new())
}

fn render(snapshot: &ResticSnapshot) -> wire::VolumeBackup {
    let volumes = snapshot.volumes().into_iter().filter(|name| name.parse::<VolumeId>().is_ok());
    wire::VolumeBackup {
        id: snapshot.id.clone(),
        task: snapshot.task().into(),
        volumes: volumes.take(NAMES_MAX).map(String::from).collect(),
        taken_at: from_ms(snapshot.time_ms),
        volumes_created_at: from_ms(snapshot.volumes_created_ms()),
    }
}

fn unreadable(cause: impl std::fmt::Display) -> Status {
    Reason::RepositoryUnreadable.status(format!("failed to read the repository: {cause}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn snapshot(id: &str, second: u32, task: &str) -> ResticSnapshot {
        let time = format!("2020-01-01T00:00:{second:02}Z");
        let json = serde_json::json!({"id": id, "time": time, "tags": [format!("task={task}")]});
        serde_json::from_value(json).unwrap()
    }

    #[test]
    fn schedule_reads_only_its_own_namespace() {
        let all = ["db-0.shop", "db-0", "db-0.blog", "--password-command=id"];
        let all = all.map(|task| snapshot(task, 0, task));
        let (own, others) = split_by_namespace(all.into(), "shop");
        assert_eq!(own.iter().map(ResticSnapshot::task).collect::<Vec<_>>(), ["db-0.shop"]);
        assert_eq!(Vec::from_iter(others), ["blog", "default"]);

        assert_eq!(schedule_key("all", "shop").unwrap(), "backupschedule/all.shop");
        assert!(schedule_key("all.blog", "shop").is_err());
    }

    #[test]
    fn pages_have_each_backup_once() {
        let all = [("a", 1), ("d", 3), ("b", 2), ("c", 2)];
        let all = all.map(|(id, second)| snapshot(id, second, "db-0"));

        let (first, token) = page(all.to_vec(), None, 2);
        let (second, end) = page(all.to_vec(), parse_page_token(&token).unwrap(), 2);
        let ids: String = first.iter().chain(&second).map(|one| one.id.as_str()).collect();
        assert_eq!((ids.as_str(), end.as_str()), ("dcba", ""));
        assert!(parse_page_token("x").is_err());
    }
}
