//! The BPF programs that choose a backend task when a socket connects or sends to a service IP.
//!
//! ```text
//!   127.0.0.11:53, Docker's resolver?                address = the node's resolver
//!   address outside the range, or not a service?     leave it unchanged
//!   count, generation, sticky = services[address];   no backends?  leave it: the firewall rejects it
//!   index = (sticky ? hash of the client's uid range : random) % count
//!   address = backends[address, generation, index]
//! ```
//!
//! The IPv6 programs handle sockets that use IPv4-mapped addresses (`::ffff:10.89.0.5`), as Java's
//! do.

use std::net::Ipv4Addr;

use dray_linux::bpf::Map;
use ipnet::Ipv4Net;

use super::{Maps, raw_address};

/// Address of Docker's embedded DNS resolver, which many configuration files hard-code.
const DOCKER_RESOLVER: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 11);
const DNS_PORT: u16 = 53;

/// A socket call to which a BPF program is attached.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Hook {
    /// connect(2) on an IPv4 socket.
    Connect4,
    /// connect(2) on an IPv6 socket.
    Connect6,
    /// sendto(2) on an unconnected socket. Also runs for IPv6 sockets that send to `::ffff:0:0/96`.
    Send4,
    /// recvfrom(2) on an IPv4 socket.
    Receive4,
    /// recvfrom(2) on an IPv6 socket.
    Receive6,
}

pub(super) const HOOKS: [Hook; 5] =
    [Hook::Connect4, Hook::Connect6, Hook::Send4, Hook::Receive4, Hook::Receive6];

impl Hook {
    /// The hook's value in the kernel's `enum bpf_attach_type`.
    pub(super) fn attach_type(self) -> u32 {
        match self {
            Hook::Connect4 => 10,
            Hook::Connect6 => 11,
            Hook::Send4 => 14,
            Hook::Receive4 => 19,
            Hook::Receive6 => 20,
        }
    }

    fn is_ipv6(self) -> bool {
        matches!(self, Hook::Connect6 | Hook::Receive6)
    }
}

// Opcodes of `struct bpf_insn` (Documentation/bpf/standardization/instruction-set.rst). Those
// ending in 32 operate on the lower halves of registers.
const LOAD: u8 = 0x61;
const STORE: u8 = 0x63;
const STORE_64: u8 = 0x7b;
const MOVE: u8 = 0xbf;
const SET: u8 = 0xb7;
const ADD: u8 = 0x07;
const AND_32: u8 = 0x54;
const MULTIPLY_32: u8 = 0x24;
const SHIFT_RIGHT_32: u8 = 0x74;
const REMAINDER_32: u8 = 0x9c;
const IF_EQUAL: u8 = 0x15;
const IF_NOT_EQUAL_32: u8 = 0x56;
const JUMP: u8 = 0x05;
const CALL: u8 = 0x85;
const EXIT: u8 = 0x95;
const LOAD_MAP: u8 = 0x18;

// Helper functions (bpf-helpers(7)).
const MAP_LOOK_UP: i32 = 1;
const MAP_UPDATE: i32 = 2;
const RANDOM: i32 = 7;
const GET_CURRENT_UID_GID: i32 = 15;
const SOCKET_COOKIE: i32 = 46;

/// Offsets of the address and port fields in `struct bpf_sock_addr`.
const ADDRESS_4: i16 = 4;
const ADDRESS_6: [i16; 4] = [8, 12, 16, 20];
const PORT: i16 = 24;

/// The BPF frame pointer register, which points at the top of the stack.
const STACK: u8 = 10;

/// BPF stack offsets of the keys for the service, backend and reverse NAT maps.
const SERVICE_KEY: i16 = -4;
const BACKEND_KEY: i16 = -16;
const REVERSE_NAT_KEY: i16 = -32;

/// Generates the BPF program that translates service IPs, for each hooked socket call.
pub(super) struct ProgramGenerator<'a> {
    pub(super) range: Ipv4Net,
    pub(super) resolver: Ipv4Addr,
    pub(super) maps: &'a Maps,
}

/// A BPF program under construction. Jumps to the exit are patched once its position is known.
#[derive(Default)]
struct Assembler {
    code: Vec<u64>,
    to_end: Vec<usize>,
}

impl Assembler {
    fn add(&mut self, code: u8, to: u8, from: u8, offset: i16, value: i32) {
        self.code.push(encode_instruction(code, to, from, offset, value));
    }

    /// Emits a conditional jump to the BPF program's exit.
    fn exit_if(&mut self, code: u8, register: u8, value: i32) {
        self.to_end.push(self.code.len());
        self.add(code, register, 0, 0, value);
    }

    /// Emits BPF code that loads a map into register 1 and the address of a stack slot into
    /// register 2.
    fn load_map_args(&mut self, map: &Map, stack_offset: i16) {
        let fd = i32::try_from(map.raw_fd()).unwrap_or(-1);
        self.add(LOAD_MAP, 1, 1, 0, fd);
        self.add(0, 0, 0, 0, 0);
        self.add(MOVE, 2, STACK, 0, 0);
        self.add(ADD, 2, 0, 0, stack_offset.into());
    }

    /// Patches the BPF jump at index `at` to target the next instruction emitted.
    fn patch_jump(&mut self, at: usize) {
        let distance = i16::try_from(self.code.len() - at - 1).unwrap_or(0);
        self.code[at] |= u64::from(distance.cast_unsigned()) << 16;
    }

    fn finish(mut self) -> Vec<u64> {
        for at in std::mem::take(&mut self.to_end) {
            self.patch_jump(at);
        }
        // Return 1 to let the system call proceed.
        self.add(SET, 0, 0, 0, 1);
        self.add(EXIT, 0, 0, 0, 0);
        self.code
    }
}

impl ProgramGenerator<'_> {
    /// Generates the BPF program for one hooked socket call. Throughout, register 6 points at the
    /// `bpf_sock_addr` context and register 7 holds the IPv4 address.
    pub(super) fn program(&self, hook: Hook) -> Vec<u64> {
        let mut program = Assembler::default();
        program.add(MOVE, 6, 1, 0, 0);
        let address = if hook.is_ipv6() { ADDRESS_6[3] } else { ADDRESS_4 };

        if hook.is_ipv6() {
            for (at, wanted) in
                ADDRESS_6.into_iter().zip([0, 0, u32::from_ne_bytes([0, 0, 0xff, 0xff])])
            {
                program.add(LOAD, 1, 6, at, 0);
                program.exit_if(IF_NOT_EQUAL_32, 1, wanted.cast_signed());
            }
        }

        program.add(LOAD, 7, 6, address, 0);
        match hook {
            Hook::Connect4 | Hook::Connect6 | Hook::Send4 => {
                self.redirect_dns(&mut program, address);
                self.select_backend(&mut program, hook, address);
            }
            Hook::Receive4 | Hook::Receive6 => self.apply_reverse_nat(&mut program, address),
        }

        program.finish()
    }

    /// Emits BPF code that replaces Docker's DNS resolver address with the node's. Some DNS clients
    /// check the source of a response even on a connected socket, so the reverse translation is
    /// recorded for those too.
    fn redirect_dns(&self, program: &mut Assembler, address: i16) {
        let other_address = program.code.len();
        program.add(IF_NOT_EQUAL_32, 7, 0, 0, raw_address(DOCKER_RESOLVER).cast_signed());
        program.add(LOAD, 1, 6, PORT, 0);
        program.exit_if(IF_NOT_EQUAL_32, 1, DNS_PORT.to_be().into());
        program.add(STORE, STACK, 7, SERVICE_KEY, 0);
        program.add(SET, 8, 0, 0, raw_address(self.resolver).cast_signed());
        program.add(STORE, 6, 8, address, 0);
        self.record_reverse_nat(program);
        program.exit_if(JUMP, 0, 0);
        program.patch_jump(other_address);
    }

    /// Emits BPF code that replaces a service IP with the address of one of its tasks.
    fn select_backend(&self, program: &mut Assembler, hook: Hook, address: i16) {
        program.add(MOVE, 1, 7, 0, 0);
        program.add(AND_32, 1, 0, 0, raw_address(self.range.netmask()).cast_signed());
        program.exit_if(IF_NOT_EQUAL_32, 1, raw_address(self.range.network()).cast_signed());
        program.add(STORE, STACK, 7, SERVICE_KEY, 0);
        program.load_map_args(&self.maps.services, SERVICE_KEY);
        program.add(CALL, 0, 0, 0, MAP_LOOK_UP);
        program.exit_if(IF_EQUAL, 0, 0);
        program.add(LOAD, 8, 0, 0, 0);
        program.exit_if(IF_EQUAL, 8, 0);
        program.add(LOAD, 1, 0, 4, 0);
        program.add(STORE, STACK, 7, BACKEND_KEY, 0);
        program.add(STORE, STACK, 1, BACKEND_KEY + 4, 0);
        program.add(LOAD, 1, 0, 8, 0);

        // A container's first uid is derived from its task's address, so it identifies the client
        // on any node.
        program.add(IF_EQUAL, 1, 0, 3, 0);
        program.add(CALL, 0, 0, 0, GET_CURRENT_UID_GID);
        program.add(SHIFT_RIGHT_32, 0, 0, 0, 16);
        program.add(JUMP, 0, 0, if hook == Hook::Send4 { 2 } else { 1 }, 0);

        if hook == Hook::Send4 {
            // All datagrams of a socket go to the same task.
            program.add(MOVE, 1, 6, 0, 0);
            program.add(CALL, 0, 0, 0, SOCKET_COOKIE);
        } else {
            program.add(CALL, 0, 0, 0, RANDOM);
        }

        program.add(MULTIPLY_32, 0, 0, 0, 0x9e37_79b1_u32.cast_signed());
        // The upper bits of the product are better mixed.
        program.add(MOVE, 1, 0, 0, 0);
        program.add(SHIFT_RIGHT_32, 1, 0, 0, 7);
        program.add(REMAINDER_32, 1, 8, 0, 0);
        program.add(STORE, STACK, 1, BACKEND_KEY + 8, 0);
        program.load_map_args(&self.maps.backends, BACKEND_KEY);
        program.add(CALL, 0, 0, 0, MAP_LOOK_UP);
        program.exit_if(IF_EQUAL, 0, 0);
        program.add(LOAD, 8, 0, 0, 0);
        program.add(STORE, 6, 8, address, 0);

        if hook == Hook::Send4 {
            self.record_reverse_nat(program);
        }
    }

    /// Emits BPF code that records a reverse NAT entry for this socket, from the backend address in
    /// register 8 to the original destination at the stack offset [`SERVICE_KEY`].
    fn record_reverse_nat(&self, program: &mut Assembler) {
        self.reverse_nat_key(program);
        program.load_map_args(&self.maps.reverse_nat, REVERSE_NAT_KEY);
        program.add(MOVE, 3, STACK, 0, 0);
        program.add(ADD, 3, 0, 0, SERVICE_KEY.into());
        program.add(SET, 4, 0, 0, 0);
        program.add(CALL, 0, 0, 0, MAP_UPDATE);
    }

    /// Emits BPF code that rewrites the source of a reply to the address that the socket originally
    /// sent to.
    fn apply_reverse_nat(&self, program: &mut Assembler, address: i16) {
        program.add(MOVE, 8, 7, 0, 0);
        self.reverse_nat_key(program);
        program.load_map_args(&self.maps.reverse_nat, REVERSE_NAT_KEY);
        program.add(CALL, 0, 0, 0, MAP_LOOK_UP);
        program.exit_if(IF_EQUAL, 0, 0);
        program.add(LOAD, 1, 0, 0, 0);
        program.add(STORE, 6, 1, address, 0);
    }

    /// Emits BPF code that builds the key of the reverse NAT map on the stack: socket cookie, task
    /// address (register 8) and port.
    fn reverse_nat_key(&self, program: &mut Assembler) {
        program.add(MOVE, 1, 6, 0, 0);
        program.add(CALL, 0, 0, 0, SOCKET_COOKIE);
        program.add(STORE_64, STACK, 0, REVERSE_NAT_KEY, 0);
        program.add(STORE, STACK, 8, REVERSE_NAT_KEY + 8, 0);
        program.add(LOAD, 1, 6, PORT, 0);
        program.add(STORE, STACK, 1, REVERSE_NAT_KEY + 12, 0);
    }
}

/// Encodes a `struct bpf_insn` for a little-endian machine.
fn encode_instruction(code: u8, to: u8, from: u8, offset: i16, value: i32) -> u64 {
    let [o0, o1] = offset.to_le_bytes();
    let [v0, v1, v2, v3] = value.to_le_bytes();
    u64::from_le_bytes([code, from << 4 | to, o0, o1, v0, v1, v2, v3])
}
