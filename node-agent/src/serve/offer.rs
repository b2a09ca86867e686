//! Both sides of the compatibility check before a migration, in which the source asks the target
//! whether it meets a task's requirements.

use std::fmt::Display;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use dray_agent_core::identity::FileIdentity;
use dray_migration::preflight::Blocker;
use dray_model::NodeName;
use dray_model::assignment::Assignment;
use dray_proto::internal::{OfferRequest, OfferResponse, TransferVersions};
use dray_proto::status::agent_error_message;
use dray_proto::v1::PreflightFinding;
use dray_proto::v1::Severity;
use tokio::time::timeout;
use tonic::Status;

use super::inspection::Inspection;
use crate::machine::Machine;
use crate::receive::{
    UnmetRequirement, check_requirements, mounts_to_take_over, stored_volume_bytes,
    why_devices_change,
};
use crate::rpc;
use crate::transfer::version;

/// How long a migration's source waits for the target node to answer a compatibility check. It is
/// shorter than the time for which the scheduler waits for the source.
const OFFER_TIMEOUT: Duration = Duration::from_secs(2);

/// Answers a compatibility check as a migration's target: reports the task's requirements that this
/// node doesn't meet, and its version of the transfer protocol.
pub(super) async fn handle_offer(
    machine: &Machine,
    assignment: Arc<Assignment>,
    request: OfferRequest,
) -> Result<OfferResponse, Status> {
    machine
        .blocking(move |machine| build_offer(machine, &assignment, &request))
        .await
        .map_err(rpc::internal)
}

/// The target's side of the check: reports which of a task's requirements this node doesn't meet,
/// and what the source needs to know to send the task here.
fn build_offer(
    machine: &Machine,
    assignment: &Assignment,
    request: &OfferRequest,
) -> Result<OfferResponse> {
    let versions = Some(TransferVersions { oldest: version::own(), newest: version::own() });
    // Another version's requirements may be unreadable, and that error would hide the reason.
    if request.version != version::own() {
        return Ok(OfferResponse { versions, ..OfferResponse::default() });
    }

    let (demand, unmet) = check_requirements(machine, &assignment.volumes, &request.needs)?;
    let mut offer = OfferResponse {
        findings: unmet.iter().map(unmet_finding).collect(),
        versions,
        stored_volume_bytes: stored_volume_bytes(machine, &assignment.volumes, &demand),
        vdso: dray_prerestore::vdso_image().unwrap_or_default().into(),
        ..OfferResponse::default()
    };

    // If this node takes over the source's mounts, no files are copied, so none is renumbered.
    if mounts_to_take_over(machine, &demand.identity)?.is_some() {
        offer.takes_mounts = true;
    } else {
        check_file_identity(machine, &demand.identity, &mut offer)?;
    }
    Ok(offer)
}

/// Records in `offer` whether copies of a task's files would keep their device and inode numbers on
/// this node.
fn check_file_identity(
    machine: &Machine,
    identity: &FileIdentity,
    offer: &mut OfferResponse,
) -> Result<()> {
    // Layers are identified by a checksum of their inode numbers. The source must list those
    // numbers for each layer that this node has no match for.
    let local_layers = machine.images.inode_checksums()?;
    let layers = identity.containers.values().flat_map(|container| &container.layers);
    offer.unknown_layers = layers.filter(|layer| !local_layers.contains(layer)).copied().collect();

    let device_change = why_devices_change(machine, identity)?;
    // A change of numbers is only a warning if the task can accept it, and otherwise a blocker.
    match identity.admit_migration(device_change) {
        // The files keep their numbers.
        Ok(None) => {}
        Ok(Some(why)) => {
            let message =
                format!("the task's files get other device or inode numbers, because {why}");
            offer.findings.push(finding(Severity::Warning, "FileIdentity", message));
            offer.renumbers_files = true;
        }
        Err(refusal) => offer.findings.push(finding(Severity::Blocker, "FileIdentity", refusal)),
    }
    Ok(())
}

/// Asks a migration's target node which of the task's requirements it doesn't meet. An unreachable
/// or incompatible target is also reported as a preflight finding. Also returns how many bytes of
/// the volumes it has.
pub(super) async fn query_target(
    machine: &Machine,
    target: &NodeName,
    address: &str,
    inspection: &Inspection,
) -> (Vec<PreflightFinding>, u64) {
    let asked = async {
        let mut client = rpc::peer_client(machine, target, address)?;
        let needs = serde_json::to_vec(&inspection.demand)?.into();
        let request = OfferRequest { needs, version: version::own() };
        let answer =
            timeout(OFFER_TIMEOUT, client.offer(request)).await.context("request timed out")?;
        Ok(answer
            .map_err(|status| anyhow::anyhow!("{}", agent_error_message(&status)))?
            .into_inner())
    };
    let answer: Result<OfferResponse> = asked.await;
    let stored_bytes = answer.as_ref().map_or(0, |offer| offer.stored_volume_bytes);
    let here = &machine.config.name;
    (findings(answer, |offer| Ok(version::check_offer(here, target, offer)?)), stored_bytes)
}

/// Converts a target node's answer to a compatibility check into preflight findings. `check`
/// compares the transfer protocol version; if it fails, that blocks the migration.
fn findings(
    answer: Result<OfferResponse>,
    check: impl FnOnce(&OfferResponse) -> Result<()>,
) -> Vec<PreflightFinding> {
    match answer {
        Ok(answer) => {
            let refused =
                check(&answer).err().map(|error| finding(Severity::Blocker, "OlderAgent", error));
            answer.findings.into_iter().chain(refused).collect()
        }
        Err(error) => {
            let message = format!(
                "failed to check the task's requirements on the target: {error:#}; a migration \
                 checks them again before it freezes the task"
            );
            vec![finding(Severity::Warning, "Target", message)]
        }
    }
}

fn unmet_finding(unmet: &UnmetRequirement) -> PreflightFinding {
    match unmet {
        UnmetRequirement::Blocker(need) => {
            PreflightFinding { message: unmet.to_string(), ..blocker(need) }
        }
        UnmetRequirement::WritableLayerTooLarge { .. } => {
            finding(Severity::Blocker, "InsufficientCapacity", unmet)
        }
    }
}

/// Converts a migration blocker to a finding for the user.
pub(super) fn blocker(blocker: &Blocker) -> PreflightFinding {
    let variant: String =
        format!("{blocker:?}").chars().take_while(|c| c.is_alphanumeric()).collect();
    finding(Severity::Blocker, &variant, blocker)
}

pub(super) fn finding(severity: Severity, check: &str, message: impl Display) -> PreflightFinding {
    PreflightFinding {
        severity: severity.into(),
        check: check.into(),
        message: format!("{message:#}"),
    }
}

#[cfg(test)]
mod tests {
    use anyhow::anyhow;
    use dray_migration::preflight::TargetResource;

    use super::*;

    #[test]
    fn unmet_needs_block_and_unreachable_target_warns() {
        let lacks = blocker(&Blocker::InsufficientCapacity {
            of: TargetResource::Disk,
            needed: 9,
            available: 7,
        });

        assert_eq!(
            (lacks.severity(), lacks.check.as_str()),
            (Severity::Blocker, "InsufficientCapacity")
        );

        assert!(
            lacks
                .message
                .starts_with("the task needs 9 bytes of disk space on the target, but only 7")
        );

        let offer =
            || Ok(OfferResponse { findings: vec![lacks.clone()], ..OfferResponse::default() });
        assert_eq!(findings(offer(), |_| Ok(())), std::slice::from_ref(&lacks));

        let older = findings(offer(), |_| Err(anyhow!("too old"))).remove(1);
        assert_eq!((older.severity(), older.message.as_str()), (Severity::Blocker, "too old"));
        let silent = findings(Err(anyhow!("no route")), |_| Ok(())).remove(0);
        assert_eq!(silent.severity(), Severity::Warning);

        assert!(silent.message.contains("failed to check") && silent.message.contains("no route"));
    }
}
