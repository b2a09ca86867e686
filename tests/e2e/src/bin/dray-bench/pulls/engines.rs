//! A common run/remove interface for Dray, podman and Docker. All three reach the registry over the
//! cluster's underlay. Only Dray's containers get a network, which favors the other two.

use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Result, ensure};
use dray_e2e::cluster::{Cluster, built_binary};
use dray_e2e::registry::{Registry, in_netns, sh};
use dray_e2e::wait;
use rustix::process::{Pid, Signal, kill_process};

use crate::baselines::ULIMIT_FLAGS;

const ENGINE_TIMEOUT: Duration = Duration::from_secs(60);

/// A container engine that pulls and runs images.
pub(super) struct Engine {
    /// The engine's image store directory.
    pub(super) store: PathBuf,
    /// Prefix of every engine command line.
    command: String,
    run_options: String,
    netns: PathBuf,
    daemon: Option<Child>,
}

impl Engine {
    pub(super) fn dray(cluster: &Cluster) -> Result<Engine> {
        let command = format!(
            "DRAY_LOCAL_DIR={} {}",
            cluster.dir().display(),
            built_binary("clusterctl")?.display()
        );
        Engine::new(cluster, cluster.data_dir("node-1")?.join("images"), command, String::new())
    }

    pub(super) fn podman(cluster: &Cluster, dir: &Path) -> Result<Engine> {
        let command = format!(
            "podman --runtime runc --cgroup-manager cgroupfs --events-backend none \
             --storage-driver overlay --storage-opt overlay.skip_mount_home=true --root \
             {0}/podman --runroot {0}/run --tmpdir {0}/tmp",
            dir.display()
        );

        Engine::new(
            cluster,
            dir.join("podman"),
            command,
            format!("--network none --tls-verify=false {}", ULIMIT_FLAGS.join(" ")),
        )
    }

    pub(super) fn docker(cluster: &Cluster, dir: &Path, registry: &Registry) -> Result<Engine> {
        sh(dir, "command -v dockerd")?;
        let socket = format!("-H unix://{}/socket", dir.display());
        let mut engine = Engine::new(
            cluster,
            dir.join("docker"),
            format!("docker {socket}"),
            "--network none".into(),
        )?;

        // Docker needs a pure cgroup v1 or v2 tree, so mount one in a private mount namespace.
        let script = format!(
            "umount -R /sys/fs/cgroup; mount -t cgroup2 cgroup2 /sys/fs/cgroup
            exec dockerd {socket} --data-root {0}/docker --exec-root {0}/exec --pidfile {0}/pid --bridge none --iptables=false \
            --insecure-registry {1}",
            dir.display(),
            registry.address
        );

        let mut daemon = Command::new("unshare");
        daemon.args(["--mount", "sh", "-c", &script]).stdout(Stdio::null()).stderr(Stdio::null());
        engine.daemon = Some(in_netns(&engine.netns, || Ok(daemon.spawn()?))?);
        wait::until_ok("dockerd to respond", ENGINE_TIMEOUT, || engine.call("version"))?;

        Ok(engine)
    }

    fn new(
        cluster: &Cluster,
        store: PathBuf,
        command: String,
        run_options: String,
    ) -> Result<Engine> {
        Ok(Engine {
            store,
            command,
            run_options,
            netns: cluster.netns("scheduler-1")?,
            daemon: None,
        })
    }

    /// Runs a container that exits immediately, pulling its image if not present.
    pub(super) fn run(&self, image: &str) -> Result<()> {
        self.call(&format!("run --rm {} {image} true", self.run_options))
    }

    /// Removes the engine's only image, and waits until its layers are deleted.
    pub(super) fn remove(&self, image: &str) -> Result<()> {
        wait::until_ok("the image to be unused", ENGINE_TIMEOUT, || {
            self.call(&format!("image rm {image}"))
        })?;
        wait::until_ok("the layers to be removed", ENGINE_TIMEOUT, || {
            // These names match the first files of each layer.
            let left = sh(&self.store, "find . -name busybox -o -name 'aa??' | head -1")?;
            ensure!(left.is_empty(), "layer file {left} still exists");
            Ok(())
        })
    }

    fn call(&self, arguments: &str) -> Result<()> {
        in_netns(&self.netns, || sh(Path::new("/"), &format!("{} {arguments}", self.command)))
            .map(drop)
    }
}

impl Drop for Engine {
    fn drop(&mut self) {
        if let Some(daemon) = &mut self.daemon {
            // The daemon may already have exited.
            let _ = kill_process(Pid::from_child(daemon), Signal::TERM);
            let _ = daemon.wait();
        }
    }
}
