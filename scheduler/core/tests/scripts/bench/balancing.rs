//! Script commands for load, placement rules and the balancer.

use super::{Bench, Words, name};
use crate::show;
use dray_model::placement::{Counted, NodeAffinity, TopologySpread};
use dray_model::usage::{NodeUsage, REPORT_INTERVAL_MS, TaskUsage};
use dray_model::{CpuMillis, MemoryBytes, NodeName, TaskId, WorkloadSpec};
use scheduler_core::Op;
use scheduler_core::balance::{Balancer, Trigger, balance, explain_node, explain_task};
use scheduler_core::load::Metrics;
use std::collections::BTreeMap;

/// Simulated task usage, and the leader's metrics and balancer state.
#[derive(Default)]
pub(super) struct Measured {
    usage: BTreeMap<TaskId, TaskUsage>,
    metrics: Metrics,
    balancer: Option<Balancer>,
}

impl Bench {
    /// Runs one balancer-related script command.
    ///
    /// ```text
    /// use TASK... cpu= memory= [limited=yes]    sets the tasks' resource usage
    /// measure SECONDS [except=NODE]             advances time while the nodes report usage
    /// round [elected=now]                       runs one balancing round
    /// rebalance [MOVES], why TASK|NODE, taint NODE [add= remove=], balancer [mode= eagerness= quiet=]
    /// finish                                    completes all in-progress migrations
    /// apply NAME [cpu= priority= gpu= with= away= require= prefer= spread= strict= tolerate= automatic=no
    /// autoscale=MIN-MAX target=]
    /// ```
    pub(super) fn balancing(&mut self, words: &Words<'_>) -> Vec<String> {
        let loads = self.measured.metrics.loads(&self.state, self.now_ms);
        let listed = |key| words.key(key).into_iter().map(String::from).collect();
        match words.at(0) {
            "use" => self
                .measured
                .usage
                .extend(words.plain[1..].iter().map(|task| (task.parse().unwrap(), usage(words)))),
            "measure" => self.measure(words.at(1).parse().unwrap(), words.key("except").map(name).as_ref()),
            "finish" => self.finish(),
            "taint" => {
                return self.printed(Op::TaintNode {
                    node: name(words.at(1)),
                    add: listed("add"),
                    remove: listed("remove"),
                });
            }
            "balancer" => return self.printed(settings(words)),
            "round" => {
                if words.key("elected").is_some() {
                    self.measured.balancer = Some(Balancer::new(self.now_ms));
                }
                let ops = self.measured.balancer.get_or_insert(Balancer::new(0)).round(
                    &self.state,
                    &loads,
                    self.now_ms,
                );
                return ops.into_iter().map(|op| (show::op(&op), self.apply(None, op).unwrap()).0).collect();
            }
            "rebalance" => {
                let trigger = Trigger::User(words.plain.get(1).map_or(10, |number| number.parse().unwrap()));
                let plan = balance(&self.state, &loads, self.now_ms, trigger);
                let moving = plan.migrations.iter().map(|one| format!("moving {}: {}", one.task, one.reason));
                let said: Vec<_> = moving.chain(plan.blocked.iter().map(show::stays)).collect();
                return [self.printed(Op::Rebalance { trigger, chosen: plan.migrations }), said].concat();
            }
            _why => {
                let all = match self.state.node(&name(words.at(1))) {
                    Some(node) => explain_node(&self.state, &loads, node, self.now_ms),
                    None => explain_task(
                        &self.state,
                        &loads,
                        self.state.task(&words.at(1).parse().unwrap()).unwrap(),
                        self.now_ms,
                    ),
                };
                return all.iter().map(|(topic, text)| format!("{topic}: {text}")).collect();
            }
        }
        Vec::new()
    }

    fn printed(&mut self, op: Op) -> Vec<String> {
        show::result(&self.apply(None, op))
    }

    fn measure(&mut self, seconds: u64, except: Option<&NodeName>) {
        let Measured { usage, metrics, .. } = &mut self.measured;
        for _ in 0..seconds * 1000 / REPORT_INTERVAL_MS {
            self.now_ms += REPORT_INTERVAL_MS;
            for node in self.state.nodes().values().filter(|node| Some(&node.name) != except) {
                let tasks = self
                    .state
                    .tasks_on(&node.name)
                    .map(|task| (task.id.clone(), usage.get(&task.id).copied().unwrap_or_default()));
                let report = NodeUsage { tasks: tasks.collect(), ..NodeUsage::default() };
                metrics.record(&self.state, node, (report, Default::default()), self.now_ms);
            }
        }
        self.config.loads = metrics.loads(&self.state, self.now_ms).into();
    }

    fn finish(&mut self) {
        let requested = self.state.migrations().values().filter(|m| m.is_undecided());
        for migration in requested.cloned().collect::<Vec<_>>() {
            let (id, source, target) = (migration.id, migration.source, migration.target);
            self.run(&format!("reserve {id}"));
            for milestone in ["prepared", "restored", "resumed"] {
                self.run(&format!("milestone {target} {id} target {milestone}"));
            }
            self.run(&format!("milestone {source} {id} source cleaned"));
        }
    }
}

fn usage(words: &Words<'_>) -> TaskUsage {
    let bytes = words.key("memory").map_or(0, |text| text.parse::<MemoryBytes>().unwrap().0);
    TaskUsage {
        cpu_millis: words.key("cpu").map_or(0, |text| text.parse::<CpuMillis>().unwrap().0),
        is_at_limit: words.key("limited").is_some(),
        working_set_bytes: bytes,
        unreclaimable_bytes: bytes,
        ..TaskUsage::default()
    }
}

fn settings(words: &Words<'_>) -> Op {
    Op::ConfigureBalancer {
        mode: words.key("mode").map(|mode| serde_json::from_value(mode.into()).unwrap()),
        eagerness: words.key("eagerness").map(|number| number.parse().unwrap()),
        quiet_hours: words.key("quiet").map(|text| text.parse().into_iter().collect()),
    }
}

pub(super) fn gpus(words: &Words<'_>) -> Counted {
    words.key("gpu").map(|count| ("gpu".into(), count.parse().unwrap())).into_iter().collect()
}

pub(super) fn with_rules(mut spec: WorkloadSpec, words: &Words<'_>) -> WorkloadSpec {
    let (template, selector) = (&mut spec.template, |key| words.key(key).map(|text| text.parse().unwrap()));
    let names = |key| words.key(key).into_iter().map(|name| name.parse().unwrap()).collect();
    let rules = [(selector("require"), None), (None, selector("prefer"))]
        .map(|(require, prefer)| NodeAffinity { require, prefer });
    template.affinity.nodes = rules.into_iter().filter(|rule| *rule != NodeAffinity::default()).collect();
    (template.affinity.with, template.affinity.away_from) = (names("with"), names("away"));
    template.topology_spread.extend(
        words
            .key("spread")
            .map(|key| TopologySpread { key: key.into(), strict: words.key("strict").is_some() }),
    );
    template.tolerations.extend(words.key("tolerate").map(String::from));
    template.counted_resources = gpus(words);
    spec.priority = words.key("priority").map_or(0, |number| number.parse().unwrap());
    spec.migration.automatic = words.key("automatic").is_none();
    let target = words.key("target").unwrap_or("500m");
    spec.autoscaling = words.key("autoscale").and_then(|range| range.split_once('-')).map(|(min, max)| {
        serde_json::from_str(&format!(
            r#"{{"minReplicas": {min}, "maxReplicas": {max}, "targetCpu": "{target}"}}"#
        ))
        .unwrap()
    });
    spec
}
