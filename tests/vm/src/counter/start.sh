rm -f "$stop" "$stats" "$started"
systemd-run -q --collect --unit=counter "$mount/bin/dray-vm" count "$address" --stop "$stop" --tally "$stats"
until [ -e "$started" ]; do
    systemctl is-active -q counter || exit 1
    sleep 0.2
done
