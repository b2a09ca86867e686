//! Table tests of single pre-copy decisions, and simulations of whole migrations of a modeled task.

use proptest::prelude::*;

use super::*;

const MB: u64 = 1_000_000;

fn ms(ms: u64) -> Duration {
    Duration::from_millis(ms)
}

fn policy() -> PrecopyPolicy {
    PrecopyPolicy {
        precopy: true,
        single_round: false,
        budget: ms(100),
        timeout: ms(60_000),
        force: false,
        limit: None,
    }
}

fn kind(verdict: PrecopyAction) -> &'static str {
    match verdict {
        PrecopyAction::Send { .. } => "send",
        PrecopyAction::Throttle { .. } => "throttle",
        PrecopyAction::Idle { .. } => "rest",
        PrecopyAction::Freeze => "freeze",
        PrecopyAction::Force => "force",
        PrecopyAction::Cancel => "cancel",
    }
}

/// Checks a sequence of scans. Each row is (elapsed ms, pending MB, dirtied in ms, expected
/// action).
fn check(policy: PrecopyPolicy, trigger: FreezeTrigger, rows: &[(u64, u64, u64, &str)]) {
    let mut converge = PrecopyController::new(policy, Some(100 * MB));
    for (elapsed, pending, dirtied_in, expected) in rows {
        let measured = RoundMeasurement {
            elapsed: ms(*elapsed),
            memory_bytes: pending * MB,
            dirtied_in: ms(*dirtied_in),
            fixed: ms(40),
            ..RoundMeasurement::default()
        };
        let decision = converge.next(&measured, trigger);
        assert_eq!(kind(decision.action), *expected, "{elapsed} ms, {pending} MB: {decision:?}");
    }
}

#[test]
fn idle_task_needs_one_round() {
    check(
        policy(),
        FreezeTrigger::WhenReady,
        &[(0, 1000, 0, "send"), (10_000, 0, 10_000, "freeze")],
    );
}

#[test]
fn memory_is_precopied_again_after_starting_over() {
    let mut converge = PrecopyController::new(policy(), Some(100 * MB));
    let all = RoundMeasurement {
        memory_bytes: 5 * MB,
        dirtied_in: ms(10),
        ..RoundMeasurement::default()
    };
    assert_eq!(kind(converge.next(&all, FreezeTrigger::WhenReady).action), "freeze");

    converge.start_over();

    assert_eq!(kind(converge.next(&all, FreezeTrigger::WhenReady).action), "send");
}

#[test]
fn postcopy_freezes_after_one_round() {
    let once = PrecopyPolicy { single_round: true, ..policy() };
    check(once, FreezeTrigger::WhenReady, &[(0, 1000, 0, "send"), (10_000, 900, 10_000, "freeze")]);
    check(once, FreezeTrigger::Wait, &[(0, 1000, 0, "send"), (10_000, 900, 10_000, "send")]);
    let budget_bytes = PrecopyController::new(once, Some(100 * MB)).budget_bytes(ms(40));
    assert_eq!(budget_bytes, 6 * MB);
}

#[test]
fn rounds_continue_while_freeze_shrinks() {
    check(
        policy(),
        FreezeTrigger::WhenReady,
        &[
            (0, 1000, 0, "send"),
            (10_000, 300, 10_000, "send"),
            (13_000, 5, 3_000, "send"),
            (13_050, 0, 50, "freeze"),
        ],
    );
}

#[test]
fn skips_throttling_that_costs_more_than_it_saves() {
    let verdicts = |pending_mb: u64| {
        let mut converge = PrecopyController::new(policy(), Some(100 * MB));
        [0, 1, 2, 3].map(|round| {
            let elapsed = ms(round * 1000);
            let dirtied_in = ms(pending_mb * 10);
            let measured = RoundMeasurement {
                elapsed,
                memory_bytes: pending_mb * MB,
                dirtied_in,
                fixed: ms(1400),
                ..RoundMeasurement::default()
            };
            kind(converge.next(&measured, FreezeTrigger::WhenReady).action)
        })
    };
    assert_eq!(verdicts(20)[..3], ["send", "send", "freeze"]);
    assert_eq!(verdicts(100)[..3], ["send", "send", "freeze"]);

    assert_eq!(verdicts(200), ["send", "throttle", "throttle", "throttle"]);
}

#[test]
fn small_working_set_is_throttled_only_for_a_small_budget() {
    let rows = [(0, 8, 0, "send"), (80, 8, 80, "send"), (160, 8, 80, "freeze")];
    check(policy(), FreezeTrigger::WhenReady, &rows);

    let strict = PrecopyPolicy { budget: ms(50), ..policy() };
    check(strict, FreezeTrigger::WhenReady, &[(0, 8, 0, "send"), (80, 8, 80, "throttle")]);
}

#[test]
fn unchanged_pages_do_not_inflate_the_estimate() {
    let memory_time = |memory_bytes, cleaned_bytes| {
        let measured = RoundMeasurement {
            memory_bytes,
            cleaned_bytes,
            sent_in: ms(20),
            ..RoundMeasurement::default()
        };

        PrecopyController::new(policy(), Some(10 * MB))
            .next(&measured, FreezeTrigger::WhenReady)
            .estimate
            .memory
    };

    assert_eq!(memory_time(2 * MB, 0), ms(200));
    assert_eq!(memory_time(2 * MB, 2 * MB), ms(20));
    assert_eq!(memory_time(4 * MB, 2 * MB), ms(40));
    assert_eq!(memory_time(2 * MB, 1000 * MB), ms(20), "a round of zeros says nothing of the link");
}

#[test]
fn freezes_within_budget_despite_high_dirty_rate() {
    check(policy(), FreezeTrigger::WhenReady, &[(0, 1000, 0, "send"), (10_000, 5, 50, "freeze")]);
}

#[test]
fn throttles_fast_writer_until_timeout() {
    let mut rows = vec![(0, 1000, 0, "send")];
    rows.extend((1..=7).map(|round| (round * 5_000, 500, 5_000, "throttle")));
    rows.push((40_000, 500, 5_000, "send"));
    rows.push((60_000, 500, 5_000, "cancel"));
    check(policy(), FreezeTrigger::WhenReady, &rows);
    rows.pop();
    rows.push((60_000, 500, 5_000, "force"));
    check(PrecopyPolicy { force: true, ..policy() }, FreezeTrigger::WhenReady, &rows);
}

#[test]
fn cancels_early_if_max_throttle_does_not_help() {
    let long_timeout = PrecopyPolicy { timeout: ms(600_000), ..policy() };
    let busy = database(450 * MB, 100 * MB);
    let run = simulate(&busy, long_timeout, FreezeTrigger::WhenReady);
    assert_eq!((run.verdict, &run.throttles[..]), (PrecopyAction::Cancel, &THROTTLE_STEPS[..]));
    assert!(run.elapsed < ms(60_000) && run.reason.contains("did not help"), "{}", run.reason);

    assert_eq!(
        simulate(&busy, PrecopyPolicy { force: true, ..long_timeout }, FreezeTrigger::WhenReady)
            .verdict,
        PrecopyAction::Force
    );

    // At the last throttle step, each round shrinks the remaining data by 10%.
    let slowly = Task::memory_only(1000 * MB, 1000 * MB, 1800 * MB, 100 * MB, false);
    assert_eq!(
        simulate(&slowly, long_timeout, FreezeTrigger::WhenReady).verdict,
        PrecopyAction::Freeze
    );
}

#[test]
fn stop_and_copy_has_no_rounds() {
    let policy = PrecopyPolicy { precopy: false, ..policy() };
    check(policy, FreezeTrigger::WhenReady, &[(0, 1000, 0, "freeze")]);
    check(
        policy,
        FreezeTrigger::Wait,
        &[(0, 1000, 0, "rest"), (61_000, 1000, 0, "rest"), (90_000, 1000, 0, "cancel")],
    );
    check(policy, FreezeTrigger::Now, &[(0, 1000, 0, "freeze")]);
}

#[test]
fn group_member_waits_for_group() {
    let rows = [
        (0, 1000, 0, "send"),
        (10_000, 0, 10_000, "send"),
        (59_000, 1, 50, "send"),
        (61_000, 1, 50, "send"),
    ];
    check(policy(), FreezeTrigger::Wait, &rows);
    check(policy(), FreezeTrigger::Now, &[(0, 1000, 0, "freeze")]);
    check(policy(), FreezeTrigger::Wait, &[(60_000, 500, 5_000, "cancel")]);
    check(policy(), FreezeTrigger::Wait, &[(90_000, 0, 50, "cancel")]);

    check(
        PrecopyPolicy { force: true, ..policy() },
        FreezeTrigger::Wait,
        &[(60_000, 500, 5_000, "send"), (90_000, 500, 50, "cancel")],
    );
}

#[test]
fn estimate_respects_bandwidth_limit() {
    let mut converge =
        PrecopyController::new(PrecopyPolicy { limit: Some(10 * MB), ..policy() }, Some(100 * MB));
    let decision = converge.next(
        &RoundMeasurement { memory_bytes: MB, fixed: ms(40), ..RoundMeasurement::default() },
        FreezeTrigger::WhenReady,
    );
    assert_eq!(decision.estimate.freeze, ms(140));
}

#[test]
fn compression_raises_effective_bandwidth() {
    let mut converge =
        PrecopyController::new(PrecopyPolicy { limit: Some(10 * MB), ..policy() }, Some(30 * MB));
    let sent_bytes = 30 * MB;
    let link_bytes = 10 * MB;
    let sent_in = ms(1000);
    let measured =
        RoundMeasurement { sent_bytes, link_bytes, sent_in, ..RoundMeasurement::default() };
    assert_eq!(converge.next(&measured, FreezeTrigger::WhenReady).estimate.bandwidth, 30 * MB);
    let measured = RoundMeasurement { link_bytes: 30 * MB, ..measured };
    assert_eq!(converge.next(&measured, FreezeTrigger::WhenReady).estimate.bandwidth, 10 * MB);
}

#[test]
fn converges_when_overhead_exceeds_budget() {
    let mut converge = PrecopyController::new(policy(), Some(100 * MB));
    let measured = RoundMeasurement {
        memory_bytes: 2 * MB,
        dirtied_in: ms(20),
        fixed: ms(300),
        ..RoundMeasurement::default()
    };
    let decision = converge.next(&measured, FreezeTrigger::WhenReady);
    assert!(decision.converged, "{decision:?}");
    assert_eq!(decision.action, PrecopyAction::Freeze);
}

/// A modeled task that dirties `dirty` bytes per second within a working set of `hot` bytes.
/// Throttling lowers that rate.
#[derive(Debug, Clone)]
struct Task {
    memory: u64,
    hot: u64,
    dirty: u64,
    bandwidth: u64,
    /// Whether the dirty rate is independent of the CPU quota.
    ignores_throttle: bool,
    /// Size of a file that must be read in full after every write.
    file: u64,
    /// Write rate to the file in bytes per second. Below 1 MB/s the task stops writing.
    file_dirty: u64,
}

impl Task {
    /// Creates a task without files.
    fn memory_only(
        memory: u64,
        hot: u64,
        dirty: u64,
        bandwidth: u64,
        ignores_throttle: bool,
    ) -> Task {
        Task { memory, hot, dirty, bandwidth, ignores_throttle, file: 0, file_dirty: 0 }
    }
}

/// File read rate in bytes per second.
const READ_RATE: u64 = 1500 * MB;

struct Run {
    verdict: PrecopyAction,
    elapsed: Duration,
    left: u64,
    throttles: Vec<u32>,
    rounds: u32,
    bandwidth: u64,
    reason: String,
}

/// Simulates a migration. Like the real source, cuts a round short at the timeout.
fn simulate(task: &Task, policy: PrecopyPolicy, trigger: FreezeTrigger) -> Run {
    let mut converge = PrecopyController::new(policy, None);
    let files = FileMeasurement {
        read_bytes: task.file,
        send_bytes: task.file,
        ..FileMeasurement::default()
    };

    let mut measured = RoundMeasurement {
        memory_bytes: task.memory,
        files,
        fixed: ms(40),
        ..RoundMeasurement::default()
    };

    let mut permille = 1000_u64;
    let mut throttles = Vec::new();
    for rounds in 0..100_000 {
        let decision = converge.next(&measured, trigger);
        let pause = match decision.action {
            PrecopyAction::Send { pause } => pause,
            PrecopyAction::Idle { pause } => {
                measured.elapsed += pause;
                continue;
            }
            PrecopyAction::Throttle { permille: to } => {
                throttles.push(to);
                permille = if task.ignores_throttle { 1000 } else { to.into() };
                Duration::ZERO
            }
            verdict @ (PrecopyAction::Freeze | PrecopyAction::Force | PrecopyAction::Cancel) => {
                return Run {
                    verdict,
                    elapsed: measured.elapsed,
                    left: measured.pending_bytes(),
                    throttles,
                    rounds,
                    bandwidth: decision.estimate.bandwidth,
                    reason: decision.reason.into_owned(),
                };
            }
        };
        let left = (policy.timeout + GROUP_GRACE).saturating_sub(measured.elapsed);
        measured = round(task, &measured, permille, pause, left);
    }

    panic!("migration never finished: {task:?}");
}

/// Simulates one round: reads and sends all pending data while the task keeps running.
fn round(
    task: &Task,
    before: &RoundMeasurement,
    permille: u64,
    pause: Duration,
    left: Duration,
) -> RoundMeasurement {
    let reading = transfer_time(before.files.read_bytes, READ_RATE).min(left);
    let sending = transfer_time(before.pending_bytes(), task.bandwidth).min(left - reading);
    let round = (reading + sending).max(pause) + ms(1);
    let sent = bytes(task.bandwidth, sending).min(before.pending_bytes());
    let written = |rate: u64, most: u64| bytes(rate * permille / 1000, round).min(most);
    let file = if task.file_dirty * permille / 1000 < MB { 0 } else { task.file };

    RoundMeasurement {
        elapsed: before.elapsed + round,
        memory_bytes: before.memory_bytes.saturating_sub(sent) + written(task.dirty, task.hot),
        files: FileMeasurement {
            read_bytes: file,
            send_bytes: written(task.file_dirty, file),
            last_read_bytes: before.files.read_bytes,
            last_read_time: reading,
            ..FileMeasurement::default()
        },
        dirtied_in: round,
        sent_bytes: sent,
        link_bytes: sent,
        sent_in: reading + sending,
        cleaned_bytes: 0,
        fixed: ms(40),
    }
}

#[test]
fn moderate_writer_converges_over_gigabit() {
    let task = Task::memory_only(1000 * MB, 200 * MB, 50 * MB, 118 * MB, true);
    let run = simulate(&task, policy(), FreezeTrigger::WhenReady);
    assert_eq!(run.verdict, PrecopyAction::Freeze);
    assert!(transfer_time(run.left, task.bandwidth) < ms(60), "{} bytes remained", run.left);
    assert!(run.throttles.is_empty());
}

#[test]
fn fast_writer_converges_after_throttling() {
    let task = Task::memory_only(1000 * MB, 500 * MB, 300 * MB, 118 * MB, false);
    let run = simulate(&task, policy(), FreezeTrigger::WhenReady);
    assert_eq!(run.verdict, PrecopyAction::Freeze, "{:?}", run.throttles);
    assert!(!run.throttles.is_empty());
}

/// Models a database: a large file with small, continuous changes.
fn database(file: u64, file_dirty: u64) -> Task {
    Task { file, file_dirty, ..Task::memory_only(100 * MB, 10 * MB, 5 * MB, 118 * MB, false) }
}

#[test]
fn file_within_budget_causes_no_throttling() {
    let policy = PrecopyPolicy { budget: ms(500), ..policy() };
    let run = simulate(&database(450 * MB, 5 * MB), policy, FreezeTrigger::WhenReady);
    assert_eq!((run.verdict, run.throttles.len()), (PrecopyAction::Freeze, 0));
}

#[test]
fn read_bound_rounds_do_not_lower_bandwidth() {
    let policy = PrecopyPolicy { timeout: ms(20_000), ..policy() };
    let run = simulate(&database(450 * MB, 100 * MB), policy, FreezeTrigger::WhenReady);
    assert_eq!(run.verdict, PrecopyAction::Cancel);
    assert!(run.bandwidth > 90 * MB, "{}", run.reason);
    assert!(run.reason.contains("to read at 1.3 GiB/s"), "{}", run.reason);
}

#[test]
fn throttling_waits_for_files_to_settle() {
    let run = simulate(&database(450 * MB, 9 * MB), policy(), FreezeTrigger::WhenReady);
    assert_eq!(run.verdict, PrecopyAction::Freeze, "{}", run.reason);
    assert_eq!(
        run.throttles,
        THROTTLE_STEPS[..THROTTLE_STEPS.len() - 1],
        "the task stops writing at 100 permille"
    );
    assert!(run.elapsed > FILES_THROTTLE_INTERVAL * 6, "{:?}", run.elapsed);
}

#[test]
fn timeout_message_includes_measurements() {
    let never = PrecopyPolicy { timeout: ms(20_000), ..policy() };
    let files = simulate(&database(450 * MB, 100 * MB), never, FreezeTrigger::WhenReady).reason;
    for word in [
        "most of it is for files: 429.1 MiB",
        "the budget is 100 ms",
        "40 ms of it fixed",
        "downtimeBudget",
    ] {
        assert!(files.contains(word), "{word}: {files}");
    }

    let task = Task::memory_only(1000 * MB, 500 * MB, 300 * MB, 118 * MB, true);
    let memory = simulate(&task, never, FreezeTrigger::WhenReady).reason;
    for word in ["most of it is for memory: ", "bandwidth", "--on-timeout force"] {
        assert!(memory.contains(word), "{word}: {memory}");
    }
}

#[test]
fn estimate_includes_file_scan_time() {
    let mut converge = PrecopyController::new(policy(), Some(100 * MB));
    let files = FileMeasurement { scan_time: ms(250), ..FileMeasurement::default() };
    let measured = RoundMeasurement {
        files,
        fixed: ms(40),
        dirtied_in: ms(300),
        ..RoundMeasurement::default()
    };
    let decision = converge.next(&measured, FreezeTrigger::WhenReady);
    assert_eq!((decision.converged, decision.estimate.freeze), (false, ms(290)));
    assert!(decision.estimate.is_mostly_files());
}

#[test]
fn source_cancels_before_scheduler_deadline() {
    let within = |force, deadline_ms| {
        PrecopyPolicy { force, ..policy() }.end_before(deadline_ms, 1_000_000, MB).timeout
    };
    assert_eq!(within(false, None), ms(60_000));
    assert_eq!(within(false, Some(1_060_000)), ms(58_000));
    assert_eq!(within(false, Some(1_030_000)), ms(28_000));
    assert_eq!(within(true, Some(1_030_000)), ms(60_000), "the scheduler forces the freeze");
    assert_eq!(within(false, Some(2_000_000)), ms(60_000), "the leader's clock is ahead");
    assert_eq!(within(false, Some(900_000)), ms(15_000), "the leader's clock is behind");

    let short =
        PrecopyPolicy { timeout: ms(4_000), ..policy() }.end_before(Some(1_004_000), 1_000_000, MB);
    assert_eq!(short.timeout, ms(3_000));

    let slow = PrecopyPolicy { limit: Some(4 * MB), ..policy() }.end_before(
        Some(1_060_000),
        1_000_000,
        MB,
    );
    assert_eq!(slow.timeout, ms(57_000));
}

proptest! {
    #[test]
    fn always_finishes_by_timeout(
        memory in 0..4_000 * MB,
        hot in 0..4_000 * MB,
        dirty in 0..2_000 * MB,
        bandwidth in MB..5_000 * MB,
        ignores_throttle: bool,
        precopy: bool,
        single_round: bool,
        force: bool,
        budget in 0..500_u64,
        within in 0..20_000_u64,
        limit in proptest::option::of(MB..100 * MB),
        wait: bool,
        file in 0..1_000 * MB,
        file_dirty in 0..100 * MB,
    ) {
        let task = Task {
            memory,
            hot: hot.min(memory),
            dirty,
            bandwidth: limit.map_or(bandwidth, |l| l.min(bandwidth)),
            ignores_throttle,
            file,
            file_dirty,
        };
        let policy = PrecopyPolicy {
            precopy,
            single_round,
            budget: ms(budget),
            timeout: ms(within),
            force,
            limit,
        };
        let run = simulate(
            &task,
            policy,
            if wait { FreezeTrigger::Wait } else { FreezeTrigger::WhenReady },
        );
        let last_round = FILES_PAUSE.max(GROUP_WAIT_PAUSE) + ms(1) + GROUP_GRACE;
        prop_assert!(
            run.elapsed <= ms(within) + last_round,
            "{:?} after {} rounds",
            run.elapsed,
            run.rounds
        );
        // The outcome must be one that the policy allows.
        prop_assert!(force || run.verdict != PrecopyAction::Force);
        prop_assert!(!wait || run.verdict == PrecopyAction::Cancel);
        prop_assert!(precopy || wait || run.rounds == 0);
        // The CPU quota only ever decreases, in the predefined steps.
        prop_assert!(run.throttles.is_sorted_by(|a, b| a > b));
        prop_assert!(run.throttles.iter().all(|permille| THROTTLE_STEPS.contains(permille)));
    }
}
