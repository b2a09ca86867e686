//! A block device's I/O counters (the kernel's block/stat.rst). They are compared with a volume's
//! tracked writes to detect any that were missed.

use std::fs::{self, File};
use std::io;
use std::ops::{Add, Sub};
use std::os::unix::fs::FileExt;

use rustix::fs::{major, minor};

/// Counts of 512-byte sectors. Signed, because the type is also used for differences.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Sectors {
    /// Sectors of writes and of write-zeroes requests.
    pub written: i64,
    /// Sectors of discards.
    pub discarded: i64,
}

/// One reading of a block device's I/O counters.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct CounterReading {
    pub(crate) sectors: Sectors,
    /// Whether the block device had no I/O request in flight.
    pub(crate) is_idle: bool,
}

/// The open sysfs `stat` file of a block device.
#[derive(Debug)]
pub(crate) struct DeviceCounters(File);

impl DeviceCounters {
    /// Opens a block device's I/O counters in sysfs, and enables `iostats` if a udev rule has
    /// disabled it.
    pub(crate) fn open(device: u64) -> io::Result<Self> {
        let dir = format!("/sys/dev/block/{}:{}", major(device), minor(device));
        let switch = format!("{dir}/queue/iostats");
        if fs::read_to_string(&switch)?.trim() != "1" {
            fs::write(&switch, "1")?;
        }
        File::open(format!("{dir}/stat")).map(Self)
    }

    pub(crate) fn read(&self) -> io::Result<CounterReading> {
        let mut bytes = [0; 512];
        let length = self.0.read_at(&mut bytes, 0)?;
        let text = String::from_utf8_lossy(&bytes[..length]);
        parse(&text)
            .ok_or_else(|| io::Error::other(format!("unexpected device statistics {text:?}")))
    }
}

fn parse(stat: &str) -> Option<CounterReading> {
    let field = |index: usize| stat.split_ascii_whitespace().nth(index)?.parse::<i64>().ok();
    Some(CounterReading {
        sectors: Sectors { written: field(6)?, discarded: field(13)? },
        is_idle: field(8)? == 0,
    })
}

impl Add for Sectors {
    type Output = Self;
    fn add(self, other: Self) -> Self {
        Self { written: self.written + other.written, discarded: self.discarded + other.discarded }
    }
}

impl Sub for Sectors {
    type Output = Self;
    fn sub(self, other: Self) -> Self {
        Self { written: self.written - other.written, discarded: self.discarded - other.discarded }
    }
}
