systemctl is-system-running --wait
systemctl --failed --no-legend
journalctl --quiet --priority warning _PID=1
for unit in ssh cron systemd-journald dbus; do
    systemctl show $unit -p ActiveState,MainPID,InvocationID
    grep 0:: /proc/$(systemctl show $unit -P MainPID)/cgroup
done
