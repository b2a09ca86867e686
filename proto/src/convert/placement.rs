//! Conversions for placement rules, autoscaling and the balancer's settings.

use super::spec::millis;
use super::{ValidationError, enumeration, parsed, same_fields};
use crate::v1 as wire;
use dray_model::CpuMillis;
use dray_model::balancer::{BalancerMode, BalancerSettings};
use dray_model::placement::{Affinity, Autoscaling, NodeAffinity, TopologySpread};
use std::time::Duration;

enumeration!(BalancerMode, required "mode", { Auto, Suggest, Off, Consolidate });

impl From<BalancerSettings> for wire::BalancerSettings {
    fn from(settings: BalancerSettings) -> Self {
        wire::BalancerSettings {
            mode: wire::BalancerMode::from(settings.mode).into(),
            eagerness: settings.eagerness,
            quiet_hours: settings.quiet_hours.map(|hours| hours.to_string()).unwrap_or_default(),
        }
    }
}

impl From<Affinity> for wire::Affinity {
    fn from(affinity: Affinity) -> Self {
        let rule = |rule: NodeAffinity| wire::NodeAffinity {
            require: rule.require.map(Into::into),
            prefer: rule.prefer.map(Into::into),
        };
        wire::Affinity {
            nodes: affinity.nodes.into_iter().map(rule).collect(),
            with: affinity.with.into_iter().map(Into::into).collect(),
            away_from: affinity.away_from.into_iter().map(Into::into).collect(),
        }
    }
}

impl TryFrom<wire::Affinity> for Affinity {
    type Error = ValidationError;
    fn try_from(affinity: wire::Affinity) -> Result<Self, ValidationError> {
        let field = "spec.template.affinity";
        let selector = |text: Option<String>| text.map(|text| parsed(&text, field)).transpose();
        let rule = |rule: wire::NodeAffinity| {
            Ok(NodeAffinity { require: selector(rule.require)?, prefer: selector(rule.prefer)? })
        };
        let names = |names: &[String]| names.iter().map(|name| parsed(name, field)).collect::<Result<_, _>>();
        Ok(Affinity {
            nodes: affinity.nodes.into_iter().map(rule).collect::<Result<_, ValidationError>>()?,
            with: names(&affinity.with)?,
            away_from: names(&affinity.away_from)?,
        })
    }
}

same_fields!(TopologySpread { key, strict });

impl From<Autoscaling> for wire::Autoscaling {
    fn from(policy: Autoscaling) -> Self {
        wire::Autoscaling {
            min_replicas: policy.min_replicas,
            max_replicas: policy.max_replicas,
            target_cpu_millis: policy.target_cpu.0,
            scale_down_delay_ms: Some(millis(policy.scale_down_delay)),
        }
    }
}

impl From<wire::Autoscaling> for Autoscaling {
    fn from(policy: wire::Autoscaling) -> Self {
        let delay = policy.scale_down_delay_ms.map(Duration::from_millis);
        Autoscaling {
            min_replicas: policy.min_replicas.max(1),
            max_replicas: policy.max_replicas,
            target_cpu: CpuMillis(policy.target_cpu_millis),
            scale_down_delay: delay.unwrap_or_else(Autoscaling::default_scale_down_delay),
        }
    }
}
