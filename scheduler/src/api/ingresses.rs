//! `IngressService`.

mod objects;

use std::collections::BTreeSet;

use dray_api::manifest::identify;
use dray_model::ingress::{NAMESPACE, ROUTES_SECRET};
use dray_model::object::key;
use dray_proto::time::from_ms;
use dray_proto::v1 as wire;
use dray_scheduler_core::ingress::{self, Site};
use dray_scheduler_core::state::IngressHost;
use dray_scheduler_core::{Change, Refusal, State};
use imbl::OrdMap;
use tonic::{Request, Status};
use wire::apply_response::Message;
use wire::ingress_service_server::IngressService;

use super::apply::{ApplyOptions, Origin, validate_documents};
use super::kind::{Kind, View, reads, render_conditions};
use super::stream::{ResponseStream, produce};
use super::{Api, WriteOptions};
use crate::cluster::RpcResult;

impl IngressService for Api {
    type EnableIngressStream = ResponseStream<wire::ApplyResponse>;

    reads! {
        get_ingress(GetIngressRequest) -> Ingress,
        list_ingresses(ListIngressesRequest) -> ListIngressesResponse,
        watch_ingresses(WatchIngressesRequest) -> WatchIngressesResponse in WatchIngressesStream,
        wait_ingress(WaitIngressRequest) = "Ready"
    }

    async fn enable_ingress(
        &self,
        request: Request<wire::EnableIngressRequest>,
    ) -> RpcResult<Self::EnableIngressStream> {
        let request = request.into_inner();
        let validate_only = request.validate_only;
        let state = self.snapshot().await?;
        let definitions =
            self.compute_on_thread(move || objects::definitions(&state, &request)).await??;

        let mut items = validate_documents(definitions.clone(), &Origin::Single)?;
        // The definitions include the ingress's namespace and its routes secret only if `state`
        // lacked them. Another call may have created them since, so require that they are still
        // absent, instead of overwriting them.
        for (item, definition) in items.iter_mut().zip(&definitions) {
            let (_, metadata) = identify(definition);
            if [NAMESPACE, ROUTES_SECRET].contains(&metadata.name.as_str()) {
                item.require_absent();
            }
        }

        let options = ApplyOptions {
            write: WriteOptions::without_request_id(validate_only),
            ..Default::default()
        };
        self.authorize_items(&items, &options).await?;

        let api = self.clone();
        Ok(produce(move |out| async move {
            // A dry run also shows the documents that would be applied.
            if validate_only {
                for definition in definitions {
                    let document = wire::Document { object: Some(definition) };
                    out.report(Message::Document(document)).await?;
                }
            }

            let (_, results) = api.apply_all(&items, &Origin::Single, options, Some(&out)).await?;
            out.report_results(results).await
        }))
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
        if has_workloads {
            state.ingress_hosts().keys().cloned().collect()
        } else {
            BTreeSet::new()
        }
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
        // `Site` has the longest path first, for matching. Users see the shortest first.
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
