// Overrides the peer credentials of Unix sockets. The program runs after the kernel's own
// getsockopt(2) (Documentation/bpf/prog_cgroup_sockopt.rst).

#include <linux/bpf.h>

#include <bpf/bpf_helpers.h>

// From asm-generic/socket.h.
#define SOL_SOCKET 1
#define SO_PEERCRED 17
#define SO_PEERGROUPS 59

enum { REFUSE, PROCEED };

struct ucred {
    __u32 pid;
    __u32 uid;
    __u32 gid;
};

struct {
    __uint(type, BPF_MAP_TYPE_SK_STORAGE);
    __uint(map_flags, BPF_F_NO_PREALLOC);
    __type(key, int);
    __type(value, struct ucred);
} overrides SEC(".maps");

static __always_inline int keep_kernel_result(struct bpf_sockopt *call)
{
    call->optlen = 0;
    return PROCEED;
}

SEC("cgroup/getsockopt")
int override_peer(struct bpf_sockopt *call)
{
    int option = call->optname;
    if (call->level != SOL_SOCKET || (option != SO_PEERCRED && option != SO_PEERGROUPS))
        return keep_kernel_result(call);

    struct ucred *original = bpf_sk_storage_get(&overrides, call->sk, NULL, 0);
    if (!original)
        return keep_kernel_result(call);

    // The kernel's answer to SO_PEERGROUPS would describe the wrong peer.
    struct ucred *result = call->optval;
    if (option != SO_PEERCRED || (void *)(result + 1) > call->optval_end)
        return REFUSE;

    *result = *original;
    return PROCEED;
}

char LICENSE[] SEC("license") = "Dual MIT/GPL";
