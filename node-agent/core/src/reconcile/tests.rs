//! Scenario tests: given an assignment and an observed state, check the resulting actions and reports.

use super::*;
use crate::observed::Event;
use crate::report::Reports;
use dray_model::Epoch;
use dray_model::migration::{Engine, Freeze, Milestone, Terms};
use dray_model::spec::{MigrationMode, NodeLossPolicy, OnTimeout, Template};
use dray_model::task::Exit;

mod adopted;
mod health;
mod lending;
mod pausing;
mod sidecars;
mod taking;

fn template() -> Template {
    serde_json::from_value(serde_json::json!({"containers": [{"name": "main", "image": "redis:7"}]})).unwrap()
}

fn task(epoch: u64, desired: Desired) -> TaskAssignment {
    TaskAssignment {
        task: "redis-0".parse().unwrap(),
        epoch: Epoch(epoch),
        revision: 1,
        template: template().into(),
        ip: [10, 88, 0, 9].into(),
        desired,
        image: None,
        companion_images: Default::default(),
        on_node_loss: NodeLossPolicy::Restart,
        restarts: 0,
        restore: None,
        volumes: Vec::new(),
        ended: false,
        paused: false,
        network: Default::default(),
    }
}

fn migration(side: Side, phase: MigrationPhase) -> MigrationAssignment {
    MigrationAssignment {
        migration: MigrationId(1),
        side,
        phase,
        task: task(2, Desired::Run),
        peer: "node-2".parse().unwrap(),
        peer_address: ([10, 77, 0, 12], 7100).into(),
        terms: Terms {
            mode: MigrationMode::Auto,
            engine: Engine::None,
            downtime_budget_ms: 100,
            timeout_ms: 60_000,
            on_timeout: OnTimeout::Cancel,
            bandwidth_bytes_per_s: None,
            verify: dray_model::spec::Verification::State,
        },
        freeze: Freeze::WhenReady,
        peer_lost: false,
        deadline_ms: None,
    }
}

fn assignment(tasks: &[TaskAssignment], migrations: &[MigrationAssignment]) -> Assignment {
    Assignment {
        tasks: tasks.iter().map(|t| (t.task.clone(), t.clone())).collect(),
        migrations: migrations.iter().map(|m| (m.migration, m.clone())).collect(),
        ..Assignment::default()
    }
}

/// A fake node that starts every action, and whose workers report the events that the test injects.
#[derive(Default)]
struct Bench {
    observed: Observed,
    now_ms: u64,
}

impl Bench {
    fn todo(&mut self, assignment: &Assignment) -> Vec<Action> {
        let todo = reconcile(assignment, &self.observed, self.now_ms);
        for (id, action) in &todo.actions {
            begin(&mut self.observed, id, action, self.now_ms);
        }
        todo.actions.into_iter().map(|(_, action)| action).collect()
    }

    fn happens(&mut self, instance: &str, event: Event) {
        self.observed.observe(&instance.parse().unwrap(), event, self.now_ms);
    }

    fn milestone(&self, assignment: &Assignment) -> Option<Milestone> {
        Reports::of(assignment, &self.observed).migrations.into_values().next().map(|report| report.milestone)
    }
}

fn send_failed(message: &str, frozen: bool) -> Event {
    Event::SendFailed { message: message.into(), frozen, figures: Figures::default() }
}

fn exit(code: i32) -> Event {
    let exit = Exit { code, signal: 0, oom_killed: false, node_oom: false, at_ms: 0 };
    Event::Exited { exit, stable: false, reason: None }
}

#[test]
fn a_task_starts_restarts_with_back_off_and_ends() {
    let mut node = Bench::default();
    let run = assignment(&[task(1, Desired::Run)], &[]);
    assert_eq!(node.todo(&run), [Action::Start(task(1, Desired::Run))]);
    assert_eq!(node.todo(&run), [], "one worker at a time");
    node.happens("redis-0@1", Event::Started);
    node.happens("redis-0@1", exit(1));
    assert_eq!(reconcile(&run, &node.observed, 999).wake_at_ms, Some(1_000));
    node.now_ms = 1_000;
    assert_eq!(node.todo(&run), [Action::Start(task(1, Desired::Run))]);
    node.happens("redis-0@1", Event::Started);
    let stop = assignment(&[task(1, Desired::Stop)], &[]);
    assert!(matches!(node.todo(&stop)[..], [Action::Stop { .. }]));
    node.happens("redis-0@1", exit(0));
    assert_eq!(node.todo(&stop), [Action::Remove]);
    node.happens("redis-0@1", Event::Removed);
    assert_eq!(node.todo(&stop), []);
}

#[test]
fn a_source_sends_once_and_thaws_only_when_the_log_has_decided() {
    let mut node = Bench::default();
    let alone = assignment(&[task(1, Desired::Run)], &[]);
    node.todo(&alone);
    node.happens("redis-0@1", Event::Started);
    let reserved = assignment(&[task(1, Desired::Run)], &[migration(Side::Source, MigrationPhase::Reserved)]);
    assert_eq!(node.todo(&reserved), []);
    let prepared = assignment(&[task(1, Desired::Run)], &[migration(Side::Source, MigrationPhase::Prepared)]);
    assert!(matches!(node.todo(&prepared)[..], [Action::Send(_)]));
    node.happens("redis-0@1", send_failed("no route", true));
    assert_eq!(node.todo(&prepared), [], "must stay frozen until the migration is aborted");
    assert_eq!(node.milestone(&prepared), Some(Milestone::Failed { failure: "no route".into() }));
    assert_eq!(node.todo(&alone), [Action::Thaw]);
    node.happens("redis-0@1", Event::ThawFailed { message: "CRIU holds it".into() });
    assert_eq!(node.todo(&alone), [Action::Thaw], "a failed thaw is retried");
    node.happens("redis-0@1", Event::Thawed);
    assert_eq!(node.todo(&alone), []);
}

#[test]
fn a_committed_source_is_removed_when_the_target_runs_and_says_so() {
    let mut node = Bench::default();
    node.todo(&assignment(&[task(1, Desired::Run)], &[]));
    node.happens("redis-0@1", Event::Started);
    let prepared = assignment(&[task(1, Desired::Run)], &[migration(Side::Source, MigrationPhase::Prepared)]);
    node.todo(&prepared);
    node.happens("redis-0@1", Event::Sent { figures: Figures::default() });
    assert_eq!(node.milestone(&prepared), Some(Milestone::Frozen));
    let committed = assignment(&[], &[migration(Side::Source, MigrationPhase::Committed)]);
    assert_eq!(node.milestone(&committed), None);
    assert_eq!(node.todo(&committed), [Action::Lend]);
    let resumed = assignment(&[], &[migration(Side::Source, MigrationPhase::Resumed)]);
    assert_eq!((node.milestone(&resumed), node.todo(&resumed)), (None, vec![Action::Remove]));
    node.happens("redis-0@1", Event::Removed);
    assert_eq!(node.milestone(&resumed), Some(Milestone::Cleaned));
}

#[test]
fn a_target_holds_until_it_owns_the_task() {
    let mut node = Bench::default();
    let reserved = assignment(&[], &[migration(Side::Target, MigrationPhase::Reserved)]);
    assert!(matches!(node.todo(&reserved)[..], [Action::Prepare(_)]));
    node.happens("redis-0@2", Event::Prepared);
    assert_eq!(node.milestone(&reserved), Some(Milestone::Prepared));
    let frozen = assignment(&[], &[migration(Side::Target, MigrationPhase::Frozen)]);
    node.happens("redis-0@2", Event::Receiving);
    node.happens("redis-0@2", Event::Restored { steps: vec![] });
    assert_eq!(node.todo(&frozen), []);
    assert_eq!(node.milestone(&frozen), Some(Milestone::Restored));
    let committed =
        assignment(&[task(2, Desired::Run)], &[migration(Side::Target, MigrationPhase::Committed)]);
    assert_eq!(node.todo(&committed), [Action::Release]);
    node.happens("redis-0@2", Event::Released { steps: vec![], freeze_us: 7 });
    assert_eq!(node.milestone(&committed), Some(Milestone::Resumed));
    assert_eq!(node.todo(&committed), []);
}

#[test]
fn only_its_source_may_send_what_is_prepared() {
    let mut node = Bench::default();
    let reserved = assignment(&[], &[migration(Side::Target, MigrationPhase::Reserved)]);
    node.todo(&reserved);
    let [source, other] = ["node-2", "node-3"].map(|name| name.parse().unwrap());
    let may = |node: &Bench, from| awaited(&reserved, &node.observed, MigrationId(1), from).is_some();
    assert!(!may(&node, &source), "the target is not prepared yet");
    node.happens("redis-0@2", Event::Prepared);
    assert_eq!((may(&node, &source), may(&node, &other)), (true, false));
    node.happens("redis-0@2", Event::Receiving);
    assert!(!may(&node, &source), "only one stream is accepted");
}

#[test]
fn what_ended_before_it_was_said_to_be_restored_asks_for_the_abort() {
    let mut node = Bench::default();
    let reserved = assignment(&[], &[migration(Side::Target, MigrationPhase::Reserved)]);
    node.todo(&reserved);
    for event in [Event::Prepared, Event::Receiving, exit(255), Event::Restored { steps: Vec::new() }] {
        node.happens("redis-0@2", event);
    }
    let frozen = assignment(&[], &[migration(Side::Target, MigrationPhase::Frozen)]);
    let failure = "the container exited".into();
    assert_eq!((node.milestone(&frozen), node.todo(&frozen)), (Some(Milestone::Failed { failure }), vec![]));
    assert_eq!(node.todo(&assignment(&[], &[])), [Action::Remove]);
}

#[test]
fn an_aborted_target_discards_whatever_it_has() {
    for (event, action) in [
        (Event::Prepared, Action::Remove),
        (Event::Receiving, Action::Cancel),
        (Event::Restored { steps: vec![] }, Action::Remove),
        (Event::Broken { message: "criu".into() }, Action::Remove),
    ] {
        let mut node = Bench::default();
        node.todo(&assignment(&[], &[migration(Side::Target, MigrationPhase::Reserved)]));
        node.happens("redis-0@2", event);
        assert_eq!(node.todo(&assignment(&[], &[])), [action]);
    }
}

#[test]
fn what_a_target_lost_is_not_prepared_again() {
    let mut node = Bench::default();
    let frozen = assignment(&[], &[migration(Side::Target, MigrationPhase::Frozen)]);
    assert_eq!(node.todo(&frozen), []);
    assert!(matches!(node.milestone(&frozen), Some(Milestone::Failed { .. })));
}

#[test]
fn a_second_migration_to_the_same_node_waits_for_the_first_to_be_gone() {
    let mut node = Bench::default();
    node.todo(&assignment(&[], &[migration(Side::Target, MigrationPhase::Reserved)]));
    node.happens("redis-0@2", Event::Prepared);
    let mut second = migration(Side::Target, MigrationPhase::Reserved);
    second.migration = MigrationId(2);
    let next = assignment(&[], &[second]);
    assert_eq!(node.todo(&next), [Action::Remove]);
    node.happens("redis-0@2", Event::Removed);
    assert!(matches!(node.todo(&next)[..], [Action::Prepare(_)]));
}

#[test]
fn what_an_aborted_migration_froze_thaws_before_the_next_begins() {
    let mut node = Bench::default();
    node.todo(&assignment(&[task(1, Desired::Run)], &[]));
    node.happens("redis-0@1", Event::Started);
    let first = migration(Side::Source, MigrationPhase::Prepared);
    node.todo(&assignment(&[task(1, Desired::Run)], std::slice::from_ref(&first)));
    node.happens("redis-0@1", send_failed("cut", true));
    let second = MigrationAssignment { migration: MigrationId(2), ..first };
    let next = assignment(&[task(1, Desired::Run)], &[second]);
    assert_eq!(node.todo(&next), [Action::Thaw]);
    node.happens("redis-0@1", Event::Thawed);
    assert!(matches!(node.todo(&next)[..], [Action::Send(_)]));
}

#[test]
fn what_ended_while_it_was_being_sent_is_started_again() {
    let mut node = Bench::default();
    let run = assignment(&[task(1, Desired::Run)], &[]);
    node.todo(&run);
    node.happens("redis-0@1", Event::Started);
    node.todo(&assignment(&[task(1, Desired::Run)], &[migration(Side::Source, MigrationPhase::Prepared)]));
    node.happens("redis-0@1", exit(1));
    node.happens("redis-0@1", send_failed("gone", false));
    node.now_ms = 60_000;
    assert!(matches!(node.todo(&run)[..], [Action::Start(_)]));
}

#[test]
fn a_restarted_target_says_that_it_resumed() {
    let mut node = Bench::default();
    let committed =
        assignment(&[task(2, Desired::Run)], &[migration(Side::Target, MigrationPhase::Committed)]);
    for (adopted, said) in [
        (Stage::Running, Some(Milestone::Resumed)),
        // The source waits for this report, and a completed task never runs again.
        (Stage::Exited, Some(Milestone::Resumed)),
        // The task is already migrating to the next node.
        (Stage::Copying, Some(Milestone::Resumed)),
        (Stage::Held, None),
    ] {
        node.observed.instances.insert("redis-0@2".parse().unwrap(), Instance::new(adopted, 0));
        assert_eq!(node.milestone(&committed), said, "{adopted:?}");
    }
}

#[test]
fn an_older_instance_is_removed_before_a_newer_is_made() {
    let mut node = Bench::default();
    node.todo(&assignment(&[task(1, Desired::Run)], &[]));
    node.happens("redis-0@1", Event::Started);
    let elsewhere = assignment(&[task(3, Desired::Run)], &[]);
    assert_eq!(node.todo(&elsewhere), [Action::Remove]);
    node.happens("redis-0@1", Event::Removed);
    assert_eq!(node.todo(&elsewhere), [Action::Start(task(3, Desired::Run))]);
}

#[test]
fn a_container_that_ends_before_its_worker_says_that_it_runs_has_ended() {
    for (stage, said) in
        [(Stage::Thawing, Event::Thawed), (Stage::Releasing, Event::Released { steps: vec![], freeze_us: 7 })]
    {
        let mut node = Bench::default();
        let run = assignment(&[task(1, Desired::Run)], &[]);
        node.todo(&run);
        node.happens("redis-0@1", Event::Started);
        node.observed.instances.get_mut(&"redis-0@1".parse().unwrap()).unwrap().enter(stage, 0);
        node.happens("redis-0@1", exit(1));
        node.happens("redis-0@1", said);
        node.now_ms = 60_000;
        assert_eq!(node.todo(&run), [Action::Start(task(1, Desired::Run))], "{stage:?}");
    }
}

#[test]
fn a_late_word_of_a_run_that_has_ended_leaves_the_next_start_alone() {
    let mut node = Bench::default();
    let run = assignment(&[task(1, Desired::Run)], &[]);
    node.todo(&run);
    node.happens("redis-0@1", Event::Started);
    node.observed.instances.get_mut(&"redis-0@1".parse().unwrap()).unwrap().enter(Stage::Releasing, 0);
    node.happens("redis-0@1", exit(1));
    node.now_ms = 60_000;
    assert!(matches!(node.todo(&run)[..], [Action::Start(_)]));
    for late in [Event::Released { steps: vec![], freeze_us: 7 }, Event::Restored { steps: vec![] }] {
        node.happens("redis-0@1", late);
        assert_eq!(node.todo(&run), [], "one worker at a time");
    }
}

#[test]
fn what_does_not_let_itself_be_stopped_is_removed() {
    let mut node = Bench::default();
    node.todo(&assignment(&[task(1, Desired::Run)], &[]));
    node.happens("redis-0@1", Event::Started);
    let stop = assignment(&[task(1, Desired::Stop)], &[]);
    assert!(matches!(node.todo(&stop)[..], [Action::Stop { .. }]));
    node.happens("redis-0@1", Event::StopFailed { message: "no answer".into() });
    assert_eq!(node.todo(&stop), [Action::Remove]);
    node.happens("redis-0@1", Event::StopFailed { message: "late".into() });
    assert_eq!(node.todo(&stop), []);
}

/// Returns a node whose task is in pre-copy for migration 1.
fn copying() -> (Bench, Assignment) {
    let mut node = Bench::default();
    node.todo(&assignment(&[task(1, Desired::Run)], &[]));
    node.happens("redis-0@1", Event::Started);
    let prepared = assignment(&[task(1, Desired::Run)], &[migration(Side::Source, MigrationPhase::Prepared)]);
    assert!(matches!(node.todo(&prepared)[..], [Action::Send(_)]));
    (node, prepared)
}

#[test]
fn a_source_says_how_far_the_copying_is() {
    let (mut node, prepared) = copying();
    assert_eq!(node.milestone(&prepared), Some(Milestone::PreCopy));
    node.happens("redis-0@1", Event::Converged);
    assert_eq!(node.milestone(&prepared), Some(Milestone::Converged));
    node.happens("redis-0@1", Event::Froze);
    assert_eq!(node.milestone(&prepared), Some(Milestone::Frozen));
}

#[test]
fn a_copying_that_is_no_longer_wanted_is_cancelled_and_the_task_runs_on() {
    let (mut node, _) = copying();
    let alone = assignment(&[task(1, Desired::Run)], &[]);
    assert_eq!(node.todo(&alone), [Action::Cancel]);
    assert_eq!(node.todo(&alone), [], "the worker is canceled only once");
    node.happens("redis-0@1", send_failed("no longer wanted", false));
    assert_eq!(node.todo(&alone), []);
    assert_eq!(node.observed.instances[&"redis-0@1".parse().unwrap()].stage, Stage::Running);
}

#[test]
fn a_copying_for_an_older_migration_is_cancelled_before_the_next_begins() {
    let (mut node, _) = copying();
    let second = MigrationAssignment {
        migration: MigrationId(2),
        ..migration(Side::Source, MigrationPhase::Prepared)
    };
    let next = assignment(&[task(1, Desired::Run)], &[second]);
    assert_eq!(node.todo(&next), [Action::Cancel]);
    node.happens("redis-0@1", send_failed("no longer wanted", false));
    assert!(matches!(node.todo(&next)[..], [Action::Send(_)]));
}

#[test]
fn a_task_whose_memory_is_being_filled_in_is_no_source_yet() {
    let mut node = Bench::default();
    node.todo(&assignment(&[task(1, Desired::Run)], &[]));
    node.happens("redis-0@1", Event::Filling);
    node.happens("redis-0@1", Event::Released { steps: vec![], freeze_us: 7 });
    let prepared = assignment(&[task(1, Desired::Run)], &[migration(Side::Source, MigrationPhase::Prepared)]);
    assert_eq!(node.todo(&prepared), []);
    node.happens("redis-0@1", Event::Filled);
    assert!(matches!(node.todo(&prepared)[..], [Action::Send(_)]));
}

#[test]
fn a_task_that_is_moved_on_at_once_has_its_memory_all_the_same() {
    let mut node = Bench::default();
    node.todo(&assignment(&[task(2, Desired::Run)], &[]));
    node.happens("redis-0@2", Event::Started);
    let mut lent = migration(Side::Target, MigrationPhase::Resumed);
    (lent.terms.mode, lent.terms.engine) = (MigrationMode::PostCopy, Engine::WriteProtect);
    for (stage, said) in [
        (Stage::Running, Some(Milestone::Filled)),
        (Stage::Copying, Some(Milestone::Filled)),
        (Stage::Frozen, Some(Milestone::Filled)),
        (Stage::Starting, None),
    ] {
        node.observed.instances.insert("redis-0@2".parse().unwrap(), Instance::new(stage, 0));
        assert_eq!(node.milestone(&assignment(&[], &[lent.clone()])), said, "{stage:?}");
    }
}
