//! Display names of the API's enum values: camelCase as in manifests, and capitalized in tables.

use std::fmt::Debug;

use dray_proto::v1::Change;

/// Returns the camelCase name of an API enum's value: `preCopy` for `MigrationPhase::PreCopy`. An
/// unrecognized value, which may come from a newer scheduler, is `unknown`.
pub(crate) fn of(value: impl Debug + Into<i32>) -> String {
    match format!("{value:?}").as_str() {
        "Unspecified" => "unknown".into(),
        variant => variant[..1].to_lowercase() + &variant[1..],
    }
}

/// Display name of the result of `apply` for a workload, using kubectl's terms.
pub(crate) fn change(change: Change) -> String {
    if change == Change::Updated { "configured".into() } else { of(change) }
}

/// Capitalizes the first letter: `backOff` becomes `BackOff`.
pub(crate) fn title(word: impl AsRef<str>) -> String {
    let mut letters = word.as_ref().chars();
    letters.next().into_iter().flat_map(char::to_uppercase).chain(letters).collect()
}

#[cfg(test)]
mod tests {
    use dray_proto::v1::{DirtyTracking, MigrationMode, MigrationPhase, TaskPhase};

    use super::*;

    #[test]
    fn names_follow_the_manifest_and_kubectl() {
        assert_eq!(of(MigrationPhase::PreCopy), "preCopy");
        assert_eq!(of(DirtyTracking::SoftDirty), "softDirty");
        assert_eq!(of(TaskPhase::Unspecified), "unknown");
        assert_eq!(title(of(TaskPhase::BackOff)), "BackOff");
        assert_eq!(of(MigrationMode::Stopcopy), "stopcopy");
        assert_eq!([Change::Updated, Change::Created].map(change), ["configured", "created"]);
    }
}
