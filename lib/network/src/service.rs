//! The backends of a service IP or a published port, and how connections are spread over them.

use std::net::Ipv4Addr;

/// Number of client hash buckets per backend task for a service IP with session affinity. Tasks'
/// shares then differ by at most about a sixteenth, and more would enlarge the firewall's map.
const BUCKETS_PER_TASK: usize = 16;

/// The backends of a service IP.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Service {
    /// The ready tasks behind the service IP. If there are none, connections are refused.
    pub tasks: Vec<Ipv4Addr>,
    /// Session affinity: whether a client always gets the same task while that task is ready.
    pub sticky: bool,
}

/// Returns the backend table that connections are distributed over. With session affinity, each
/// entry is a hash bucket of clients, assigned to the task with the highest hash for that bucket
/// (rendezvous hashing). A bucket thus keeps its task when other tasks are removed.
pub fn backend_table(service: &Service) -> Vec<Ipv4Addr> {
    if !service.sticky {
        return service.tasks.clone();
    }
    let buckets = (service.tasks.len() * BUCKETS_PER_TASK).next_power_of_two().max(256);
    let of_bucket =
        |bucket: usize| service.tasks.iter().max_by_key(|task| mix(bucket as u64, **task)).copied();
    (0..buckets).filter_map(of_bucket).collect()
}

/// Hashes a session affinity bucket and a backend task identically on all nodes (the MurmurHash3
/// finalizer).
fn mix(bucket: u64, task: Ipv4Addr) -> u64 {
    let mut number = bucket << 32 | u64::from(u32::from(task));
    for factor in [0xff51_afd7_ed55_8ccd_u64, 0xc4ce_b9fe_1a85_ec53] {
        number = (number ^ number >> 33).wrapping_mul(factor);
    }
    number ^ number >> 33
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn affinity_survives_removal_of_another_task() {
        let task = |number| Ipv4Addr::new(10, 88, 0, number);
        let of = |tasks: &[u8]| {
            backend_table(&Service {
                tasks: tasks.iter().map(|n| task(*n)).collect(),
                sticky: true,
            })
        };
        let before = of(&[1, 2, 3, 4]);

        let after = of(&[1, 2, 4]);
        assert_eq!((before.len(), after.len()), (256, 256));
        let moved = before.iter().zip(&after).filter(|(before, after)| before != after);
        assert!(
            moved.clone().all(|(before, _)| *before == task(3)),
            "only the removed task's buckets may be reassigned"
        );
        assert!(
            (40..90).contains(&moved.count()),
            "the removed task should own about a quarter of the buckets"
        );
    }
}
