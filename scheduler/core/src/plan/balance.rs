//! Which tasks to move so that the nodes are evenly full: a local search, one best move after the other.
//!
//! Every move brings a task to a node with its labels, or a workload to one more node, or else lowers one sum: the squares of how
//! full the nodes are, plus the weighted squares of how many tasks of each workload they have. So the search comes to an end, and a
//! cluster that is balanced stays as it is.

use crate::apply::apply;
use crate::command::{Command, Op};
use crate::moves::failed_since;
use crate::outcome::Blocked;
use crate::place::{Wish, check_move, check_selector, siblings};
use crate::refusal::Refusal;
use crate::spares::check_serving;
use crate::state::{State, Taken, needs};
use dray_model::ids::{MigrationId, NodeName, TaskId, WorkloadName};
use dray_model::migration::Engine;
use dray_model::resources::Amounts;
use dray_model::spec::MigrationOverrides;
use dray_model::validate::Violation;
use dray_model::{Desired, Node, Task, TaskPhase};
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::ops::RangeInclusive;

/// How many moves may be asked for at once.
const MOVES: RangeInclusive<u32> = 1..=100;

/// How much emptier than its node was another one must be with the task in it, in thousandths: nodes that differ by less are
/// even enough, and no task is frozen for that.
const UNEVEN_PERMILLE: u64 = 50;
/// From this difference between two nodes on, in thousandths, a workload may be spread less evenly to make them evenly full.
const LOPSIDED_PERMILLE: u64 = 200;
/// The weight of a workload's spread against fullness. One task more on a node is worth it if the task takes 3 % of a node or more.
const SPREAD_WEIGHT: u64 = 5_000;

/// Most pairs of a task and a node that are compared for one move. The tasks of the fullest nodes come first.
const PAIRS_MAX: usize = 500_000;

/// How long a task whose move has failed is left where it is.
const REST_MS: u64 = 600_000;

/// Most tasks that are named as better off elsewhere.
const BLOCKED_MAX: usize = 10;

/// Moves that make the nodes evenly full.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Balance {
    /// What moves, and where to; the most useful first.
    pub moves: Vec<(TaskId, NodeName)>,
    /// Why each of these tasks moves, for people.
    pub reasons: BTreeMap<TaskId, String>,
    /// If no other task is worth a move: some that would be, and why they stay.
    pub blocked: Vec<Blocked>,
}

/// Looks for the best moves, each on top of those before.
///
/// # Errors
/// When it is asked for none, or for too many.
pub fn balance(mut state: State, now_ms: u64, moves_max: u32) -> Result<Balance, Refusal> {
    if !MOVES.contains(&moves_max) {
        let problem = format!("use {} to {}", MOVES.start(), MOVES.end());
        return Err(Refusal::Invalid { violations: vec![Violation { field: "movesMax".into(), problem }] });
    }
    let (mut moves, mut reasons) = (Vec::new(), BTreeMap::new());
    for _ in 0..moves_max {
        let Found { best, reason, blocked } = look(&state, now_ms);
        let Some(best) = best else { return Ok(Balance { moves, reasons, blocked }) };
        let next = state.applied() + 1;
        apply(
            &mut state,
            next,
            &Command::new(now_ms, Op::Rebalance { moves_max, chosen: vec![best.clone()] }),
        );
        reasons.insert(best.0.clone(), reason);
        moves.push(best);
    }
    Ok(Balance { moves, reasons, blocked: Vec::new() })
}

/// How much of its scarcest resource is taken of each node once all migrations have ended, in thousandths: if these had never been
/// asked for, and with them.
pub fn loads(state: &State, migrations: &[MigrationId]) -> BTreeMap<NodeName, (u64, u64)> {
    let (without, with) = (fills(state, migrations), fills(state, &[]));
    let pairs = without.into_iter().zip(with.into_values());
    pairs.map(|((name, without), with)| (name.clone(), (without.permille(), with.permille()))).collect()
}

/// What is taken of a node once all that moves has arrived.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Fill {
    capacity: Amounts,
    taken: Taken,
}

impl Fill {
    fn permille(self) -> u64 {
        self.taken.permille(self.capacity)
    }

    fn plus(self, task: Taken) -> Fill {
        Fill { taken: self.taken.plus(task), ..self }
    }

    fn minus(self, task: Taken) -> Fill {
        Fill { taken: self.taken.minus(task), ..self }
    }
}

/// How full each node will be once all migrations have ended; those of `except` as if nobody had asked for them.
fn fills<'a>(state: &'a State, except: &[MigrationId]) -> BTreeMap<&'a NodeName, Fill> {
    let fill = |node: &Node| Fill { capacity: node.about.capacity, taken: state.usage(&node.name).taken };
    let mut fills: BTreeMap<_, _> = state.nodes().values().map(|node| (&node.name, fill(node))).collect();
    // The state counts what moves at both ends.
    for migration in state.migrations().values().filter(|m| m.is_undecided()) {
        let left = if except.contains(&migration.id) { &migration.target } else { &migration.source };
        if let Some(fill) = fills.get_mut(left) {
            *fill = fill.minus(Taken::by(state.needs(&migration.task)));
        }
    }
    fills
}

/// What a move is good for. The greatest is best; the fields' order is their weight.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Gain {
    /// The task's node no longer has a label that it asks for.
    misplaced: bool,
    /// How many tasks of its workload its node has more than the other will have: a lost node should cost few.
    siblings: usize,
    /// By how much the squares of how full the two nodes are become less: the fullest node is eased first.
    skew: u64,
    /// What there may be to carry.
    memory_bytes: Reverse<u64>,
}

/// A node as a look sees it.
struct Place<'a> {
    node: &'a Node,
    fill: Fill,
    /// Of `fill`.
    permille: u64,
}

/// A task where it is.
struct Seat<'a> {
    taken: Taken,
    misplaced: bool,
    place: &'a Place<'a>,
    /// How full its node is without it, in thousandths.
    left_permille: u64,
    siblings: usize,
}

impl Seat<'_> {
    /// Whether there can be a better place at all, if the emptiest node is that full.
    fn may_gain(&self, emptiest_permille: u64) -> bool {
        let uneven = emptiest_permille.saturating_add(UNEVEN_PERMILLE) <= self.place.permille;
        self.misplaced || self.siblings > 1 || uneven
    }

    /// What it is good for to move to a node with so many of its siblings; `None`: nothing, or too little.
    fn gain(&self, target: &Place<'_>, siblings: usize) -> Option<Gain> {
        let squares = |one: u64, other: u64| one.saturating_pow(2).saturating_add(other.saturating_pow(2));
        let joined = target.fill.plus(self.taken).permille();
        let before = squares(self.place.permille, target.permille);
        let gain = Gain {
            misplaced: self.misplaced,
            siblings: self.siblings.saturating_sub(siblings + 1),
            skew: before.saturating_sub(squares(self.left_permille, joined)),
            memory_bytes: Reverse(self.taken.amounts.memory_bytes),
        };
        let uneven = joined.saturating_add(UNEVEN_PERMILLE) <= self.place.permille;
        let spread =
            |here: usize, there: usize| SPREAD_WEIGHT.saturating_mul(squares(here as u64, there as u64));
        let after = squares(self.left_permille, joined)
            .saturating_add(spread(self.siblings.saturating_sub(1), siblings + 1));
        let lowers_sum = after < before.saturating_add(spread(self.siblings, siblings));
        let lopsided = target.permille.saturating_add(LOPSIDED_PERMILLE) <= self.place.permille;
        let may_crowd = lopsided && lowers_sum && self.siblings > 1;
        let evens = uneven && gain.skew > 0 && (siblings < self.siblings || may_crowd);
        let spreads = gain.siblings > 0 && (siblings == 0 || lowers_sum);
        (gain.misplaced || spreads || evens).then_some(gain)
    }

    /// Which rule asks for a move, for people.
    fn reason(&self, gain: Gain, workload: &WorkloadName, target: &Place<'_>) -> String {
        let (source, percent) =
            (&self.place.node.name, |place: &Place<'_>| place.permille.saturating_add(5) / 10);
        if gain.misplaced {
            format!("labels: {source} lacks one that the task asks for")
        } else if gain.siblings > 0 {
            format!("spread: {} of {workload} on {source}", self.siblings)
        } else {
            format!(
                "load: {source} is {}% full, {} {}%",
                percent(self.place),
                target.node.name,
                percent(target)
            )
        }
    }
}

/// What a look at the cluster has found.
#[derive(Debug, Default)]
struct Found {
    /// The best move, if one is worth a freeze.
    best: Option<(TaskId, NodeName)>,
    /// Why the best move is made.
    reason: String,
    /// Tasks that would be better off elsewhere, and why they stay.
    blocked: Vec<Blocked>,
}

/// Looks for the best move that can begin now.
fn look(state: &State, now_ms: u64) -> Found {
    let place = |(name, fill): (&NodeName, Fill)| {
        Some(Place { node: state.node(name)?, fill, permille: fill.permille() })
    };
    let mut places: Vec<Place<'_>> = fills(state, &[]).into_iter().filter_map(place).collect();
    places.sort_by_key(|place| place.permille);
    let mut search = Search {
        state,
        now_ms,
        places: &places,
        siblings: BTreeMap::new(),
        pairs: PAIRS_MAX,
        most: None,
        found: Found::default(),
    };
    for (at, place) in places.iter().enumerate().rev() {
        settled(state, place).for_each(|task| search.consider(task, at));
    }
    search.found
}

/// The tasks of a node that run, don't move and won't be replaced soon. A drain sees to its own.
fn settled<'a>(state: &'a State, place: &Place<'a>) -> impl Iterator<Item = &'a Task> + use<'a> {
    let drains = place.node.draining;
    state.tasks_on(&place.node.name).filter(move |task| {
        let present = state.workload(&task.id.workload).is_some_and(|w| w.revision == task.revision);
        let running = task.observed.phase == TaskPhase::Running && task.desired == Desired::Run;
        !drains && present && running && task.migration.is_none()
    })
}

struct Search<'a> {
    state: &'a State,
    now_ms: u64,
    /// The emptiest first.
    places: &'a [Place<'a>],
    /// How many tasks of a workload are at each of the places.
    siblings: BTreeMap<&'a WorkloadName, Vec<usize>>,
    /// How many pairs may still be compared.
    pairs: usize,
    /// What the best move that was found is good for.
    most: Option<Gain>,
    found: Found,
}

impl<'a> Search<'a> {
    /// Compares all moves of the task at a place with the best so far.
    fn consider(&mut self, task: &'a Task, at: usize) {
        let (state, places, workload) = (self.state, self.places, &task.id.workload);
        let targets = places.iter().enumerate().filter(|(nth, place)| *nth != at && place.node.is_open());
        let (Some(place), Some(template)) = (places.get(at), state.template(workload, task.revision)) else {
            return;
        };
        let siblings = self.siblings.entry(workload).or_insert_with(|| {
            let count = siblings(state, workload);
            places.iter().map(|place| count.get(&place.node.name).copied().unwrap_or(0)).collect()
        });
        let there = |nth: usize| siblings.get(nth).copied().unwrap_or(0);
        let taken = Taken::by(needs(template));
        let seat = Seat {
            taken,
            misplaced: check_selector(&template.node_selector, place.node).is_err(),
            place,
            left_permille: place.fill.minus(taken).permille(),
            siblings: there(at),
        };
        let emptiest = targets.clone().next().map(|(_, place)| place.permille);
        if self.pairs < places.len() || !emptiest.is_some_and(|permille| seat.may_gain(permille)) {
            return;
        }
        self.pairs -= places.len();
        for (nth, target) in targets {
            let Some(gain) = seat.gain(target, there(nth)).filter(|gain| Some(*gain) > self.most) else {
                continue;
            };
            let (there, target) = (target, &target.node.name);
            match check(state, self.now_ms, task, target) {
                Ok(()) => {
                    self.found.reason = seat.reason(gain, workload, there);
                    (self.most, self.found.best) = (Some(gain), Some((task.id.clone(), target.clone())))
                }
                Err(Stays { reason, elsewhere }) => {
                    self.found.block(&task.id, reason);
                    if !elsewhere {
                        return;
                    }
                }
            }
        }
    }
}

impl Found {
    /// Notes the first reason why a task stays.
    fn block(&mut self, task: &TaskId, reason: String) {
        let known = self.blocked.last().is_some_and(|last| last.task == *task);
        if !known && self.blocked.len() < BLOCKED_MAX {
            self.blocked.push(Blocked { task: task.clone(), reason });
        }
    }
}

/// Why a task that would be better off on a node stays where it is.
struct Stays {
    reason: String,
    /// Whether another node may do.
    elsewhere: bool,
}

/// Whether a task can go to a node, without standing still for all of the copying.
fn check(state: &State, now_ms: u64, task: &Task, target: &NodeName) -> Result<(), Stays> {
    if let Some(id) = failed_since(state, &task.id, now_ms.saturating_sub(REST_MS)) {
        let reason = format!("{id} was aborted less than {} minutes ago", REST_MS / 60_000);
        return Err(Stays { reason, elsewhere: false });
    }
    if let Err(refusal) = check_serving(state, task) {
        return Err(Stays { reason: refusal.to_string(), elsewhere: false });
    }
    let overrides = MigrationOverrides::default();
    match check_move(state, Wish { task: &task.id, target: Some(target), overrides: &overrides }) {
        Ok(way) if way.terms.engine == Engine::None => {
            let reason =
                "it would stand still for all of the copying; `clusterctl migrate` moves it all the same";
            Err(Stays { reason: reason.into(), elsewhere: true })
        }
        Ok(_) => Ok(()),
        Err(refusal) => {
            let elsewhere = matches!(refusal, Refusal::TargetUnfit { .. });
            Err(Stays { reason: refusal.to_string(), elsewhere })
        }
    }
}
