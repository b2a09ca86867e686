//! Display of pools of floating IPs.

use dray_api::Object as _;
use dray_proto::v1 as wire;
use dray_proto::v1::ip_pool_service_client::IpPoolServiceClient;

use super::{ApiObject, Cells, KindInfo, Namespacing, ObjectKind};
use crate::output::describe::{fields, section, timestamp_with_age};
use crate::output::table::{pairs, plain};
use crate::output::text::age;

impl ApiObject for wire::IpPool {
    fn info() -> KindInfo {
        KindInfo {
            names: ["ippool", "ippools", "pool"],
            columns: &["NAME", "NETWORK", "ADDRESSES", "USED", "NODES", "AGE"],
            wide_columns: &["NAMESPACES"],
            related: &[ObjectKind::Event],
            max_listed: usize::MAX,
            delete: deletion!(IpPoolServiceClient::delete_ip_pool(DeleteIpPoolRequest)),
        }
    }

    fn namespacing() -> Namespacing {
        Namespacing::None
    }

    fn cells(&self, now_ms: u64) -> Cells {
        let spec = self.spec.clone().unwrap_or_default();
        let status = self.status.clone().unwrap_or_default();
        let used = format!("{}/{}", status.tasks.len(), status.size);
        let age = age(self.created_ms(), now_ms);

        let narrow = vec![
            self.name().into(),
            spec.network,
            spec.addresses.join(","),
            used,
            status.nodes.to_string(),
            age,
        ];
        (narrow, vec![spec.namespaces.join(",")])
    }

    fn describe(&self, now_ms: u64) -> anyhow::Result<String> {
        let spec = self.spec.clone().unwrap_or_default();
        let status = self.status.clone().unwrap_or_default();
        let head = fields(&[
            ("Name", self.name().into()),
            ("Labels", pairs(&self.metadata().labels)),
            ("Network", format!("{} (nodes: {})", spec.network, status.nodes)),
            ("Addresses", spec.addresses.join(", ")),
            ("Namespaces", spec.namespaces.join(", ")),
            ("Used", format!("{} of {}", status.tasks.len(), status.size)),
            ("Created", timestamp_with_age(self.created_ms(), now_ms)),
        ]);

        let rows: Vec<_> =
            status.tasks.into_iter().map(|(address, task)| vec![address, task]).collect();
        Ok(if rows.is_empty() {
            head
        } else {
            head + &section("In use", &plain(&["ADDRESS", "TASK"], rows))
        })
    }
}
