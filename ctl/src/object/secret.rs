//! Display of secrets and configs. Their values are never shown.

use dray_api::Object as _;
use dray_model::secret::SecretKind;
use dray_proto::time::WireTime;
use dray_proto::v1 as wire;
use dray_proto::v1::config_service_client::ConfigServiceClient;
use dray_proto::v1::secret_service_client::SecretServiceClient;

use super::{ApiObject, Cells, KindInfo, ObjectKind};
use crate::output::describe::{fields, timestamp_with_age};
use crate::output::text::age;

impl ObjectKind {
    /// Maps a secret kind (secret or config) to the corresponding API object kind.
    pub(crate) fn of_secret(kind: SecretKind) -> ObjectKind {
        if kind == SecretKind::Config { ObjectKind::Config } else { ObjectKind::Secret }
    }
}

impl ApiObject for wire::Secret {
    fn info() -> KindInfo {
        KindInfo {
            names: ["secret", "secrets", "sec"],
            columns: &["NAME", "KEYS", "USED BY", "CHANGED"],
            wide_columns: &["AGE"],
            related: &[],
            max_listed: usize::MAX,
            delete: deletion!(SecretServiceClient::delete_secret(DeleteSecretRequest)),
        }
    }

    fn cells(&self, now_ms: u64) -> Cells {
        cells(self.metadata(), self.status.clone().unwrap_or_default(), now_ms)
    }

    fn describe(&self, now_ms: u64) -> anyhow::Result<String> {
        Ok(describe(self.metadata(), self.status.clone().unwrap_or_default(), now_ms))
    }
}

impl ApiObject for wire::Config {
    fn info() -> KindInfo {
        KindInfo {
            names: ["config", "configs", "cfg"],
            delete: deletion!(ConfigServiceClient::delete_config(DeleteConfigRequest)),
            ..wire::Secret::info()
        }
    }

    fn cells(&self, now_ms: u64) -> Cells {
        cells(self.metadata(), self.status.clone().unwrap_or_default(), now_ms)
    }

    fn describe(&self, now_ms: u64) -> anyhow::Result<String> {
        Ok(describe(self.metadata(), self.status.clone().unwrap_or_default(), now_ms))
    }
}

fn cells(metadata: &wire::Metadata, status: wire::SecretStatus, now_ms: u64) -> Cells {
    let wire::SecretStatus { keys, used_by, changed_at, .. } = status;
    (
        vec![
            metadata.name.clone(),
            keys.join(","),
            used_by.join(","),
            age(changed_at.ms(), now_ms),
        ],
        vec![age(metadata.created_at.ms(), now_ms)],
    )
}

fn describe(metadata: &wire::Metadata, status: wire::SecretStatus, now_ms: u64) -> String {
    fields(&[
        ("Name", metadata.name.clone()),
        ("Keys", status.keys.join(", ")),
        ("Used by", status.used_by.join(", ")),
        ("Created", timestamp_with_age(metadata.created_at.ms(), now_ms)),
        ("Changed", timestamp_with_age(status.changed_at.ms(), now_ms)),
    ])
}
