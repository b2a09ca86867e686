//! Plans what a migration's target would do with a source's updates, without creating any process.
//! This is the entry for fuzzers.

use dray_inspect::spec::RestoreSecurityContext;
use dray_process::ranges::Span;

use super::batch::Batch;
use super::model::Model;
use crate::error::Result;
use crate::mappings::AddressSpace;
use crate::namespaces::DevLinks;
use crate::script::{Script, Step};
use crate::state::{Baseline, TaskState};
use crate::timers::Clocks;
use crate::update::Update;

/// Checks the updates of one container, and plans and encodes the system calls for each, without
/// making them.
///
/// # Errors
/// Fails if a target would refuse an update before it has made any system call for it.
pub fn dry_run(updates: &[Update]) -> Result<()> {
    // The values of this made-up target are arbitrary.
    let sandbox =
        RestoreSecurityContext { capabilities: 0xff, ..RestoreSecurityContext::default() };
    let baseline =
        Baseline { sandbox, limits: [[1024; 2]; 16], dev: DevLinks::default(), vdso: None };
    let mut model = Model::new(baseline, AddressSpace::blank(vec![Span::page(1 << 46)]));

    for update in updates {
        // The last update carries the state that the source has read during the freeze.
        if let Update::Frozen(TaskState(states)) = update {
            let now = Clocks { monotonic_ns: 1, boot_ns: 1 };
            for state in states.values() {
                for script in model.plan_completion(state, now)? {
                    encode_calls(&script);
                }
            }
        } else {
            encode_calls(&model.plan(update)?);
        }
    }
    Ok(())
}

/// Encodes each call as the tracer would, and discards the result.
fn encode_calls(script: &Script) {
    for (_, step) in &script.steps {
        if let Step::Call(call) = step {
            Batch::default().push(call);
        }
    }
}
