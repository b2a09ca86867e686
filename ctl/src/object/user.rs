//! Display of users and their tokens.

use dray_api::Object as _;
use dray_proto::time::WireTime;
use dray_proto::v1 as wire;
use dray_proto::v1::user_service_client::UserServiceClient;

use super::{ApiObject, Cells, KindInfo, Namespacing, ObjectKind};
use crate::output::describe::{fields, section, timestamp_with_age};
use crate::output::table::{pairs, plain};
use crate::output::text::{age, rfc3339};

pub(crate) const TOKEN_COLUMNS: &[&str] = &["ID", "AGE", "EXPIRES", "DESCRIPTION"];

impl ApiObject for wire::User {
    fn info() -> KindInfo {
        KindInfo {
            names: ["user", "users", "usr"],
            columns: &["NAME", "ROLES", "TOKENS", "CERTIFICATE", "AGE"],
            wide_columns: &["LABELS"],
            related: &[ObjectKind::Event],
            max_listed: usize::MAX,
            delete: deletion!(UserServiceClient::delete_user(DeleteUserRequest)),
        }
    }

    fn namespacing() -> Namespacing {
        Namespacing::None
    }

    fn cells(&self, now_ms: u64) -> Cells {
        let valid = tokens(self).iter().filter(|token| token.expires_at.ms() > now_ms).count();
        let (roles, certificate) = summary(self);
        (
            vec![
                self.name().into(),
                roles,
                valid.to_string(),
                certificate,
                age(self.created_ms(), now_ms),
            ],
            vec![pairs(&self.metadata().labels)],
        )
    }

    fn describe(&self, now_ms: u64) -> anyhow::Result<String> {
        let (roles, certificate) = summary(self);
        let rows: Vec<_> = tokens(self).iter().map(|token| token_cells(token, now_ms)).collect();
        let tokens = if rows.is_empty() {
            String::new()
        } else {
            section("Tokens", &plain(TOKEN_COLUMNS, rows))
        };

        Ok(fields(&[
            ("Name", self.name().into()),
            ("Labels", pairs(&self.metadata().labels)),
            ("Roles", roles),
            ("Certificate", certificate),
            ("Created", timestamp_with_age(self.created_ms(), now_ms)),
        ]) + &tokens)
    }
}

pub(crate) fn tokens(user: &wire::User) -> &[wire::Token] {
    user.status.as_ref().map_or(&[], |status| &status.tokens)
}

pub(crate) fn token_cells(token: &wire::Token, now_ms: u64) -> Vec<String> {
    vec![
        token.id.clone(),
        age(token.created_at.ms(), now_ms),
        token_expiry(token, now_ms),
        token.description.clone(),
    ]
}

/// Formats when a token expires, such as `2027-03-28 (in 90d)`.
pub(crate) fn token_expiry(token: &wire::Token, now_ms: u64) -> String {
    let at_ms = token.expires_at.ms();
    let left = if at_ms > now_ms { format!("in {}", age(now_ms, at_ms)) } else { "expired".into() };
    format!("{} ({left})", rfc3339(at_ms).split('T').next().unwrap_or_default())
}

/// Formats a user's roles, and whether certificates are accepted.
fn summary(user: &wire::User) -> (String, String) {
    let spec = user.spec.clone().unwrap_or_default();
    (spec.roles.join(","), if spec.allow_certificate { "allowed" } else { "refused" }.into())
}
