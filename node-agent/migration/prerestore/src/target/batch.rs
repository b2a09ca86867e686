//! Lays out system calls for the stub: first the data that they point to, then their table.

use dray_process::ranges::{PAGE_BYTES, Span};

use crate::script::{Argument, Call, Nested};
use crate::x86_64::{CALL_BYTES, STUB};

/// The first page has the stub's code.
const ADDRESS: u64 = STUB.start + PAGE_BYTES;

/// Leaves room for the largest call, and for a few that must not be parted.
const FULL_BYTES: u64 = (STUB.end - STUB.start) / 4;

#[derive(Default)]
pub(super) struct Batch<'a> {
    pub(super) calls: Vec<&'a Call>,
    data: Vec<u8>,
    table: Vec<u8>,
}

impl<'a> Batch<'a> {
    pub(super) fn push(&mut self, call: &'a Call) {
        let mut words = [0; 8];
        words[0] = call.number.id().unsigned_abs().into();
        for (word, argument) in words[1..7].iter_mut().zip(&call.arguments) {
            *word = self.pass(argument);
        }
        words[7] = call.result.cast_unsigned();

        self.table.extend_from_slice(words.map(u64::to_ne_bytes).as_flattened());
        self.calls.push(call);
    }

    pub(super) fn is_full(&self) -> bool {
        self.end() - ADDRESS > FULL_BYTES
    }

    pub(super) fn fits(&self) -> bool {
        self.end() <= STUB.end
    }

    /// process_vm_writev(2) faults in all of its destination, so this is no longer than needed.
    pub(super) fn span(&self) -> Span {
        Span { start: ADDRESS, end: self.end() }
    }

    /// Returns what to write at [`Self::span`].
    pub(super) fn parts(&self) -> [&[u8]; 2] {
        [&self.data, &self.table]
    }

    pub(super) fn table_address(&self) -> u64 {
        ADDRESS + self.data.len() as u64
    }

    fn end(&self) -> u64 {
        self.table_address() + self.calls.len() as u64 * CALL_BYTES
    }

    fn pass(&mut self, argument: &Argument) -> u64 {
        match argument {
            Argument::Number(number) => *number,
            Argument::Bytes(bytes) => self.store(bytes),
            Argument::FewBytes(bytes) => self.store(bytes),
            Argument::Nested(nested) => {
                let Nested { words, pointer, pointee } = &**nested;
                let mut words: Vec<_> = words.iter().map(|word| word.to_ne_bytes()).collect();
                words[*pointer] = self.store(pointee).to_ne_bytes();
                self.store(words.as_flattened())
            }
        }
    }

    fn store(&mut self, bytes: &[u8]) -> u64 {
        let address = self.table_address();
        self.data.extend_from_slice(bytes);
        self.data.resize(self.data.len().next_multiple_of(8), 0);
        address
    }
}
