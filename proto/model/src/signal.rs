//! Parses Unix signal names as they appear in manifests and container images.

/// The real-time signals as glibc and Docker number them.
const RTMIN: i32 = 34;
const RTMAX: i32 = 64;

const NAMES: [&str; 31] = [
    "HUP", "INT", "QUIT", "ILL", "TRAP", "ABRT", "BUS", "FPE", "KILL", "USR1", "SEGV", "USR2",
    "PIPE", "ALRM", "TERM", "STKFLT", "CHLD", "CONT", "STOP", "TSTP", "TTIN", "TTOU", "URG",
    "XCPU", "XFSZ", "VTALRM", "PROF", "WINCH", "IO", "PWR", "SYS",
];
const ALIASES: [(&str, i32); 5] =
    [("IOT", 6), ("CLD", 17), ("POLL", 29), ("RTMIN", RTMIN), ("RTMAX", RTMAX)];

/// A text that is neither a signal's name nor its number.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("must be a signal's name or number, such as SIGTERM, HUP, SIGRTMIN+3 or 9")]
pub struct UnknownSignal;

/// Parses a signal such as `SIGTERM`, `TERM`, `15` or `SIGRTMIN+3` into its number.
///
/// # Errors
/// Fails for a name that Linux doesn't have, or a number that isn't from 1 to 64.
pub fn signal_number(text: &str) -> Result<i32, UnknownSignal> {
    if let Ok(number) = text.parse::<i32>() {
        return if (1..=RTMAX).contains(&number) { Ok(number) } else { Err(UnknownSignal) };
    }

    let upper = text.to_ascii_uppercase();
    let name = upper.strip_prefix("SIG").unwrap_or(&upper);
    match NAMES.into_iter().zip(1..).chain(ALIASES).find(|(known, _)| *known == name) {
        Some((_, number)) => Ok(number),
        None => real_time_number(name).ok_or(UnknownSignal),
    }
}

/// Parses a name such as `RTMIN+3` or `RTMAX-1`.
fn real_time_number(name: &str) -> Option<i32> {
    let number = match name.strip_prefix("RTMIN+") {
        Some(offset) => RTMIN + i32::from(offset.parse::<u8>().ok()?),
        None => RTMAX - i32::from(name.strip_prefix("RTMAX-")?.parse::<u8>().ok()?),
    };
    if (RTMIN..=RTMAX).contains(&number) { Some(number) } else { None }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_docker_signal_names() {
        for (text, number) in [
            ("SIGTERM", 15),
            ("kill", 9),
            ("64", 64),
            ("SIGRTMIN+3", 37),
            ("RTMAX-1", 63),
            ("SIGRTMIN", 34),
            ("SIGIOT", 6),
        ] {
            assert_eq!(signal_number(text), Ok(number), "{text}");
        }

        for text in ["0", "65", "FOO", "RTMIN+31", "RTMAX-31", "RTMIN-1"] {
            assert_eq!(signal_number(text), Err(UnknownSignal), "{text}");
        }
    }
}
