//! `IngressService`.

use std::collections::BTreeSet;

use dray_model::object::key;
use dray_proto::time::from_ms;
use dray_proto::v1 as wire;
use dray_scheduler_core::ingress::{self, Site};
use dray_scheduler_core::state::IngressHost;
use dray_scheduler_core::{Change, Refusal, State};
use imbl::OrdMap;
use tonic::Status;
use wire::ingress_service_server::IngressService;

use super::Api;
use super::kind::{Kind, View, reads, render_conditions};

impl IngressService for Api {
    reads! {
        get_ingress(GetIngressRequest) -> Ingress,
        list_ingresses(ListIngressesRequest) -> ListIngressesResponse,
        watch_ingresses(WatchIngressesRequest) -> WatchIngressesResponse in WatchIngressesStream,
        wait_ingress(WaitIngressRequest) = "Ready"
    }
}

impl Kind for wire::Ingress {
    /// A host belongs to a namespace, but its name doesn't say to which.
    const IS_NAMESPACED: bool = false;

    type Id = String;
    type Record = IngressHost;

    fn table(state: &State) -> &OrdMap<String, IngressHost> {
        state.ingress_hosts()
    }

    fn change(host: &String) -> Change {
        Change::Object(key("ingress", host))
    }

    fn affected(state: &State, changes: &BTreeSet<&Change>) -> BTreeSet<String> {
        let has_workloads = changes.iter().any(|change| matches!(change, Change::Workload(_)));
        state.ingress_hosts().keys().filter(|_| has_workloads).cloned().collect()
    }

    fn namespace(state: &State, host: &String) -> Option<String> {
        Some(state.ingress_hosts().get(host)?.namespace().into())
    }

    fn not_found(host: String) -> Status {
        super::error::refusal_status(Refusal::UnknownObject { key: key("ingress", &host) })
    }

    /// The status also depends on tasks, secrets and the time.
    fn is_volatile(_: &State, _: &IngressHost, _: u64) -> bool {
        true
    }

    fn render(view: &mut View<'_>, host: &IngressHost) -> wire::Ingress {
        let site = Site::of(view.state, host);
        let routes = site.routes.iter().rev().map(|(workload, route)| wire::IngressPath {
            path: route.path.clone(),
            workload: workload.name.to_string(),
            port: route.port.unwrap_or_default().into(),
            redirect: route.redirect.clone().unwrap_or_default(),
        });

        let certificate = site.status().and_then(|status| status.certificate.clone());
        let floating_ip = ingress::task(view.state).and_then(|task| task.floating_ip);
        wire::Ingress {
            metadata: Some(wire::Metadata::default()),
            owner: site.namespace.into(),
            paths: routes.collect(),
            address: floating_ip.map(|ip| ip.address.to_string()).unwrap_or_default(),
            expires_at: certificate
                .as_ref()
                .and_then(|certificate| from_ms(certificate.expires_ms)),
            issuer: certificate.map(|certificate| certificate.issuer).unwrap_or_default(),
            conditions: render_conditions(vec![site.condition(view.now_ms)]),
        }
    }
}
