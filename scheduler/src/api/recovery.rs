//! Backs up the cluster's state, restores it, and recovers a lost quorum. None of these needs a
//! leader.

use std::net::SocketAddr;

use bytes::Bytes;
use dray_model::Node;
use dray_model::{ClusterId, LogMismatch};
use dray_pki::connect::ExpectedPeer;
use dray_proto::internal::VoterStatus;
use dray_proto::rpc::Streaming;
use dray_proto::status::Reason;
use dray_proto::time::from_ms;
use dray_proto::v1 as wire;
use dray_scheduler_core::State;
use dray_scheduler_core::membership::Members;
use futures::future::join_all;
use futures::stream;
use tokio::task::spawn_blocking;
use tonic::Status;
use wire::restore_cluster_request::Message;

use super::Api;
use super::error::invalid;
use super::stream::ResponseStream;
use crate::access::auth::denied;
use crate::access::auth::user::Credential;
use crate::cluster::{NodeRejection, state_backup};
use crate::raft::error::{InitializeError, ReadError};

/// Well within the 4 MiB that gRPC clients accept by default.
const CHUNK_BYTES: usize = 1 << 20;
/// How many nodes a restore asks for their certificates. Enough that some answer although many are
/// down, without calling a whole large cluster.
const NODES_ASKED: usize = 16;
/// Maximum size of a backup file, which is held in memory. Twice the limit of a snapshot
/// (`STATE_MESSAGE_BYTES_MAX`).
const BACKUP_BYTES_MAX: usize = 1 << 30;

impl Api {
    pub(super) async fn back_up(&self) -> Result<ResponseStream<wire::Chunk>, Status> {
        self.cluster.handle().cluster_id().ok_or(ReadError::Uninitialized)?;
        match self.cluster.handle().status().leader {
            Some(_) => self.authorize(&[], "").await?,
            None => self.authorize_without_leader(false).await?,
        }

        let cluster = self.cluster.clone();
        let file = blocking(move || state_backup::sealed_snapshot(&cluster))
            .await
            .map_err(Status::internal)?;
        let file = Bytes::from(file);
        let chunks: Vec<_> = file
            .chunks(CHUNK_BYTES)
            .map(|data| Ok(wire::Chunk { data: file.slice_ref(data) }))
            .collect();
        Ok(Box::pin(stream::iter(chunks)))
    }

    /// Receives a backup, and makes this scheduler, which must have no data, the only member of the
    /// backup's cluster. The cluster is then on hold.
    pub(super) async fn restore(
        &self,
        mut messages: Streaming<wire::RestoreClusterRequest>,
    ) -> Result<wire::RestoreClusterResponse, Status> {
        let Some(Message::Start(start)) = messages.message().await?.and_then(|first| first.message)
        else {
            return Err(invalid("start", "is required"));
        };

        if let Some(existing) = self.cluster.handle().cluster_id() {
            return Err(Reason::RecoveryRefused.status(format!(
                "scheduler {} has the data of cluster {existing}, which a restore would overwrite; \
                 if the quorum is lost, use `clusterctl cluster recover`",
                self.cluster.id()
            )));
        }

        // A scheduler without data doesn't know which users were revoked, so it accepts a backup
        // only from its own machine.
        self.check_is_local()?;

        let cluster = self.cluster.clone();
        let mut file = receive_backup(messages).await?;
        let opened = blocking(move || state_backup::open(&cluster, &mut file)).await;
        let (summary, backup) = opened.map_err(|why| Reason::BackupUnusable.status(why))?;

        self.check_nodes_belong_to(summary.cluster)?;
        self.check_key_is_current(&backup.state).await?;
        self.check_members_are_gone(backup.state.members(), summary.cluster).await?;
        self.authorize_without_leader(start.validate_only).await?;

        let removed_schedulers = self.other_member_ids(backup.state.members());
        if !start.validate_only {
            self.cluster.handle().restore(backup, self.cluster.address()).await.map_err(refused)?;
            tracing::warn!(
                cluster = %summary.cluster,
                index = summary.index,
                "restored a backup; the cluster is on hold"
            );
        }

        let cluster_id = summary.cluster.to_string();
        let taken_at = from_ms(summary.created_ms);
        Ok(wire::RestoreClusterResponse { cluster_id, taken_at, removed_schedulers })
    }

    /// A scheduler without data doesn't know which users were revoked, so only its own machine may
    /// give it some.
    pub(super) fn check_is_local(&self) -> Result<(), Status> {
        let is_remote =
            self.caller.as_ref().is_some_and(|caller| *caller.credential() != Credential::Socket);
        if is_remote && self.cluster.handle().cluster_id().is_none() {
            return Err(denied(
                "this scheduler has no data, so it knows no users; run the command as root on its \
                 machine",
            ));
        }
        Ok(())
    }

    /// Refuses a cluster key that the nodes have replaced since the backup.
    async fn check_key_is_current(&self, backup: &State) -> Result<(), Status> {
        let nodes: Vec<&Node> = backup.nodes().values().take(NODES_ASKED).collect();
        let answers = join_all(nodes.iter().map(|node| self.has_unknown_issuer(node))).await;

        for (node, is_unknown) in nodes.iter().zip(answers) {
            if is_unknown {
                return Err(Reason::RecoveryRefused.status(format!(
                    "this scheduler's cluster key hasn't signed the certificate of {}; set the \
                     scheduler up with the newest key, or stop the agents if that is lost \
                     (docs/recovery.md)",
                    node.name
                )));
            }
        }

        Ok(())
    }

    /// Whether a node responds with a certificate that this scheduler's cluster key hasn't signed.
    async fn has_unknown_issuer(&self, node: &Node) -> bool {
        let address = node.info.peer_address.to_string();
        let issuer = self.cluster.peers().credentials.issuer_at(&address).await;
        issuer.is_some_and(|issuer| !self.cluster.vault().key().knows_issuer(&issuer))
    }

    /// Refuses the backup of a cluster that none of the connecting nodes belongs to.
    fn check_nodes_belong_to(&self, cluster: ClusterId) -> Result<(), Status> {
        let nodes = self.cluster.refused_nodes();
        let of_this_cluster = NodeRejection::Log(LogMismatch::EmptyScheduler { node: cluster });
        if nodes.values().any(|why| *why == of_this_cluster) {
            return Ok(());
        }

        let Some((node, why)) = nodes.first_key_value() else { return Ok(()) };
        let message = format!("the backup is of cluster {cluster}, but on {node}, {why}");
        Err(Reason::BackupUnusable.status(message))
    }

    /// Refuses a restore while a scheduler that the backup lists still serves the cluster.
    async fn check_members_are_gone(
        &self,
        members: &Members,
        cluster: ClusterId,
    ) -> Result<(), Status> {
        let addresses = members.current().values().map(|member| member.address);
        let others: Vec<SocketAddr> =
            addresses.filter(|address| *address != self.cluster.address()).collect();
        let answers =
            join_all(others.iter().map(|address| self.has_data_of(*address, cluster))).await;

        for (address, has_data) in others.iter().zip(answers) {
            if has_data {
                return Err(Reason::RecoveryRefused.status(format!(
                    "the scheduler at {address} still has the cluster's data, which is newer than \
                     a backup; add this scheduler to it, after `clusterctl cluster recover` if its \
                     quorum is lost"
                )));
            }
        }

        Ok(())
    }

    /// Whether a scheduler responds at `address` that has the data of `cluster`.
    async fn has_data_of(&self, address: SocketAddr, cluster: ClusterId) -> bool {
        let Ok(channel) = self.cluster.peers().connect(address, ExpectedPeer::AnyScheduler) else {
            return false;
        };

        match self.cluster.fetch_status(channel).await {
            Ok(status) => status.cluster_id == cluster.to_string(),
            Err(refusal) => Reason::of(&refusal) == Some(Reason::SchedulerRemoved),
        }
    }

    /// Makes this scheduler the only member of a cluster that has lost its quorum, keeping this
    /// scheduler's state. The cluster is then on hold.
    pub(super) async fn recover(
        &self,
        validate_only: bool,
    ) -> Result<wire::RecoverClusterResponse, Status> {
        if self.cluster.handle().cluster_id().is_none() {
            return Err(ReadError::Uninitialized.into());
        }

        let members = self.cluster.peers().members();
        let statuses = self.cluster.statuses().await;
        let knows_leader = self.cluster.handle().status().leader.is_some();
        if let Some(problem) =
            recovery_blocker(&self.cluster.local_status(), &statuses, &members, knows_leader)
        {
            return Err(Reason::RecoveryRefused.status(problem));
        }

        self.authorize_without_leader(validate_only).await?;
        if !validate_only {
            self.cluster.handle().recover(self.cluster.address()).await.map_err(refused)?;
            tracing::warn!(
                "recovered the cluster with this scheduler as its only member; the cluster is on \
                 hold"
            );
        }

        Ok(wire::RecoverClusterResponse {
            id: self.cluster.id(),
            removed_schedulers: self.other_member_ids(&members),
        })
    }

    fn other_member_ids(&self, members: &Members) -> Vec<u64> {
        members.current().keys().copied().filter(|id| *id != self.cluster.id()).collect()
    }
}

/// Returns why the scheduler `own` must not take over its cluster, given the status of all members.
fn recovery_blocker(
    own: &VoterStatus,
    statuses: &[VoterStatus],
    members: &Members,
    knows_leader: bool,
) -> Option<String> {
    // A member that is unreachable or has lost its data doesn't report this cluster's ID.
    let survivors = || statuses.iter().filter(|status| status.cluster_id == own.cluster_id);
    let surviving_voters =
        survivors().filter(|status| members.voters().any(|voter| voter == status.id)).count();
    let has_quorum = 2 * surviving_voters > members.voters().count();
    let has_leader = knows_leader || survivors().any(|status| status.leader);
    if has_leader || has_quorum {
        return Some(
            "the cluster has its quorum, so there is nothing to recover; see `clusterctl cluster \
             status`"
                .into(),
        );
    }

    // As in a Raft election, the last entry's term and then its index say whose log is newer.
    let log_position = |status: &VoterStatus| (status.last_term, status.last_index);
    let newest = survivors().max_by_key(|status| log_position(status));
    match newest {
        Some(newest) if log_position(newest) > log_position(own) => Some(format!(
            "scheduler {} has newer data than scheduler {}; recover with --server {}",
            newest.id, own.id, newest.address
        )),
        Some(_) | None => None,
    }
}

async fn receive_backup(
    mut messages: Streaming<wire::RestoreClusterRequest>,
) -> Result<Vec<u8>, Status> {
    let mut file = Vec::new();
    while let Some(message) = messages.message().await? {
        let Some(Message::Chunk(chunk)) = message.message else {
            return Err(invalid("chunk", "is required"));
        };
        if file.len() + chunk.len() > BACKUP_BYTES_MAX {
            return Err(invalid("chunk", format!("a backup has at most {BACKUP_BYTES_MAX} bytes")));
        }
        file.extend_from_slice(&chunk);
    }
    Ok(file)
}

/// Runs slow work on another thread, and returns its error as a message.
async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> anyhow::Result<T> + Send + 'static,
) -> Result<T, String> {
    spawn_blocking(work)
        .await
        .map_err(|error| error.to_string())?
        .map_err(|error| format!("{error:#}"))
}

fn refused(error: InitializeError) -> Status {
    Reason::RecoveryRefused.status(format!("{:#}", anyhow::Error::from(error)))
}
