//! Decides which system calls are repeated after a ptrace stop has failed them with `EINTR`
//! (signal(7)).

/// `ERESTARTNOHAND`, the result of a call that is repeated unless a signal handler runs.
pub const REPEAT: i64 = -514;

/// `ERESTARTSYS`: like [`REPEAT`], but a handler with `SA_RESTART` doesn't end the call.
pub const REPEAT_IF_SA_RESTART: i64 = -512;

/// The longest timeout that may start over. A caller with a longer one is better off with `EINTR`,
/// after which it computes the remaining time. The call then returns at most a second late.
pub const REPEATED_TIMEOUT_MS_MAX: u32 = 1000;

/// Whether a stopped thread's registers show a connect(2) that will be repeated. If its handshake
/// has completed meanwhile, the repetition succeeds on the original socket, but fails with
/// `EISCONN` on a restored one. So a migration must end such a call with success.
#[must_use]
pub fn is_interrupted_connect(number: u64, result: u64) -> bool {
    number.cast_signed() == libc::SYS_connect && result.cast_signed() == REPEAT_IF_SA_RESTART
}

/// Whether a stopped thread's registers show an `epoll_wait` that has failed, and can be repeated.
#[must_use]
pub fn is_repeatable_epoll(number: u64, result: u64, timeout_ms: u64) -> bool {
    let is_epoll = [libc::SYS_epoll_wait, libc::SYS_epoll_pwait].contains(&number.cast_signed());
    let is_endless = timeout_ms & (1 << 31) != 0;
    let is_short = timeout_ms & 0xffff_ffff <= u64::from(REPEATED_TIMEOUT_MS_MAX);

    is_epoll && result.cast_signed() == -i64::from(libc::EINTR) && (is_endless || is_short)
}
