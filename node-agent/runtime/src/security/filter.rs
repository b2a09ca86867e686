//! Compiles the OCI spec's seccomp rules into BPF filters.
//!
//! A `seccompiler` filter has only two actions, for match and mismatch, while the spec can have more. One
//! filter is therefore built for the default action and one for each other action. The kernel runs all
//! filters and applies the strictest result.
//!
//! An additional filter fails rseq(2) with `ENOSYS`. With rseq, a process can make the kernel jump into its
//! own code from anywhere, including from CRIU's injected code, which runs while seccomp is suspended. This
//! filter is installed only when a process starts. A migration does not add it, because glibc aborts if rseq
//! succeeded for the first thread but fails for a new one.

use std::collections::BTreeMap;
use std::io;

use oci_spec::runtime::{
    LinuxSeccomp, LinuxSeccompAction, LinuxSeccompArg, LinuxSeccompOperator, LinuxSyscall,
};
use seccompiler::{BpfProgram, TargetArch, compile_from_json};
use serde_json::{Value, json};
use thiserror::Error;

use crate::sys::install_seccomp_filter;

/// The name of the seccomp filter that blocks rseq(2).
const NO_RSEQ: &str = "no rseq";

/// An error from compiling or installing seccomp rules.
#[derive(Debug, Error)]
pub(crate) enum SeccompError {
    #[error("seccomp is not supported on this architecture")]
    Architecture,
    #[error("unsupported seccomp action {0}")]
    Action(LinuxSeccompAction),
    #[error("failed to compile the seccomp filter")]
    Compile(#[source] Box<seccompiler::Error>),
    #[error("failed to install the seccomp filter")]
    Install(#[source] io::Error),
}

/// Compiled seccomp filters, ready to install.
#[derive(Debug, Default)]
pub(crate) struct SeccompFilters {
    programs: Vec<BpfProgram>,
    no_rseq: Option<BpfProgram>,
}

impl SeccompFilters {
    pub(crate) fn compile(spec: &LinuxSeccomp) -> Result<Self, SeccompError> {
        let arch =
            TargetArch::try_from(std::env::consts::ARCH).map_err(|_unknown| SeccompError::Architecture)?;
        let mut all = filters(spec)?;
        all[NO_RSEQ] =
            filter(&json!("allow"), &json!({ "errno": libc::ENOSYS }), &[json!({ "syscall": "rseq" })]);
        let text = all.to_string();
        let compiled = compile_from_json(text.as_bytes(), arch);
        let mut compiled = compiled.map_err(|cause| SeccompError::Compile(Box::new(cause)))?;
        Ok(Self { no_rseq: compiled.remove(NO_RSEQ), programs: compiled.into_values().collect() })
    }

    /// Serializes each seccomp filter that a restored process must have as an array of `struct sock_filter`.
    pub(crate) fn to_bytes(&self) -> Vec<Vec<u8>> {
        let bytes = |step: &seccompiler::sock_filter| {
            step.code.to_ne_bytes().into_iter().chain([step.jt, step.jf]).chain(step.k.to_ne_bytes())
        };
        self.programs.iter().map(|program| program.iter().flat_map(bytes).collect()).collect()
    }

    /// Irreversibly installs the seccomp filters for this process and its children.
    pub(crate) fn install(&self) -> Result<(), SeccompError> {
        self.programs
            .iter()
            .chain(&self.no_rseq)
            .try_for_each(|program| install_seccomp_filter(program).map_err(SeccompError::Install))
    }
}

/// Builds the seccomp filters in `seccompiler`'s JSON format, keyed by name.
fn filters(spec: &LinuxSeccomp) -> Result<Value, SeccompError> {
    let default = action(spec.default_action(), spec.default_errno_ret())?;
    let syscalls = spec.syscalls().as_deref().unwrap_or_default();
    let mut others: BTreeMap<String, (Value, Vec<Value>)> = BTreeMap::new();
    // The default filter allows every syscall that has a non-default action, leaving the decision to that
    // action's filter.
    let mut passed = Vec::new();
    for syscall in syscalls {
        let verdict = action(syscall.action(), syscall.errno_ret())?;
        if verdict == default {
            continue;
        }
        passed.extend(rules(syscall));
        if syscall.action() != LinuxSeccompAction::ScmpActAllow {
            others.entry(verdict.to_string()).or_insert((verdict, Vec::new())).1.extend(rules(syscall));
        }
    }
    let mut filters = serde_json::Map::new();
    if spec.default_action() != LinuxSeccompAction::ScmpActAllow {
        filters.insert("default".into(), filter(&default, &json!("allow"), &passed));
    }
    for (name, (verdict, rules)) in others {
        filters.insert(name, filter(&json!("allow"), &verdict, &rules));
    }
    Ok(filters.into())
}

fn filter(otherwise: &Value, matched: &Value, rules: &[Value]) -> Value {
    json!({ "mismatch_action": otherwise, "match_action": matched, "filter": rules })
}

fn rules(syscall: &LinuxSyscall) -> impl Iterator<Item = Value> + '_ {
    let args: Vec<Value> = syscall.args().iter().flatten().map(condition).collect();
    syscall.names().iter().map(move |name| {
        if args.is_empty() { json!({ "syscall": name }) } else { json!({ "syscall": name, "args": args }) }
    })
}

/// Converts a seccomp rule's comparison of one syscall argument to `seccompiler`'s JSON. Only the lower 32
/// bits are compared, as the kernel does for all arguments in the default profile (`int` values and `clone`
/// flags). A 64-bit comparison could be bypassed by setting upper bits that the kernel ignores.
fn condition(arg: &LinuxSeccompArg) -> Value {
    let (op, value) = match arg.op() {
        LinuxSeccompOperator::ScmpCmpNe => (json!("ne"), arg.value()),
        LinuxSeccompOperator::ScmpCmpLt => (json!("lt"), arg.value()),
        LinuxSeccompOperator::ScmpCmpLe => (json!("le"), arg.value()),
        LinuxSeccompOperator::ScmpCmpEq => (json!("eq"), arg.value()),
        LinuxSeccompOperator::ScmpCmpGe => (json!("ge"), arg.value()),
        LinuxSeccompOperator::ScmpCmpGt => (json!("gt"), arg.value()),
        LinuxSeccompOperator::ScmpCmpMaskedEq => {
            (json!({ "masked_eq": arg.value() }), arg.value_two().unwrap_or_default())
        }
    };
    json!({ "index": arg.index(), "type": "dword", "op": op, "val": value })
}

fn action(action: LinuxSeccompAction, errno: Option<u32>) -> Result<Value, SeccompError> {
    Ok(match action {
        LinuxSeccompAction::ScmpActKill | LinuxSeccompAction::ScmpActKillThread => json!("kill_thread"),
        LinuxSeccompAction::ScmpActKillProcess => json!("kill_process"),
        LinuxSeccompAction::ScmpActTrap => json!("trap"),
        LinuxSeccompAction::ScmpActErrno => json!({ "errno": errno.unwrap_or(libc::EPERM.unsigned_abs()) }),
        LinuxSeccompAction::ScmpActTrace => json!({ "trace": errno.unwrap_or(libc::EPERM.unsigned_abs()) }),
        LinuxSeccompAction::ScmpActLog => json!("log"),
        LinuxSeccompAction::ScmpActAllow => json!("allow"),
        // Seccomp notification needs a userspace listener, which Dray does not provide.
        LinuxSeccompAction::ScmpActNotify => return Err(SeccompError::Action(action)),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::security::default_seccomp;
    use crate::sys::try_call;

    #[test]
    fn default_profile_compiles_to_two_filters() {
        let filters = SeccompFilters::compile(&default_seccomp()).expect("compile");
        assert_eq!(filters.programs.len(), 2);
    }

    #[test]
    fn default_profile_returns_expected_errnos() {
        const NO_SUCH_CALL: i64 = 4000;
        const UPPER_HALF: u64 = 1 << 32;
        let (unix, alg, vsock) = (1, 38, 40);
        let answers = std::thread::spawn(move || {
            // The filters apply to this thread only.
            nix::sys::prctl::set_no_new_privs().expect("no new privileges");
            SeccompFilters::compile(&default_seccomp()).expect("compile").install().expect("install");
            let number = |call, first| try_call(call, first).err().and_then(|error| error.raw_os_error());
            let families = [unix, alg, vsock, UPPER_HALF | alg, UPPER_HALF | vsock];
            (
                families.map(|family| number(libc::SYS_socket, family)),
                families.map(|family| number(libc::SYS_socketpair, family)),
                [number(libc::SYS_personality, 0xffff_ffff), number(libc::SYS_personality, 0x004_0000)],
                [number(libc::SYS_unshare, 0), number(libc::SYS_clone3, 0), number(NO_SUCH_CALL, 0)],
            )
        });
        let (sockets, pairs, personalities, others) = answers.join().expect("answers");
        let (forbidden, unknown) = (Some(libc::EPERM), Some(libc::ENOSYS));
        assert_eq!(sockets, [None, forbidden, forbidden, forbidden, forbidden]);
        assert_eq!(pairs, [Some(libc::EFAULT), forbidden, forbidden, forbidden, forbidden]);
        assert_eq!(personalities, [None, forbidden]);
        assert_eq!(others, [forbidden, unknown, unknown]);
    }

    #[test]
    fn builds_one_filter_per_non_default_action() {
        let spec: LinuxSeccomp = serde_json::from_value(json!({
            "defaultAction": "SCMP_ACT_ALLOW",
            "syscalls": [
                { "names": ["mount"], "action": "SCMP_ACT_ERRNO", "errnoRet": 1 },
                { "names": ["reboot"], "action": "SCMP_ACT_KILL_PROCESS" },
                { "names": ["read"], "action": "SCMP_ACT_ALLOW" },
            ],
        }))
        .expect("a profile");
        let filters = filters(&spec).expect("filters");
        assert_eq!(
            filters,
            json!({
                "{\"errno\":1}": {
                    "mismatch_action": "allow", "match_action": {"errno": 1}, "filter": [{"syscall": "mount"}],
                },
                "\"kill_process\"": {
                    "mismatch_action": "allow", "match_action": "kill_process", "filter": [{"syscall": "reboot"}],
                },
            })
        );
    }

    #[test]
    fn rejects_unknown_syscall() {
        let spec: LinuxSeccomp = serde_json::from_value(json!({
            "defaultAction": "SCMP_ACT_ERRNO",
            "syscalls": [{ "names": ["no_such_call"], "action": "SCMP_ACT_ALLOW" }],
        }))
        .expect("a profile");
        assert!(matches!(SeccompFilters::compile(&spec), Err(SeccompError::Compile(_))));
    }
}
