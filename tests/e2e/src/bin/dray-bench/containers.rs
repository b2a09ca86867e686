//! Benchmarks a container's lifecycle from creation to deletion, alternating with `runc run` of the
//! same binary and root filesystem.

use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use dray_runtime::{
    Bundle, CgroupRoot, Container, IdMap, InstanceId, LogLimits, Runtime, ShimEvent, SpecOverrides,
    build_spec,
};
use oci_spec::image::ImageConfiguration;
use serde_json::{Value, json};

use crate::report::{BaselineSamples, BenchReport};

/// First host ID of the containers' user namespace mapping, above the range of any cluster.
const ID_MAP_BASE: u32 = 60_000 * 65_536;
const EXIT_TIMEOUT: Duration = Duration::from_secs(20);

/// Creates, starts, waits for and deletes `count` containers.
pub(crate) fn measure(count: u32, report: &mut BenchReport) -> Result<()> {
    let bench = Bench::new()?;
    let with_runc = Command::new("runc").arg("--version").stdout(Stdio::null()).status().is_ok();
    if !with_runc {
        eprintln!("runc is not installed; skipping the container baseline");
    }

    let mut ours = Vec::new();
    let mut runc = Vec::new();
    for number in 0..count {
        ours.push(timed(|| bench.run_with_dray(number))?);
        if with_runc {
            runc.push(timed(|| bench.run_with_runc(number))?);
        }
    }

    report.add_percentiles(
        "container.create_start_delete",
        &ours,
        &[BaselineSamples { name: "runc", values: &runc }],
    );

    Ok(())
}

/// Returns how long `run` takes, in milliseconds.
fn timed(run: impl FnOnce() -> Result<()>) -> Result<f64> {
    let started = Instant::now();
    run()?;
    Ok(started.elapsed().as_secs_f64() * 1e3)
}

/// Dray's runtime and a runc bundle, both set up to run `/bin/true`.
struct Bench {
    dir: tempfile::TempDir,
    runtime: Runtime,
    cgroups: CgroupRoot,
}

impl Bench {
    fn new() -> Result<Bench> {
        let dir = tempfile::tempdir().context("failed to create a temporary directory")?;
        std::fs::set_permissions(dir.path(), std::fs::Permissions::from_mode(0o711))?;
        crate::image::unpack("busybox", &dir.path().join("rootfs"))?;

        let cgroups = CgroupRoot::discover(Path::new("dray-bench"))?;
        cgroups.ensure()?;
        let runtime = Runtime::new(dir.path().join("containers"), dir.path().join("run"))?;
        write_runc_config(dir.path())?;

        Ok(Bench { dir, runtime, cgroups })
    }

    fn bundle(&self, number: u32) -> Result<Bundle> {
        let instance = InstanceId::new(format!("bench-{number}@1"))?;
        let overrides =
            SpecOverrides { args: Some(vec!["/bin/true".into()]), ..SpecOverrides::default() };
        Ok(Bundle {
            spec: build_spec(&ImageConfiguration::default(), &overrides)?,
            user: None,
            idmap: Some(IdMap::at(ID_MAP_BASE)),
            layers: vec![self.rootfs()],
            writable_dir: self.runtime.instance_dir(&instance),
            writable_bytes: 1 << 30,
            device_minors: Vec::new(),
            cgroup: self.cgroups.instance(&instance),
            link: None,
            secret_env: None,
            role: dray_runtime::ContainerRole::Standalone,
            logs: LogLimits::default(),
            journal: None,
            files: Vec::new(),
            instance,
        })
    }

    fn rootfs(&self) -> PathBuf {
        self.dir.path().join("rootfs")
    }

    fn run_with_dray(&self, number: u32) -> Result<()> {
        let bundle = self.bundle(number)?;
        let container = self.runtime.create(&bundle)?;
        let events = container.events()?;
        container.start()?;
        wait_for_exit(&container, events)?;
        Ok(self.runtime.delete(&bundle.instance)?)
    }

    fn run_with_runc(&self, number: u32) -> Result<()> {
        let mut command = Command::new("runc");
        command
            .arg("--root")
            .arg(self.dir.path().join("runc"))
            .args(["run", "--bundle"])
            .arg(self.dir.path());

        let output = command
            .arg(format!("bench-{number}"))
            .stdin(Stdio::null())
            .output()
            .context("failed to run runc")?;
        ensure!(output.status.success(), "runc: {}", String::from_utf8_lossy(&output.stderr));

        Ok(())
    }
}

impl Drop for Bench {
    fn drop(&mut self) {
        for instance in self.runtime.list().unwrap_or_default() {
            if let Err(error) = self.runtime.delete(&instance) {
                eprintln!("failed to delete {instance}: {error}");
            }
        }

        if let Err(error) = self.cgroups.cgroup().remove() {
            eprintln!("failed to remove the benchmark cgroup: {error}");
        }
    }
}

fn wait_for_exit(container: &Container, mut events: dray_runtime::ContainerEvents) -> Result<()> {
    let code = loop {
        match events.next_within(EXIT_TIMEOUT)? {
            Some(ShimEvent::Exited { exit }) => break exit.code,
            Some(ShimEvent::State { state }) => match state.exit {
                Some(exit) => break exit.code,
                None => continue,
            },
            Some(_other) => continue,
            None => bail!("shim of {} exited unexpectedly", container.instance()),
        }
    };
    ensure!(code == 0, "container exited with code {code}");

    Ok(())
}

/// Writes the default `runc spec` config, changed to run `/bin/true` without a terminal.
fn write_runc_config(dir: &Path) -> Result<()> {
    if Command::new("runc").arg("spec").current_dir(dir).status().is_err() {
        return Ok(());
    }

    let path = dir.join("config.json");
    let mut config: Value = serde_json::from_slice(&std::fs::read(&path)?)?;
    config["process"]["args"] = json!(["/bin/true"]);
    config["process"]["terminal"] = json!(false);

    std::fs::write(&path, config.to_string()).context("failed to write runc's config.json")
}
