//! The updates of a pre-restore, as its target decodes, checks and plans them. Each part of the
//! input is one.

use anyhow::Result;
use dray_prerestore::{Update, dry_run};
use serde_json::{Value, json};

use crate::parts;

pub fn run(input: &[u8]) -> Result<()> {
    let updates =
        parts::split(input).into_iter().map(Update::decode).collect::<Result<Vec<_>, _>>()?;
    Ok(dry_run(&updates)?)
}

#[must_use]
pub fn seeds() -> Vec<Vec<u8>> {
    let updates = [
        json!({ "Shared": { "number": 1 << 23, "inode": [1, 1], "name": "m", "size_bytes": 8192 } }),
        json!({ "Process": [1, layout(0, 2)] }),
        json!({ "Process": [2, layout(1, 1)] }),
        json!({ "Process": [3, layout(2, 3)] }),
        json!({ "Exits": [[3, 3]] }),
        json!({ "Discard": { "owner": 1, "pages": [span(1, 1)] } }),
        json!({ "Discard": { "owner": 1 << 23, "pages": [span(0, 1)] } }),
        json!({ "Frozen": { "0": state() } }),
    ];

    let encode = |update| {
        let update: Update = serde_json::from_value(update).expect("a valid update");
        update.encode().expect("a small update")
    };
    vec![parts::join(updates.map(encode))]
}

fn layout(parent: u32, pages: u64) -> Value {
    let shared = json!({ "SharedMemory": { "inode": [1, 1] } });
    json!({
        "node": node(parent), "vdso": [span(9, 1)], "file_table_size": 64, "may_have_guards": false,
        "mappings": [
            { "span": span(1, pages), "flags": 3, "offset": 0, "backing": "Anonymous" },
            { "span": span(2, pages), "flags": pages, "offset": 4096, "backing": { "File": path() } },
            { "span": span(3, pages), "flags": 0x8b, "offset": 0, "backing": shared },
        ],
    })
}

fn state() -> Value {
    json!({
        "clocks": { "monotonic_ns": 1, "boot_ns": 1 },
        "namespaces": { "hostname": "h", "dev": { "log": "/l" } },
        "segments": [{ "id": 1, "key": 1, "owner": owner(), "bytes": "s" }],
        "shared_memory": [{ "inode": [1, 1], "owner": owner(), "size_bytes": 1, "seals": 1 }],
        "small_files": [{
            "inode": [2, 2], "name": "d", "directory": [path(), [0, 0, 0, 0]], "owner": owner(),
            "times": [0, 0, 0, 0], "size_bytes": 9, "extents": [[1, "x"]],
        }],
        "processes": { "1": process(1), "2": process(2) },
        "zombies": [{ "id": 4, "node": node(2), "name": "z", "credentials": credentials(), "status": 9 }],
        "groups": { "2": 5 },
        "files": files(),
        "transferred_files": [],
    })
}

fn process(id: u32) -> Value {
    let program = json!({
        "executable": path(), "landmarks": vec![1; 11], "auxiliary_vector": [[1, 1]], "barriers": 1,
        "coredump_filter": 1, "disables_huge_pages": false, "is_dumpable": true,
    });
    let timer = json!({ "clock": 1, "signal": 10, "value": 0, "interval": [1, 0], "expiry": { "At": [1, 0] } });

    let settings = json!({
        "program": program, "root": path(), "working_dir": path(), "umask": 0, "limits": vec![[1, 1]; 16],
        "oom_score_adjustment": 0, "is_subreaper": true, "handlers": [[1, [1, 0, 0, 0]]], "pending": [[10, "i"]],
        "timer": { "deadline": [1, 0], "interval": [1, 0] }, "posix_timers": { "1": timer },
    });

    let thread = json!({
        "id": id, "name": "t", "credentials": credentials(), "no_new_privileges": true, "personality": 0,
        "scheduling": { "policy": 0, "nice": 0, "io_priority": 1, "timer_slack_ns": 1, "affinity": "a" },
        "pending": [], "signal_stack": [1, 0, 1], "parent_death_signal": 0, "tid_address": 0, "robust_list": [0, 0],
    });

    json!({
        "settings": settings,
        "memory": {
            "mappings": [{ "span": span(4, 1), "flags": 3, "offset": 0, "backing": { "Deleted": { "inode": [2, 2] } } }],
            "pages": [[4 << 21, "p".repeat(4096)]], "guards": [span(1, 1)], "advice": [[span(1, 1), 1 << 13]],
        },
        "aio": [{ "ring": span(5, 1), "requests": 1, "head": 1, "unread": vec![0; 32] }],
        "filters": { "shared": [{ "program": vec![0; 8], "logs": true }], "per_thread": {} },
        "threads": [[thread, { "general": vec![0; 27], "xsave": "", "signal_mask": 0 }]],
    })
}

fn files() -> Value {
    let others = [
        json!({ "Named": path() }),
        json!({ "Unnamed": { "inode": [2, 2], "is_linkable": false } }),
        json!({ "Inotify": { "watches": [{ "number": 1, "mask": 2, "file": path() }], "next_number": 2 } }),
        json!({ "Memfd": [1, 1] }),
        json!({ "Pidfd": 2 }),
        json!({ "Pipe": { "inode": 1 } }),
        json!({ "Pipe": { "inode": 2 } }),
        json!({ "Event": { "Timer": { "clock": 1, "flags": 0, "interval": [1, 0], "deadline": [1, 0], "ticks": 1 } } }),
        json!({ "Epoll": [{ "fd": 1, "events": 1, "data": 0 }] }),
    ];
    let objects = sockets().into_iter().chain(others);
    let open: Vec<_> =
        objects.map(|object| json!({ "flags": 0, "position": 1, "object": object })).collect();

    let table = |files: usize| -> Value {
        (0..files)
            .map(|file| ((10 + file).to_string(), json!({ "file": file, "closes_on_exec": true })))
            .collect()
    };

    let lock = json!({ "kind": "posix", "access": "read", "start": 1, "last": 2 });
    json!({
        "tables": { "1": table(2), "2": table(open.len()) },
        "open": open,
        "pipes": {
            "1": { "owner": owner(), "capacity_bytes": 1, "data": "p" },
            "2": { "owner": owner(), "capacity_bytes": 1, "data": "", "stream": 1 },
        },
        "locks": [{ "process": 1, "fd": 10, "lock": lock, "needs_birth_time": false }],
    })
}

fn sockets() -> [Value; 7] {
    let settings =
        json!({ "owner": owner(), "options": [{ "level": 1, "number": 2, "value": [1] }] });
    let actor =
        json!({ "process": 1, "identity": { "user": 1, "group": 1, "supplementary_groups": [] } });
    let unix = |address: Option<&str>, role| json!({ "Unix": { "kind": 1, "address": address, "role": role, "queue": ["u"], "settings": settings, "shutdown": 0 } });
    let link = |peer: u32| json!({ "Connected": { "peer": peer, "maker": actor } });
    let inet = |role| json!({ "Inet": { "local": "127.0.0.1:1", "role": role, "shares_port": true, "settings": settings, "buffers": [1, 1] } });

    let address = Some("\x01\0/s\0");
    [
        unix(address, json!({ "Unconnected": { "file": owner(), "listener": [actor, 1] } })),
        unix(address, link(2)),
        unix(None, link(1)),
        unix(None, json!({ "Client": { "server": 0 } })),
        inet(json!({ "Finished": { "peer": "127.0.0.1:2", "is_reset": false } })),
        inet(json!({ "Listener": { "backlog": 1 } })),
        inet(json!({ "Connection": {
            "peer": "127.0.0.1:2", "window": vec![1; 5],
            "negotiated": { "segment_bytes": 1, "has_selective_acks": true, "window_scales": [1, 1], "timestamp": 1 },
            "incoming": { "end": 1, "unread": "i", "has_fin": true, "is_shut_down": true },
            "outgoing": { "start": 1, "unacknowledged": "o", "unsent": "u", "fin": "Queued" },
        } })),
    ]
}

fn credentials() -> Value {
    json!({
        "users": [0, 0, 0, 1], "groups": [0, 0, 0, 0], "supplementary_groups": [1], "secure_bits": 0,
        "effective": 1, "permitted": 1, "inheritable": 1, "bounding": 127, "ambient": 1,
    })
}

fn node(parent: u32) -> Value {
    json!({ "parent": parent, "parent_thread": parent, "session": 1, "threads": [] })
}

fn span(slot: u64, pages: u64) -> Value {
    json!({ "start": slot << 21, "end": (slot << 21) + (pages << 12) })
}

fn path() -> Value {
    json!({ "path": "/f", "is_in_image": true })
}

fn owner() -> Value {
    json!({ "user": 0, "group": 0, "mode": 0 })
}

#[cfg(test)]
mod tests {
    use std::panic::catch_unwind;

    use super::*;

    /// Numbers are varints, so a mutation rarely makes one large and keeps the rest valid.
    #[test]
    fn any_number_may_be_extreme() {
        let seed = seeds().remove(0);
        let largest_i32 = [0xfe, 0xff, 0xff, 0xff, 0x0f];
        let largest_u32 = [0xff, 0xff, 0xff, 0xff, 0x0f];
        let largest_u64 = [&[0xff; 9][..], &[1]].concat();

        let mut panics = Vec::new();
        let is_in_page = |start: usize| seed[start..].starts_with(b"pp");
        for start in (0..seed.len()).filter(|start| !is_in_page(*start)) {
            let end = start + seed[start..].iter().take_while(|byte| **byte >= 0x80).count();
            for number in [&[0][..], &[2], &largest_i32, &largest_u32, &largest_u64] {
                let input = [&seed[..start], number, &seed[end + 1..]].concat();
                if catch_unwind(|| run(&input)).is_err() {
                    panics.push(start);
                }
            }
        }
        assert!(panics.is_empty(), "at the offsets {panics:?}");
    }
}
