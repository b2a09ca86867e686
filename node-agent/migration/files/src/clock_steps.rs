//! Notices when the wall clock is set back. It then passes through times that files already have,
//! so a change may leave a file's timestamps as they were.

use nix::time::{ClockId, clock_gettime};

use crate::error::TreeSendError;

/// Smaller steps are harmless, because a settled file is older than that. It is far above the time
/// between reading the two clocks.
const STEP_MS_MIN: i64 = 500;

/// Follows the time of the boot, as the wall clock implies it. Only setting that clock changes it.
#[derive(Debug, Default)]
pub(super) struct ClockSteps {
    /// The latest since the last step was reported, so that small steps add up.
    latest_boot_ms: Option<i64>,
}

impl ClockSteps {
    /// Takes a result of [`boot_time_ms`]. Returns `true` once for each step back.
    pub(super) fn was_set_back(&mut self, boot_ms: i64) -> bool {
        let latest_ms = self.latest_boot_ms.unwrap_or(boot_ms).max(boot_ms);
        let is_step = latest_ms - boot_ms >= STEP_MS_MIN;
        self.latest_boot_ms = Some(if is_step { boot_ms } else { latest_ms });
        is_step
    }
}

/// Returns the time of the boot in Unix milliseconds.
pub(super) fn boot_time_ms() -> Result<i64, TreeSendError> {
    let read_ms = |clock| {
        let time = clock_gettime(clock).map_err(TreeSendError::Clock)?;
        Ok::<_, TreeSendError>(time.tv_sec() * 1000 + time.tv_nsec() / 1_000_000)
    };
    Ok(read_ms(ClockId::CLOCK_REALTIME)? - read_ms(ClockId::CLOCK_BOOTTIME)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_step_back_is_reported_once() {
        for (case, boots_ms, expected) in [
            ("jitter", [1000, 999, 1001, 1000], [false; 4]),
            ("back", [5000, 3000, 3000, 1000], [false, true, false, true]),
            ("forward and back", [1000, 9000, 1000, 1000], [false, false, true, false]),
            ("small steps", [1000, 700, 400, 100], [false, false, true, false]),
        ] {
            let mut steps = ClockSteps::default();
            assert_eq!(boots_ms.map(|boot_ms| steps.was_set_back(boot_ms)), expected, "{case}");
        }
    }
}
