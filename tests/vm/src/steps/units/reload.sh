set -e
pid() { systemctl show --value --property MainPID "dray-$1"; }

mkdir -m 777 /var/lib/dray-scheduler/repositories
sed -i '1i backup_dirs = ["/var/lib/dray-scheduler/repositories"]' /etc/dray/scheduler.toml

for daemon in scheduler node-agent; do
    before=$(pid $daemon)
    sed -i '1i typo = 1' /etc/dray/$daemon.toml
    if systemctl reload dray-$daemon; then exit 1; fi
    [ "$(pid $daemon)" = "$before" ]

    sed -i 1d /etc/dray/$daemon.toml
    systemctl reload dray-$daemon
    while pid $daemon | grep -qx -e 0 -e "$before"; do sleep 1; done
done
