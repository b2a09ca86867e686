//! The user's reads and writes of the counter, checked for linearizability as a register.

use std::collections::BTreeMap;

use porcupine_rs::{Model, Operation, check_operations};

use crate::violation::InvariantViolation;

/// Calls and returns, numbered in the order in which the user saw them.
#[derive(Debug, Default)]
pub struct History {
    clock: i64,
    /// The call and the return of each write, by value. Retries belong to the same call.
    writes: BTreeMap<u64, (i64, i64)>,
    /// The call of each read that hasn't returned, by request number.
    reading: BTreeMap<u64, i64>,
    /// The value, the call and the return of each read.
    reads: Vec<(u64, (i64, i64))>,
}

#[derive(Debug, Clone, Copy)]
enum Register {
    Read(u64),
    Write(u64),
}

impl History {
    /// Records the first attempt to write a value. Until it is acknowledged, it may take effect at
    /// any time.
    pub fn start_write(&mut self, value: u64) {
        let now = self.tick();
        self.writes.entry(value).or_insert((now, i64::MAX));
    }

    /// Records that a write was acknowledged.
    pub fn finish_write(&mut self, value: u64) {
        let now = self.tick();
        self.writes.entry(value).and_modify(|(_, returned)| *returned = now);
    }

    /// Records that a read was sent.
    pub fn start_read(&mut self, request: u64) {
        let now = self.tick();
        self.reading.insert(request, now);
    }

    /// Records the result of a read.
    pub fn finish_read(&mut self, request: u64, value: u64) {
        let now = self.tick();
        self.reads.extend(self.reading.remove(&request).map(|called| (value, (called, now))));
    }

    /// Fails if the history isn't linearizable.
    pub fn check(&self) -> Result<(), InvariantViolation> {
        let writes = self.writes.iter().map(|(value, times)| (Register::Write(*value), *times));
        let reads = self.reads.iter().map(|(value, times)| (Register::Read(*value), *times));
        let operation = |(op, (call_time, return_time))| Operation {
            client_id: None,
            call_time,
            return_time,
            op,
            metadata: None,
        };
        let operations: Vec<Operation<Register>> = writes.chain(reads).map(operation).collect();
        check_operations(&operations).then_some(()).ok_or(InvariantViolation::NotLinearizable)
    }

    fn tick(&mut self) -> i64 {
        self.clock += 1;
        self.clock
    }
}

impl Model for Register {
    type State = u64;
    type Op = Register;
    type Metadata = ();

    fn init() -> u64 {
        0
    }

    fn step(state: &u64, op: &Register) -> (bool, u64) {
        match *op {
            Register::Read(value) => (value == *state, *state),
            Register::Write(value) => (true, value),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_during_a_write_must_not_go_back() {
        for (values, expected) in
            [([0, 1], Ok(())), ([1, 0], Err(InvariantViolation::NotLinearizable))]
        {
            let mut history = History::default();
            history.start_write(1);
            for (request, value) in (0..).zip(values) {
                history.start_read(request);
                history.finish_read(request, value);
            }
            assert_eq!(history.check(), expected);
        }
    }
}
