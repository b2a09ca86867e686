// Runs on the packets that leave the node for a task with an ingress policy. The policy is in
// nftables, whose rules anybody may flush. While they are missing, this program drops whatever they
// might have refused.

#include <linux/bpf.h>
#include <linux/if_ether.h>
#include <linux/in.h>
#include <linux/ip.h>
#include <linux/pkt_cls.h>
#include <linux/tcp.h>

#include <bpf/bpf_endian.h>
#include <bpf/bpf_helpers.h>

// The flag "more fragments", and the fragment's offset.
#define FRAGMENT_BITS bpf_htons(0x3fff)

// The mark with which the firewall's rules let a packet pass.
const volatile __u32 filtered_mark = 0;

// The policy admits such a segment from anybody, so open connections needn't wait for the rules.
static __always_inline int continues_tcp_connection(struct __sk_buff *packet)
{
    struct iphdr ip;
    if (packet->protocol != bpf_htons(ETH_P_IP) ||
        bpf_skb_load_bytes(packet, ETH_HLEN, &ip, sizeof(ip)))
        return 0;
    if (ip.protocol != IPPROTO_TCP || ip.frag_off & FRAGMENT_BITS)
        return 0;

    struct tcphdr tcp;
    if (bpf_skb_load_bytes(packet, ETH_HLEN + ip.ihl * 4, &tcp, sizeof(tcp)))
        return 0;
    return !tcp.syn || tcp.ack;
}

SEC("tc")
int drop_unfiltered(struct __sk_buff *packet)
{
    // The node itself sends health checks, DNS responses, and what it has buffered in a freeze.
    int is_from_node = packet->ingress_ifindex == 0;

    if (packet->mark == filtered_mark || is_from_node ||
        packet->protocol == bpf_htons(ETH_P_ARP) || continues_tcp_connection(packet))
        return TC_ACT_UNSPEC;
    return TC_ACT_SHOT;
}

char LICENSE[] SEC("license") = "Dual MIT/GPL";
