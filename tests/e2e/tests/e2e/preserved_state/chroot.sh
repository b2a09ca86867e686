set -e
mkdir -p /jail/dev /jail/proc/1
mkfifo /jail/proc/1/cgroup
cp /bin/busybox /jail
ln -s /etc /jail/dev/shm
echo own >/dev/shm/own
exec chroot /jail /busybox sh -c 'while /busybox sleep 0.1; do echo /*; done'
