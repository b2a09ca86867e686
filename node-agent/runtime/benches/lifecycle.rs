//! Benchmarks each container lifecycle step and the shim's memory usage. (`make bench` compares the
//! total with runc.)
//!
//! `cargo bench -p dray-runtime`. Needs root and `/bin/busybox` (busybox-static).

use std::fs;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, Instant};

use dray_runtime::{
    Bundle, CgroupRoot, IdMap, InstanceId, LogLimits, Runtime, ShimEvent, SpecOverrides,
    build_spec, dispatch,
};
use oci_spec::image::ImageConfiguration;

const ROUNDS: usize = 40;

fn main() -> ExitCode {
    if let Some(code) = dispatch(std::env::args_os()) {
        return code;
    }

    match measure() {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("lifecycle: {error}");
            ExitCode::FAILURE
        }
    }
}

type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;

/// Durations of each lifecycle step across all rounds.
#[derive(Default)]
struct StepDurations {
    create: Vec<Duration>,
    start: Vec<Duration>,
    end: Vec<Duration>,
    delete: Vec<Duration>,
    /// Create, start and delete, excluding the wait for the process to exit.
    whole: Vec<Duration>,
}

fn measure() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let image = create_image(&dir.path().join("image"))?;
    let cgroups = CgroupRoot::discover(Path::new(&format!("dray-bench-{}", std::process::id())))?;
    cgroups.ensure()?;

    // As on a node, where /run is a tmpfs.
    let run_dir = tempfile::tempdir_in("/dev/shm")?;
    let runtime = Runtime::new(dir.path().join("containers"), run_dir.path())?;
    let mut times = StepDurations::default();
    for round in 0..ROUNDS {
        run(&runtime, &bundle(&runtime, &cgroups, &image, round)?, &mut times)?;
    }

    report(&mut times);
    report_shim_memory(&runtime, &bundle(&runtime, &cgroups, &image, ROUNDS)?)?;
    Ok(cgroups.cgroup().remove()?)
}

fn bundle(runtime: &Runtime, cgroups: &CgroupRoot, image: &Path, round: usize) -> Result<Bundle> {
    let instance = InstanceId::new(format!("bench-0@{round}"))?;
    let overrides = SpecOverrides { args: Some(vec!["true".into()]), ..SpecOverrides::default() };
    Ok(Bundle {
        spec: build_spec(&ImageConfiguration::default(), &overrides)?,
        user: None,
        idmap: Some(IdMap::at(800 * 65536)),
        layers: vec![image.to_owned()],
        writable_dir: runtime.instance_dir(&instance),
        writable_bytes: 1 << 30,
        device_minors: Vec::new(),
        cgroup: cgroups.instance(&instance),
        link: None,
        secret_env: None,
        role: dray_runtime::ContainerRole::Standalone,
        logs: LogLimits::default(),
        journal: None,
        files: Vec::new(),
        instance,
    })
}

fn run(runtime: &Runtime, bundle: &Bundle, times: &mut StepDurations) -> Result<()> {
    let begun = Instant::now();
    let container = runtime.create(bundle)?;
    let created = Instant::now();
    let mut events = container.events()?;
    container.start()?;

    let started = Instant::now();
    while !matches!(events.next()?.ok_or("shim exited unexpectedly")?, ShimEvent::Exited { .. }) {}
    let ended = Instant::now();
    runtime.delete(&bundle.instance)?;
    times.add([begun, created, started, ended, Instant::now()]);

    Ok(())
}

impl StepDurations {
    fn add(&mut self, [begun, created, started, ended, deleted]: [Instant; 5]) {
        self.create.push(created - begun);
        self.start.push(started - created);
        self.end.push(ended - started);
        self.delete.push(deleted - ended);
        self.whole.push((started - begun) + (deleted - ended));
    }
}

fn report(times: &mut StepDurations) {
    let mut line = String::new();
    let steps: [(&str, &mut Vec<Duration>); 5] = [
        ("create", &mut times.create),
        ("start", &mut times.start),
        ("end", &mut times.end),
        ("delete", &mut times.delete),
        ("create+start+delete", &mut times.whole),
    ];
    for (step, values) in steps {
        let median = median(values);
        line.push_str(&format!("{step} {:.1} ms, ", median.as_secs_f64() * 1e3));
    }

    println!("{line}median of {ROUNDS}");
}

fn median(values: &mut [Duration]) -> Duration {
    values.sort_unstable();
    values.get(values.len() / 2).copied().unwrap_or_default()
}

fn report_shim_memory(runtime: &Runtime, bundle: &Bundle) -> Result<()> {
    let container = runtime.create(bundle)?;
    let shim = container.status()?.shim.pid;
    let rollup = fs::read_to_string(format!("/proc/{shim}/smaps_rollup"))?;
    let status = fs::read_to_string(format!("/proc/{shim}/status"))?;
    let find = |text: &str, key: &str| {
        text.lines().find_map(|line| line.strip_prefix(key)).unwrap_or_default().trim().to_owned()
    };
    println!("shim: RssAnon {}, Pss {}", find(&status, "RssAnon:"), find(&rollup, "Pss:"));
    runtime.delete(&bundle.instance)?;
    Ok(())
}

fn create_image(image: &Path) -> Result<PathBuf> {
    for dir in ["bin", "etc", "proc", "sys", "dev"] {
        fs::create_dir_all(image.join(dir))?;
    }
    fs::copy("/bin/busybox", image.join("bin/busybox"))?;
    std::os::unix::fs::symlink("busybox", image.join("bin/true"))?;
    Ok(image.to_owned())
}
