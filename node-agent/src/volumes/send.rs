//! Sends the changes of this node's volumes to the nodes that keep second copies.
//!
//! ```text
//! connect -> what the copy lacks -> [ rounds while the task writes -> volume frozen: the rest is read -> thawed, sent ] -> pause -> ...
//! ```
//!
//! The task can't write while the volume is frozen. So little is left by then, and it is sent only after the thaw.

use super::Volumes;
use super::state::{Rounds, is_moving, send_state};
use crate::instance::volume_home;
use crate::machine::Machine;
use anyhow::{Context as _, Result, bail, ensure};
use dray_model::assignment::{Assignment, VolumeDuty};
use dray_model::{NodeName, VolumeDir};
use dray_proto::connect::Whom;
use dray_proto::tls::Peer;
use dray_proto::v1::copy_volume_request::Message;
use dray_proto::v1::copy_volume_response::Message as Answer;
use dray_proto::v1::peer_client::PeerClient;
use dray_proto::v1::{CopyVolumeRequest, CopyVolumeResponse};
use std::collections::BTreeMap;
use std::io::{BufWriter, Error, Write};
use std::net::SocketAddr;
use std::time::{Duration, Instant};
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::Streaming;

/// The pause before a copy that has failed goes on.
const COPY_RETRY_PAUSE: Duration = Duration::from_secs(5);
/// How often a volume is looked at while nothing is sent: whether it is wanted, and still there.
const LOOK_PAUSE: Duration = Duration::from_millis(500);
/// How many bytes go into one message.
const CHUNK_BYTES: usize = 256 << 10;

/// A second copy that is kept up to date.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Order {
    node: NodeName,
    to: SocketAddr,
    copy: VolumeDir,
    every: Duration,
}

/// Keeps all second copies up to date that the assignment names.
pub(super) async fn keep(volumes: &Volumes) {
    let mut assignment = volumes.node.watch_assignment();
    let mut sending: BTreeMap<VolumeDir, (Order, CancellationToken)> = BTreeMap::new();
    let mut tasks = JoinSet::new();
    loop {
        let wanted = orders(&assignment.borrow_and_update());
        sending.retain(|dir, (order, cancel)| {
            let stays = wanted.get(dir) == Some(order);
            if !stays {
                cancel.cancel();
            }
            stays
        });
        for (dir, order) in wanted {
            sending.entry(dir.clone()).or_insert_with(|| {
                let cancel = CancellationToken::new();
                tasks.spawn(keep_one(volumes.clone(), dir, order.clone(), cancel.clone()));
                (order, cancel)
            });
        }
        tokio::select! {
            // A task that has ended was cancelled before.
            changed = assignment.changed() => if changed.is_err() { return },
            Some(_) = tasks.join_next() => {}
        }
    }
}

fn orders(assignment: &Assignment) -> BTreeMap<VolumeDir, Order> {
    let order = |(dir, duty): (&VolumeDir, &VolumeDuty)| match duty {
        VolumeDuty::Send { node, to, copy, every_ms } => Some((
            dir.clone(),
            Order {
                node: node.clone(),
                to: *to,
                copy: copy.clone(),
                every: Duration::from_millis(*every_ms),
            },
        )),
        VolumeDuty::Discard | VolumeDuty::Keep { .. } => None,
    };
    assignment.volumes.iter().filter_map(order).collect()
}

async fn keep_one(volumes: Volumes, dir: VolumeDir, order: Order, cancel: CancellationToken) {
    while !cancel.is_cancelled() {
        if let Err(error) = connect(&volumes, &dir, &order, &cancel).await {
            tracing::debug!(volume = %dir, to = %order.to, "keep the second copy up to date: {error:#}");
        }
        tokio::select! {
            // Either way the loop looks what to do.
            () = cancel.cancelled() => {}
            () = tokio::time::sleep(COPY_RETRY_PAUSE) => {}
        }
    }
}

/// Sends states over one connection, as long as it lasts.
async fn connect(
    volumes: &Volumes,
    dir: &VolumeDir,
    order: &Order,
    cancel: &CancellationToken,
) -> Result<()> {
    let machine = &volumes.machine;
    if !machine
        .blocking({
            let dir = dir.clone();
            move |machine| Ok(volume_home(machine, &dir).is_mounted())
        })
        .await?
    {
        return Ok(());
    }
    let whom = Whom::Exactly(Peer::Node(order.node.clone()));
    let mut peer = PeerClient::new(machine.credentials.channel_to(&order.to.to_string(), whom)?);
    let (to, messages) = mpsc::channel(4);
    to.send(request(Message::Dir(order.copy.to_string()))).await.context("begin")?;
    let answers = peer.copy_volume(ReceiverStream::new(messages)).await;
    let answers = answers.map_err(|status| anyhow::anyhow!("{}", status.message()))?.into_inner();
    let sending = Sending {
        volumes: volumes.clone(),
        dir: dir.clone(),
        every: order.every,
        cancel: cancel.clone(),
        to,
        answers,
    };
    machine.blocking(move |machine| sending.run(machine)).await
}

fn request(message: Message) -> CopyVolumeRequest {
    CopyVolumeRequest { message: Some(message) }
}

/// One connection to the node that keeps the copy. Works on a thread of its own.
struct Sending {
    volumes: Volumes,
    dir: VolumeDir,
    every: Duration,
    cancel: CancellationToken,
    to: mpsc::Sender<CopyVolumeRequest>,
    answers: Streaming<CopyVolumeResponse>,
}

impl Sending {
    fn run(mut self, machine: &Machine) -> Result<()> {
        let home = volume_home(machine, &self.dir);
        let mut source = home.track(&self.volumes.node)?;
        let Answer::Sums(copy) = self.hear()? else { bail!("the copy's node didn't say what it has") };
        source.skip(&copy.sums)?;
        loop {
            let began = Instant::now();
            if !is_moving(&self.volumes, &self.dir) {
                let (cancel, writer) = (self.cancel.clone(), self.writer());
                let goes_on = || !cancel.is_cancelled();
                send_state(
                    &mut source,
                    &home.files(),
                    &goes_on,
                    &mut Copying { sending: &mut self, writer },
                )?;
            }
            while began.elapsed() < self.every {
                if self.cancel.is_cancelled() {
                    return Ok(());
                }
                ensure!(home.is_mounted(), "the volume is no longer in use");
                std::thread::sleep(LOOK_PAUSE.min(self.every));
            }
        }
    }

    fn writer(&self) -> BufWriter<Chunks> {
        BufWriter::with_capacity(CHUNK_BYTES, Chunks(self.to.clone()))
    }

    fn hear(&mut self) -> Result<Answer> {
        let answer = Handle::current().block_on(async {
            tokio::select! {
                // After this nobody asks for another answer.
                () = self.cancel.cancelled() => bail!("no longer wanted"),
                answer = self.answers.message() => Ok(answer),
            }
        })?;
        let answer = answer.map_err(|status| anyhow::anyhow!("{}", status.message()))?;
        answer.and_then(|answer| answer.message).context("the connection is closed")
    }
}

/// The rounds of one state on their way to the second copy.
struct Copying<'a> {
    sending: &'a mut Sending,
    writer: BufWriter<Chunks>,
}

impl Write for Copying<'_> {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        self.writer.write(bytes)
    }

    fn flush(&mut self) -> std::io::Result<()> {
        self.writer.flush()
    }
}

impl Rounds for Copying<'_> {
    /// Ends a round, and waits until the other node has stored it.
    fn end(&mut self, at_ms: u64) -> Result<()> {
        self.flush()?;
        let end = request(Message::RoundMs(at_ms));
        self.sending.to.blocking_send(end).context("the connection is closed")?;
        let Answer::Stored(_) = self.sending.hear()? else { bail!("the copy's node answers something else") };
        Ok(())
    }
}

/// Turns everything that is written to it into messages.
struct Chunks(mpsc::Sender<CopyVolumeRequest>);

impl Write for Chunks {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        let part = &bytes[..bytes.len().min(CHUNK_BYTES)];
        let chunk = request(Message::Chunk(part.to_vec().into()));
        self.0.blocking_send(chunk).map_err(|_| Error::other("the connection is closed"))?;
        Ok(part.len())
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}
