#!/bin/bash
# The scenarios of tests/e2e/install.rs. They run in machines.sh, and take their commands from the docs.
# usage: scenarios.sh NAME
set -euo pipefail
repository=$(cd "$(dirname "${BASH_SOURCE[0]}")/../../.." && pwd)
cd "$LAB"
trap 'echo "line $LINENO failed: $BASH_COMMAND"' ERR
trap '(($? == 0)) || { clusterctl cluster status || true; tail -n 15 "$LAB"/*-dray-*.log; }' EXIT
set -E

# The docs' commands create an encrypted cluster, which needs a kernel with WireGuard.
has_wireguard() { unshare --net ip link add probe type wireguard 2>/dev/null; }
clusterctl() {
    if [[ $* == 'cluster init '* ]] && ! has_wireguard; then set -- "$@" --node-setting encryption=none; fi
    command clusterctl "$@"
}

fail() { echo "$1" && return 1; }

# Prints the indented commands of section $2 of docs/$1.
commands_of() {
    awk -v heading="$2" '/^#/ { inside = (substr($0, index($0, " ") + 1) == heading) } inside && /^    [a-z(]/' "$repository/docs/$1"
}

follow() {
    local commands
    commands=$(commands_of "$1" "$2")
    [[ -n $commands ]] || fail "docs/$1 has no commands under $2"
    eval "$commands"
}

# Expects command $2... to fail, and to print $1.
refused() {
    local output
    ! output=$("${@:2}" 2>&1) || fail "succeeded: ${*:2}: $output"
    [[ $output == *"$1"* ]] || fail "expected '$1' from ${*:2}: $output"
}

eventually() {
    local deadline=$((SECONDS + 60))
    until "$@" &>/dev/null; do ((SECONDS < deadline)) && sleep 0.2 || "$@"; done
}

shows() { clusterctl "${@:2}" | grep -E "$1"; }
node_of() { clusterctl get task "$1" -o 'jsonpath={.node}'; }
schedulers() { { clusterctl cluster status -o json || true; } | jq -c '[.schedulers[] | select(.member and (.learner | not)).id]'; }
daemons() { for number; do ssh "root@192.0.2.$number" 'cat /run/dray-*.pid'; done; }

# Starts Redis on node $1, and a client on machine a that counts over one connection until stop_client.
start_client() {
    clusterctl rebalance settings --mode off
    clusterctl image import "$repository/target/images/redis.tar"
    clusterctl apply -f "$repository/examples/redis.yaml"
    [[ $(node_of redis-0) == "$1" ]] || clusterctl migrate redis-0 --to "$1"
    nsenter -t "$(<a.pid)" -n bash -ec 'exec 3<>"/dev/tcp/$0/6379"
        for ((count = 1; ; count++)); do
            [[ -e stop ]] && last=yes
            printf "INCR counter\r\n" >&3 && read -r -t 60 -u 3 reply
            [[ $reply == ":$count"? ]]
            [[ -z ${last-} ]] || break
            sleep 0.05
        done' "$(clusterctl get task redis-0 -o 'jsonpath={.ip}')" &
    client=$!
}

stop_client() { touch stop && wait "$client"; }

# Fails if machine $1 has any file, mount, link or rule of Dray's.
is_clean() {
    local left
    left=$(ssh "root@192.0.2.$1" "find /etc/dray /var/lib/dray* /run/dray 2>/dev/null; nft list tables
        ip -o link | grep -Ev ': (lo|eth0|sit0|tunl0)[:@]'; ip rule | grep -Ev '^(0|32766|32767):'
        awk '\$5 ~ /^\/(var\/lib|run)\/dray/ && \$5 !~ /\/e2e\//' /proc/self/mountinfo; true")
    [[ -z $left ]] || fail "left on machine $1: $left"
}

install() {
    local started=$EPOCHREALTIME before
    follow install.md 'Create a cluster'
    echo "three machines became a cluster in $(awk "BEGIN { printf \"%.1f\", $EPOCHREALTIME - $started }") s"
    [[ $(schedulers) == '[1,2,3]' ]]
    start_client c
    before=$(daemons 1 2 3)
    follow install.md 'Create a cluster'
    [[ $(daemons 1 2 3) == "$before" && $(schedulers) == '[1,2,3]' ]]

    refused "isn't node b of this cluster" clusterctl node remove b --host root@192.0.2.3
    refused 'is still ready' clusterctl node remove b --no-ssh
    refused 'unknown field `typo`' clusterctl node add root@192.0.2.4 --node-setting typo=1
    refused 'another machine runs as node a' clusterctl node add root@192.0.2.4 --name a
    refused 'not a join token' ssh root@192.0.2.4 clusterctl join <<<drayjoin_x
    follow install.md 'Join without ssh'
    shows '^d ' get nodes -l disk=ssd
    ssh root@192.0.2.4 clusterctl join <token
    # A machine doesn't get the cluster key by posing as a scheduler that is down.
    ssh root@192.0.2.3 systemctl stop dray-scheduler
    refused 'the only copy of its scheduler' clusterctl node remove c
    ssh root@192.0.2.4 "printf 'id = 3\nlisten = \"192.0.2.4:7000\"' >/etc/dray/scheduler.toml"
    clusterctl node add root@192.0.2.4
    [[ ! -e d/lib/dray-scheduler-key ]]
    clusterctl node add root@192.0.2.3
    clusterctl cordon d
    ssh root@192.0.2.4 clusterctl leave --yes
    is_clean 4
    refused 'has already used' ssh root@192.0.2.4 clusterctl join --name e <token
    DRAY_CONFIG=other/config.yaml clusterctl cluster init root@192.0.2.4
    refused 'already belongs to cluster' clusterctl node add root@192.0.2.4
    refused 'is the only voting scheduler' env DRAY_CONFIG=other/config.yaml clusterctl node remove d
    [[ -z $(grep -rl drayjoin_ ./*.log ./?/etc/dray || true) ]]

    follow install.md 'Remove a machine'
    is_clean 3
    clusterctl node remove d --no-ssh
    [[ $(schedulers) == '[1,2]' && $(node_of redis-0) != c ]]
    # ssh fails after one call, then after two, and so on.
    printf '%s\n' '#!/bin/bash' "[[ \$* == *'-O exit'* ]] || echo >>calls" \
        "((\$(wc -l <calls) <= CALLS)) || { $DRAY_SSH \"\$@\" >/dev/null; exit 255; }" "exec $DRAY_SSH \"\$@\"" >flaky-ssh
    export CALLS=0
    until : >calls && clusterctl node add root@192.0.2.3 --ssh 'bash flaky-ssh'; do ((++CALLS < 6)); done
    [[ $CALLS -gt 1 && $(schedulers) == \[1,2,?\] ]]
    clusterctl migrate redis-0 --to c
    stop_client
}

runbooks() {
    follow install.md 'Create a cluster'
    start_client b

    destroy c && power_on c 3
    refused 'which still runs' clusterctl cluster init root@192.0.2.3
    eventually shows '^c +Lost' get nodes
    refused 'already has a node c' clusterctl node add root@192.0.2.3
    follow schedulers.md 'Replace a dead scheduler'
    [[ $(schedulers) == '[1,2,4]' ]]
    grep -qF 192.0.2.3:7000 "$DRAY_CONFIG" || fail "the context lacks the new scheduler"

    ssh root@192.0.2.2 'systemctl stop dray-scheduler && rm /var/lib/dray-scheduler-key/cluster.key'
    refused 'needs all schedulers' clusterctl cluster rotate-key
    clusterctl node add root@192.0.2.2

    follow certificates.md "A node's key is stolen"
    follow certificates.md 'The cluster key is stolen'
    clusterctl migrate redis-0 --to c
    clusterctl migrate redis-0 --to b

    nsenter -t "$(<c.pid)" -n sh -c 'ip address flush dev eth0 && ip address add 192.0.2.33/24 dev eth0'
    follow install.md "Change a machine's address"
    eventually clusterctl cluster status
    clusterctl migrate redis-0 --to c

    follow recovery.md "Back up the cluster's state"
    clusterctl migrate redis-0 --to b
    for number in 1 2 33; do ssh "root@192.0.2.$number" clusterctl leave --only scheduler --yes; done
    follow recovery.md 'Set up a scheduler for a restore'
    (clusterctl() { ssh root@192.0.2.1 "cd $LAB && clusterctl $*"; } && follow recovery.md 'Restore a backup')
    clusterctl cluster resume --yes
    clusterctl node add root@192.0.2.2
    clusterctl migrate redis-0 --to a
    stop_client
}

# The runbooks of schedulers.md, and those of recovery.md that give up a cluster.
moves() {
    local number
    follow install.md 'Create a cluster'
    start_client b

    follow schedulers.md 'Add a scheduler'
    follow schedulers.md 'Remove a scheduler'
    ssh root@192.0.2.1 clusterctl leave --only scheduler --yes
    [[ $(schedulers) == '[2,3,4]' ]]

    # The numbered steps of "Change an address", which take longer than a node's lease.
    for number in 2 3 4; do ssh "root@192.0.2.$number" systemctl stop dray-scheduler; done
    for number in 1 2 3 4; do
        ssh "root@192.0.2.$number" "sed -i 's/192.0.2.1:7000/192.0.2.2:7000/; s/:7000/:7001/g' /etc/dray/node-agent.toml
            systemctl restart dray-node-agent"
    done
    sleep 15
    for number in 2 3 4; do
        ssh "root@192.0.2.$number" "sed -i 's/:7000/:7001/' /etc/dray/scheduler.toml && systemctl restart dray-scheduler"
    done
    eventually refused 'clusterctl scheduler add' ssh root@192.0.2.2 clusterctl cluster status
    for number in 3 4; do ssh root@192.0.2.2 clusterctl scheduler add "192.0.2.$number:7001"; done
    sed -i 's/:7000/:7001/' "$DRAY_CONFIG"
    eventually clusterctl cluster status
    clusterctl migrate redis-0 --to c

    # "Start a new cluster" leaves the old one's tasks running.
    for number in 2 3 4; do ssh "root@192.0.2.$number" 'systemctl stop dray-scheduler && rm -r /var/lib/dray-scheduler/*'; done
    ssh root@192.0.2.2 systemctl restart dray-scheduler
    clusterctl() { ssh root@192.0.2.2 clusterctl "$@"; }
    eventually clusterctl cluster bootstrap --force
    eventually refused 'rejected by the schedulers' clusterctl cluster status
    stop_client

    ssh root@192.0.2.3 "$(commands_of recovery.md 'Move a node to another cluster')"
    eventually shows '^c +Ready' get nodes
}

# Neither a stopped agent, nor a wiped disk, nor a clone makes `node add` or `node remove` lose a volume or copy a task.
accidents() {
    if ! has_wireguard; then
        refused 'has no WireGuard' command clusterctl cluster init root@192.0.2.1
        [[ ! -e a/etc/dray/scheduler.toml && ! -e a/etc/dray/node-agent.toml ]]
    fi
    clusterctl cluster init root@192.0.2.1
    clusterctl node add root@192.0.2.2 --no-scheduler --label has=data
    clusterctl image import "$repository/target/images/redis.tar"
    clusterctl apply -f - <<<'{ apiVersion: dray/v1, kind: Workload, metadata: { name: db }, spec: { template: {
        nodeSelector: { has: data }, containers: [{ name: main, image: "redis:7", volumes: [{ name: data, mountPath: /data }] }] } } }'
    refused "wasn't removed" clusterctl node remove b

    cp -a b/etc/dray d/dray && ssh root@192.0.2.4 "mv $LAB/d/dray /etc"
    refused "isn't node b" clusterctl node remove b --host root@192.0.2.4
    env clusterctl node add root@192.0.2.4 --address 192.0.2.4 &
    eventually refused 'claims the address' clusterctl node approve b
    sleep 2 && kill $!
    refused 'claims the address' clusterctl node approve b

    ssh root@192.0.2.2 systemctl stop dray-node-agent
    eventually shows '^b +Lost' get nodes
    refused 'may be newer than any copy' clusterctl node remove b
    refused 'lacks the volumes of node/b: db-0/data' clusterctl node add root@192.0.2.3 --name b
}

# A machine joins an encrypted cluster encrypted, or not at all.
encryption() {
    if ! has_wireguard; then
        nsenter -t "$(<a.pid)" -n -m bash "$repository/tests/e2e/tests/e2e/encryption/wireguard_go.sh" &
        eventually ssh root@192.0.2.1 wg show dray-wg
    fi
    command clusterctl cluster init root@192.0.2.1
    ssh root@192.0.2.1 wg show dray-wg listen-port | grep -x 51820

    refused 'remove that setting' clusterctl node add root@192.0.2.2 --node-setting encryption=none
    has_wireguard || refused 'has no WireGuard' clusterctl node add root@192.0.2.2
    [[ ! -e b/etc/dray/node-agent.toml && $(clusterctl cluster status) == *'nodes 1 of 1 '* ]]
}

"$1"
