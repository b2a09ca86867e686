//! Attaches and moves volumes.

use anyhow::{Context, ensure};
use dray_api::Object as _;
use dray_client::{Client, Selection, request_id};
use dray_proto::v1::volume_service_client::VolumeServiceClient;
use dray_proto::v1::{AttachVolumeRequest, MoveVolumeRequest, Volume};

use crate::output::Printer;
use crate::output::text::dry_suffix;
use crate::wait::{WatchCache, with_timeout};

/// Gives the volume `name` to a task, by renaming it to `to`.
pub(crate) async fn attach(
    name: &str,
    to: &str,
    dry_run: bool,
    client: &Client,
    out: &mut Printer,
) -> anyhow::Result<()> {
    let request = AttachVolumeRequest {
        name: name.to_owned(),
        to: to.to_owned(),
        request_id: request_id(),
        validate_only: dry_run,
        ..Default::default()
    };

    let volume = client
        .call(async |channel| {
            VolumeServiceClient::new(channel).attach_volume(request.clone()).await
        })
        .await?;

    let dry = dry_suffix(dry_run);
    Ok(out.line(format_args!(
        "volume/{name} attached as {} on {}{dry}",
        volume.name(),
        volume.node
    ))?)
}

/// Moves a volume to `node`, together with all other volumes of the same task, and waits until the
/// move completes.
pub(crate) async fn move_to(
    name: &str,
    node: &str,
    client: &Client,
    out: &mut Printer,
) -> anyhow::Result<()> {
    let request = MoveVolumeRequest {
        name: name.into(),
        node: node.into(),
        request_id: request_id(),
        ..Default::default()
    };
    let volume = client
        .call(async |channel| VolumeServiceClient::new(channel).move_volume(request.clone()).await)
        .await?;

    let what = format!("waiting for volume/{name} to move to {node}");
    with_timeout(client, &what, out, async |_| wait_until_moved(client, volume.name(), node).await)
        .await?;

    Ok(out.line(format_args!("volume/{name} moved to {node}"))?)
}

/// Waits until the volume is on `node`. Fails once it is no longer moving there, or copying it has
/// failed.
async fn wait_until_moved(client: &Client, name: &str, node: &str) -> anyhow::Result<()> {
    let mut volumes = WatchCache::<Volume>::open(client, Selection::any_of("name", [name])).await?;
    loop {
        let found = volumes.objects.get(name);
        let volume = found.with_context(|| format!("volume/{name} was deleted or renamed"))?;
        if volume.node == node {
            return Ok(());
        }

        ensure!(
            volume.destination == node,
            "volume/{name} remains on {}: it is in use by a task, or the move was canceled",
            volume.node
        );
        ensure!(
            volume.replication_error.is_empty(),
            "failed to move volume/{name} (the cluster will keep retrying): {}",
            volume.replication_error
        );

        volumes.changed().await?;
    }
}
