//! `RegistryService`. A registry's settings and credentials are stored as a secret of the kind
//! `Registry`.

mod settings;

use std::collections::BTreeSet;

use dray_model::image::{DEFAULT_REGISTRY, registry_name};
use dray_model::secret::{PutMode, Secret, SecretId, SecretKind};
use dray_model::validate::secret_violations;
use dray_proto::internal::Repository;
use dray_proto::v1 as wire;
use dray_scheduler_core::command::SecretWrite;
use dray_scheduler_core::{Op, Refusal, State};
pub(super) use settings::mirrors;
use tonic::{Request, Response, Status};
use wire::RegistrySettings;
use wire::registry_service_server::RegistryService;

use super::error::{check_violations, refusal_status, required};
use super::kind::{Kind, View, created, reads};
use super::secrets::stored_as_secret;
use super::{Api, WriteOptions};
use crate::cluster::RpcResult;

impl RegistryService for Api {
    reads! {
        get_registry(GetRegistryRequest) -> Registry,
        list_registries(ListRegistriesRequest) -> ListRegistriesResponse,
        watch_registries(WatchRegistriesRequest) -> WatchRegistriesResponse in WatchRegistriesStream
    }

    async fn login_registry(
        &self,
        request: Request<wire::LoginRegistryRequest>,
    ) -> RpcResult<wire::LoginRegistryResponse> {
        let wire::LoginRegistryRequest { settings, replace, validate_only } = request.into_inner();
        let given = required(settings, "settings")?;
        let given = RegistrySettings { host: registry_name(&given.host), ..given };
        settings::validate(&given)?;

        let options = WriteOptions::without_request_id(validate_only);
        self.authorize(&[format!("registry/{}", given.host)], options.audit_detail()).await?;

        let to_store = if replace {
            given.clone()
        } else {
            let stored = self.stored_settings(&given.host).await?;
            settings::with_fallback(&given, &stored)
        };

        // `check_registry` logs in only if the settings have a password. Pass it only a newly given
        // one, not the stored one, so that a mirror can be configured while the registry is down.
        let to_verify =
            RegistrySettings { password: given.password, ..self.with_defaults(&to_store).await? };
        let response = self.check_registry(to_verify).await?;
        self.store_settings(&to_store, validate_only).await?;

        Ok(response)
    }

    async fn logout_registry(
        &self,
        request: Request<wire::LogoutRegistryRequest>,
    ) -> RpcResult<wire::LogoutRegistryResponse> {
        let wire::LogoutRegistryRequest { name, all, validate_only } = request.into_inner();
        let host = registry_name(&name);
        let old =
            if all { RegistrySettings::default() } else { self.stored_settings(&host).await? };
        let rest =
            RegistrySettings { host, username: String::new(), password: String::new(), ..old };
        self.store_settings(&rest, validate_only).await?;
        Ok(Response::new(wire::LogoutRegistryResponse {
            kept: !settings::entries(&rest).is_empty(),
        }))
    }
}

impl Kind for wire::Registry {
    const IS_NAMESPACED: bool = false;

    stored_as_secret!(Registry);

    /// The settings are missing if this scheduler has the wrong key, which every pull reports.
    fn render(view: &mut View<'_>, secret: &Secret) -> wire::Registry {
        let settings = view.api.open_settings(secret).ok().map(settings::redacted);
        wire::Registry { metadata: created(secret.created_ms), settings }
    }
}

impl Api {
    pub(super) async fn repository(
        &self,
        (host, name): (String, String),
    ) -> Result<Repository, Status> {
        let registry = self.with_defaults(&self.stored_settings(&host).await?).await?;
        Ok(Repository { registry: Some(registry), name, default_port_only: false })
    }

    async fn with_defaults(&self, own: &RegistrySettings) -> Result<RegistrySettings, Status> {
        Ok(settings::with_fallback(
            own,
            &settings::shared_defaults(self.stored_settings(DEFAULT_REGISTRY).await?),
        ))
    }

    /// Loads a container registry's stored settings, without the defaults shared by all registries.
    /// Returns empty settings if none are stored.
    async fn stored_settings(&self, host: &str) -> Result<RegistrySettings, Status> {
        match self
            .snapshot()
            .await?
            .secret(&SecretId { kind: SecretKind::Registry, name: host.into() })
        {
            Some(secret) => self.open_settings(secret),
            None => Ok(RegistrySettings { host: host.into(), ..Default::default() }),
        }
    }

    fn open_settings(
        &self,
        Secret { id, values, .. }: &Secret,
    ) -> Result<RegistrySettings, Status> {
        Ok(settings::from_entries(&id.name, &self.cluster.vault().open(id, values)?))
    }

    /// Stores a container registry's settings, or deletes them if all are empty.
    async fn store_settings(
        &self,
        registry: &RegistrySettings,
        validate_only: bool,
    ) -> Result<(), Status> {
        let id = SecretId { kind: SecretKind::Registry, name: registry.host.clone() };
        let entries = settings::entries(registry);
        let op = if entries.is_empty() {
            Op::DeleteSecret { id }
        } else {
            check_violations(secret_violations(&id, &entries))?;
            let values = self.cluster.vault().seal(&self.stale_snapshot(), &id, &entries)?;
            Op::PutSecret(SecretWrite {
                id,
                values,
                mode: PutMode::Replace,
                deferred: BTreeSet::new(),
                project: String::new(),
            })
        };
        self.write(op, WriteOptions::without_request_id(validate_only)).await?;

        Ok(())
    }
}
