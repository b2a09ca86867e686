//! The metrics that a scheduler records while it works. All others are read from its state at each
//! scrape.

use std::time::Duration;

use dray_telemetry::Scrape;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::histogram::Histogram;
use tonic::Code;

const BUCKETS_S: [f64; 10] = [0.001, 0.0025, 0.005, 0.01, 0.025, 0.1, 0.25, 1.0, 2.5, 10.0];

/// Clones share their values.
#[derive(Debug, Clone)]
pub struct Instruments {
    pub log_writes: Histogram,
    pub planning: Histogram,
    pub balancing: Histogram,
    calls: Family<[(&'static str, String); 2], Counter>,
    call_durations: Family<[(&'static str, &'static str); 1], Histogram>,
}

impl Default for Instruments {
    fn default() -> Instruments {
        let histogram = || Histogram::new(BUCKETS_S);
        Instruments {
            log_writes: histogram(),
            planning: histogram(),
            balancing: histogram(),
            calls: Family::default(),
            call_durations: Family::new_with_constructor(histogram),
        }
    }
}

impl Instruments {
    /// Records how a call has responded. A stream counts once it has started.
    pub fn record_call(&self, call: &'static str, code: Code, took: Duration) {
        if !call.is_empty() {
            self.calls.get_or_create(&[("call", call.into()), ("code", format!("{code:?}"))]).inc();
            self.call_durations.get_or_create(&[("call", call)]).observe(took.as_secs_f64());
        }
    }

    pub fn add_to(self, scrape: &mut Scrape) {
        let Instruments { log_writes, planning, balancing, calls, call_durations } = self;
        scrape.register(
            "dray_raft_write_duration_seconds",
            "Time to write and sync the Raft log",
            log_writes,
        );

        scrape.register("dray_api_requests", "API calls over gRPC and REST, by gRPC code", calls);
        scrape.register(
            "dray_api_request_duration_seconds",
            "Time until a call responds",
            call_durations,
        );

        scrape.register(
            "dray_planning_duration_seconds",
            "Time of one pass that places and replaces tasks",
            planning,
        );

        scrape.register(
            "dray_balancer_round_duration_seconds",
            "Time of one round of the balancer",
            balancing,
        );
    }
}
