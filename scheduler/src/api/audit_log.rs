//! Merges the audit logs of all schedulers, and hands over that of a scheduler that is removed.

use dray_proto::internal::AdoptAuditLogRequest;
use dray_proto::internal::raft_service_client::RaftServiceClient;
use dray_proto::status::{Reason, cause};
use dray_proto::time::WireTime;
use dray_proto::v1::{AuditEntry, ExportAuditLogRequest};
use futures::{StreamExt, TryStreamExt, stream};
use tonic::{Response, Status};

use super::Api;
use super::stream::{ResponseStream, produce};

/// What is left of one scheduler's log.
struct Source {
    id: u64,
    entries: ResponseStream<AuditEntry>,
    /// The next entry, or how the log has ended.
    next: Result<Option<AuditEntry>, Status>,
}

impl Api {
    /// Streams the entries of all schedulers' audit logs, oldest first. If a log can't be read to
    /// its end, the others are still sent, and the stream then fails.
    pub(super) fn merged_audit_logs(
        &self,
        request: ExportAuditLogRequest,
    ) -> Response<ResponseStream<AuditEntry>> {
        let mut sources = Vec::new();
        for &id in self.cluster.peers().members().current().keys() {
            let entries = self.audit_log_of(id, request.clone());
            sources.push(Source { id, entries, next: Ok(None) });
        }

        produce(|out| async move {
            // Each source stays one entry ahead, in `next`, so that the earliest can be chosen.
            for source in &mut sources {
                source.next = source.entries.try_next().await;
            }

            // After a removal that had to be repeated, two schedulers may have the same entries.
            let mut previous = None;
            while let Some(source) = earliest(&mut sources) {
                let read_ahead = source.entries.try_next().await;
                if let Ok(Some(entry)) = std::mem::replace(&mut source.next, read_ahead)
                    && previous.as_ref() != Some(&entry)
                {
                    previous = Some(entry.clone());
                    out.send(entry).await?;
                }
            }

            check_complete(&sources)
        })
    }

    /// Has the first of `heirs` that can do so copy the audit log of scheduler `id`.
    pub(super) async fn hand_over_audit_log(&self, id: u64, heirs: &[u64]) -> Result<(), Status> {
        let mut failures = Vec::new();
        for &heir in heirs {
            match self.copy_audit_log(id, heir).await {
                Ok(()) => return Ok(()),
                Err(status) => failures.push(format!("scheduler {heir}: {}", cause(&status))),
            }
        }

        Err(Reason::MembershipRefused.status(format!(
            "scheduler {id} was not removed, because its audit log would be lost: no other \
             scheduler could copy it ({}); retry, or stop scheduler {id} first, whose data \
             directory then keeps the log",
            failures.join("; ")
        )))
    }

    async fn copy_audit_log(&self, id: u64, heir: u64) -> Result<(), Status> {
        if heir == self.cluster.id() {
            let entries = self.audit_log_of(id, ExportAuditLogRequest::default());
            let adopted = self.audit.adopt(id, entries).await;
            return adopted.map_err(|error| Status::internal(error.to_string()));
        }

        let channel = self.cluster.channel(heir);
        let channel = channel.ok_or_else(|| Status::unavailable("its address is unknown"))?;
        let request = AdoptAuditLogRequest { scheduler: id };
        RaftServiceClient::new(channel).adopt_audit_log(request).await.map(drop)
    }

    fn audit_log_of(&self, id: u64, request: ExportAuditLogRequest) -> ResponseStream<AuditEntry> {
        if id == self.cluster.id() {
            return self.audit.read(request);
        }

        let channel =
            self.cluster.channel(id).ok_or_else(|| Status::unavailable("its address is unknown"));
        let open = async {
            RaftServiceClient::new(channel?).read_audit_log(request).await.map(Response::into_inner)
        };
        stream::once(open).try_flatten().boxed()
    }
}

fn earliest(sources: &mut [Source]) -> Option<&mut Source> {
    let timed = sources
        .iter_mut()
        .filter_map(|source| Some((source.next.as_ref().ok()?.as_ref()?.at.us(), source)));
    timed.min_by_key(|(at_us, _)| *at_us).map(|(_, source)| source)
}

fn check_complete(sources: &[Source]) -> Result<(), Status> {
    let mut failed = Vec::new();
    for source in sources {
        if let Err(status) = &source.next {
            failed.push(format!("scheduler {} ({})", source.id, cause(status)));
        }
    }
    if failed.is_empty() {
        return Ok(());
    }

    Err(Reason::AuditLogIncomplete
        .status(format!("the audit log lacks the entries of {}", failed.join(" and "))))
}
