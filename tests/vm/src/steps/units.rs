//! Tests what only the real systemd units can show.

use anyhow::Result;

use crate::cluster::LONG_TIMEOUT;
use crate::steps::VmTestEnv;

pub(crate) fn reload_and_back_up(lab: &mut VmTestEnv) -> Result<String> {
    let cluster = &lab.cluster;
    for number in 1..=3 {
        cluster.guest(number)?.run(include_str!("units/reload.sh"), LONG_TIMEOUT)?;
        cluster.await_nodes(3)?;
    }

    cluster.guest(1)?.run(include_str!("units/backup.sh"), 2 * LONG_TIMEOUT)?;
    Ok(String::from("a typo stopped no daemon, and restic ran in the scheduler's sandbox"))
}
