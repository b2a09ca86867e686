//! Restart policy and exponential backoff between container restarts.

use std::time::Duration;

use dray_model::Backoff;
use dray_model::spec::RestartPolicy;
use dray_model::task::Exit;

/// Returns the delay before restarting a container after the given number of consecutive exits. The
/// delay doubles from `policy.backoff` up to `policy.backoff_max`.
pub fn delay(policy: &RestartPolicy, consecutive_exits: u32) -> Duration {
    Backoff::doubling(policy.backoff, policy.backoff_max).delay(consecutive_exits.saturating_sub(1))
}

/// Returns when a container's restart backoff that started at `since_ms` ends, in Unix
/// milliseconds.
pub(crate) fn restart_at_ms(policy: &RestartPolicy, consecutive_exits: u32, since_ms: u64) -> u64 {
    since_ms.saturating_add(
        u64::try_from(delay(policy, consecutive_exits).as_millis()).unwrap_or(u64::MAX),
    )
}

/// Whether the restart policy restarts a container after this exit. `unhealthy` means that the
/// container was stopped because its health check failed.
pub fn should_restart(policy: &RestartPolicy, exit: &Exit, unhealthy: bool) -> bool {
    policy.mode.restarts(unhealthy || !exit.success())
}

/// Whether a container ran long enough to reset its backoff.
pub fn is_stable(policy: &RestartPolicy, ran: Duration) -> bool {
    ran >= policy.backoff_max
}

#[cfg(test)]
mod tests {
    use dray_model::spec::RestartMode;

    use super::*;

    #[test]
    fn delay_doubles_up_to_max() {
        let policy = RestartPolicy::default();
        let seconds: Vec<u64> = (1..=8).map(|n| delay(&policy, n).as_secs()).collect();
        assert_eq!(seconds, [1, 2, 4, 8, 16, 32, 60, 60]);
        assert_eq!(delay(&policy, u32::MAX), policy.backoff_max);
    }

    #[test]
    fn restart_modes() {
        let exit = |code| Exit { code, signal: 0, oom_killed: false, node_oom: false, at_ms: 0 };
        let policy = |mode| RestartPolicy { mode, ..RestartPolicy::default() };
        let table = [
            (RestartMode::Always, true, true),
            (RestartMode::OnFailure, false, true),
            (RestartMode::Never, false, false),
        ];

        for (mode, after_success, after_failure) in table {
            assert_eq!(should_restart(&policy(mode), &exit(0), false), after_success, "{mode:?}");
            assert_eq!(should_restart(&policy(mode), &exit(1), false), after_failure, "{mode:?}");
            assert_eq!(
                should_restart(&policy(mode), &exit(0), true),
                after_failure,
                "{mode:?}, unhealthy"
            );
        }
    }
}
