// Decides which devices the processes of a cgroup may open.

#include <linux/bpf.h>

#include <bpf/bpf_helpers.h>

#define RULES_MAX 16
#define ANY_MINOR 0xffffffff

enum { DENY, ALLOW };

// The character devices that may be opened.
const volatile struct {
    __u32 count;
    struct {
        __u32 major;
        __u32 minor;
    } rules[RULES_MAX];
} allowed = {};

SEC("cgroup/dev")
int filter_devices(struct bpf_cgroup_dev_ctx *request)
{
    __u32 access = request->access_type >> 16;
    __u32 type = request->access_type & 0xffff;

    // The only other kind of access is mknod(2).
    if (!(access & (BPF_DEVCG_ACC_READ | BPF_DEVCG_ACC_WRITE)))
        return ALLOW;
    if (type != BPF_DEVCG_DEV_CHAR)
        return DENY;

    for (__u32 i = 0; i < RULES_MAX && i < allowed.count; i++) {
        __u32 major = allowed.rules[i].major;
        __u32 minor = allowed.rules[i].minor;

        if (major == request->major && (minor == ANY_MINOR || minor == request->minor))
            return ALLOW;
    }

    return DENY;
}

char LICENSE[] SEC("license") = "Dual MIT/GPL";
