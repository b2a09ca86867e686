//! The service `Volumes`.

use super::error::{of_refusal, parsed, relayed};
use super::stream::{Boxed, relay, until_broken};
use super::{Api, WriteOptions, gone};
use dray_model::{Epoch, Liveness, NodeName, Volume, VolumeDir, VolumeId};
use dray_proto::convert::Invalid;
use dray_proto::status::with_reason;
use dray_proto::v1 as wire;
use futures::StreamExt;
use scheduler_core::{Op, Refusal, State};
use std::net::SocketAddr;
use std::time::{SystemTime, UNIX_EPOCH};
use tonic::{Code, Request, Response, Status, Streaming};
use wire::import_volume_request::Message;
use wire::store_volume_request::Message as Stored;
use wire::volumes_server::Volumes;

#[tonic::async_trait]
impl Volumes for Api {
    type ExportStream = Boxed<wire::VolumeChunk>;

    async fn list(
        &self,
        request: Request<wire::ListRequest>,
    ) -> Result<Response<wire::ListVolumesResponse>, Status> {
        let list = self.read_list(request.get_ref(), |state| {
            let volumes = state.volumes().records().values().map(|volume| render(state, volume)).collect();
            wire::ListVolumesResponse { volumes, index: state.applied() }
        });
        Ok(Response::new(list.await?))
    }

    async fn delete(
        &self,
        request: Request<wire::DeleteVolumeRequest>,
    ) -> Result<Response<wire::Volume>, Status> {
        let request = request.into_inner();
        let id: VolumeId = parsed(&request.name, "name")?;
        let options = WriteOptions { request_id: request.request_id, validate_only: request.validate_only };
        // It can't be read afterwards.
        let before = self.read(|state| named(state, &id)).await?;
        self.write(Op::DeleteVolume { id: id.clone() }, options, |_, _| ()).await?;
        // Asked again, it is gone already.
        let gone = || wire::Volume { name: id.into(), ..Default::default() };
        Ok(Response::new(before.unwrap_or_else(gone)))
    }

    async fn attach(
        &self,
        request: Request<wire::AttachVolumeRequest>,
    ) -> Result<Response<wire::Volume>, Status> {
        let request = request.into_inner();
        let to: VolumeId = parsed(&request.to, "to")?;
        let op = Op::AttachVolume { id: parsed(&request.name, "name")?, to: to.clone() };
        let options = WriteOptions { request_id: request.request_id, validate_only: request.validate_only };
        let attached = self.write(op, options, |state, _| named(state, &to)).await?;
        Ok(Response::new(attached.ok_or_else(|| gone("the volume"))?))
    }

    async fn export(
        &self,
        request: Request<wire::GetRequest>,
    ) -> Result<Response<Self::ExportStream>, Status> {
        let id: VolumeId = parsed(&request.into_inner().name, "name")?;
        let (node, address, dir) = self.read(|state| home(state, &id)).await?.map_err(of_refusal)?;
        self.note_access(format!("volume/{id}"), "Export", format!("from {node}")).await?;
        let request = wire::ExportVolumeRequest { dir: dir.to_string() };
        let answer = self.agents.of(&node, address)?.export_volume(request).await;
        let chunks = answer.map_err(|status| relayed(&status, node.as_str()))?.into_inner();
        Ok(Response::new(relay(chunks, node.to_string())))
    }

    async fn import(
        &self,
        request: Request<Streaming<wire::ImportVolumeRequest>>,
    ) -> Result<Response<wire::Volume>, Status> {
        let mut file = request.into_inner();
        let first = file.message().await?.and_then(|request| request.message);
        let Some(Message::Name(name)) = first else {
            return Err(Invalid::field("name", "is missing").into());
        };
        let id: VolumeId = parsed(&name, "name")?;
        let (place, dir) = self.read(|state| place_for(state, &id)).await?;
        let Place { node, address, most_bytes } = place.ok_or_else(|| {
            with_reason(Code::Unavailable, "NoNode", "no node is ready to take the volume; start an agent")
        })?;
        let start = wire::StoreVolumeStart { dir: dir.to_string(), most_bytes };
        let (messages, broken) = until_broken(Stored::Start(start), file.map(stored), |_| Ok(()));
        let messages = messages.map(|message| wire::StoreVolumeRequest { message: Some(message) });
        let answer = self.agents.of(&node, address)?.import_volume(messages).await;
        if let Some(status) = broken.take() {
            return Err(status);
        }
        let size_bytes = answer.map_err(|status| relayed(&status, node.as_str()))?.into_inner().size_bytes;
        let op = Op::ImportVolume { id, node, dir: dir.clone(), size_bytes };
        let options = WriteOptions { request_id: String::new(), validate_only: false };
        let imported = self.write(op, options, |state, _| in_dir(state, &dir)).await?;
        Ok(Response::new(imported.ok_or_else(|| gone("the volume"))?))
    }
}

/// One message of an import, for the agent.
fn stored(message: Result<wire::ImportVolumeRequest, Status>) -> Result<Stored, Status> {
    match message?.message {
        Some(Message::Chunk(chunk)) => Ok(Stored::Chunk(chunk)),
        Some(Message::Name(_)) | None => Err(Invalid::field("chunk", "is missing").into()),
    }
}

/// The node that has a volume, and where it is there.
fn home(state: &State, id: &VolumeId) -> Result<(NodeName, SocketAddr, VolumeDir), Refusal> {
    let volume = state.volume(id).ok_or_else(|| Refusal::UnknownVolume { id: id.clone() })?;
    let node = state.node(&volume.node).filter(|node| node.liveness == Liveness::Ready);
    let lost = || Refusal::VolumeAway { id: id.clone(), node: volume.node.clone() };
    let node = node.ok_or_else(lost)?;
    Ok((node.name.clone(), node.about.peer_address, volume.dir.clone()))
}

/// A node that can take a volume.
struct Place {
    node: NodeName,
    address: SocketAddr,
    /// How much room there is.
    most_bytes: u64,
}

/// Where a new volume goes: to the others of its slot, or else where most room is.
fn place_for(state: &State, id: &VolumeId) -> (Option<Place>, VolumeDir) {
    let others: Vec<&NodeName> = state.volumes().of_slot(&id.task).map(|other| &other.node).collect();
    let ready = state.nodes().values().filter(|node| node.liveness == Liveness::Ready);
    let best = ready.max_by_key(|node| (others.contains(&&node.name), state.free(node).disk_bytes));
    let place = best.map(|node| Place {
        node: node.name.clone(),
        address: node.about.peer_address,
        most_bytes: state.free(node).disk_bytes,
    });
    // Other imports may begin before there is another entry in the log, also through other schedulers.
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    let number = u64::try_from(since.as_nanos()).unwrap_or(u64::MAX);
    (place, VolumeDir::new(id, state.clock_ms(), Epoch(0)).imported(number))
}

fn in_dir(state: &State, dir: &VolumeDir) -> Option<wire::Volume> {
    let mut volumes = state.volumes().records().values();
    volumes.find(|volume| volume.dir == *dir).map(|volume| render(state, volume))
}

fn named(state: &State, id: &VolumeId) -> Option<wire::Volume> {
    state.volume(id).map(|volume| render(state, volume))
}

fn render(state: &State, volume: &Volume) -> wire::Volume {
    wire::Volume {
        name: volume.id.to_string(),
        node: volume.node.to_string(),
        size_bytes: volume.size_bytes,
        created_ms: volume.created_ms,
        task: state.user_of_volume(volume).map(ToString::to_string).unwrap_or_default(),
        dir: volume.dir.to_string(),
        copy_node: volume.copy.as_ref().map(|copy| copy.node.to_string()).unwrap_or_default(),
        copy_dir: volume.copy.as_ref().map(|copy| copy.dir.to_string()).unwrap_or_default(),
        copy_ms: volume.copy.as_ref().and_then(|copy| copy.at_ms).unwrap_or_default(),
    }
}
