//! Script commands for load, placement rules and the balancer.

use std::collections::BTreeMap;

use dray_model::placement::{CountedResources, NodeAffinity, TopologySpread};
use dray_model::usage::{NodeUsage, REPORT_INTERVAL_MS, TaskUsage};
use dray_model::{CpuMillis, MemoryBytes, Migration, NodeName, TaskId, WorkloadSpec};
use dray_scheduler_core::Op;
use dray_scheduler_core::balance::{
    Balancer, RebalanceTrigger, balance, explain_node, explain_task,
};
use dray_scheduler_core::load::Metrics;

use super::{Harness, ScriptArgs, name};
use crate::show;

/// Simulated task usage, and the leader's metrics and balancer state.
#[derive(Default)]
pub(super) struct SimulatedLoad {
    usage: BTreeMap<TaskId, TaskUsage>,
    metrics: Metrics,
    balancer: Option<Balancer>,
}

impl Harness {
    /// Runs one balancer-related script command.
    ///
    /// ```text
    /// use TASK... cpu= memory= [limited=yes]    sets the tasks' resource usage
    /// measure SECONDS [except=NODE]             advances time while the nodes report usage
    /// round [elected=now]                       runs one balancing round
    /// rebalance [MOVES], why TASK|NODE [numbers=yes]
    /// taint NODE [add= remove=], balancer [mode= eagerness= quiet=]
    /// finish                                    completes all in-progress migrations
    /// apply NAME [cpu= priority= gpu= with= away= require= prefer= spread= strict= tolerate= automatic=no
    /// autoscale=MIN-MAX target=]
    /// ```
    pub(super) fn balancing(&mut self, args: &ScriptArgs<'_>) -> Vec<String> {
        let loads = self.measured.metrics.loads(&self.state, self.now_ms);
        let listed = |key| args.key(key).into_iter().map(String::from).collect();
        match args.at(0) {
            "use" => self.measured.usage.extend(
                args.positional[1..].iter().map(|task| (task.parse().unwrap(), usage(args))),
            ),
            "measure" => {
                self.measure(args.at(1).parse().unwrap(), args.key("except").map(name).as_ref())
            }
            "finish" => self.finish(),
            "taint" => {
                return self.apply_and_show(Op::TaintNode {
                    node: name(args.at(1)),
                    add: listed("add"),
                    remove: listed("remove"),
                });
            }
            "balancer" => return self.apply_and_show(settings(args)),
            "round" => {
                if args.key("elected").is_some() {
                    self.measured.balancer = Some(Balancer::new(self.now_ms));
                }

                let ops = self.measured.balancer.get_or_insert(Balancer::new(0)).round(
                    &self.state,
                    &loads,
                    self.now_ms,
                );

                return ops
                    .into_iter()
                    .map(|op| (show::op(&op), self.apply(None, op).unwrap()).0)
                    .collect();
            }
            "rebalance" => {
                let trigger = RebalanceTrigger::User(
                    args.positional.get(1).map_or(10, |number| number.parse().unwrap()),
                );
                let plan = balance(&self.state, &loads, self.now_ms, trigger);
                let moving = plan
                    .migrations
                    .iter()
                    .map(|one| format!("moving {}: {}", one.task, one.reason));
                let message: Vec<_> =
                    moving.chain(plan.blocked.iter().map(show::blocked_task)).collect();

                return [
                    self.apply_and_show(Op::Rebalance { trigger, chosen: plan.migrations }),
                    message,
                ]
                .concat();
            }
            _why => {
                let all = match self.state.node(&name(args.at(1))) {
                    Some(node) => explain_node(&self.state, &loads, node, self.now_ms),
                    None => explain_task(
                        &self.state,
                        &loads,
                        self.state.task(&args.at(1).parse().unwrap()).unwrap(),
                        self.now_ms,
                    ),
                };
                if args.key("numbers").is_some() {
                    return show::assessments(&all);
                }
                return all.lines.iter().map(|(topic, text)| format!("{topic}: {text}")).collect();
            }
        }

        Vec::new()
    }

    fn apply_and_show(&mut self, op: Op) -> Vec<String> {
        show::result(&self.apply(None, op))
    }

    fn measure(&mut self, seconds: u64, except: Option<&NodeName>) {
        let SimulatedLoad { usage, metrics, .. } = &mut self.measured;
        for _ in 0..seconds * 1000 / REPORT_INTERVAL_MS {
            self.now_ms += REPORT_INTERVAL_MS;
            for node in self.state.nodes().values().filter(|node| Some(&node.name) != except) {
                let tasks = self.state.tasks_on(&node.name).map(|task| {
                    (task.id.clone(), usage.get(&task.id).copied().unwrap_or_default())
                });
                let report = NodeUsage { tasks: tasks.collect(), ..NodeUsage::default() };
                metrics.record(&self.state, node, (report, Default::default()), self.now_ms);
            }
        }

        self.config.loads = metrics.loads(&self.state, self.now_ms).into();
    }

    fn finish(&mut self) {
        let requested = self.state.migrations().values().filter(|m| m.is_undecided());
        let requested: Vec<Migration> = requested.cloned().collect();
        let groups =
            requested.chunk_by(|one, other| one.group.is_some() && one.group == other.group);
        for members in groups {
            self.run(&format!("reserve {}", members[0].id));
            for milestone in ["prepared", "restored", "resumed"] {
                for Migration { id, target, .. } in members {
                    self.run(&format!("milestone {target} {id} target {milestone}"));
                }
            }
            for Migration { id, source, .. } in members {
                self.run(&format!("milestone {source} {id} source cleaned"));
            }
        }
    }
}

fn usage(args: &ScriptArgs<'_>) -> TaskUsage {
    let bytes = args.key("memory").map_or(0, |text| text.parse::<MemoryBytes>().unwrap().0);
    TaskUsage {
        cpu_millis: args.key("cpu").map_or(0, |text| text.parse::<CpuMillis>().unwrap().0),
        is_at_limit: args.key("limited").is_some(),
        working_set_bytes: bytes,
        unreclaimable_bytes: bytes,
        volume_bytes: args.key("volumes").map_or(0, |text| text.parse::<MemoryBytes>().unwrap().0),
        layer_bytes: args.key("layer").map_or(0, |text| text.parse::<MemoryBytes>().unwrap().0),
        ..TaskUsage::default()
    }
}

fn settings(args: &ScriptArgs<'_>) -> Op {
    Op::ConfigureBalancer {
        mode: args.key("mode").map(|mode| serde_json::from_value(mode.into()).unwrap()),
        eagerness: args.key("eagerness").map(|number| number.parse().unwrap()),
        quiet_hours: args.key("quiet").map(|text| text.parse().into_iter().collect()),
    }
}

pub(super) fn gpus(args: &ScriptArgs<'_>) -> CountedResources {
    args.key("gpu").map(|count| ("gpu".into(), count.parse().unwrap())).into_iter().collect()
}

pub(super) fn with_rules(mut spec: WorkloadSpec, args: &ScriptArgs<'_>) -> WorkloadSpec {
    let template = &mut spec.template;
    let selector = |key| args.key(key).map(|text| text.parse().unwrap());
    let names = |key| args.key(key).into_iter().map(|name| name.parse().unwrap()).collect();
    let rules = [(selector("require"), None), (None, selector("prefer"))]
        .map(|(require, prefer)| NodeAffinity { require, prefer });
    template.affinity.nodes =
        rules.into_iter().filter(|rule| *rule != NodeAffinity::default()).collect();
    template.affinity.with = names("with");
    template.affinity.away_from = names("away");
    template.topology_spread.extend(
        args.key("spread")
            .map(|key| TopologySpread { key: key.into(), strict: args.key("strict").is_some() }),
    );
    template.tolerations.extend(args.key("tolerate").map(String::from));
    template.counted_resources = gpus(args);
    spec.priority = args.key("priority").map_or(0, |number| number.parse().unwrap());
    spec.migration.automatic = args.key("automatic").is_none();

    let target = args.key("target").unwrap_or("500m");
    spec.autoscaling =
        args.key("autoscale").and_then(|range| range.split_once('-')).map(|(min, max)| {
            serde_json::from_str(&format!(
                r#"{{"minReplicas": {min}, "maxReplicas": {max}, "targetCpu": "{target}"}}"#
            ))
            .unwrap()
        });

    spec
}
