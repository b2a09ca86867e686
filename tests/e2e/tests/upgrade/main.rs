//! Upgrades of a running cluster (`make test-upgrade`).
//!
//! Most tests start from the binaries of an earlier release. In [`maintenance`], today's binaries
//! simulate the next release (see `dray_proto::version`), so that today's schedulers drive the
//! upgrade.

mod load;
mod maintenance;
mod releases;
mod replication;
mod rolling;
mod stored;
mod volume;

use std::time::Duration;

use dray_e2e::cluster::ClusterSize;

const THREE_MACHINES: ClusterSize = ClusterSize { schedulers: 3, nodes: 3 };
const WAIT_TIMEOUT: Duration = Duration::from_secs(90);
