//! A machine in QEMU: emulated without KVM, booted from a disk of its own over the common image, with one network
//! card on the test's wire. It ends with this process at the latest.

use crate::guest::Guest;
use crate::wire::Socket;
use anyhow::{Context, Result, ensure};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

/// How long a boot may take. Alone it takes 40 s; three at once, on processors that are busy otherwise, ten minutes.
pub const BOOT: Duration = Duration::from_secs(900);

/// A machine's clock counts its instructions (2^1 ns each), and follows ours only while it has nothing to do. So it is a
/// slow machine, but not one whose processor is taken away for seconds: no timer of it runs out for that.
const CLOCK: &str = "shift=1,sleep=on";

/// Which of the image's kernels.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kernel {
    /// Debian 12's own.
    Stable,
    /// A later one, from Debian's backports.
    Backports,
}

impl Kernel {
    fn dir(self) -> &'static str {
        match self {
            Kernel::Stable => "kernel-stable",
            Kernel::Backports => "kernel-backports",
        }
    }

    /// Its version, as `uname -r` says it.
    ///
    /// # Errors
    /// When the images aren't built.
    pub fn version(self, images: &Path) -> Result<String> {
        let file = images.join(self.dir()).join("version");
        let text = std::fs::read_to_string(&file).with_context(|| format!("read {}", file.display()))?;
        Ok(text.trim().to_owned())
    }
}

/// Where everything of the machines is.
#[derive(Debug, Clone)]
pub struct Place {
    /// What `tests/vm/image/build.sh` made.
    pub images: PathBuf,
    /// The disk with what is to be installed, read-only.
    pub payload: PathBuf,
    /// Disks, sockets and consoles of this run.
    pub run: PathBuf,
}

/// One machine, on or off.
#[derive(Debug)]
pub struct Machine {
    /// Its host name.
    pub name: String,
    /// Its address on the wire.
    pub address: String,
    number: u8,
    size: Size,
    place: Place,
    kernel: Kernel,
    qemu: Option<Child>,
    /// What QEMUs that are no more have used.
    used: Duration,
}

impl Machine {
    /// The machine of this number (1 to 9), with an empty disk; off.
    ///
    /// # Errors
    /// When its disk can't be made.
    pub fn new(number: u8, size: Size, place: &Place) -> Result<Machine> {
        let (name, address) = (format!("machine-{number}"), format!("10.99.0.{number}"));
        let machine = Machine {
            name,
            address,
            number,
            size,
            place: place.clone(),
            kernel: Kernel::Stable,
            qemu: None,
            used: Duration::ZERO,
        };
        let made = Command::new(place.images.join("qemu-img"))
            .args(["create", "-q", "-f", "qcow2", "-F", "raw", "-b"])
            .arg(place.images.join("base.img"))
            .arg(machine.file("disk"))
            .status()
            .context("run qemu-img")?;
        ensure!(made.success(), "qemu-img made no disk for {}", machine.name);
        Ok(machine)
    }

    /// Where its network card is plugged in.
    #[must_use]
    pub fn socket(&self) -> Socket {
        Socket::of(&self.place.run, &self.name)
    }

    /// The way in.
    #[must_use]
    pub fn guest(&self) -> Guest {
        Guest::new(&self.name, &self.file("agent"))
    }

    /// Switches it on.
    ///
    /// # Errors
    /// When QEMU can't be started.
    pub fn switch_on(&mut self, kernel: Kernel) -> Result<()> {
        self.cut_power();
        self.kernel = kernel;
        for left in [self.file("agent"), self.socket().machine] {
            // Of an earlier QEMU, which was killed.
            let _absent = std::fs::remove_file(left);
        }
        let console = std::fs::File::options().create(true).append(true).open(self.file("console"))?;
        // Ends with this program, however that ends: the signal goes with the thread that starts it, the main one.
        let mut command = Command::new("setpriv");
        command.args(["--pdeathsig", "KILL"]).arg(self.place.images.join("qemu"));
        command.args(self.arguments(kernel));
        command.stdin(Stdio::null()).stdout(console.try_clone()?).stderr(console);
        self.qemu = Some(command.spawn().context("start QEMU")?);
        Ok(())
    }

    /// Waits until it has booted.
    ///
    /// # Errors
    /// With the end of its console, when it doesn't.
    pub fn await_boot(&self) -> Result<()> {
        let ready = self.guest().await_ready(BOOT);
        ready.with_context(|| format!("the console of {} ends with:\n{}", self.name, self.console_end()))
    }

    /// Whether it has power.
    #[must_use]
    pub fn is_on(&self) -> bool {
        self.qemu.is_some()
    }

    /// How much of this machine's processors it has used so far: unlike time, the same whatever else runs here.
    #[must_use]
    pub fn processor_time(&self) -> Duration {
        self.used + self.qemu.as_ref().and_then(|qemu| used_by(qemu.id())).unwrap_or_default()
    }

    /// What it was switched on with last.
    #[must_use]
    pub fn kernel(&self) -> Kernel {
        self.kernel
    }

    /// Takes the power away: what its kernel hasn't written is lost.
    pub fn cut_power(&mut self) {
        self.used = self.processor_time();
        if let Some(mut qemu) = self.qemu.take() {
            // One that has ended by itself is as off as wanted.
            let _ended = qemu.kill();
            let _reaped = qemu.wait();
        }
    }

    fn arguments(&self, kernel: Kernel) -> Vec<String> {
        let show = |path: PathBuf| path.display().to_string();
        let boot = self.place.images.join(kernel.dir());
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
        let payload = format!("file={},if=virtio,format=raw,readonly=on", self.place.payload.display());
        let mac = format!("virtio-net-pci,netdev=wire,romfile=,mac=52:54:00:00:00:{:02x}", self.number);
        let agent = format!("socket,id=agent,server=on,wait=off,path={}", self.file("agent").display());
        // The kernel's check of the timer counts on a processor that is not taken away; should it panic all the same, it
        // tries again.
        let line = "console=ttyS0 root=/dev/vda rw quiet loglevel=4 mitigations=off net.ifnames=0 \
                    systemd.show_status=no no_timer_check panic=1";
        [
            &["-nodefaults", "-no-user-config", "-machine", "q35", "-cpu", self.size.processor, "-smp", "1"]
                [..],
            &["-accel", "tcg,thread=single,tb-size=256", "-icount", CLOCK],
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

    fn console_end(&self) -> String {
        let text = std::fs::read(self.file("console")).unwrap_or_default();
        let text = String::from_utf8_lossy(&text).into_owned();
        let lines: Vec<&str> = text.lines().collect();
        lines[lines.len().saturating_sub(15)..].join("\n")
    }

    fn file(&self, kind: &str) -> PathBuf {
        self.place.run.join(format!("{}.{kind}", self.name))
    }
}

/// User and system time of a process, of all its threads.
fn used_by(pid: u32) -> Option<Duration> {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    // After the name in brackets come field 3 and those that follow; the two are 14 and 15, in ticks of 10 ms.
    let ticks = stat.rsplit(')').next()?.split_whitespace().skip(11).take(2);
    let ticks: u64 = ticks.map_while(|field| field.parse::<u64>().ok()).sum();
    Some(Duration::from_millis(ticks * 10))
}

impl Drop for Machine {
    fn drop(&mut self) {
        self.cut_power();
    }
}

/// Which machines.
#[derive(Debug, Clone, Copy)]
pub struct Size {
    /// How many.
    pub machines: u8,
    /// What each of them has.
    pub memory_mib: u32,
    /// The model that QEMU emulates.
    pub processor: &'static str,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_own_processor_time_grows() {
        let used = || used_by(std::process::id()).unwrap();
        let before = used();
        while used() < before + Duration::from_millis(30) {}
        assert_eq!(used_by(u32::MAX), None);
    }
}
