//! The script commands for a rolling maintenance.

use std::time::Duration;

use dray_model::NodeName;
use dray_model::maintenance::{MachineCommand, MaintenancePhase, MaintenanceSpec};
use dray_scheduler_core::Op;
use dray_scheduler_core::command::MaintenanceChange;
use dray_scheduler_core::maintenance::{
    AgentAnswer, MaintenanceAction, Observation, blocker, decide, order, question,
};
use dray_scheduler_core::upgrade::before_drains;

use super::{Harness, ScriptArgs};
use crate::show;

impl Harness {
    /// ```text
    /// maintain start [upgrade=yes cut=yes nodes=A,..], maintain pause|resume|cancel
    /// maintain plan [..]          what would block each node's drain
    /// maintain release NODE VERSION   the node's agent restarts with another release
    /// tick [done|busy|failed]     the leader decides once, with this answer from the agent, and the state is printed
    /// shutdown NODE               whether a node that shuts down stops waiting for its drain
    /// ```
    pub(super) fn maintenance(&mut self, args: &ScriptArgs<'_>) -> Vec<String> {
        if args.at(0) == "shutdown" {
            let node = self.state.node(&args.at(1).parse().unwrap()).unwrap();
            return vec![format!(
                "{:?}",
                dray_scheduler_core::maintenance::shutdown_progress(&self.state, node)
            )];
        }

        match args.positional.get(1).copied() {
            Some("plan") => return self.maintenance_blockers(args),
            Some("release") => {
                let name: NodeName = args.at(2).parse().unwrap();
                let mut info = Box::new(self.state.node(&name).unwrap().info.clone());
                info.capabilities.agent_version = args.at(3).into();
                return show::result(&self.apply(None, Op::RegisterNode { name, info }));
            }
            _ => {}
        }

        let change = match (args.at(0), args.positional.get(1).copied()) {
            ("tick", answer) => self.tick(answer),
            (_, Some("start")) => Some(MaintenanceChange::Start {
                spec: spec(args),
                nodes: self.maintenance_order(args),
            }),
            (_, Some("pause")) => Some(MaintenanceChange::Pause),
            (_, Some("resume")) => Some(MaintenanceChange::Resume),
            _ => Some(MaintenanceChange::Cancel),
        };
        let mut printed = change
            .map(|change| show::result(&self.apply(None, Op::Maintain(change))))
            .unwrap_or_default();

        printed.extend(self.state.maintenance().map(|now| {
            let node =
                now.current().map(|node| format!(" {node} {:?}", now.step)).unwrap_or_default();
            let asks = question(&self.state, now, &Observation::default())
                .filter(|_| now.phase == MaintenancePhase::Running);
            let asks = asks.map(|asked| format!(", asks {asked:?}")).unwrap_or_default();
            format!("{:?}{node}{asks}: {}", now.phase, now.message)
                .trim_end_matches(": ")
                .to_owned()
        }));

        printed
    }

    fn maintenance_order(&self, args: &ScriptArgs<'_>) -> Vec<NodeName> {
        let selected = self.state.nodes().values().filter(|node| {
            args.key("nodes").is_none_or(|names| names.split(',').any(|n| n == node.name.as_str()))
        });
        order(&self.state, selected)
    }

    fn maintenance_blockers(&self, args: &ScriptArgs<'_>) -> Vec<String> {
        let spec = spec(args);
        let names = self.maintenance_order(args);
        let state = before_drains(&self.state, &spec, &names);
        let nodes = names.iter().filter_map(|name| state.node(name));
        nodes.filter_map(|node| blocker(&state, &spec, node, &Observation::default())).collect()
    }

    fn tick(&self, answer: Option<&str>) -> Option<MaintenanceChange> {
        let answer = answer.map(|word| match word {
            "done" => AgentAnswer::Done,
            "busy" => AgentAnswer::Busy("busy".into()),
            _ => AgentAnswer::Failed("exit 1".into()),
        });

        let running =
            self.state.maintenance().filter(|now| now.phase == MaintenancePhase::Running)?;
        match decide(
            &self.state,
            running,
            &Observation { answer, ..Default::default() },
            self.now_ms,
        )? {
            MaintenanceAction::Propose(change) => Some(change),
            MaintenanceAction::TransferLeadership(_) => None,
        }
    }
}

fn spec(args: &ScriptArgs<'_>) -> MaintenanceSpec {
    MaintenanceSpec {
        command: args.key("upgrade").map(|_| MachineCommand::Upgrade),
        reboot: true,
        step_timeout: Duration::from_secs(600),
        connections_timeout: Duration::from_secs(60),
        cut_connections: args.key("cut").is_some(),
        allow_outage: false,
        allow_stop: args.key("stop").is_some(),
    }
}
