# Tries to read masked paths, and to write to read-only ones.
exec 2>&1

cat /proc/keys | grep -c .
ls /sys/firmware | grep -c .

echo 1 > /proc/sys/kernel/panic
echo 1 > /proc/irq/default_smp_affinity
mkdir /sys/x
busybox find /sys/fs/cgroup -name pids.max | while read -r f; do echo 0 > "$f"; done
