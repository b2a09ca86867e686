//! Finds the frames that the kernel pushes for signal handlers (`struct rt_sigframe`).
//!
//! The kernel doesn't record which handlers are running, and a frame stays in memory when its
//! handler returns. So a result may be the remains of a frame, in a buffer that was never written.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;

/// The words of a `struct ucontext`, up to its pointer to the FPU state.
const CONTEXT_WORDS: usize = 29;
const SIGNAL_STACK_START: usize = 2;
const SIGNAL_STACK_SIZE: usize = 4;
const STACK_POINTER: usize = 20;
const INSTRUCTION_POINTER: usize = 21;
const SEGMENTS: usize = 23;
const OLD_MASK: usize = 26;
const FPU_STATE: usize = 28;

/// `__USER_CS`, the code segment of a 64-bit process.
const CODE_SEGMENT: u64 = 0x33;
/// The FPU state follows its frame, which tells the frame from a copy. The limit is above the size
/// of a frame with its `siginfo` and padding.
const FPU_STATE_DISTANCE_MAX: u64 = 1024;

/// The state of the code that a signal has interrupted.
pub(super) struct SignalFrame {
    pub(super) instruction_pointer: u64,
    pub(super) stack_pointer: u64,
    blocked_signals: u64,
    /// Whether the handler runs on the stack of sigaltstack(2), and the interrupted code didn't.
    pub(super) switches_stack: bool,
}

impl SignalFrame {
    /// Whether the thread blocks more than before the signal. Without `SA_NODEFER`, that tells a
    /// running handler's frame from the remains of an earlier one.
    pub(super) fn is_still_masked(&self, blocked_now: u64) -> bool {
        blocked_now & !self.blocked_signals != 0
    }
}

/// Searches the used part of a stack, as far as it is mapped.
pub(super) fn search(memory: &File, stack: Range<u64>) -> io::Result<Vec<SignalFrame>> {
    let start = stack.start & !7;
    let bytes = usize::try_from(stack.end.saturating_sub(start)).map_err(io::Error::other)?;

    let mut words = vec![[0; 8]; bytes / 8];
    let read = memory.read_at(words.as_flattened_mut(), start)?;
    words.truncate(read / 8);

    let contexts = words.array_windows().zip((start..).step_by(8));
    Ok(contexts.filter_map(|(context, address)| parse(context, address, start)).collect())
}

/// Returns the signal frame whose `struct ucontext` is `context`, or `None` if these words don't
/// look like a frame in use. `address` is where they are in the process, and `stack_pointer` is
/// where the searched stack begins.
fn parse(
    context: &[[u8; 8]; CONTEXT_WORDS],
    address: u64,
    stack_pointer: u64,
) -> Option<SignalFrame> {
    let word = |index: usize| u64::from_ne_bytes(context[index]);
    // A real frame has the 64-bit code segment, and points to the FPU state just above it.
    let code_segment = word(SEGMENTS) & 0xffff;
    if code_segment != CODE_SEGMENT {
        return None;
    }
    let fpu_state_distance = word(FPU_STATE).checked_sub(address)?;
    if fpu_state_distance > FPU_STATE_DISTANCE_MAX {
        return None;
    }

    // The frame records the thread's alternate signal stack (sigaltstack(2)), which may lie within
    // the searched memory. If the frame is on that stack but the stack pointer isn't, the handler
    // has returned, and the frame is only a leftover.
    let start = word(SIGNAL_STACK_START);
    let signal_stack = start..start.saturating_add(word(SIGNAL_STACK_SIZE));
    let is_on_signal_stack = signal_stack.contains(&address);
    if is_on_signal_stack && !signal_stack.contains(&stack_pointer) {
        return None;
    }

    Some(SignalFrame {
        instruction_pointer: word(INSTRUCTION_POINTER),
        stack_pointer: word(STACK_POINTER),
        blocked_signals: word(OLD_MASK),
        switches_stack: is_on_signal_stack && !signal_stack.contains(&word(STACK_POINTER)),
    })
}
