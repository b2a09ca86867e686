//! `why`: asks the balancer why a task is where it is, or what it makes of a node.

use crate::client::Client;
use crate::error::Usage;
use crate::object::{self, Kind, Target};
use crate::output::{Out, describe};
use crate::stream::container::Listing;
use dray_proto::v1::ExplainRequest;
use dray_proto::v1::balancer_client::BalancerClient;
use dray_proto::v1::explain_request::Subject;
use serde_json::json;
use std::process::ExitCode;

const EXAMPLES: &str = "\
Examples:
  clusterctl why web-0           why it is on its node, why it waits, migrated or stays
  clusterctl why node-1          its load, and why its busiest tasks stay or leave
  clusterctl why task/node-1     a task that has a node's name

Contention and the cost of a migration have one unit: CPUs' worth of waiting. A task migrates when that
lowers the contention by more than the migration costs. docs/load-balancing.md explains the numbers.";

/// The arguments of `why`.
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Args {
    /// A task or a node: `web-0`, `task web-0` or `node/node-1`
    #[arg(required = true, value_name = "TASK|NODE", num_args = 1..=2)]
    subject: Vec<String>,
    /// Output format
    #[arg(short, long, value_enum, default_value_t)]
    output: Listing,
}

/// Runs `why`.
pub(crate) async fn run(args: &Args, client: &Client, out: &mut Out) -> anyhow::Result<ExitCode> {
    let subject = match Target::parse_of(Kind::Task, &args.subject)? {
        Target { kind: Kind::Node, names } if names.len() == 1 => Subject::Node(names.concat()),
        Target { kind: Kind::Task, names } if names.len() == 1 => {
            let is_node = args.subject == names && object::get(client, Kind::Node, &names[0]).await.is_ok();
            if is_node { Subject::Node(names.concat()) } else { Subject::Task(names.concat()) }
        }
        Target { .. } => return Err(Usage("name one task or one node".into()).into()),
    };
    let request = ExplainRequest { subject: Some(subject) };
    let all = client
        .call(async |channel| BalancerClient::new(channel).explain(request.clone()).await)
        .await?
        .explanations;
    match args.output {
        Listing::Table => {
            let lines: Vec<_> = all.iter().map(|one| (one.topic.as_str(), one.text.clone())).collect();
            out.bytes(describe::fields(&lines).as_bytes())?;
        }
        Listing::Json => {
            let items: Vec<_> =
                all.iter().map(|one| json!({ "topic": one.topic, "text": one.text })).collect();
            out.json(&json!({ "items": items }))?;
        }
    }
    Ok(ExitCode::SUCCESS)
}
