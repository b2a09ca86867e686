//! The protocol versions that this release supports.
//!
//! So that rolling upgrades stay tested, a daemon can simulate the next release: see
//! [`simulates_next`].

use std::sync::LazyLock;

/// The version of the protocol between agents and schedulers.
pub const AGENT_PROTOCOL: u32 = 2;
/// The version of that protocol in a cluster whose upgrade to this release isn't complete.
pub const OLDEST_AGENT_PROTOCOL: u32 = 1;

/// The environment variable, and its only effective value, that make a daemon simulate the next
/// release.
pub const SIMULATE_NEXT: (&str, &str) = ("DRAY_TEST_NEXT_VERSION", "this-cluster-is-disposable");

/// Whether this daemon simulates the next release, to test rolling upgrades: it then also supports
/// the next cluster version and the next version of each protocol. Once all daemons of a cluster do
/// so, the cluster version is raised, and the cluster rejects every real release.
pub fn simulates_next() -> bool {
    static IS_SET: LazyLock<bool> = LazyLock::new(|| {
        std::env::var_os(SIMULATE_NEXT.0).is_some_and(|value| value == SIMULATE_NEXT.1)
    });
    *IS_SET
}

/// This daemon's release, such as `1.1.0`, or the next minor one if it simulates that.
pub fn release() -> String {
    let minor = env!("CARGO_PKG_VERSION_MINOR").parse::<u32>();
    match minor {
        Ok(minor) if simulates_next() => {
            format!("{}.{}.0-simulated", env!("CARGO_PKG_VERSION_MAJOR"), minor + 1)
        }
        Ok(_) | Err(_) => env!("CARGO_PKG_VERSION").into(),
    }
}

/// The newest protocol version that this daemon supports: `released`, or one more if it simulates
/// the next release for upgrade tests.
pub fn newest(released: u32) -> u32 {
    released + u32::from(simulates_next())
}
