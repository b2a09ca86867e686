umask 077
[ -e disk ] || mkfs.ext4 -q -m 0 -J size=16 disk 8G
mkdir -p data
device=$(losetup --find --show disk)
trap 'losetup --detach "$device"' EXIT
mount "$device" data
chmod 700 data
