//! Loads a compiled BPF object, and explains a failure with the verifier's log.

use std::cell::RefCell;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Once;
use std::time::Instant;

use libbpf_rs::{MapCore, MapHandle, MapType, ObjectBuilder, PrintLevel};

/// How many lines of libbpf's messages an error has. The verifier gives its reason last, after the
/// instructions that lead there, which can be thousands. This is about a screenful.
const LOG_LINES_MAX: usize = 24;

thread_local! {
    /// What libbpf has printed since this thread began to load an object.
    static LOG: RefCell<String> = const { RefCell::new(String::new()) };
}

/// Loaded programs and their maps. Those that are taken from the object outlive it.
pub(crate) struct Object(libbpf_rs::Object);

#[derive(Debug, thiserror::Error)]
#[error("failed to load the BPF programs of {name}.bpf.c: {reason:#}\n{log}")]
struct LoadError {
    name: &'static str,
    reason: libbpf_rs::Error,
    log: String,
}

impl Object {
    /// Loads all programs of `NAME.bpf.c`. `settings` is the value of its one `const volatile`
    /// variable, or empty if it has none.
    pub(crate) fn load(name: &'static str, elf: &[u8], settings: &[u32]) -> io::Result<Self> {
        capture_log();
        let started = Instant::now();

        let loaded = open_and_load(name, elf, settings);
        let log = LOG.take();
        match loaded {
            Ok(object) => {
                tracing::info!(elapsed = ?started.elapsed(), "loaded BPF programs of {name}.bpf.c");
                Ok(Self(object))
            }
            Err(reason) => Err(io::Error::other(LoadError { name, reason, log: last_lines(&log) })),
        }
    }

    pub(crate) fn program(&self, name: &str) -> io::Result<OwnedFd> {
        let program = self.0.progs().find(|program| program.name() == name);
        let program = program.ok_or_else(|| io::Error::other(format!("no BPF program {name}")))?;

        program.as_fd().try_clone_to_owned()
    }

    pub(crate) fn map(&self, name: &str) -> io::Result<MapHandle> {
        let map = self.0.maps().find(|map| map.name() == name);
        let map = map.ok_or_else(|| io::Error::other(format!("no BPF map {name}")))?;

        MapHandle::try_from(&map).map_err(io::Error::other)
    }
}

/// Encodes a C struct whose members all have 32 bits.
pub(crate) fn encode(members: &[u32]) -> Vec<u8> {
    members.iter().flat_map(|member| member.to_ne_bytes()).collect()
}

/// Keeps libbpf from printing to standard error, and clears this thread's log.
pub(crate) fn capture_log() {
    static REDIRECT: Once = Once::new();

    fn append(_: PrintLevel, message: String) {
        LOG.with_borrow_mut(|log| log.push_str(&message));
    }

    REDIRECT.call_once(|| {
        libbpf_rs::set_print(Some((PrintLevel::Warn, append)));
    });
    LOG.take();
}

fn open_and_load(name: &str, elf: &[u8], settings: &[u32]) -> libbpf_rs::Result<libbpf_rs::Object> {
    let mut object = ObjectBuilder::default().name(name)?.open_memory(elf)?;

    for mut map in object.maps_mut() {
        if map.map_type() == MapType::Array && map.name().as_encoded_bytes().ends_with(b".rodata") {
            map.set_initial_value(&encode(settings))?;
        }
    }

    object.load()
}

fn last_lines(log: &str) -> String {
    let lines: Vec<&str> = log.lines().collect();
    lines[lines.len().saturating_sub(LOG_LINES_MAX)..].join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejected_program_has_verifier_log() {
        const EXIT: [u8; 8] = [0x95, 0, 0, 0, 0, 0, 0, 0];

        // Make the program's first instruction an exit, so that the others are unreachable.
        let mut elf = include_bytes!(concat!(env!("OUT_DIR"), "/peers.bpf.o")).to_vec();
        let object = ObjectBuilder::default().open_memory(&elf).unwrap();
        let first = object.progs().next().unwrap().insns()[0];
        let operation = [first.code, first.src_reg() << 4 | first.dst_reg()];
        let first = [&operation[..], &first.off.to_ne_bytes(), &first.imm.to_ne_bytes()].concat();
        let at = elf.chunks(EXIT.len()).position(|word| word == first).unwrap();
        elf.as_chunks_mut().0[at] = EXIT;

        let error = Object::load("peers", &elf, &[]).err().unwrap().to_string();
        assert!(error.contains("peers.bpf.c") && error.contains("unreachable insn"), "{error}");
    }
}
