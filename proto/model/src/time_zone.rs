//! Looks up time zones by name.
//!
//! Governments change the rules several times a year, so the binaries prefer the system's database,
//! which its package manager keeps current. Nothing is read until a binary has asked for that, so
//! tests and the simulation see only the built-in database, on every machine.
//!
//! Two schedulers may have different rules. Code that applies a log entry must never look up a zone.

use std::sync::atomic::{AtomicBool, Ordering};

use jiff::tz::{TimeZone, TimeZoneDatabase};
use jiff::{Timestamp, ZonedDateTime};

/// The link to the machine's own zone, which some systems keep among the named zones.
const MACHINE_ZONE: &str = "localtime";

static PREFERS_SYSTEM: AtomicBool = AtomicBool::new(false);

/// Makes this process prefer the zones in `TZDIR` or `/usr/share/zoneinfo` to the built-in ones. A
/// changed file takes effect within minutes, without a restart.
pub fn prefer_system_database() {
    PREFERS_SYSTEM.store(true, Ordering::Relaxed);
}

/// Returns the zone with this exact IANA name.
pub(crate) fn find(name: &str) -> Option<TimeZone> {
    let system = PREFERS_SYSTEM.load(Ordering::Relaxed).then(jiff::tz::db);
    find_in(system, name)
}

/// Returns the local time in `zone` at a time in Unix milliseconds.
pub(crate) fn local_time(zone: TimeZone, unix_ms: u64) -> Option<ZonedDateTime> {
    let time = Timestamp::from_millisecond(i64::try_from(unix_ms).ok()?).ok()?;
    Some(time.to_zoned_datetime(zone))
}

/// The built-in database supplies the zones that the system's lacks. Debian 13 and Ubuntu 24.04 keep
/// older names such as `US/Eastern` in an optional package.
fn find_in(system: Option<&TimeZoneDatabase>, name: &str) -> Option<TimeZone> {
    let built_in = TimeZoneDatabase::bundled();
    let zone = system.into_iter().chain([&built_in]).find_map(|zones| zones.get(name).ok())?;

    // The databases ignore case, but a scheduler of release 1.0 doesn't.
    (zone.iana_name() == Some(name) && name != MACHINE_ZONE).then_some(zone)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A TZif file (RFC 8536) for a zone that is always five hours ahead of UTC.
    fn five_hours_ahead() -> Vec<u8> {
        let counts = [0u32, 0, 0, 0, 1, 4].map(u32::to_be_bytes).concat();
        [b"TZif".as_slice(), &[0; 16], &counts, &18_000i32.to_be_bytes(), b"\0\0+05\0"].concat()
    }

    #[test]
    fn system_rules_win_and_built_in_ones_fill_the_gaps() {
        let dir = tempfile::tempdir().unwrap();
        for name in ["Japan", MACHINE_ZONE] {
            std::fs::write(dir.path().join(name), five_hours_ahead()).unwrap();
        }
        let system = TimeZoneDatabase::from_dir(dir.path()).unwrap();

        for (name, hour) in [
            ("Japan", Some(5)),
            ("US/Eastern", Some(19)),
            ("UTC", Some(0)),
            ("Etc/UTC", Some(0)),
            ("japan", None),
            ("Etc/Unknown", None),
            (MACHINE_ZONE, None),
        ] {
            let local = find_in(Some(&system), name).and_then(|zone| local_time(zone, 0));
            assert_eq!(local.map(|time| time.hour()), hour, "{name}");
        }
    }
}
