//! Formats timestamps, durations, sizes and short phrases for display.

use std::fmt::Display;
use std::time::Duration;

/// Formats Unix milliseconds as RFC 3339 in UTC.
pub(crate) fn rfc3339(ms: u64) -> String {
    dray_api::json::rfc3339(ms.saturating_mul(1000))
}

/// Formats an age compactly, like kubectl's AGE column: `45s`, `3m5s`, `24h`. A `then_ms` of zero
/// means that the time is unknown, and gives `-`.
pub(crate) fn age(then_ms: u64, now_ms: u64) -> String {
    if then_ms == 0 {
        return "-".into();
    }

    // Saturate, so that clock skew doesn't produce a negative age.
    let seconds = now_ms.saturating_sub(then_ms) / 1000;
    let minutes = seconds / 60;
    let hours = minutes / 60;
    let days = hours / 24;

    if minutes < 2 {
        format!("{seconds}s")
    } else if minutes < 10 {
        format!("{minutes}m{}", unless_zero(seconds % 60, "s"))
    } else if hours < 3 {
        format!("{minutes}m")
    } else if hours < 8 {
        format!("{hours}h{}", unless_zero(minutes % 60, "m"))
    } else if days < 2 {
        format!("{hours}h")
    } else if days < 8 {
        format!("{days}d{}", unless_zero(hours % 24, "h"))
    } else {
        format!("{days}d")
    }
}

/// Formats a number with its unit, or returns an empty string for zero.
fn unless_zero(number: u64, unit: &str) -> String {
    if number == 0 { String::new() } else { format!("{number}{unit}") }
}

/// Formats a count with a pluralized noun: `1 process`, `2 processes`.
pub(crate) fn count(n: impl Display, what: &str) -> String {
    let n = n.to_string();
    let ending = match (n.as_str(), what.ends_with('s')) {
        ("1", _) => "",
        (_, true) => "es",
        (_, false) => "s",
    };
    format!("{n} {what}{ending}")
}

/// Formats a size in the largest binary unit that fits, with one decimal place below ten: `512B`,
/// `1.5Ki`, `64Mi`. Only zero has no unit.
pub(crate) fn bytes(bytes: u64) -> String {
    const UNITS: [(&str, u64); 4] =
        [("Ti", 1 << 40), ("Gi", 1 << 30), ("Mi", 1 << 20), ("Ki", 1 << 10)];

    let Some((name, unit)) = UNITS.into_iter().find(|(_, unit)| bytes >= *unit) else {
        return if bytes == 0 { "0".into() } else { format!("{bytes}B") };
    };

    let tenths = u128::from(bytes) * 10 / u128::from(unit);
    match (tenths / 10, tenths % 10) {
        (whole @ 0..10, rest @ 1..) => format!("{whole}.{rest}{name}"),
        (whole, _) => format!("{whole}{name}"),
    }
}

/// Formats millicores as a number of CPUs: `1.4`.
pub(crate) fn cpu_cores(millis: u64) -> String {
    (millis as f64 / 1000.0).to_string()
}

/// Formats a fraction with its percentage: `1.4/2 (70%)`.
pub(crate) fn share(part: u64, whole: u64, text: fn(u64) -> String) -> String {
    let percent = part.saturating_mul(100).checked_div(whole).unwrap_or(0);
    format!("{}/{} ({percent}%)", text(part), text(whole))
}

/// Formats a number with `text`, or returns an empty string for zero, which means unknown.
pub(crate) fn if_known(value: u64, text: impl FnOnce(u64) -> String) -> String {
    if value == 0 { String::new() } else { text(value) }
}

/// Joins the parts that aren't empty with commas.
pub(crate) fn join_known(parts: impl IntoIterator<Item = String>) -> String {
    parts.into_iter().filter(|part| !part.is_empty()).collect::<Vec<_>>().join(", ")
}

/// Formats microseconds in a suitable unit: `850 us`, `12.3 ms`, `312 ms`, `4.21 s`.
pub(crate) fn micros(us: u64) -> String {
    match us {
        0..1_000 => format!("{us} us"),
        1_000..100_000 => format!("{}.{} ms", us / 1_000, us % 1_000 / 100),
        100_000..1_000_000 => format!("{} ms", us / 1_000),
        _ => format!("{}.{:02} s", us / 1_000_000, us % 1_000_000 / 10_000),
    }
}

/// Formats milliseconds in manifest syntax: `100ms`, `10m`.
pub(crate) fn manifest_duration(ms: u64) -> String {
    humantime::format_duration(Duration::from_millis(ms)).to_string()
}

/// Formats milliseconds for a duration that may be long: `312 ms`, `4.21 s`, `10m 5s`.
pub(crate) fn span(ms: u64) -> String {
    if ms < 100_000 { millis(ms) } else { manifest_duration(ms / 1000 * 1000) }
}

/// Formats milliseconds in a suitable unit: `12 ms`, `2.50 s`.
pub(crate) fn millis(ms: u64) -> String {
    if ms < 1_000 { format!("{ms} ms") } else { micros(ms.saturating_mul(1_000)) }
}

/// Returns the suffix that marks `--dry-run` output.
pub(crate) fn dry_suffix(dry_run: bool) -> &'static str {
    if dry_run { " (dry run)" } else { "" }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counts() {
        let texts = [count(0, "round"), count(1, "process"), count(2, "process")];
        assert_eq!(texts, ["0 rounds", "1 process", "2 processes"]);
    }

    #[test]
    fn ages() {
        let day = 86_400;
        for (seconds, text) in [
            (0, "0s"),
            (119, "119s"),
            (120, "2m"),
            (185, "3m5s"),
            (3_700, "61m"),
            (11_000, "3h3m"),
            (day, "24h"),
            (3 * day + 3_600, "3d1h"),
            (400 * day, "400d"),
        ] {
            assert_eq!(age(1, seconds * 1000 + 1), text);
        }

        assert_eq!((age(5_000, 1_000), age(0, 1_000)), ("0s".into(), "-".into()));
    }

    #[test]
    fn sizes() {
        for (n, text) in
            [(0, "0"), (1023, "1023B"), (1536, "1.5Ki"), (64 << 20, "64Mi"), (19 << 30, "19Gi")]
        {
            assert_eq!(bytes(n), text);
        }
    }

    #[test]
    fn durations() {
        for (us, text) in [
            (7, "7 us"),
            (1_250, "1.2 ms"),
            (312_400, "312 ms"),
            (4_215_000, "4.21 s"),
            (61_000_000, "61.00 s"),
        ] {
            assert_eq!(micros(us), text);
        }
        assert_eq!((millis(12), millis(2_500)), ("12 ms".into(), "2.50 s".into()));
    }

    #[test]
    fn times() {
        assert_eq!(rfc3339(1_700_000_000_123), "2023-11-14T22:13:20.123Z");
        assert_eq!(rfc3339(u64::MAX), "9999-12-31T23:59:59.999Z");
    }
}
