//! Reports the result of writing a secret or config.

use dray_proto::v1::{self as wire, PutConfigResponse, PutSecretResponse};

use crate::object::Object;
use crate::output::text::dry_suffix;
use crate::output::{Printer, enum_name};

/// The result of writing a secret or config.
pub(crate) struct Stored {
    pub(crate) object: Object,
    change: wire::Change,
    effects: Vec<String>,
}

impl From<PutSecretResponse> for Stored {
    fn from(response: PutSecretResponse) -> Stored {
        let change = response.change();
        Stored {
            object: Object::Secret(response.secret.unwrap_or_default()),
            change,
            effects: response.effects,
        }
    }
}

impl From<PutConfigResponse> for Stored {
    fn from(response: PutConfigResponse) -> Stored {
        let change = response.change();
        Stored {
            object: Object::Config(response.config.unwrap_or_default()),
            change,
            effects: response.effects,
        }
    }
}

impl Stored {
    /// Prints whether the secret or config changed, and the effects on the workloads that use it.
    pub(crate) fn report(&self, dry_run: bool, out: &mut Printer) -> std::io::Result<()> {
        let kind = self.object.kind().singular();
        let name = self.object.name();
        out.line(format_args!(
            "{kind}/{name} {}{}",
            enum_name::change(self.change),
            dry_suffix(dry_run)
        ))?;
        for effect in &self.effects {
            out.line(format_args!("  {effect}"))?;
        }
        Ok(())
    }
}
