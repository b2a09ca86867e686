//! The `clusterctl` subcommands, one module each. A subcommand reads its arguments, sends requests
//! to the cluster, and prints the responses through `output`.

pub(crate) mod apply;
pub(crate) mod attach;
pub(crate) mod audit;
pub(crate) mod auth;
pub(crate) mod checkpoint;
pub(crate) mod cluster;
pub(crate) mod completion;
pub(crate) mod context;
pub(crate) mod convert;
pub(crate) mod cordon;
pub(crate) mod cp;
pub(crate) mod debug;
pub(crate) mod delete;
pub(crate) mod describe;
pub(crate) mod diff;
pub(crate) mod doctor;
pub(crate) mod drain;
pub(crate) mod edit;
pub(crate) mod exec;
pub(crate) mod explain;
pub(crate) mod get;
pub(crate) mod image;
pub(crate) mod ingress;
pub(crate) mod join;
pub(crate) mod join_token;
pub(crate) mod kill;
pub(crate) mod label;
pub(crate) mod leave;
#[cfg_attr(not(target_os = "linux"), path = "cmd/local_unsupported.rs")]
pub(crate) mod local;
pub(crate) mod logs;
pub(crate) mod migrate;
pub(crate) mod namespace;
pub(crate) mod node;
pub(crate) mod pause;
pub(crate) mod port_forward;
pub(crate) mod proxy;
pub(crate) mod rebalance;
pub(crate) mod registry;
pub(crate) mod restart;
pub(crate) mod rollout;
pub(crate) mod run;
pub(crate) mod scale;
pub(crate) mod scheduler;
pub(crate) mod secret;
pub(crate) mod set;
pub(crate) mod taint;
pub(crate) mod task;
pub(crate) mod token;
pub(crate) mod top;
pub(crate) mod ui;
pub(crate) mod user;
pub(crate) mod version;
pub(crate) mod volume;
pub(crate) mod wait;
pub(crate) mod why;

use crate::error::bail_usage;
use crate::object::{ObjectKind, ObjectSelection};
use crate::output::{ScopeFlag, style};
use crate::wait::EXIT_INTERRUPTED;

/// Parses workload names from command-line arguments. `verb` is the past participle, such as
/// "scaled", for the error message if an argument names another kind of object.
fn workload_names(args: &[String], namespace: &str, verb: &str) -> anyhow::Result<Vec<String>> {
    let ObjectSelection { kind, names } =
        ObjectSelection::parse_with_default_kind(ObjectKind::Workload, args, namespace)?;
    if kind != ObjectKind::Workload {
        bail_usage!("only workloads can be {verb}, not objects of kind {}", kind.singular());
    }
    Ok(names)
}
