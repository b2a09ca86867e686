//! Display of the ingress's hosts.

use std::time::{Duration, UNIX_EPOCH};

use dray_api::Object as _;
use dray_api::wait::READY;
use dray_proto::time::WireTime;
use dray_proto::v1 as wire;

use super::{ApiObject, Cells, KindInfo, Namespacing};
use crate::output::describe::{fields, section};
use crate::output::table::plain;
use crate::output::text::if_known;

impl ApiObject for wire::Ingress {
    fn info() -> KindInfo {
        KindInfo {
            names: ["ingress", "ingresses", "ing"],
            columns: &["HOST", "STATUS", "ROUTES", "ADDRESS", "ISSUER", "EXPIRES"],
            wide_columns: &["NAMESPACE", "MESSAGE"],
            related: &[],
            max_listed: usize::MAX,
            delete: None,
        }
    }

    fn namespacing() -> Namespacing {
        Namespacing::None
    }

    fn cells(&self, now_ms: u64) -> Cells {
        let routes: Vec<_> =
            self.paths.iter().map(|route| format!("{}={}", route.path, target(route))).collect();
        let status = self.condition(READY).map(|ready| ready.reason.clone()).unwrap_or_default();
        let narrow = vec![
            self.name().into(),
            status,
            routes.join(","),
            self.address.clone(),
            self.issuer.clone(),
            expiry(self),
        ];

        (narrow, vec![self.owner.clone(), self.remark(now_ms)])
    }

    fn remark(&self, _: u64) -> String {
        self.condition(READY).map(|ready| ready.message.clone()).unwrap_or_default()
    }

    fn describe(&self, now_ms: u64) -> anyhow::Result<String> {
        let head = fields(&[
            ("Host", self.name().into()),
            ("Namespace", self.owner.clone()),
            ("Status", self.condition(READY).map(|ready| ready.reason.clone()).unwrap_or_default()),
            ("Message", self.remark(now_ms)),
            ("Address", self.address.clone()),
            ("Issuer", self.issuer.clone()),
            ("Expires", expiry(self)),
        ]);
        let rows = self.paths.iter().map(|route| vec![route.path.clone(), target(route)]).collect();
        Ok(head + &section("Routes", &plain(&["PATH", "TARGET"], rows)))
    }

    fn texts_mut(&mut self) -> Vec<&mut String> {
        self.paths.iter_mut().flat_map(|route| [&mut route.path, &mut route.redirect]).collect()
    }
}

fn target(route: &wire::IngressPath) -> String {
    if route.redirect.is_empty() {
        format!("{}:{}", route.workload, route.port)
    } else {
        route.redirect.clone()
    }
}

fn expiry(host: &wire::Ingress) -> String {
    if_known(host.expires_at.ms(), |ms| {
        humantime::format_rfc3339_seconds(UNIX_EPOCH + Duration::from_millis(ms)).to_string()
    })
}
