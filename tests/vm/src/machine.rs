//! A QEMU VM, emulated without KVM. It boots from its own overlay on the shared base image, has one
//! NIC on the test switch, and never outlives this process.

use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use clap::ValueEnum;

use crate::guest::Guest;
use crate::switch::NicSockets;

/// Boot timeout. One VM boots in 40 s, but three at once on a busy host can take ten minutes.
pub const BOOT_TIMEOUT: Duration = Duration::from_secs(900);

/// QEMU's `-icount` setting: the VM's clock counts instructions (2^1 ns each) and follows host time
/// only while idle. The VM is slow, but its timers don't expire just because the host deschedules
/// it for seconds.
const ICOUNT: &str = "shift=1,sleep=on";

/// The release of Debian that the VMs run.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Debian {
    /// Debian 12, with Linux 6.1
    #[value(name = "12")]
    Bookworm,
    /// Debian 13, with Linux 6.12
    #[value(name = "13")]
    Trixie,
}

impl Debian {
    /// Returns the major version, as in `/etc/os-release`.
    #[must_use]
    pub fn version(self) -> u8 {
        match self {
            Debian::Bookworm => 12,
            Debian::Trixie => 13,
        }
    }

    /// Returns the best dirty page tracking of the release's stock kernel.
    pub(crate) fn dirty_tracking(self) -> &'static str {
        match self {
            Debian::Bookworm => "softDirty",
            Debian::Trixie => "writeProtect",
        }
    }
}

/// A kernel that the VM image can boot.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kernel {
    /// The release's stock kernel.
    Stable,
    /// A newer kernel from the release's backports.
    Backports,
}

impl Kernel {
    fn dir(self) -> &'static str {
        match self {
            Kernel::Stable => "kernel-stable",
            Kernel::Backports => "kernel-backports",
        }
    }

    /// Returns the kernel release as `uname -r` prints it. Fails if the VM images aren't built.
    pub fn version(self, images: &Path) -> Result<String> {
        let file = images.join(self.dir()).join("version");
        let text = std::fs::read_to_string(&file)
            .with_context(|| format!("failed to read {}", file.display()))?;
        Ok(text.trim().to_owned())
    }
}

/// Host paths of the VMs' images and runtime files.
#[derive(Debug, Clone)]
pub struct VmPaths {
    /// Output directory of `tests/vm/image/build.sh`, with the launchers of QEMU.
    pub tools: PathBuf,
    /// Directory with the root disk and the kernels of one release of Debian.
    pub images: PathBuf,
    /// The read-only disk image with the files to install.
    pub payload: PathBuf,
    /// Directory for this run's disks, sockets and console logs.
    pub run: PathBuf,
}

/// One VM, powered on or off.
#[derive(Debug)]
pub struct Machine {
    /// The VM's hostname.
    pub name: String,
    /// The VM's IP address on the test network.
    pub address: String,
    number: u8,
    size: VmSpec,
    paths: VmPaths,
    kernel: Kernel,
    qemu: Option<Child>,
    /// CPU time used by this VM's earlier QEMU processes.
    past_cpu_time: Duration,
}

impl Machine {
    /// Creates a powered-off VM with a fresh disk. `number` must be between 1 and 9.
    pub fn new(number: u8, size: VmSpec, paths: &VmPaths) -> Result<Machine> {
        let name = format!("machine-{number}");
        let address = format!("10.99.0.{number}");
        let machine = Machine {
            name,
            address,
            number,
            size,
            paths: paths.clone(),
            kernel: Kernel::Stable,
            qemu: None,
            past_cpu_time: Duration::ZERO,
        };

        let made = Command::new(paths.tools.join("qemu-img"))
            .args(["create", "-q", "-f", "qcow2", "-F", "raw", "-b"])
            .arg(paths.images.join("base.img"))
            .arg(machine.file("disk"))
            .status()
            .context("failed to run qemu-img")?;
        ensure!(made.success(), "qemu-img failed to create the disk for {}", machine.name);

        Ok(machine)
    }

    /// Returns the sockets that connect the VM's NIC to the switch.
    #[must_use]
    pub fn socket(&self) -> NicSockets {
        NicSockets::of(&self.paths.run, &self.name)
    }

    /// Returns a handle for running commands in the VM.
    #[must_use]
    pub fn guest(&self) -> Guest {
        Guest::new(&self.name, &self.file("agent"))
    }

    /// Replaces the VM's CPU with one of QEMU's models, from its next boot.
    pub fn set_cpu_model(&mut self, model: &'static str) {
        self.size.cpu_model = model;
    }

    /// Starts QEMU with `kernel`, first powering the VM off if it is running.
    pub fn power_on(&mut self, kernel: Kernel) -> Result<()> {
        self.cut_power();
        self.kernel = kernel;
        for left in [self.file("agent"), self.socket().machine] {
            // Remove stale sockets of a killed QEMU process.
            let _absent = std::fs::remove_file(left);
        }

        let console =
            std::fs::File::options().create(true).append(true).open(self.file("console"))?;

        // QEMU must die with this process. The parent-death signal is tied to the spawning thread,
        // which is the main thread.
        let mut command = Command::new("setpriv");
        command.args(["--pdeathsig", "KILL"]).arg(self.paths.tools.join("qemu"));
        command.args(self.arguments(kernel));
        command.stdin(Stdio::null()).stdout(console.try_clone()?).stderr(console);
        self.qemu = Some(command.spawn().context("failed to start QEMU")?);

        Ok(())
    }

    /// Waits until the VM has booted. On timeout, the error includes the last console lines.
    pub fn await_boot(&self) -> Result<()> {
        let ready = self.guest().await_ready(BOOT_TIMEOUT);
        ready.with_context(|| {
            format!("{} failed to boot; last console lines:\n{}", self.name, self.console_tail())
        })
    }

    /// Returns whether the VM is powered on.
    #[must_use]
    pub fn is_on(&self) -> bool {
        self.qemu.is_some()
    }

    /// Returns the host CPU time that the VM has used. Unlike wall time, it doesn't depend on other
    /// load on the host.
    #[must_use]
    pub fn cpu_time(&self) -> Duration {
        self.past_cpu_time
            + self.qemu.as_ref().and_then(|qemu| process_cpu_time(qemu.id())).unwrap_or_default()
    }

    /// Returns the kernel that the VM was last booted with.
    #[must_use]
    pub fn kernel(&self) -> Kernel {
        self.kernel
    }

    /// Simulates a power failure by killing QEMU. Data that the guest kernel hasn't written to disk
    /// is lost.
    pub fn cut_power(&mut self) {
        self.past_cpu_time = self.cpu_time();
        if let Some(mut qemu) = self.qemu.take() {
            // QEMU may already have exited.
            let _ended = qemu.kill();
            let _reaped = qemu.wait();
        }
    }

    fn arguments(&self, kernel: Kernel) -> Vec<String> {
        let show = |path: PathBuf| path.display().to_string();
        let boot = self.paths.images.join(kernel.dir());
        let socket = self.socket();
        let card = format!(
            "dgram,id=wire,local.type=unix,local.path={},remote.type=unix,remote.path={}",
            socket.machine.display(),
            socket.port.display()
        );

        let memory = self.size.memory_mib.to_string();
        let kernel_image = show(boot.join("vmlinuz"));
        let initrd = show(boot.join("initrd"));
        let disk = format!("file={},if=virtio,cache=writeback", self.file("disk").display());
        let payload =
            format!("file={},if=virtio,format=raw,readonly=on", self.paths.payload.display());
        let mac =
            format!("virtio-net-pci,netdev=wire,romfile=,mac=52:54:00:00:00:{:02x}", self.number);

        let agent =
            format!("socket,id=agent,server=on,wait=off,path={}", self.file("agent").display());

        // Disable the kernel's timer check, which fails if the host deschedules the vCPU. If the
        // kernel panics anyway, it reboots.
        let line = "console=ttyS0 root=/dev/vda rw quiet loglevel=4 mitigations=off net.ifnames=0 \
                    systemd.show_status=no no_timer_check panic=1";
        [
            &[
                "-nodefaults",
                "-no-user-config",
                "-machine",
                "q35",
                "-cpu",
                self.size.cpu_model,
                "-smp",
                "1",
            ][..],
            &["-accel", "tcg,thread=single,tb-size=256", "-icount", ICOUNT],
            &["-m", &memory, "-display", "none"],
            &["-monitor", "none", "-serial", "stdio", "-append", line],
            &["-kernel", &kernel_image, "-initrd", &initrd, "-drive", &disk, "-drive", &payload],
            &["-device", "virtio-rng-pci", "-netdev", &card, "-device", &mac],
            &["-device", "virtio-serial-pci", "-chardev", &agent],
            &["-device", "virtserialport,chardev=agent,name=org.qemu.guest_agent.0"],
        ]
        .concat()
        .into_iter()
        .map(str::to_owned)
        .collect()
    }

    fn console_tail(&self) -> String {
        let text = std::fs::read(self.file("console")).unwrap_or_default();
        let text = String::from_utf8_lossy(&text).into_owned();
        let lines: Vec<&str> = text.lines().collect();
        lines[lines.len().saturating_sub(15)..].join("\n")
    }

    fn file(&self, kind: &str) -> PathBuf {
        self.paths.run.join(format!("{}.{kind}", self.name))
    }
}

/// Returns the user plus system CPU time of all threads of a process.
fn process_cpu_time(pid: u32) -> Option<Duration> {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    // Field 3 is the first after the parenthesized name. utime and stime are fields 14 and 15, in
    // 10 ms ticks.
    let ticks = stat.rsplit(')').next()?.split_whitespace().skip(11).take(2);
    let ticks: u64 = ticks.map_while(|field| field.parse::<u64>().ok()).sum();
    Some(Duration::from_millis(ticks * 10))
}

impl Drop for Machine {
    fn drop(&mut self) {
        self.cut_power();
    }
}

/// The number of VMs and their hardware.
#[derive(Debug, Clone, Copy)]
pub struct VmSpec {
    /// Number of VMs.
    pub machines: u8,
    /// Memory of each VM.
    pub memory_mib: u32,
    /// The CPU model that QEMU emulates.
    pub cpu_model: &'static str,
    /// Whether there is one more VM, outside the cluster.
    pub has_client: bool,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn process_cpu_time_increases() {
        let used = || process_cpu_time(std::process::id()).unwrap();
        let before = used();
        while used() < before + Duration::from_millis(30) {}
        assert_eq!(process_cpu_time(u32::MAX), None);
    }
}
