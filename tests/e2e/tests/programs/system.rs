//! A whole Debian with systemd as its first process migrates, and so does an SSH session into it.

use anyhow::{Result, ensure};
use dray_e2e::app_fixture::{AppSpec, DEFAULT_APP, with_app};

const DEBIAN: AppSpec<'_> = AppSpec {
    name: "debian",
    image: "debian",
    client: "debian",
    budget: "1s",
    systemd: true,
    ..DEFAULT_APP
};

/// Prints what must stay the same: the state of the system, systemd's warnings, and each service's
/// process, cgroup and invocation.
const STATE: &str = include_str!("system/state.sh");

/// Runs a transient unit for each number that it reads, and then counts their lines in the journal.
const UNITS: &str = include_str!("system/units.sh");

#[test]
fn debian_with_systemd() -> Result<()> {
    with_app(DEBIAN, |stage| {
        let key = stage.run(
            "mkdir -p /root/.ssh; ssh-keygen -q -N '' -f /root/.ssh/id_ed25519; cat \
             /root/.ssh/*.pub",
        )?;
        stage.run_in_app(&format!(
            "mkdir -p /root/.ssh; echo '{key}' >/root/.ssh/authorized_keys"
        ))?;

        let ssh = format!("ssh -o StrictHostKeyChecking=accept-new {}", stage.ip()?);
        let before = stage.run_until_ok(&format!("{ssh} '{STATE}'"))?;
        ensure!(
            before.starts_with("running") && before.contains("0::/system.slice/cron.service"),
            "{before}"
        );

        let numbers = "n=0; until [ -e /tmp/stop ]; do n=$((n + 1)); echo $n; sleep 0.3; done; \
                       echo $n >/tmp/count";
        let report = stage.migrate_under_load(&format!("({numbers}) | {ssh} '{UNITS}'"))?;
        ensure!(
            report.trim() == format!("{} lines", stage.run("cat /tmp/count")?.trim()),
            "{report}"
        );

        let after = stage.run(&format!("{ssh} '{STATE}'"))?;
        ensure!(after == before, "{before}\n{after}");
        stage.run(&format!(
            "{ssh} 'systemctl restart cron && echo \"* * * * * root touch /run/cron-ran\" \
             >/etc/cron.d/test'"
        ))?;

        stage
            .run(&format!(
                "{ssh} 'timeout 150 sh -c \"until [ -e /run/cron-ran ]; do sleep 1; done\"'"
            ))
            .map(drop)
    })
}
