//! The migration benchmark's cases (memory size, dirty rate, link speed) and their thresholds.

use std::time::Duration;

/// One combination of memory size, dirty rate and link speed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Case {
    /// Memory size of the application, in MiB.
    pub(crate) mib: u32,
    pub(crate) rate: Rate,
    /// Link rate in tc(8) syntax. `None` means unlimited.
    pub(crate) link: Option<&'static str>,
}

/// The rate at which the application dirties its memory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Rate {
    /// Only the pages dirtied by serving the client.
    Idle,
    /// 50 * 10^6 bytes per second, spread over all of the application's memory.
    FiftyMegabytes,
}

/// An upper limit for a metric.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Bar {
    pub(crate) figure: String,
    pub(crate) most: f64,
    /// The breakdown to print when the threshold is exceeded.
    pub(crate) story: Story,
}

/// The diagnostic output that explains an exceeded threshold.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Story {
    /// Step durations on source and target, plus an analysis of CRIU's logs.
    Steps,
    /// Step durations compared with the 16 MiB case, plus an analysis of CRIU's logs.
    BesideSmallest,
    /// Downtime and freeze time of individual migrations.
    Pairs,
    /// Memory usage of the agents and shims.
    Memory,
}

impl Rate {
    pub(crate) fn megabytes(self) -> u32 {
        match self {
            Rate::Idle => 0,
            Rate::FiftyMegabytes => 50,
        }
    }
}

/// Name of the metric for the extra downtime of 1 GiB over 16 MiB. Memory size alone must not increase
/// downtime.
pub(crate) const OVER_SMALLEST: &str = "migrate.stall.1GiB_over_16MiB.p50";

impl Case {
    /// The reference case that 1 GiB is compared with.
    pub(crate) const SMALLEST: Case = Case { mib: 16, rate: Rate::Idle, link: None };
    /// The 1 GiB case, whose downtime must be close to that of the smallest case.
    pub(crate) const LARGE: Case = Case { mib: 1024, rate: Rate::Idle, link: None };

    /// Returns all cases, smallest first.
    pub(crate) fn all() -> Vec<Case> {
        let mut all = Vec::new();
        for mib in [16, 256, 1024, 4096] {
            for rate in [Rate::Idle, Rate::FiftyMegabytes] {
                all.extend([None, Some("1gbit")].map(|link| Case { mib, rate, link }));
            }
        }
        all
    }

    /// Returns a name such as `1GiB.50MBps.1gbit`.
    pub(crate) fn name(self) -> String {
        let size =
            if self.mib < 1024 { format!("{}MiB", self.mib) } else { format!("{}GiB", self.mib / 1024) };
        let rate = match self.rate {
            Rate::Idle => "idle",
            Rate::FiftyMegabytes => "50MBps",
        };
        format!("{size}.{rate}.{}", self.link.unwrap_or("unlimited"))
    }

    /// Returns the number of plain-CRIU baseline runs, if this case has that baseline. Plain CRIU uses no
    /// link and is unaffected by the dirty rate.
    pub(crate) fn by_hand(self) -> Option<u32> {
        let measured = self.rate == Rate::Idle && self.link.is_none();
        measured.then_some(if self.mib <= 1024 { 10 } else { 3 })
    }

    /// Returns the time after which no more migrations start. Cases that finish all runs within minutes have
    /// no budget.
    pub(crate) fn budget(self, budget: Duration) -> Option<Duration> {
        (self.link.is_some() || self.mib > 1024).then_some(budget)
    }

    /// Returns the design thresholds for this case.
    pub(crate) fn bars(self, soft_dirty: bool) -> Vec<Bar> {
        let name = self.name();
        let bar = |figure, most, story| Bar { figure, most, story };
        let stall =
            |&(share, most): &(&str, f64)| bar(format!("migrate.stall.{name}.{share}"), most, Story::Steps);
        let mut bars: Vec<Bar> = self.stalls().iter().map(stall).collect();
        if self == Case::LARGE {
            let most = if soft_dirty { 20.0 } else { 85.0 };
            bars.push(bar(OVER_SMALLEST.to_owned(), most, Story::BesideSmallest));
        }
        let over = |share| bar(format!("migrate.stall_over_freeze.{name}.{share}"), 20.0, Story::Pairs);
        bars.extend(["p50", "p99"].map(over));
        bars.push(bar(format!("agent.memory.{name}"), 30.0, Story::Memory));
        bars.push(bar(format!("shim.memory.{name}"), 2.0, Story::Memory));
        bars
    }

    /// Returns the maximum allowed downtime in milliseconds, by percentile.
    fn stalls(self) -> &'static [(&'static str, f64)] {
        match (self.mib, self.rate, self.link) {
            (16, Rate::Idle, None) => &[("p50", 60.0), ("p99", 150.0)],
            (_, Rate::FiftyMegabytes, Some(_)) => &[("p50", 300.0)],
            (_, Rate::Idle | Rate::FiftyMegabytes, _) => &[],
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names() {
        let names: Vec<String> = Case::all().into_iter().map(Case::name).collect();
        assert_eq!(names.len(), 16);
        assert_eq!(names[0], "16MiB.idle.unlimited");
        assert_eq!(names[15], "4GiB.50MBps.1gbit");
    }

    #[test]
    fn bars_are_the_designs() {
        let most = |case: Case, soft_dirty, figure: &str| {
            case.bars(soft_dirty).into_iter().find(|bar| bar.figure == figure).map(|bar| bar.most)
        };
        for (case, figure, expected) in [
            (Case::SMALLEST, "migrate.stall.16MiB.idle.unlimited.p50", Some(60.0)),
            (Case::SMALLEST, "migrate.stall.16MiB.idle.unlimited.p99", Some(150.0)),
            (Case::SMALLEST, "migrate.stall_over_freeze.16MiB.idle.unlimited.p99", Some(20.0)),
            (Case::SMALLEST, OVER_SMALLEST, None),
            (Case::LARGE, OVER_SMALLEST, Some(85.0)),
            (Case::LARGE, "agent.memory.1GiB.idle.unlimited", Some(30.0)),
            (Case::LARGE, "shim.memory.1GiB.idle.unlimited", Some(2.0)),
        ] {
            assert_eq!(most(case, false, figure), expected, "{figure}");
        }
        assert_eq!(most(Case::LARGE, true, OVER_SMALLEST), Some(20.0));
    }

    #[test]
    fn cases_that_must_have_all_their_moves_have_no_budget() {
        let budget = Duration::from_secs(1);
        let without: Vec<String> =
            Case::all().into_iter().filter(|case| case.budget(budget).is_none()).map(Case::name).collect();
        assert_eq!(without.len(), 6);
        assert!(without.iter().all(|name| name.ends_with("unlimited") && !name.starts_with("4GiB")));
    }
}
