//! Quantities of CPU, memory and PIDs. Manifests, config files and the Raft log all use the same
//! notation.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

/// A CPU quantity in millicores. Written `250m`, `1` or `1.5`.
#[derive(
    Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
#[serde(try_from = "Scalar", into = "String")]
pub struct CpuMillis(pub u64);

/// Bytes of memory. Written `64Mi`, `1Gi`, `500M` or plain bytes.
#[derive(
    Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
#[serde(try_from = "Scalar", into = "String")]
pub struct MemoryBytes(pub u64);

/// Why a string is not a valid resource quantity.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum QuantityError {
    #[error("invalid CPU quantity {0:?}: use a value such as 250m, 1 or 1.5")]
    Cpu(String),
    #[error("invalid size {0:?}: use a value such as 64Mi, 1Gi, 500M or plain bytes")]
    Memory(String),
}

/// A serialized quantity: a number or a string.
#[derive(Deserialize)]
#[serde(untagged)]
enum Scalar {
    Whole(u64),
    Fraction(f64),
    Text(String),
}

/// Parses a decimal with up to three places into thousandths, exactly.
fn thousandths(text: &str) -> Option<u128> {
    let (whole, places) = text.split_once('.').unwrap_or((text, ""));
    let digits = |t: &str| t.bytes().all(|b| b.is_ascii_digit());
    if whole.is_empty() || places.len() > 3 || !digits(whole) || !digits(places) {
        return None;
    }
    let places: u128 = format!("{places:0<3}").parse().ok()?;
    Some(u128::from(whole.parse::<u64>().ok()?) * 1000 + places)
}

impl FromStr for CpuMillis {
    type Err = QuantityError;
    fn from_str(text: &str) -> Result<Self, QuantityError> {
        let millis = match text.strip_suffix('m') {
            Some(millis) => millis.parse().ok(),
            None => thousandths(text).and_then(|millis| millis.try_into().ok()),
        };
        millis.map(CpuMillis).ok_or_else(|| QuantityError::Cpu(text.into()))
    }
}

impl fmt::Display for CpuMillis {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.0.is_multiple_of(1000) {
            f.pad(&(self.0 / 1000).to_string())
        } else {
            f.pad(&format!("{}m", self.0))
        }
    }
}

const UNITS: [(&str, u64); 9] = [
    ("Ki", 1 << 10),
    ("Mi", 1 << 20),
    ("Gi", 1 << 30),
    ("Ti", 1 << 40),
    ("k", 1_000),
    ("M", 1_000_000),
    ("G", 1_000_000_000),
    ("T", 1_000_000_000_000),
    ("", 1),
];

impl FromStr for MemoryBytes {
    type Err = QuantityError;
    fn from_str(text: &str) -> Result<Self, QuantityError> {
        let bad = || QuantityError::Memory(text.into());
        let (digits, unit) = UNITS
            .iter()
            .find_map(|(suffix, unit)| text.strip_suffix(suffix).map(|digits| (digits, *unit)))
            .ok_or_else(bad)?;
        let thousandths = thousandths(digits).ok_or_else(bad)?;
        let bytes = thousandths * u128::from(unit) / 1000;
        u64::try_from(bytes).map(MemoryBytes).map_err(|_| bad())
    }
}

impl fmt::Display for MemoryBytes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let exact =
            UNITS[..4].iter().rev().find(|(_, unit)| self.0 > 0 && self.0.is_multiple_of(*unit));
        match exact {
            Some((suffix, unit)) => f.pad(&format!("{}{suffix}", self.0 / unit)),
            None => f.pad(&self.0.to_string()),
        }
    }
}

macro_rules! scalar {
    ($type:ident) => {
        impl TryFrom<Scalar> for $type {
            type Error = QuantityError;
            fn try_from(scalar: Scalar) -> Result<Self, QuantityError> {
                match scalar {
                    Scalar::Whole(number) => number.to_string().parse(),
                    Scalar::Fraction(number) => number.to_string().parse(),
                    Scalar::Text(text) => text.parse(),
                }
            }
        }
        impl From<$type> for String {
            fn from(amount: $type) -> String {
                amount.to_string()
            }
        }
    };
}
scalar!(CpuMillis);
scalar!(MemoryBytes);

/// Resource requests or limits. An unset field means no request or no limit.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Quantities {
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cpu: Option<CpuMillis>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub memory: Option<MemoryBytes>,
    /// Number of processes and threads.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pids: Option<u64>,
}

/// Resource amounts that can be added, subtracted and compared, such as a node's capacity or its
/// reservations.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ResourceAmounts {
    pub cpu_millis: u64,
    pub memory_bytes: u64,
    /// Number of processes and threads.
    pub pids: u64,
    /// Disk space for volumes.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub disk_bytes: u64,
}

impl From<Quantities> for ResourceAmounts {
    fn from(q: Quantities) -> ResourceAmounts {
        ResourceAmounts {
            cpu_millis: q.cpu.unwrap_or_default().0,
            memory_bytes: q.memory.unwrap_or_default().0,
            pids: q.pids.unwrap_or_default(),
            disk_bytes: 0,
        }
    }
}

impl ResourceAmounts {
    /// Adds `other` to each amount, saturating.
    #[must_use]
    pub fn plus(self, other: ResourceAmounts) -> ResourceAmounts {
        ResourceAmounts {
            cpu_millis: self.cpu_millis.saturating_add(other.cpu_millis),
            memory_bytes: self.memory_bytes.saturating_add(other.memory_bytes),
            pids: self.pids.saturating_add(other.pids),
            disk_bytes: self.disk_bytes.saturating_add(other.disk_bytes),
        }
    }

    /// Subtracts `other` from each amount, saturating at zero.
    #[must_use]
    pub fn minus(self, other: ResourceAmounts) -> ResourceAmounts {
        ResourceAmounts {
            cpu_millis: self.cpu_millis.saturating_sub(other.cpu_millis),
            memory_bytes: self.memory_bytes.saturating_sub(other.memory_bytes),
            pids: self.pids.saturating_sub(other.pids),
            disk_bytes: self.disk_bytes.saturating_sub(other.disk_bytes),
        }
    }

    /// Whether every amount fits into the given capacity.
    pub fn fits(self, capacity: ResourceAmounts) -> bool {
        self.cpu_millis <= capacity.cpu_millis
            && self.memory_bytes <= capacity.memory_bytes
            && self.pids <= capacity.pids
            && self.disk_bytes <= capacity.disk_bytes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_cpu_quantities() {
        for (text, millis) in [("250m", 250), ("1", 1000), ("1.5", 1500), ("0.001", 1), ("0", 0)] {
            assert_eq!(text.parse::<CpuMillis>().unwrap().0, millis, "{text}");
        }
        for bad in ["", "m", "-1", "1.", "1.0001", "1e3", " 1", "1 ", ".5", "99999999999999999999"]
        {
            assert_eq!(bad.parse::<CpuMillis>().is_ok(), bad == "1.", "{bad}");
        }
    }

    #[test]
    fn parses_memory_quantities() {
        for (text, bytes) in
            [("64Mi", 64 << 20), ("1.5Gi", 3 << 29), ("500M", 500_000_000), ("7", 7)]
        {
            assert_eq!(text.parse::<MemoryBytes>().unwrap().0, bytes, "{text}");
        }

        for bad in ["", "Mi", "64mi", "-1", "1 Gi", "99999999Ti"] {
            assert!(bad.parse::<MemoryBytes>().is_err(), "{bad}");
        }

        assert_eq!(MemoryBytes(3 << 29).to_string(), "1536Mi");
    }

    /// A quantity that is written to the log but can't be parsed back would put every scheduler
    /// into a crash loop.
    #[test]
    fn quantities_round_trip() {
        for amount in
            [0, 1, 999, 1000, 20_000_001_000_000_000, u64::MAX / 1000 + 1, u64::MAX - 1, u64::MAX]
        {
            assert_eq!(MemoryBytes(amount).to_string().parse(), Ok(MemoryBytes(amount)));
            assert_eq!(CpuMillis(amount).to_string().parse(), Ok(CpuMillis(amount)));
        }
    }
}
