//! Table tests of single pre-copy decisions, and simulations of whole migrations of a modeled task.

use super::*;
use proptest::prelude::*;

const MB: u64 = 1_000_000;

fn ms(ms: u64) -> Duration {
    Duration::from_millis(ms)
}

fn rules() -> Rules {
    Rules { rounds: true, once: false, budget: ms(100), within: ms(60_000), force: false, limit: None }
}

fn kind(verdict: Verdict) -> &'static str {
    match verdict {
        Verdict::Send { .. } => "send",
        Verdict::Throttle { .. } => "throttle",
        Verdict::Rest { .. } => "rest",
        Verdict::Freeze => "freeze",
        Verdict::Force => "force",
        Verdict::Cancel => "cancel",
    }
}

/// Checks a sequence of scans. Each row is (elapsed ms, pending MB, dirtied in ms, expected action).
fn check(rules: Rules, leave: Leave, rows: &[(u64, u64, u64, &str)]) {
    let mut converge = Converge::new(rules, Some(100 * MB));
    for (elapsed, pending, dirtied_in, expected) in rows {
        let measured = Measured {
            elapsed: ms(*elapsed),
            memory_bytes: pending * MB,
            dirtied_in: ms(*dirtied_in),
            fixed: ms(40),
            ..Measured::default()
        };
        let decision = converge.next(&measured, leave);
        assert_eq!(kind(decision.verdict), *expected, "{elapsed} ms, {pending} MB: {decision:?}");
    }
}

#[test]
fn an_idle_task_takes_one_round() {
    check(rules(), Leave::WhenReady, &[(0, 1000, 0, "send"), (10_000, 0, 10_000, "freeze")]);
}

#[test]
fn one_round_is_enough_if_the_rest_may_follow() {
    let once = Rules { once: true, ..rules() };
    check(once, Leave::WhenReady, &[(0, 1000, 0, "send"), (10_000, 900, 10_000, "freeze")]);
    check(once, Leave::Wait, &[(0, 1000, 0, "send"), (10_000, 900, 10_000, "send")]);
    let room = Converge::new(once, Some(100 * MB)).room_bytes(ms(40));
    assert_eq!(room, 6 * MB);
}

#[test]
fn rounds_go_on_while_they_shrink_the_freeze() {
    check(
        rules(),
        Leave::WhenReady,
        &[
            (0, 1000, 0, "send"),
            (10_000, 300, 10_000, "send"),
            (13_000, 5, 3_000, "send"),
            (13_050, 0, 50, "freeze"),
        ],
    );
}

#[test]
fn a_task_is_not_throttled_by_more_than_that_saves_of_its_freeze() {
    let verdicts = |pending_mb: u64| {
        let mut converge = Converge::new(rules(), Some(100 * MB));
        [0, 1, 2, 3].map(|round| {
            let (elapsed, dirtied_in) = (ms(round * 1000), ms(pending_mb * 10));
            let measured = Measured {
                elapsed,
                memory_bytes: pending_mb * MB,
                dirtied_in,
                fixed: ms(1400),
                ..Measured::default()
            };
            kind(converge.next(&measured, Leave::WhenReady).verdict)
        })
    };
    // Saving 200 ms of 1.6 s isn't worth 30% of the task's CPU. Saving 1 s of 2.4 s is worth 30%, but not
    // 50%.
    assert_eq!(verdicts(20)[..3], ["send", "send", "freeze"]);
    assert_eq!(verdicts(100), ["send", "throttle", "send", "freeze"]);
}

#[test]
fn a_task_that_fits_but_writes_as_fast_as_it_is_copied_is_frozen() {
    check(rules(), Leave::WhenReady, &[(0, 1000, 0, "send"), (10_000, 5, 50, "freeze")]);
}

#[test]
fn a_task_that_writes_too_fast_is_slowed_down_until_time_is_up() {
    let mut rows = vec![(0, 1000, 0, "send")];
    rows.extend((1..=7).map(|round| (round * 5_000, 500, 5_000, "throttle")));
    rows.push((40_000, 500, 5_000, "send"));
    rows.push((60_000, 500, 5_000, "cancel"));
    check(rules(), Leave::WhenReady, &rows);
    rows.pop();
    rows.push((60_000, 500, 5_000, "force"));
    check(Rules { force: true, ..rules() }, Leave::WhenReady, &rows);
}

#[test]
fn a_move_is_called_off_soon_if_the_strongest_throttle_does_not_help() {
    let patient = Rules { within: ms(600_000), ..rules() };
    let busy = database(450 * MB, 100 * MB);
    let run = play(&busy, patient, Leave::WhenReady);
    assert_eq!((run.verdict, &run.throttles[..]), (Verdict::Cancel, &LADDER[..]));
    assert!(run.elapsed < ms(60_000) && run.reason.contains("did not help"), "{}", run.reason);
    assert_eq!(play(&busy, Rules { force: true, ..patient }, Leave::WhenReady).verdict, Verdict::Force);
    // At the last throttle step, each round shrinks the remaining data by 10%.
    let slowly = Task::of_memory(1000 * MB, 1000 * MB, 1800 * MB, 100 * MB, false);
    assert_eq!(play(&slowly, patient, Leave::WhenReady).verdict, Verdict::Freeze);
}

#[test]
fn stop_and_copy_has_no_rounds() {
    let rules = Rules { rounds: false, ..rules() };
    check(rules, Leave::WhenReady, &[(0, 1000, 0, "freeze")]);
    check(
        rules,
        Leave::Wait,
        &[(0, 1000, 0, "rest"), (61_000, 1000, 0, "rest"), (90_000, 1000, 0, "cancel")],
    );
    check(rules, Leave::Now, &[(0, 1000, 0, "freeze")]);
}

#[test]
fn a_member_of_a_group_waits_for_the_others() {
    let rows =
        [(0, 1000, 0, "send"), (10_000, 0, 10_000, "send"), (59_000, 1, 50, "send"), (61_000, 1, 50, "send")];
    check(rules(), Leave::Wait, &rows);
    check(rules(), Leave::Now, &[(0, 1000, 0, "freeze")]);
    check(rules(), Leave::Wait, &[(60_000, 500, 5_000, "cancel")]);
    check(rules(), Leave::Wait, &[(90_000, 0, 50, "cancel")]);
    check(
        Rules { force: true, ..rules() },
        Leave::Wait,
        &[(60_000, 500, 5_000, "send"), (90_000, 500, 50, "cancel")],
    );
}

#[test]
fn a_limit_makes_the_estimate_honest() {
    let mut converge = Converge::new(Rules { limit: Some(10 * MB), ..rules() }, Some(100 * MB));
    let decision =
        converge.next(&Measured { memory_bytes: MB, fixed: ms(40), ..Measured::default() }, Leave::WhenReady);
    assert_eq!(decision.estimate.freeze, ms(140));
}

#[test]
fn what_compresses_well_goes_faster_than_the_link() {
    let mut converge = Converge::new(Rules { limit: Some(10 * MB), ..rules() }, Some(30 * MB));
    let (sent_bytes, link_bytes, sent_in) = (30 * MB, 10 * MB, ms(1000));
    let measured = Measured { sent_bytes, link_bytes, sent_in, ..Measured::default() };
    assert_eq!(converge.next(&measured, Leave::WhenReady).estimate.bandwidth, 30 * MB);
    let measured = Measured { link_bytes: 30 * MB, ..measured };
    assert_eq!(converge.next(&measured, Leave::WhenReady).estimate.bandwidth, 10 * MB);
}

#[test]
fn a_fixed_cost_over_the_budget_leaves_a_quarter_of_it() {
    let mut converge = Converge::new(rules(), Some(100 * MB));
    let measured =
        Measured { memory_bytes: 2 * MB, dirtied_in: ms(20), fixed: ms(300), ..Measured::default() };
    let decision = converge.next(&measured, Leave::WhenReady);
    assert!(decision.converged, "{decision:?}");
    assert_eq!(decision.verdict, Verdict::Freeze);
}

/// A modeled task that dirties `dirty` bytes per second within a working set of `hot` bytes. Throttling
/// lowers that rate.
#[derive(Debug, Clone)]
struct Task {
    memory: u64,
    hot: u64,
    dirty: u64,
    bandwidth: u64,
    /// Whether the dirty rate is independent of the CPU quota.
    stubborn: bool,
    /// Size of a file that must be read in full after every write.
    file: u64,
    /// Write rate to the file in bytes per second. Below 1 MB/s the task stops writing.
    file_dirty: u64,
}

impl Task {
    /// Creates a task without files.
    fn of_memory(memory: u64, hot: u64, dirty: u64, bandwidth: u64, stubborn: bool) -> Task {
        Task { memory, hot, dirty, bandwidth, stubborn, file: 0, file_dirty: 0 }
    }
}

/// File read rate in bytes per second.
const READING: u64 = 1500 * MB;

struct Run {
    verdict: Verdict,
    elapsed: Duration,
    left: u64,
    throttles: Vec<u32>,
    rounds: u32,
    bandwidth: u64,
    reason: String,
}

/// Simulates a migration. Like the real source, cuts a round short at the timeout.
fn play(task: &Task, rules: Rules, leave: Leave) -> Run {
    let mut converge = Converge::new(rules, None);
    let files = Files { read_bytes: task.file, send_bytes: task.file, ..Files::default() };
    let mut measured = Measured { memory_bytes: task.memory, files, fixed: ms(40), ..Measured::default() };
    let (mut permille, mut throttles) = (1000_u64, Vec::new());
    for rounds in 0..100_000 {
        let decision = converge.next(&measured, leave);
        let pause = match decision.verdict {
            Verdict::Send { pause } => pause,
            Verdict::Rest { pause } => {
                measured.elapsed += pause;
                continue;
            }
            Verdict::Throttle { permille: to } => {
                throttles.push(to);
                permille = if task.stubborn { 1000 } else { to.into() };
                Duration::ZERO
            }
            verdict @ (Verdict::Freeze | Verdict::Force | Verdict::Cancel) => {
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
        let left = (rules.within + GROUP_GRACE).saturating_sub(measured.elapsed);
        measured = round(task, &measured, permille, pause, left);
    }
    panic!("migration never finished: {task:?}");
}

/// Simulates one round: reads and sends all pending data while the task keeps running.
fn round(task: &Task, before: &Measured, permille: u64, pause: Duration, left: Duration) -> Measured {
    let reading = time(before.files.read_bytes, READING).min(left);
    let sending = time(before.pending_bytes(), task.bandwidth).min(left - reading);
    let round = (reading + sending).max(pause) + ms(1);
    let sent = bytes(task.bandwidth, sending).min(before.pending_bytes());
    let written = |rate: u64, most: u64| bytes(rate * permille / 1000, round).min(most);
    let file = if task.file_dirty * permille / 1000 < MB { 0 } else { task.file };
    Measured {
        elapsed: before.elapsed + round,
        memory_bytes: before.memory_bytes.saturating_sub(sent) + written(task.dirty, task.hot),
        files: Files {
            read_bytes: file,
            send_bytes: written(task.file_dirty, file),
            was_read_bytes: before.files.read_bytes,
            was_read_in: reading,
            ..Files::default()
        },
        dirtied_in: round,
        sent_bytes: sent,
        link_bytes: sent,
        sent_in: reading + sending,
        fixed: ms(40),
    }
}

#[test]
fn fifty_megabytes_per_second_over_a_gigabit_fit_into_the_budget() {
    let task = Task::of_memory(1000 * MB, 200 * MB, 50 * MB, 118 * MB, true);
    let run = play(&task, rules(), Leave::WhenReady);
    assert_eq!(run.verdict, Verdict::Freeze);
    assert!(time(run.left, task.bandwidth) < ms(60), "{} bytes remained", run.left);
    assert!(run.throttles.is_empty());
}

#[test]
fn a_task_that_outruns_the_link_is_slowed_down_and_moves() {
    let task = Task::of_memory(1000 * MB, 500 * MB, 300 * MB, 118 * MB, false);
    let run = play(&task, rules(), Leave::WhenReady);
    assert_eq!(run.verdict, Verdict::Freeze, "{:?}", run.throttles);
    assert!(!run.throttles.is_empty());
}

/// Models a database: a large file with small, continuous changes.
fn database(file: u64, file_dirty: u64) -> Task {
    Task { file, file_dirty, ..Task::of_memory(100 * MB, 10 * MB, 5 * MB, 118 * MB, false) }
}

#[test]
fn a_file_that_fits_is_no_reason_to_slow_down() {
    let rules = Rules { budget: ms(500), ..rules() };
    let run = play(&database(450 * MB, 5 * MB), rules, Leave::WhenReady);
    assert_eq!((run.verdict, run.throttles.len()), (Verdict::Freeze, 0));
}

#[test]
fn rounds_that_mostly_read_do_not_make_the_link_look_slow() {
    let rules = Rules { within: ms(20_000), ..rules() };
    let run = play(&database(450 * MB, 100 * MB), rules, Leave::WhenReady);
    assert_eq!(run.verdict, Verdict::Cancel);
    assert!(run.bandwidth > 90 * MB, "{}", run.reason);
    assert!(run.reason.contains("to read at 1.3 GiB/s"), "{}", run.reason);
}

#[test]
fn files_that_are_too_much_slow_the_task_down_but_not_before_they_could_settle() {
    let run = play(&database(450 * MB, 9 * MB), rules(), Leave::WhenReady);
    assert_eq!(run.verdict, Verdict::Freeze, "{}", run.reason);
    assert_eq!(run.throttles, LADDER[..LADDER.len() - 1], "the task stops writing at 100 permille");
    assert!(run.elapsed > FILES_STEP * 6, "{:?}", run.elapsed);
}

#[test]
fn what_did_not_converge_is_named_with_figures() {
    let never = Rules { within: ms(20_000), ..rules() };
    let files = play(&database(450 * MB, 100 * MB), never, Leave::WhenReady).reason;
    for word in
        ["most of it is for files: 429.1 MiB", "the budget is 100 ms", "40 ms of it fixed", "downtimeBudget"]
    {
        assert!(files.contains(word), "{word}: {files}");
    }
    let task = Task::of_memory(1000 * MB, 500 * MB, 300 * MB, 118 * MB, true);
    let memory = play(&task, never, Leave::WhenReady).reason;
    for word in ["most of it is for memory: ", "bandwidth", "--on-timeout force"] {
        assert!(memory.contains(word), "{word}: {memory}");
    }
}

#[test]
fn looking_at_many_files_counts() {
    let mut converge = Converge::new(rules(), Some(100 * MB));
    let files = Files { look: ms(250), ..Files::default() };
    let measured = Measured { files, fixed: ms(40), dirtied_in: ms(300), ..Measured::default() };
    let decision = converge.next(&measured, Leave::WhenReady);
    assert_eq!((decision.converged, decision.estimate.freeze), (false, ms(290)));
    assert_eq!(decision.estimate.most(), Part::Files);
}

#[test]
fn who_gives_up_does_so_before_the_log_does() {
    let within =
        |force, deadline_ms| Rules { force, ..rules() }.end_before(deadline_ms, 1_000_000, MB).within;
    assert_eq!(within(false, None), ms(60_000));
    assert_eq!(within(false, Some(1_060_000)), ms(58_000));
    assert_eq!(within(false, Some(1_030_000)), ms(28_000));
    assert_eq!(within(true, Some(1_030_000)), ms(60_000), "the scheduler forces the freeze");
    assert_eq!(within(false, Some(2_000_000)), ms(60_000), "the leader's clock is ahead");
    assert_eq!(within(false, Some(900_000)), ms(15_000), "the leader's clock is behind");
    let short = Rules { within: ms(4_000), ..rules() }.end_before(Some(1_004_000), 1_000_000, MB);
    assert_eq!(short.within, ms(3_000));
    let slow = Rules { limit: Some(4 * MB), ..rules() }.end_before(Some(1_060_000), 1_000_000, MB);
    assert_eq!(slow.within, ms(57_000));
}

proptest! {
    #[test]
    fn it_always_ends_in_time(
        memory in 0..4_000 * MB, hot in 0..4_000 * MB, dirty in 0..2_000 * MB, bandwidth in MB..5_000 * MB,
        stubborn: bool, rounds: bool, once: bool, force: bool, budget in 0..500_u64, within in 0..20_000_u64,
        limit in proptest::option::of(MB..100 * MB), wait: bool, file in 0..1_000 * MB, file_dirty in 0..100 * MB,
    ) {
        let task = Task { memory, hot: hot.min(memory), dirty, bandwidth: limit.map_or(bandwidth, |l| l.min(bandwidth)), stubborn, file, file_dirty };
        let rules = Rules { rounds, once, budget: ms(budget), within: ms(within), force, limit };
        let run = play(&task, rules, if wait { Leave::Wait } else { Leave::WhenReady });
        let last_round = FILES_PAUSE.max(WAIT_PAUSE) + ms(1) + GROUP_GRACE;
        prop_assert!(run.elapsed <= ms(within) + last_round, "{:?} after {} rounds", run.elapsed, run.rounds);
        // The outcome must be one that the policy allows.
        prop_assert!(force || run.verdict != Verdict::Force);
        prop_assert!(!wait || run.verdict == Verdict::Cancel);
        prop_assert!(rounds || wait || run.rounds == 0);
        // The CPU quota only ever decreases, in the predefined steps.
        prop_assert!(run.throttles.is_sorted_by(|a, b| a > b));
        prop_assert!(run.throttles.iter().all(|permille| LADDER.contains(permille)));
    }
}
