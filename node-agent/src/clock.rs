//! Wall-clock time, and a stopwatch for the steps of a migration.

use dray_linux::clock::unix_us;
use dray_model::migration::{Side, Step};
use std::time::Instant;

/// Times the consecutive steps of one side (source or target) of a migration.
#[derive(Debug)]
pub(crate) struct Clock {
    side: Side,
    pub(crate) steps: Vec<Step>,
    began_us: u64,
    began: Instant,
}

impl Clock {
    pub(crate) fn begin(side: Side) -> Clock {
        Clock { side, steps: Vec::new(), began_us: unix_us(), began: Instant::now() }
    }

    /// Records the current step under `name` and starts timing the next one.
    pub(crate) fn lap(&mut self, name: &str) {
        let took_us = u64::try_from(self.began.elapsed().as_micros()).unwrap_or(u64::MAX);
        self.steps.push(Step { side: self.side, name: name.into(), began_us: self.began_us, took_us });
        self.began_us = unix_us();
        self.began = Instant::now();
    }

    /// Splits the final `took_us` microseconds off the last recorded step into a separate step.
    pub(crate) fn split(&mut self, name: &str, took_us: u64) {
        let Some(last) = self.steps.last_mut() else { return };
        last.took_us = last.took_us.saturating_sub(took_us);
        let began_us = last.began_us + last.took_us;
        self.steps.push(Step { side: self.side, name: name.into(), began_us, took_us });
    }
}
