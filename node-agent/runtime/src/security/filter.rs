//! Compiles the OCI spec's seccomp rules into one short BPF filter.
//!
//! CRIU installs the filter in every process that it restores, while the task is frozen. Each time,
//! the kernel compiles it and runs it for every syscall number. `seccompiler` needs a filter per
//! action and five instructions per syscall, and `docs/internals/decisions.md` has the figures of
//! libseccomp. This module searches ranges of syscall numbers instead:
//!
//! ```text
//! other architecture: kill ─► binary search for the number's range
//!                          ─► the range's rules, in order ─► default action
//! ```

use std::collections::BTreeMap;
use std::io;

use libc::{
    BPF_ABS, BPF_ALU, BPF_AND, BPF_JA, BPF_JEQ, BPF_JGE, BPF_JGT, BPF_JMP, BPF_LD, BPF_RET, BPF_W,
};
use oci_spec::runtime::{LinuxSeccomp, LinuxSeccompAction, LinuxSeccompArg, LinuxSeccompOperator};
use syscalls::Sysno;
use thiserror::Error;

use crate::sys::install_seccomp_filter;

const AUDIT_ARCH_X86_64: u32 = 0xc000_003e;
// Offsets in `struct seccomp_data`.
const NUMBER: u32 = 0;
const ARCHITECTURE: u32 = 4;
const ARGUMENTS: u32 = 16;

/// An error from compiling or installing seccomp rules.
#[derive(Debug, Error)]
pub(crate) enum SeccompError {
    #[error("unsupported seccomp action {0}")]
    Action(LinuxSeccompAction),
    #[error("unknown syscall {0:?} in the seccomp profile")]
    Syscall(String),
    #[error(
        "a seccomp rule has too many conditions, or one that isn't about 32 bits of an argument"
    )]
    Condition,
    #[error("failed to install the seccomp filter")]
    Install(#[source] io::Error),
}

/// A compiled seccomp filter, ready to install. The default is no filter.
#[derive(Debug, Default)]
pub(crate) struct SeccompFilter(Code);

type Code = Vec<Instruction>;

/// A `SECCOMP_RET_*` action, and the conditions on a call's arguments under which it applies.
type Rule<'a> = (u32, &'a [LinuxSeccompArg]);

/// An opcode, the number of instructions to skip if a comparison is true and if it is false, and an
/// operand.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Instruction(u32, u8, u8, u32);

impl SeccompFilter {
    /// Compiles a profile. If several rules match a call, the strictest applies.
    pub(crate) fn compile(spec: &LinuxSeccomp) -> Result<Self, SeccompError> {
        let default = verdict(action(spec.default_action(), spec.default_errno_ret())?);

        // The first syscall number of each range, with the code that decides its calls. Each
        // syscall is followed by a range with the default action, unless the next one replaces it.
        let mut ranges = BTreeMap::from([(0, vec![default])]);
        for (number, rules) in rules_by_syscall(spec)? {
            ranges.insert(number, compile_rules(rules, default)?);
            ranges.insert(number + 1, vec![default]);
        }

        // Merging neighbors that have the same code keeps the filter short.
        let mut ranges: Vec<_> = ranges.into_iter().collect();
        ranges.dedup_by(|(_, code), (_, previous_code)| code == previous_code);

        // Syscall numbers mean something else on other architectures, so those calls are fatal.
        let skip_next_if_x86_64 = Instruction(BPF_JMP | BPF_JEQ, 1, 0, AUDIT_ARCH_X86_64);
        let kill = verdict(libc::SECCOMP_RET_KILL_PROCESS);
        let prologue = vec![load(ARCHITECTURE), skip_next_if_x86_64, kill, load(NUMBER)];
        Ok(Self([prologue, binary_search_code(&ranges)].concat()))
    }

    /// Serializes the filter, if there is one, as an array of `struct sock_filter`.
    pub(crate) fn to_bytes(&self) -> Option<Vec<u8>> {
        if self.0.is_empty() {
            return None;
        }

        let mut bytes = Vec::new();
        for step in self.encode() {
            bytes.extend(step.code.to_ne_bytes());
            bytes.extend([step.jt, step.jf]);
            bytes.extend(step.k.to_ne_bytes());
        }
        Some(bytes)
    }

    /// Irreversibly installs the filter for this process and its children.
    pub(crate) fn install(&self) -> Result<(), SeccompError> {
        if self.0.is_empty() {
            Ok(())
        } else {
            install_seccomp_filter(&self.encode()).map_err(SeccompError::Install)
        }
    }

    #[expect(clippy::cast_possible_truncation, reason = "opcodes have 8 bits")]
    fn encode(&self) -> Vec<libc::sock_filter> {
        self.0
            .iter()
            .map(|&Instruction(code, jt, jf, k)| libc::sock_filter { code: code as u16, jt, jf, k })
            .collect()
    }
}

/// Groups a profile's rules by syscall number.
fn rules_by_syscall(spec: &LinuxSeccomp) -> Result<BTreeMap<u32, Vec<Rule<'_>>>, SeccompError> {
    let mut rules: BTreeMap<u32, Vec<Rule<'_>>> = BTreeMap::new();
    for rule in spec.syscalls().iter().flatten() {
        let action = action(rule.action(), rule.errno_ret())?;
        let conditions = rule.args().as_deref().unwrap_or_default();
        for name in rule.names() {
            let call: Sysno = name.parse().map_err(|()| SeccompError::Syscall(name.clone()))?;
            rules.entry(call.id().cast_unsigned()).or_default().push((action, conditions));
        }
    }
    Ok(rules)
}

/// Returns the code that runs the code of the loaded number's range.
fn binary_search_code(ranges: &[(u32, Code)]) -> Code {
    if let [(_, code)] = ranges {
        return code.clone();
    }

    let (below, above) = ranges.split_at(ranges.len() / 2);
    let first_above = above[0].0;
    let below = binary_search_code(below);
    let branch = match u8::try_from(below.len()) {
        Ok(skip) => vec![Instruction(BPF_JMP | BPF_JGE, skip, 0, first_above)],
        // Only an unconditional jump reaches further.
        Err(_) => vec![
            Instruction(BPF_JMP | BPF_JGE, 0, 1, first_above),
            Instruction(BPF_JMP | BPF_JA, 0, 0, u32::try_from(below.len()).unwrap_or(u32::MAX)),
        ],
    };

    [branch, below, binary_search_code(above)].concat()
}

/// Returns the code that decides the calls of one syscall.
fn compile_rules(mut rules: Vec<Rule<'_>>, default: Instruction) -> Result<Code, SeccompError> {
    // The kernel's order of precedence (seccomp(2)).
    rules.sort_by_key(|(action, _)| action.cast_signed());
    let mut code = Vec::new();
    for (action, conditions) in rules {
        code.extend(conditions.iter().try_rfold(vec![verdict(action)], only_if)?);
        if conditions.is_empty() {
            return Ok(code);
        }
    }

    code.push(default);
    Ok(code)
}

/// Returns code that skips `then` unless an argument meets a condition. Only the lower 32 bits are
/// compared, as the kernel does for all arguments in the default profile (`int` values and `clone`
/// flags). A 64-bit comparison could be bypassed by setting upper bits that the kernel ignores.
fn only_if(then: Code, condition: &LinuxSeccompArg) -> Result<Code, SeccompError> {
    use LinuxSeccompOperator::{
        ScmpCmpEq, ScmpCmpGe, ScmpCmpGt, ScmpCmpLe, ScmpCmpLt, ScmpCmpMaskedEq, ScmpCmpNe,
    };

    let to_u32 = |value: u64| u32::try_from(value).map_err(|_| SeccompError::Condition);
    // A syscall has six arguments, of eight bytes each in `struct seccomp_data`.
    let index = u32::try_from(condition.index())
        .ok()
        .filter(|index| *index < 6)
        .ok_or(SeccompError::Condition)?;
    let then_length = u8::try_from(then.len()).map_err(|_| SeccompError::Condition)?;
    let value = to_u32(condition.value())?;

    // BPF has no jumps for "not equal" or "less", so those invert the opposite comparison.
    let skip_unless = |comparison, value| Instruction(BPF_JMP | comparison, 0, then_length, value);
    let skip_if = |comparison| Instruction(BPF_JMP | comparison, then_length, 0, value);
    let test = match condition.op() {
        ScmpCmpEq => vec![skip_unless(BPF_JEQ, value)],
        ScmpCmpGe => vec![skip_unless(BPF_JGE, value)],
        ScmpCmpGt => vec![skip_unless(BPF_JGT, value)],
        ScmpCmpNe => vec![skip_if(BPF_JEQ)],
        ScmpCmpLt => vec![skip_if(BPF_JGE)],
        ScmpCmpLe => vec![skip_if(BPF_JGT)],
        ScmpCmpMaskedEq => {
            vec![
                Instruction(BPF_ALU | BPF_AND, 0, 0, value),
                skip_unless(BPF_JEQ, to_u32(condition.value_two().unwrap_or_default())?),
            ]
        }
    };

    Ok([vec![load(ARGUMENTS + 8 * index)], test, then].concat())
}

fn load(offset: u32) -> Instruction {
    Instruction(BPF_LD | BPF_W | BPF_ABS, 0, 0, offset)
}

fn verdict(action: u32) -> Instruction {
    Instruction(BPF_RET, 0, 0, action)
}

fn action(action: LinuxSeccompAction, errno: Option<u32>) -> Result<u32, SeccompError> {
    let errno = errno.unwrap_or(libc::EPERM.unsigned_abs()) & libc::SECCOMP_RET_DATA;
    Ok(match action {
        LinuxSeccompAction::ScmpActKill | LinuxSeccompAction::ScmpActKillThread => {
            libc::SECCOMP_RET_KILL_THREAD
        }
        LinuxSeccompAction::ScmpActKillProcess => libc::SECCOMP_RET_KILL_PROCESS,
        LinuxSeccompAction::ScmpActTrap => libc::SECCOMP_RET_TRAP,
        LinuxSeccompAction::ScmpActErrno => libc::SECCOMP_RET_ERRNO | errno,
        LinuxSeccompAction::ScmpActTrace => libc::SECCOMP_RET_TRACE | errno,
        LinuxSeccompAction::ScmpActLog => libc::SECCOMP_RET_LOG,
        LinuxSeccompAction::ScmpActAllow => libc::SECCOMP_RET_ALLOW,
        // Seccomp notification needs a userspace listener, which Dray does not provide.
        LinuxSeccompAction::ScmpActNotify => return Err(SeccompError::Action(action)),
    })
}

#[cfg(test)]
mod tests {
    use std::assert_matches;
    use std::process::Command;

    use oci_spec::runtime::LinuxSyscall;
    use serde_json::json;

    use super::*;
    use crate::security::default_seccomp;
    use crate::sys::try_call;

    /// Runs a filter as the kernel does, on the 32-bit words of `struct seccomp_data`.
    fn run(filter: &SeccompFilter, architecture: u32, number: u32, arguments: [u32; 3]) -> u32 {
        let [first, second, third] = arguments;
        let data = [number, architecture, 0, 0, first, 0, second, 0, third, 0];
        let mut at = 0;
        let mut loaded = 0;
        loop {
            let Instruction(code, yes, no, k) = filter.0[at];
            let branch = |holds| usize::from(if holds { yes } else { no });
            at += 1;

            match code {
                BPF_RET => return k,
                _ if code == BPF_LD | BPF_ABS => loaded = data[k as usize / 4],
                _ if code == BPF_ALU | BPF_AND => loaded &= k,
                _ if code == BPF_JMP | BPF_JA => at += k as usize,
                _ if code == BPF_JMP | BPF_JEQ => at += branch(loaded == k),
                _ if code == BPF_JMP | BPF_JGE => at += branch(loaded >= k),
                _ if code == BPF_JMP | BPF_JGT => at += branch(loaded > k),
                _ => panic!("opcode {code}"),
            }
        }
    }

    /// Evaluates the rules directly.
    fn expected(spec: &LinuxSeccomp, number: u32, argument: u64) -> u32 {
        let name = Sysno::new(number as usize).map_or("", |call| call.name());
        let holds = |condition: &LinuxSeccompArg| match condition.op() {
            LinuxSeccompOperator::ScmpCmpEq => argument == condition.value(),
            LinuxSeccompOperator::ScmpCmpNe => argument != condition.value(),
            LinuxSeccompOperator::ScmpCmpGe => argument >= condition.value(),
            LinuxSeccompOperator::ScmpCmpGt => argument > condition.value(),
            LinuxSeccompOperator::ScmpCmpLe => argument <= condition.value(),
            LinuxSeccompOperator::ScmpCmpLt => argument < condition.value(),
            LinuxSeccompOperator::ScmpCmpMaskedEq => {
                Some(argument & condition.value()) == condition.value_two()
            }
        };

        let named = spec
            .syscalls()
            .iter()
            .flatten()
            .filter(|rule| rule.names().iter().any(|one| one == name));
        let matching = named.filter(|rule| rule.args().iter().flatten().all(holds));
        let actions = matching.map(|rule| action(rule.action(), rule.errno_ret()).expect("action"));
        let default = action(spec.default_action(), spec.default_errno_ret()).expect("action");
        actions.min_by_key(|action| action.cast_signed()).unwrap_or(default)
    }

    #[test]
    fn filter_decides_every_call_as_the_rules_do() {
        let compare = |(name, op)| {
            let argument = json!({ "index": 0, "op": op, "value": 10 });
            json!({ "names": [name], "action": "SCMP_ACT_TRAP", "args": [argument] })
        };
        let [lt, le, gt, ge] = [
            ("read", "SCMP_CMP_LT"),
            ("write", "SCMP_CMP_LE"),
            ("open", "SCMP_CMP_GT"),
            ("stat", "SCMP_CMP_GE"),
        ]
        .map(compare);

        let all = json!({ "names": ["read", "reboot"], "action": "SCMP_ACT_LOG" });
        let other = json!({ "defaultAction": "SCMP_ACT_ALLOW", "syscalls": [all, lt, le, gt, ge] });
        let arguments =
            (0..70).chain((10..32).map(|bit| 1 << bit)).chain([1026, 0x2_0008, u32::MAX]);

        // With bit 30, a number is an x32 syscall.
        let numbers = (0..600).chain([1 << 30, 1 << 30 | 272, u32::MAX]);
        for spec in [default_seccomp(), serde_json::from_value(other).expect("a profile")] {
            let filter = SeccompFilter::compile(&spec).expect("compile");
            for (number, argument) in
                numbers.clone().flat_map(|number| arguments.clone().map(move |one| (number, one)))
            {
                let got = run(&filter, AUDIT_ARCH_X86_64, number, [argument; 3]);
                assert_eq!(
                    got,
                    expected(&spec, number, argument.into()),
                    "syscall {number}({argument})"
                );
            }

            assert_eq!(run(&filter, 0x4000_0003, 0, [0; 3]), libc::SECCOMP_RET_KILL_PROCESS);
            assert!(filter.0.len() < 420, "{} instructions", filter.0.len());
        }
    }

    #[test]
    fn filter_decides_every_call_as_libseccomp_does() {
        let profiles = parts_that_libseccomp_can_express(&default_seccomp());
        for (profile, (theirs, unknown)) in profiles.iter().zip(libseccomp(&profiles)) {
            let ours = SeccompFilter::compile(profile).expect("compile");
            let check = |number, arguments| {
                assert_eq!(
                    run(&ours, AUDIT_ARCH_X86_64, number, arguments),
                    run(&theirs, AUDIT_ARCH_X86_64, number, arguments),
                    "syscall {number}{arguments:?}"
                );
            };

            assert!(unknown.len() < 10, "libseccomp doesn't know {unknown:?}");
            let unknown: Vec<u32> = unknown.iter().map(|name| number_of(name)).collect();
            for number in (0..600).filter(|number| !unknown.contains(number)) {
                check(number, [0; 3]);
            }

            for rule in profile.syscalls().iter().flatten().filter(|rule| rule.args().is_some()) {
                for arguments in arguments_near(rule) {
                    check(number_of(&rule.names()[0]), arguments);
                }
            }
        }
    }

    /// Returns one profile with all unconditional rules, and one for each other rule. libseccomp
    /// compares an argument only once in a rule, and ignores a syscall's conditional rules if it
    /// also has an unconditional one.
    fn parts_that_libseccomp_can_express(whole: &LinuxSeccomp) -> Vec<LinuxSeccomp> {
        let rules = whole.syscalls().iter().flatten().cloned();
        let (conditional, plain): (Vec<_>, Vec<_>) = rules.partition(|rule| rule.args().is_some());

        let mut parts = vec![plain];
        for mut rule in conditional {
            let mut conditions = rule.args().clone().unwrap_or_default();
            conditions.dedup_by_key(|condition| condition.index());
            rule.set_args(Some(conditions));
            parts.push(vec![rule]);
        }

        parts.into_iter().map(|rules| whole.clone().set_syscalls(Some(rules)).clone()).collect()
    }

    /// Returns libseccomp's filter for each profile, and the syscalls that are too new for it.
    fn libseccomp(profiles: &[LinuxSeccomp]) -> Vec<(SeccompFilter, Vec<String>)> {
        type Compiled = (Vec<(u32, u8, u8, u32)>, Vec<String>);

        let script = include_str!("filter/libseccomp.py");
        let input = json!(profiles).to_string();
        let output = Command::new("python3").args(["-c", script, &input]).output().expect("run");
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));

        let mut filters = Vec::new();
        for (code, unknown) in
            serde_json::from_slice::<Vec<Compiled>>(&output.stdout).expect("JSON")
        {
            let code = code.into_iter().map(|(code, yes, no, k)| Instruction(code, yes, no, k));
            filters.push((SeccompFilter(code.collect()), unknown));
        }

        assert_eq!(filters.len(), profiles.len());
        filters
    }

    /// Returns all combinations of the values at which one of a rule's conditions changes.
    fn arguments_near(rule: &LinuxSyscall) -> Vec<[u32; 3]> {
        let mut values = vec![0, u32::MAX];
        for condition in rule.args().iter().flatten() {
            let value = u32::try_from(condition.value()).expect("32 bits");
            values.extend([value.wrapping_sub(1), value, value.wrapping_add(1)]);
        }

        let mut all = Vec::new();
        for &first in &values {
            for &second in &values {
                all.extend(values.iter().map(|&third| [first, second, third]));
            }
        }
        all
    }

    fn number_of(syscall: &str) -> u32 {
        syscall.parse::<Sysno>().expect("a syscall").id().cast_unsigned()
    }

    #[test]
    fn default_profile_returns_expected_errnos() {
        const NO_SUCH_CALL: i64 = 4000;
        const UPPER_HALF: u64 = 1 << 32;

        let unix = 1;
        let alg = 38;
        let vsock = 40;
        let answers = std::thread::spawn(move || {
            // The filter applies to this thread only.
            nix::sys::prctl::set_no_new_privs().expect("no new privileges");
            SeccompFilter::compile(&default_seccomp())
                .expect("compile")
                .install()
                .expect("install");

            let number =
                |call, first| try_call(call, first).err().and_then(|error| error.raw_os_error());
            let families = [unix, alg, vsock, UPPER_HALF | alg, UPPER_HALF | vsock];
            (
                families.map(|family| number(libc::SYS_socket, family)),
                families.map(|family| number(libc::SYS_socketpair, family)),
                [
                    number(libc::SYS_personality, 0xffff_ffff),
                    number(libc::SYS_personality, 0x004_0000),
                ],
                [libc::SYS_unshare, libc::SYS_clone3, libc::SYS_rseq, NO_SUCH_CALL]
                    .map(|call| number(call, 0)),
            )
        });
        let (sockets, pairs, personalities, others) = answers.join().expect("answers");

        let forbidden = Some(libc::EPERM);
        let unknown = Some(libc::ENOSYS);
        assert_eq!(sockets, [None, forbidden, forbidden, forbidden, forbidden]);
        assert_eq!(pairs, [Some(libc::EFAULT), forbidden, forbidden, forbidden, forbidden]);
        assert_eq!(personalities, [None, forbidden]);

        assert_eq!(others, [forbidden, unknown, unknown, unknown]);
    }

    #[test]
    fn rejects_unknown_syscall() {
        let spec: LinuxSeccomp = serde_json::from_value(json!({
            "defaultAction": "SCMP_ACT_ERRNO",
            "syscalls": [{ "names": ["no_such_call"], "action": "SCMP_ACT_ALLOW" }],
        }))
        .expect("a profile");
        assert_matches!(SeccompFilter::compile(&spec), Err(SeccompError::Syscall(_)));
    }
}
