// Chooses a backend task when a socket connects or sends to a service IP, and shows the service IP
// as the source of that task's UDP replies. Addresses and ports are in network byte order.
//
// The IPv6 programs handle IPv4-mapped addresses (::ffff:10.89.0.5), which Java uses.

#include <linux/bpf.h>

#include <bpf/bpf_endian.h>
#include <bpf/bpf_helpers.h>

// 127.0.0.11, Docker's embedded DNS resolver, which many configuration files hard-code.
#define DOCKER_RESOLVER bpf_htonl(0x7f00000b)
#define DNS_PORT bpf_htons(53)

// 2^32 divided by the golden ratio, for Fibonacci hashing.
#define HASH_FACTOR 0x9e3779b1u

// No call is refused here. The firewall rejects what is still addressed to a service IP.
#define PROCEED 1

enum call { CONNECT, SEND };

const volatile struct {
    // The range of service IPs.
    __u32 network;
    __u32 netmask;
    // The node's DNS resolver.
    __u32 resolver;
} node = {};

struct service {
    __u32 backend_count;
    __u32 generation;
    __u32 is_sticky;
};

struct backend_key {
    __u32 service_ip;
    __u32 generation;
    __u32 index;
};

struct reply_key {
    __u64 socket_cookie;
    __u32 address;
    __u32 port;
};

// By service IP.
struct {
    __uint(type, BPF_MAP_TYPE_HASH);
    __uint(map_flags, BPF_F_NO_PREALLOC);
    __uint(max_entries, 1 << 16);
    __type(key, __u32);
    __type(value, struct service);
} services SEC(".maps");

// The addresses of the tasks.
struct {
    __uint(type, BPF_MAP_TYPE_HASH);
    __uint(map_flags, BPF_F_NO_PREALLOC);
    __uint(max_entries, 1 << 20);
    __type(key, struct backend_key);
    __type(value, __u32);
} backends SEC(".maps");

// The address that a socket has sent to. An evicted socket loses only the translation of replies.
struct {
    __uint(type, BPF_MAP_TYPE_LRU_HASH);
    __uint(max_entries, 1 << 16);
    __type(key, struct reply_key);
    __type(value, __u32);
} reverse_nat SEC(".maps");

static __always_inline int is_ipv4_mapped(struct bpf_sock_addr *ctx)
{
    return ctx->user_ip6[0] == 0 && ctx->user_ip6[1] == 0 && ctx->user_ip6[2] == bpf_htonl(0xffff);
}

// Makes the replies from `actual` appear to come from `original`.
static __always_inline void record_reverse_nat(struct bpf_sock_addr *ctx, __u32 actual,
                                               __u32 original)
{
    struct reply_key key = {bpf_get_socket_cookie(ctx), actual, ctx->user_port};
    bpf_map_update_elem(&reverse_nat, &key, &original, BPF_ANY);
}

static __always_inline __u32 *find_original(struct bpf_sock_addr *ctx, __u32 actual)
{
    struct reply_key key = {bpf_get_socket_cookie(ctx), actual, ctx->user_port};
    return bpf_map_lookup_elem(&reverse_nat, &key);
}

// Returns the number that decides which backend a call gets.
static __always_inline __u32 identify_client(struct bpf_sock_addr *ctx, enum call call,
                                             struct service *service)
{
    // A container's range of UIDs is derived from its task's address, so it identifies the client
    // on any node.
    if (service->is_sticky)
        return (__u32)bpf_get_current_uid_gid() >> 16;

    // All datagrams of a socket go to the same task.
    if (call == SEND)
        return bpf_get_socket_cookie(ctx);

    return bpf_get_prandom_u32();
}

// Returns NULL if `address` isn't a service IP, or has no backends.
static __always_inline __u32 *choose_backend(struct bpf_sock_addr *ctx, enum call call,
                                             __u32 address)
{
    if ((address & node.netmask) != node.network)
        return NULL;

    struct service *entry = bpf_map_lookup_elem(&services, &address);
    if (!entry)
        return NULL;

    // The agent may replace the entry meanwhile.
    struct service service = *entry;
    if (service.backend_count == 0)
        return NULL;

    // The upper bits of the product are better mixed.
    __u32 hash = identify_client(ctx, call, &service) * HASH_FACTOR >> 7;
    struct backend_key key = {address, service.generation, hash % service.backend_count};
    return bpf_map_lookup_elem(&backends, &key);
}

// Returns the address to which a call for `address` should go.
static __always_inline __u32 translate(struct bpf_sock_addr *ctx, enum call call, __u32 address)
{
    if (address == DOCKER_RESOLVER) {
        if (ctx->user_port != DNS_PORT)
            return address;

        // Some DNS clients check the source of a reply even on a connected socket.
        record_reverse_nat(ctx, node.resolver, address);
        return node.resolver;
    }

    __u32 *backend = choose_backend(ctx, call, address);
    if (!backend)
        return address;

    __u32 task = *backend;
    if (call == SEND)
        record_reverse_nat(ctx, task, address);
    return task;
}

SEC("cgroup/connect4")
int connect4(struct bpf_sock_addr *ctx)
{
    ctx->user_ip4 = translate(ctx, CONNECT, ctx->user_ip4);
    return PROCEED;
}

SEC("cgroup/connect6")
int connect6(struct bpf_sock_addr *ctx)
{
    if (is_ipv4_mapped(ctx))
        ctx->user_ip6[3] = translate(ctx, CONNECT, ctx->user_ip6[3]);
    return PROCEED;
}

// Runs for unconnected sockets, including IPv6 sockets that send to an IPv4-mapped address.
SEC("cgroup/sendmsg4")
int sendmsg4(struct bpf_sock_addr *ctx)
{
    ctx->user_ip4 = translate(ctx, SEND, ctx->user_ip4);
    return PROCEED;
}

SEC("cgroup/recvmsg4")
int recvmsg4(struct bpf_sock_addr *ctx)
{
    __u32 *original = find_original(ctx, ctx->user_ip4);
    if (original)
        ctx->user_ip4 = *original;
    return PROCEED;
}

SEC("cgroup/recvmsg6")
int recvmsg6(struct bpf_sock_addr *ctx)
{
    if (!is_ipv4_mapped(ctx))
        return PROCEED;

    __u32 *original = find_original(ctx, ctx->user_ip6[3]);
    if (original)
        ctx->user_ip6[3] = *original;
    return PROCEED;
}

char LICENSE[] SEC("license") = "Dual MIT/GPL";
