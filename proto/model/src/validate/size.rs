//! Validates the size of a spec. This comes first, because other checks compare list items
//! pairwise.

use serde::Serialize;

use super::Violations;
use crate::limits::{MOUNTS_MAX, PORTS_MAX, SPEC_BYTES_MAX, stored_bytes};
use crate::spec::{Labels, Template};

pub(crate) fn check_size(found: &mut Violations<'_>, labels: &Labels, spec: &impl Serialize) {
    let bytes = stored_bytes(labels) + stored_bytes(spec);
    if bytes > SPEC_BYTES_MAX {
        let problem = format_args!(
            "takes {} KiB with its labels, but the fixed limit is {} KiB; move large values into \
             a config or the image",
            bytes.div_ceil(1024),
            SPEC_BYTES_MAX >> 10
        );
        found.add("spec", problem);
    }
}

pub(super) fn check_lengths(found: &mut Violations<'_>, template: &Template) {
    let ports = template.ports().count();
    if ports > PORTS_MAX {
        found.add(
            "spec.template.containers",
            format!("have {ports} ports, but the fixed limit is {PORTS_MAX}"),
        );
    }

    for (i, container) in template.containers.iter().enumerate() {
        let mounts = container.declared_volumes().len() + container.host_paths.len();
        if mounts > MOUNTS_MAX {
            let problem = format_args!(
                "has {mounts} volumes and host paths, but the fixed limit is {MOUNTS_MAX}"
            );
            found.add(template.container_path(i), problem);
        }
    }
}
