//! Says what is left of a release after some of its workloads were rolled back. A rollback concerns
//! one workload, and everything else that was applied with it stays.

use std::collections::BTreeSet;

use dray_api::Object as _;
use dray_api::wait::is_rolled_back;
use dray_client::{CallError, Client, Selection};
use dray_proto::status::Reason;
use dray_proto::v1::apply_result::Result as Applied;
use dray_proto::v1::{Change, Workload};

use super::{applied_workload, change};

/// Adds to the error of an `apply` which of the `applied` objects keep the failed release.
pub(super) async fn explain(
    error: anyhow::Error,
    applied: &[Applied],
    client: &Client,
) -> anyhow::Error {
    let call_error = error.downcast_ref::<CallError>();
    if applied.len() < 2 || call_error.is_some_and(|one| !one.has_reason(Reason::ConditionFailed)) {
        return error;
    }

    // Without the list, the error is still right, though less complete.
    let names = applied.iter().filter_map(applied_workload).map(|one| one.name().to_owned());
    let names: Vec<String> = names.collect();
    let listed = client.list::<Workload>(&Selection::any_of("name", names.iter())).await;
    let current = listed.unwrap_or_default();

    match &keeping_the_release(applied, &current)[..] {
        [] => error,
        kept => anyhow::anyhow!(
            "{error:#}\nnot rolled back, and still at the new release: {}; to change that, apply \
             the previous or corrected files",
            kept.join(", ")
        ),
    }
}

/// Returns the changed objects that weren't rolled back, as `KIND/NAME`, if any workload was.
fn keeping_the_release(applied: &[Applied], current: &[Workload]) -> Vec<String> {
    let rolled_back: BTreeSet<String> = current
        .iter()
        .filter(|workload| is_rolled_back(workload))
        .map(|workload| format!("workload/{}", workload.name()))
        .collect();

    let changed = applied.iter().filter(|result| change(result) != Change::Unchanged);
    let (gone, kept): (Vec<_>, Vec<_>) =
        changed.filter_map(kind_and_name).partition(|object| rolled_back.contains(object));
    if gone.is_empty() { Vec::new() } else { kept }
}

fn kind_and_name(result: &Applied) -> Option<String> {
    Some(match result {
        Applied::Workload(response) => format!("workload/{}", response.workload.as_ref()?.name()),
        Applied::Secret(response) => format!("secret/{}", response.secret.as_ref()?.name()),
        Applied::Config(response) => format!("config/{}", response.config.as_ref()?.name()),
        Applied::Object(result) => format!("{}/{}", result.kind, result.name),
    })
}
