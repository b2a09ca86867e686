//! The seccomp filters that a task has added to its sandbox's (seccomp(2)).
//!
//! A filter can only forbid more, so the target installs whatever it is told. None applies while
//! the copy is traced.

use std::collections::BTreeMap;

use dray_process::kernel::{KernelStruct, read_kernel};
use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;

use crate::Id;
use crate::container::{Process, SourceSpec, Thread};
use crate::error::{Result, Unsupported, require};
use crate::paths::Resolver;
use crate::script::{Nested, Script, call};

const INSTRUCTION_BYTES: usize = 8;

/// The filters of a process, oldest first.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Filters {
    /// A later `SECCOMP_FILTER_FLAG_TSYNC` works only if the threads share these, and have no mere
    /// copies.
    shared: Vec<Filter>,
    per_thread: BTreeMap<Id, Vec<Filter>>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Filter {
    program: ByteBuf,
    logs: bool,
}

impl Filters {
    pub(crate) fn read(process: &Process, resolver: &Resolver) -> Result<Self> {
        let mut chains = Vec::new();
        for thread in &process.threads {
            chains.push((thread.id, resolver.budget.charge(own_filters(thread, &resolver.spec)?)?));
        }

        let mut shared = chains[0].1.clone();
        for (_, chain) in &chains {
            shared
                .truncate(shared.iter().zip(chain).take_while(|(one, other)| one == other).count());
        }

        let per_thread =
            chains.into_iter().map(|(id, mut chain)| (id, chain.split_off(shared.len()))).collect();
        Ok(Self { shared, per_thread })
    }

    pub(crate) fn restore_shared(&self, script: &mut Script) {
        for filter in &self.shared {
            filter.install(libc::SECCOMP_FILTER_FLAG_TSYNC, script);
        }
    }

    pub(crate) fn restore_thread(&self, thread: Id, script: &mut Script) {
        script.switch_to(thread);
        for filter in self.per_thread.get(&thread).into_iter().flatten() {
            filter.install(0, script);
        }
    }
}

impl Filter {
    fn read(filter: &KernelStruct) -> Result<Self> {
        let has_new_flag = filter.has_member("kill_in_place") && filter.is_set("kill_in_place")?;
        require(!filter.is_set("notif")? && !has_new_flag, Unsupported::Seccomp)?;

        let original = filter.follow("prog", "bpf_prog")?.follow("orig_prog", "sock_fprog_kern")?;
        let program = read_kernel(
            original.get("filter")?,
            original.get::<usize>("len")? * INSTRUCTION_BYTES,
        )?;
        Ok(Self { program: program.into(), logs: filter.is_set("log")? })
    }

    fn install(&self, mut flags: u64, script: &mut Script) {
        if self.logs {
            flags |= libc::SECCOMP_FILTER_FLAG_LOG;
        }
        let words = vec![(self.program.len() / INSTRUCTION_BYTES) as u64, 0];
        let program = Nested { words, pointer: 1, pointee: self.program.to_vec() };
        call!(script, seccomp(libc::SECCOMP_SET_MODE_FILTER, flags, program)).returning(0);
    }
}

fn own_filters(Thread { task, .. }: &Thread, spec: &SourceSpec) -> Result<Vec<Filter>> {
    let count: u16 = task.get("seccomp.filter_count")?;

    let mut filters = Vec::new();
    let mut address = task.get("seccomp.filter")?;
    for _ in spec.sandbox.filters.len()..count.into() {
        let filter = KernelStruct::read("seccomp_filter", address)?;
        filters.push(Filter::read(&filter)?);
        address = filter.get("prev")?;
    }
    filters.reverse();
    Ok(filters)
}
